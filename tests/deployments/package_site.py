"""Empty servers for the Debian package, and the outside world that an installation needs.

Host 1 is the outside world: DNS, Debian's ACME server pebble, SFTP storage and a mail server.
Hosts 2 to 9 are servers. To get a site by hand, run this as root with the checkout's Python::

    from tests.deployments.package_site import Site, build_package
    from tests.deployments.rig import Rig

    site = Site(Rig("mine"))  # Running this again attaches to the same site.
    server = site.server(2)
    site.point_names_at(server)
    server.upload(build_package())
    print(server.type("sudo apt update && sudo apt install -y ./interbank_*.deb"))

``python -m tests.deployments run mine 2 'su - admin'`` then opens the administrator's shell, and
``python -m tests.deployments remove mine`` removes the site. The constants below are the names and the passwords.
"""

import email
import email.policy
import os
import platform
import re
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from email.message import EmailMessage
from pathlib import Path

from tests.deployments.guide import Guide
from tests.deployments.rig import (
    CACHE,
    DEBIAN_12,
    DEBIAN_13,
    NEW,
    ROOT,
    WITHOUT_PYTHON,
    Host,
    Rig,
    cached,
    download_wheels,
)

NAMES = ("pay.campus.example", "staff.campus.example")
STORAGE = "backup@storage.example.org"
STORAGE_PASSWORD = "storage-password"
MAIL_SERVER = "smtp.example.org:587"
MAIL_PASSWORD = "mail-password"
"""The mail server requires STARTTLS, and accepts any user name with this password."""
HOME = "/home/admin"

_OUTSIDE_NAMES = ("acme.example.org", "storage.example.org", "smtp.example.org")
_APT = """
    . /etc/os-release
    echo "deb [trusted=yes] file:/cache/$VERSION_CODENAME-debs ./" > /etc/apt/sources.list
    echo 'APT::Sandbox::User "root";' > /etc/apt/apt.conf.d/cache  # Only root can read /cache.
"""
_PEBBLE = """{"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80,
    "tlsPort": 443, "certificate": "/root/outside.crt", "privateKey": "/root/outside.key"}}"""
_MAIL_SERVER = f"""
import signal, ssl
from aiosmtpd.controller import Controller
from aiosmtpd.handlers import Mailbox
tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
tls.load_cert_chain("/root/outside.crt", "/root/outside.key")
Controller(Mailbox("/share/mail"), hostname="10.77.0.1", port=587, tls_context=tls, require_starttls=True,
    auth_required=True, auth_callback=lambda _, user, password: password == b"{MAIL_PASSWORD}").start()
signal.pause()
"""


