"""A real nginx that serves the site which `cluster init` writes."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.timing import wait_until
from tests.support.tools import require_programs

# One worker with Debian's number of connections, which a flood of unfinished POSTs would use up.
_CONFIG = """daemon off; master_process off; pid nginx.pid; events { worker_connections 768; }
http {
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    include site.conf;
}"""


class Nginx:
    """The server for ``folder / "site.conf"``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.start()

    def start(self) -> None:
        (pid := self._folder / "nginx.pid").unlink(missing_ok=True)
        command = ["nginx", "-p", str(self._folder), "-c", "nginx.conf", "-e", "stderr"]
        self.process = subprocess.Popen(command, cwd=self._folder, stdout=subprocess.DEVNULL)
        wait_until(pid.exists, "nginx listens")

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def restart(self) -> None:
        self.stop()
        self.start()


def adapt_site(site: str, certificate: Path, key: Path, plain_port: int) -> str:
    """Return a site that uses this certificate, and listens only on 127.0.0.1, with ``plain_port`` for port 80."""
    for pattern, replacement in {
        r"/etc/letsencrypt/\S+/fullchain.pem": str(certificate),
        r"/etc/letsencrypt/\S+/privkey.pem": str(key),
        r"listen \[::\].*": "",
        "listen 80;": f"listen {plain_port};",
        "listen ": "listen 127.0.0.1:",
    }.items():
        site = re.sub(pattern, replacement, site)
    return site


@contextmanager
def running_nginx(folder: Path, site: str) -> Iterator[Nginx]:
    require_programs("nginx")
    (folder / "site.conf").write_text(site)
    (folder / "nginx.conf").write_text(_CONFIG)
    nginx = Nginx(folder)
    try:
        yield nginx
    finally:
        nginx.stop()
