"""Hosts with a network and files of their own, and as much of systemd as it takes to start an exported unit."""

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import click

from nodes.common.process import EXIT_RECOVER

CHECKOUT = Path(__file__).parents[2]
PYTHON = "/srv/checkout/.venv/bin/python"
"""As each host sees it."""

# $1 is the host's folder, and $2 the checkout. The last mount hides the folders of all other hosts.
_ENTER = """
mount --bind -o ro "$1/etc" /etc
mount --rbind "$1/var/lib" /var/lib
mount --rbind "$2" "$1/srv/checkout"
mount --rbind "$1/srv" /srv
mount -t tmpfs none "$1/.."
shift 2 && cd "/srv/$1" && shift && exec "$@"
"""
_ENVIRONMENT = {"PATH": os.environ["PATH"], "LANG": "C.UTF-8"}


class Host:
    """A host whose /etc (read-only), /var/lib and /srv are in ``root``."""

    def __init__(self, name: str, parent: Path) -> None:
        self.name = name
        self.root = parent / name
        self.home = self.root / "srv"
        self.data = self.root / "var/lib/interbank" / name
        self._process: subprocess.Popen[bytes] | None = None
        for folder in (self.home / "checkout", self.root / "etc", self.data.parent):
            folder.mkdir(parents=True)
        shutil.copy("/etc/ld.so.cache", self.root / "etc")  # for a Python in /usr/local

    def cluster(
        self, command: str, *, folder: str = "payments", stdin: str = "", check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        """Run `cluster` in a folder of /srv, and show what it printed."""
        program = [PYTHON, "-P", "-m", "orchestrator", *shlex.split(command)]
        result = subprocess.run(
            self._inside(program, folder),
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=_ENVIRONMENT,
            check=False,
        )
        click.echo(f"{self.name}$ cluster {command}\n{result.stdout}", nl=False)
        assert not (check and result.returncode), f"`cluster {command}` exited with {result.returncode}"
        return result

    def report(self, command: str, *, check: bool = True) -> dict[str, Any]:
        """Run `cluster` with ``-o json``, and return the document, which lines of progress may surround."""
        output = "\n" + self.cluster(f"{command} -o json", check=check).stdout
        return dict(json.JSONDecoder().raw_decode(output, output.index("\n{") + 1)[0])

    def receive(self, folder: Path, name: str) -> Path:
        """Copy a folder of another host into /srv, as `scp -rp` does."""
        return shutil.copytree(folder, self.home / name, dirs_exist_ok=True)

    def install(self, export: Path) -> None:
        """Deliver this host's part of an export, and start its node unless that is running."""
        folder = self.receive(export / self.name, self.name)
        subprocess.run([folder / "install"], env={**_ENVIRONMENT, "DESTDIR": str(self.root)}, check=True)
        shutil.rmtree(folder)
        if self._process is None:
            self.start()

    def start(self) -> None:
        """Start the unit's command as its user. Nothing restarts it."""
        assert self._process is None
        text = (self.root / f"etc/systemd/system/interbank-{self.name}.service").read_text()
        unit = dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))
        user, data = unit["User"], f"/var/lib/{unit['StateDirectory']}"
        if not self.data.exists():
            self.run(f"install -d -m {unit['StateDirectoryMode']} -o {user} -g {user} {data}")
        if "ExecStartPre" in unit:
            self.run(unit["ExecStartPre"].removeprefix("+"))
        as_user = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--no-new-privs"]
        with (self.root / "journal").open("ab") as journal:
            self._process = subprocess.Popen(
                self._inside([*as_user, *shlex.split(unit["ExecStart"])]),
                stdout=journal,
                stderr=journal,
                env=_ENVIRONMENT,
                umask=int(unit["UMask"], 8),
            )

    def stop(self) -> None:
        """Stop the node, which must have been running, and must exit cleanly."""
        process = self._take_process()
        process.terminate()
        assert process.wait() == 0, f"{self.name} exited with {process.returncode}"

    def await_refusal(self) -> str:
        """Wait until the node has refused to start, and return the journal without its JSON log records."""
        assert self._take_process().wait() == EXIT_RECOVER
        lines = (self.root / "journal").read_text().splitlines(keepends=True)
        return "".join(line for line in lines if not line.startswith("{"))

    def crash(self) -> None:
        """Send SIGKILL to the node."""
        process = self._take_process()
        process.kill()
        process.wait()

    def run(self, script: str) -> None:
        """Run a shell command as root, in /srv."""
        click.echo(f"{self.name}$ {script}")
        subprocess.run(self._inside(["sh", "-ec", script]), env=_ENVIRONMENT, check=True)

    def can_connect(self, host: str, port: int) -> bool:
        """Return whether this host can open a TCP connection within two seconds."""
        command = ["timeout", "2", "bash", "-c", f": > /dev/tcp/{host}/{port}"]
        return subprocess.run(self._inside(command), env=_ENVIRONMENT, check=False).returncode == 0

    def _take_process(self) -> subprocess.Popen[bytes]:
        process, self._process = self._process, None
        assert process is not None
        assert process.poll() is None, f"{self.name} has exited by itself, with {process.returncode}"
        return process

    def _inside(self, command: list[str], folder: str = "") -> list[str]:
        # `ip netns exec` also makes a mount namespace.
        enter = ["sh", "-ec", _ENTER, "sh", str(self.root), str(CHECKOUT), folder]
        return ["ip", "netns", "exec", self.name, *enter, *command]