class Site:
    """The outside world, which must not be rebooted, because pebble then has a new root certificate."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.outside = rig.host(1, system=DEBIAN_13)
        if not (rig.share / "roots/acme.crt").exists():
            self._start_outside()

    def server(self, number: int, system: str = DEBIAN_13) -> Server:
        """Return server 2 to 9. At first it is empty, and has neither Python, nginx, certbot, restic nor gpg."""
        server = Server(self.rig, number, system=system)
        server.boot()
        if server.attempt("id admin").returncode:
            server.run(f"""
                {_APT}
                cp /share/roots/* /usr/local/share/ca-certificates && update-ca-certificates
                mkdir -p .config/letsencrypt /mnt/second
                echo 'server = https://acme.example.org:14000/dir' > .config/letsencrypt/cli.ini
                mkdir -p /share/disks/{number}
                echo '/share/disks/{number}.slot /mnt/second none bind,nofail' >> /etc/fstab
                systemctl daemon-reload
                echo 'admin ALL=(ALL:ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin
                useradd --create-home --shell /bin/bash admin && chmod 700 {HOME}
            """)
            server.attach_second_disk()
        return server

    def point_names_at(self, host: Host, names: tuple[str, ...] = NAMES) -> None:
        """Change the DNS, so that these names, and no other names of servers, resolve to ``host``."""
        self.outside.write(
            "/etc/names", f"10.77.0.1 {' '.join(_OUTSIDE_NAMES)}\n{host.address} {' '.join(names)}\n"
        )
        self.outside.run("systemctl restart dns")
        self.outside.until(f"getent hosts {names[0]} | grep '^{host.address} '")

    def mails(self) -> list[EmailMessage]:
        """Return the mails that the mail server has accepted, the oldest first."""
        files = sorted(self.rig.share.glob("mail/new/*"), key=lambda file: file.stat().st_mtime)
        return [email.message_from_bytes(file.read_bytes(), policy=email.policy.default) for file in files]

    def _start_outside(self) -> None:
        self.outside.write("/root/pebble.json", _PEBBLE)
        self.outside.write("/root/mail_server.py", _MAIL_SERVER)
        self.outside.write("/etc/names", "")
        self.outside.run(f"""
            {_APT}
            apt-get update && apt-get install -y --no-install-recommends pebble dnsmasq-base python3-aiosmtpd
            mkdir -p /share/roots
            new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 365'
            $new -subj /CN=root -keyout root.key -out /share/roots/outside.crt -addext keyUsage=keyCertSign
            $new -subj /CN=outside -keyout outside.key -out outside.crt -CA /share/roots/outside.crt \\
                -CAkey root.key -addext basicConstraints=CA:FALSE \\
                -addext subjectAltName=DNS:{",DNS:".join(_OUTSIDE_NAMES)}
            systemd-run --unit dns dnsmasq --keep-in-foreground --no-resolv --address=/#/ --addn-hosts=/etc/names
            systemd-run --unit acme -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 -E PEBBLE_AUTHZREUSE=0 \\
                pebble -config /root/pebble.json
            systemd-run --unit mail python3 /root/mail_server.py
            # Debian has a user of this name, with neither a shell nor a home of its own.
            install -d -o backup /home/backup && usermod --home /home/backup --shell /bin/sh backup
            echo backup:{STORAGE_PASSWORD} | chpasswd
            printf 'PerSourcePenalties no\\nForceCommand internal-sftp\\n' > /etc/ssh/sshd_config.d/storage.conf
            systemctl start ssh
        """)
        self.point_names_at(self.outside, ("outside.example.org",))
        self.outside.until("""
            curl -fsS --cacert /share/roots/outside.crt https://acme.example.org:15000/roots/0 > acme.crt
            cp acme.crt /share/roots
            cp /share/roots/* /usr/local/share/ca-certificates && update-ca-certificates
        """)


class Server(Host):
    """A host whose administrator, ``admin``, has sudo. `run` acts as root, and `type` acts as her."""

    def type(self, script: str, answers: Mapping[str, str] | None = None, timeout: float = 600) -> str:
        """Like `try_typing`, but the script must succeed. Return what the terminal showed."""
        result = self.try_typing(script, answers, timeout)
        assert result.returncode == 0, f"status {result.returncode} on {self.name}: {script}\n{result.stdout}"
        return result.stdout

    def try_typing(
        self, script: str, answers: Mapping[str, str] | None = None, timeout: float = 600
    ) -> subprocess.CompletedProcess[str]:
        """Run a Bash script in the administrator's terminal and home, until a command fails.

        ``answers`` maps regular expressions to what she types whenever one matches a line that waits after a
        colon, a bracket or a question mark. Any other prompt lasts until ``timeout`` seconds have passed.
        """
        shell = shlex.join(["bash", "-euo", "pipefail", "-c", script])
        terminal = shlex.join(["script", "--quiet", "--return", "--command", shell, "/dev/null"])
        login = ["runuser", "--login", "admin", "--command", f"TERM=dumb SYSTEMD_PAGER= exec {terminal}"]
        command = self.rig.command("run", self.number, "timeout", "--kill-after=5", timeout, *login)
        shown, answered = b"", 0
        with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdin
            assert process.stdout
            while chunk := process.stdout.read(65536):
                shown += chunk
                line = shown[answered:].rpartition(b"\n")[2].decode(errors="replace")
                for prompt, answer in (answers or {}).items():
                    if line.rstrip().endswith((":", "]", "?")) and re.search(prompt, line, re.IGNORECASE):
                        process.stdin.write(f"{answer}\n".encode())
                        answered = len(shown)
                        break
        text = shown.decode(errors="replace").replace("\r", "")
        print(f"{self.name}$ {script.strip()}\n{text}")  # noqa: T201 - pytest shows it if the stage fails
        return subprocess.CompletedProcess(script, process.returncode, text, "")

    def upload(self, file: Path) -> None:
        """Copy a file of this machine into the administrator's home."""
        shutil.copy(file, self.rig.share / f"upload-{self.number}")
        self.run(f"install -o admin -g admin -m 644 /share/upload-{self.number} {HOME}/{file.name}")

    def attach_second_disk(self) -> None:
        """Mount the second disk at /mnt/second, now and at every boot."""
        self.run(f"ln -sfn {self.number} /share/disks/{self.number}.slot && systemctl start mnt-second.mount")

    def detach_second_disk(self) -> None:
        """Take the second disk away, with its files, so that the next boot cannot mount it."""
        self.run(f"ln -sfn nothing /share/disks/{self.number}.slot && umount --lazy /mnt/second")


def install_python(host: Host) -> None:
    """Put the working tree into /opt/interbank, and follow the systemd guide's section on Python."""

    def download(rig: Rig) -> Path:
        variables = os.environ | {"CONDA_PKGS_DIRS": str(rig.share / "conda/pkgs")}
        subprocess.run([ROOT / "requirements/install-python", "/unused", rig.share], env=variables, check=True)
        shutil.copy(str(shutil.which("micromamba")), rig.share / "conda")
        return rig.share / "conda"

    # The hosts have no uplink, so their micromamba finds its downloads in its cache.
    conda = cached("conda", (ROOT / f"requirements/python-{platform.machine()}.txt").read_text(), download)
    host.write("/root/.condarc", "offline: true\npkgs_dirs: [/root/pkgs]\n")
    host.run(f"cp -a /cache/{conda.name}/pkgs /root && cp /cache/{conda.name}/micromamba /usr/local/bin")
    host.check_out(NEW, "/opt/interbank")
    Guide("docs/how-to/systemd.md").run(host, "Install Python")


def build_package(release: str = NEW) -> Path:
    """Return the package that `make deb` builds from a release. It is built only once."""

    def build_here(rig: Rig) -> Path:
        subprocess.run([ROOT / "orchestrator/install/debian/build", rig.share / "dist"], check=True)
        return rig.share / "dist"

    def build_on_a_host(rig: Rig) -> Path:
        # An earlier release's package depends on the Python of the machine that builds it.
        host = rig.host(1, "plain", DEBIAN_12 if release == WITHOUT_PYTHON else DEBIAN_13)
        if release == WITHOUT_PYTHON:
            install_python(host)
        else:
            host.run(f"{_APT}\napt-get update && apt-get install -y --no-install-recommends python3-venv")
        download_wheels(release, "3.15" if release == WITHOUT_PYTHON else "3.13", CACHE / "wheels")
        host.check_out(release, "/root/interbank")
        host.run("orchestrator/install/debian/build /share/dist", "/root/interbank", timeout=900)
        return rig.share / "dist"

    files = "git ls-files -z ':!tests' ':!docs' ':!*.md' | xargs -0 sha256sum"
    inputs = subprocess.run(files, shell=True, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    folder = (
        cached("package", inputs, build_here) if release == NEW else cached("package", release, build_on_a_host)
    )
    (package,) = folder.glob("*.deb")
    return package
