"""Test hosts on this machine, with the working tree and an old release ready to be installed on them.

A rig keeps all its state in its directory, so any process can attach to a running rig by its name.
"""

import fcntl
import hashlib
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from packaging.markers import Marker

OLD, NEW = "2.0", "new"
"""The oldest release from which users can upgrade, and the working tree with its uncommitted changes."""
OLD_COMMIT = "c767c733"
UNPACKAGED = "3.1"
"""The last release without a Debian package. Only `Host.check_out` accepts it."""
CLIENT = PACKAGED = "3.2"
"""The oldest release whose client library must keep working, and the first one with a Debian package."""
WITHOUT_PYTHON = "4.0"
"""The release whose package needs a Python 3.15 on the server, at the path at which it was built."""
_COMMITS = {OLD: OLD_COMMIT, UNPACKAGED: "2830091d", CLIENT: "6b6b0ea41", WITHOUT_PYTHON: "caec4ddb2"}
DEBIAN_12, DEBIAN_13 = "bookworm", "trixie"
"""The systems of empty servers, which have no Python at all."""
_EQUIPPED = "tree"
"""Debian 13 with Python 3.15. Docker and PostgreSQL are installed but disabled."""

HERE = Path(__file__).resolve().parent
NOW = "date -u +%FT%T.%6NZ"
"""A command that prints the time for `--to`."""
ROOT = HERE.parents[1]
CACHE = Path("/var/tmp/interbank-deployments")
RIGS = Path("/var/tmp/interbank-rigs")
_OLD_IMAGE, _BASE_IMAGE = "python:3.11-slim-bookworm", "python:3.15-slim-trixie"


def missing_requirement() -> str | None:  # noqa: PLR0911 - one for each requirement
    """Return what this machine lacks to run test hosts, or None if it lacks nothing."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "root on Linux"
    if missing := [name for name in ("git", "ip", "micromamba", "mmdebstrap", "pgrep") if not shutil.which(name)]:
        return f"{' and '.join(missing)} on the PATH"
    if not os.access("/sys/fs/cgroup/unified/cgroup.procs", os.W_OK):
        return "writable cgroups in the hybrid layout (the kernel option systemd.unified_cgroup_hierarchy=0)"
    if "overlay" not in Path("/proc/filesystems").read_text().split():
        return "the overlay file system"
    if _capture(["unshare", "--mount", "--net", "--pid", "--cgroup", "--fork", "true"]).returncode:
        return "permission to create namespaces"
    if _capture(["git", "cat-file", "-e", OLD_COMMIT]).returncode:
        return f"the commit {OLD_COMMIT} of release {OLD} in this clone"
    return None


def settings_for(release: str, cluster_yaml: str) -> str:
    """Return the text of a cluster.yaml without the keys that ``release`` rejects."""
    return re.sub(r', ceiling: (none|"[^"]*")', "", cluster_yaml) if release == OLD else cluster_yaml


class Rig:
    """Up to nine hosts on a network of their own. Several rigs can run at the same time."""

    def __init__(self, name: str) -> None:
        if not re.fullmatch(r"\w[\w-]*", name):
            raise ValueError(f"the name of a rig consists of letters, digits and hyphens, unlike {name!r}")
        self.name = name
        self.directory = RIGS / name
        self.share = self.directory / "share"
        """The directory that every host sees as /share."""
        _make_private(RIGS)
        self.share.mkdir(parents=True, exist_ok=True)

    def host(self, number: int, init: str = "systemd", system: str = _EQUIPPED) -> Host:
        """Return host 1 to 9, and boot it if necessary. ``init`` is "systemd", or "plain" for a kubelet."""
        host = Host(self, number, init, system)
        host.boot()
        return host

    def remove(self) -> None:
        """Kill the hosts, and remove their files, namespaces and cgroups."""
        _call(*self.command("clean"))

    def command(self, *arguments: object) -> list[str]:
        """Return a command line of the script ``host`` for this rig."""
        return ["env", f"RIG={self.directory}", f"CACHE={CACHE}", str(HERE / "host"), *map(str, arguments)]


@contextmanager
def temporary_rig() -> Iterator[Rig]:
    """Yield a rig that is removed afterwards, even if this process is killed."""
    rig = Rig(secrets.token_hex(4))
    # The pipe closes however this process ends.
    command = ["sh", "-c", 'read -r _; exec "$@"', "sh", *rig.command("clean")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as cleaner:
        yield rig
    assert cleaner.returncode == 0, f"the rig {rig.name} could not be removed"


class Host:
    """A machine that runs commands as root. It keeps the init and the system of its first boot."""

    def __init__(self, rig: Rig, number: int, init: str = "systemd", system: str = _EQUIPPED) -> None:
        self.rig = rig
        self.number = number
        self.name = f"h{number}.test"
        self.address = f"10.77.0.{number}"
        self.directory = rig.directory / "hosts" / str(number)
        first_init, first_system = self.directory / "init", self.directory / "system"
        self._init = first_init.read_text().strip() if first_init.exists() else init
        self.system = first_system.read_text().strip() if first_system.exists() else system

    def is_up(self) -> bool:
        return _capture(self.rig.command("is-up", self.number)).returncode == 0

    def boot(self) -> None:
        """Start the host unless it is running. The first boot on a machine downloads the hosts' programs."""
        with _lock(self.rig.directory / f"{self.number}.lock"):
            if not self.is_up():
                _download(self.system)
                _call(*self.rig.command("up", self.number, self._init, self.system))

    def cut(self) -> None:
        """Unplug the host and kill its processes. Everything that they wrote remains, even without an fsync."""
        _call(*self.rig.command("cut", self.number))

    def reboot(self) -> None:
        self.cut()
        self.boot()

    def attempt(
        self, script: str, cwd: str = "/root", env: Mapping[str, str] | None = None, timeout: float = 300
    ) -> subprocess.CompletedProcess[str]:
        """Run a Bash script until a command fails. After ``timeout`` seconds, it ends with the status 124."""
        variables = [f"{name}={value}" for name, value in (env or {}).items()]
        shell = ["timeout", "--kill-after=5", timeout, "bash", "-euo", "pipefail", "-c", script]
        return _capture(self.rig.command("run", self.number, "env", f"--chdir={cwd}", *variables, *shell))

    def run(
        self, script: str, cwd: str = "/root", env: Mapping[str, str] | None = None, timeout: float = 300
    ) -> str:
        """Run a Bash script that must succeed, and return its standard output."""
        return _output(self.attempt(script, cwd, env, timeout), f"on {self.name}: {script}")

    def until(
        self, script: str, timeout: float = 120, cwd: str = "/root", env: Mapping[str, str] | None = None
    ) -> str:
        """Repeat a Bash script until it succeeds, for at most ``timeout`` seconds, and return its output."""
        deadline = time.monotonic() + timeout
        while (result := self.attempt(script, cwd, env, timeout)).returncode and time.monotonic() < deadline:
            time.sleep(1)
        return _output(result, f"on {self.name}, for {timeout} s: {script}")

    def read(self, path: str) -> str:
        return self.run(f"cat {shlex.quote(path)}")

    def write(self, path: str, text: str) -> None:
        """Write a file, and create its directory if necessary."""
        command = self.rig.command(
            "run", self.number, "sh", "-c", 'mkdir -p "$(dirname "$0")" && cat > "$0"', path
        )
        subprocess.run(command, input=text, text=True, check=True)

    def install(self, release: str, at: str = "/opt/interbank") -> None:
        """Put a checkout with a ready .venv at ``at``. ``cluster`` on the PATH runs the one in /opt/interbank."""
        self.check_out(release, at)
        self.run(f"rsync -a --delete /cache/{_environment(release).name}/ {at}/.venv")
        self.run("ln -sf /opt/interbank/cluster /usr/local/bin/cluster")

    def check_out(self, release: str, at: str) -> None:
        """Replace the source files at ``at`` with the files of a release."""
        if release == NEW:
            archive = "git ls-files -zco --exclude-standard ':!tests' | tar -c --null --ignore-failed-read -T -"
        else:
            archive = f"git -c tar.umask=022 archive {_COMMITS[release]} ':!tests'"
        with tempfile.TemporaryDirectory(dir=self.rig.share) as folder:
            _call("bash", "-o", "pipefail", "-c", f"{archive} | tar -xC {folder}")
            options = "-a --mkpath --chmod=a+rX --chown=0:0 --delete --exclude=/.venv --filter='-p __pycache__'"
            self.run(f"rsync {options} /share/{Path(folder).name}/ {at}")

    def start_docker(self) -> None:
        """Enable Docker, which then has the base image, a pause image and both releases' dependency layers."""
        data = self.directory / "docker"
        if not (data / "image").exists():
            layers = _docker_layers()
            _call("cp", "-a", "--link", layers / "overlay2", data)  # Docker never changes a finished layer.
            _call("cp", "-a", layers / "image", data)
        self.run("systemctl enable --quiet --now docker")

    def build_image(self, release: str, *tags: str) -> None:
        """Build a release's own Dockerfile with this host's Docker."""
        self.start_docker()
        context = self.run("mktemp -d").strip()
        self.check_out(release, context)
        self.run(
            f"docker build {' '.join(f'--tag {tag}' for tag in tags)} {context}; rm -r {context}", timeout=900
        )


# The cache


def _download(system: str) -> None:
    _make_private(CACHE)
    companions = ["base", "tools"] if system == _EQUIPPED else [f"{system}-debs"]
    with _lock(CACHE / "lock"):
        _call(HERE / "download", CACHE, system, *companions)


def _requirements(release: str) -> str:
    path = "requirements/runtime.txt"
    return (ROOT / path).read_text() if release == NEW else _call("git", "show", f"{_COMMITS[release]}:{path}")


def download_wheels(release: str, python: str, folder: Path) -> None:
    with tempfile.NamedTemporaryFile("w") as file, _lock(CACHE / f"wheels-{python}.lock"):
        # pip would evaluate the markers for the Python that runs it.
        target = {"python_version": python, "python_full_version": f"{python}.0"}
        Path(file.name).write_text(
            re.sub(
                r"(?<= ; ).*(?= \\)",
                lambda marker: f"os_name {'!=' if Marker(marker[0]).evaluate(target) else '=='} ''",
                _requirements(release),
            )
        )
        options = ["--only-binary=:all:", "--no-deps", f"--python-version={python}", f"--dest={folder}"]
        command = [sys.executable, "-m", "pip", "download", *options, "--requirement", file.name]
        # Reading the index is slow, and the two releases share most of their wheels.
        if _capture([*command, "--no-index", f"--find-links={folder}"]).returncode:
            _call(*command)


def _environment(release: str) -> Path:
    """Return the .venv that a release's ``cluster`` script creates on a test host."""

    def build(rig: Rig) -> Path:
        download_wheels(release, "3.15" if release == NEW else "3.13", CACHE / "wheels")
        host = rig.host(1, "plain")
        host.check_out(release, "/opt/interbank")
        host.run("/opt/interbank/cluster --version; cp -a /opt/interbank/.venv /share", timeout=900)
        return rig.share / ".venv"

    return cached("venv", _requirements(release), build)


def _docker_layers() -> Path:
    """Return the data directory of a Docker daemon that has built both releases."""

    def build(rig: Rig) -> Path:
        for release in (NEW, OLD):
            download_wheels(release, "3.15" if release == NEW else "3.11", CACHE / "base/wheels")
        host = rig.host(1)
        host.write("/root/pause/Dockerfile", f'FROM {_BASE_IMAGE}\nUSER 65535\nENTRYPOINT ["sleep", "infinity"]\n')
        host.run(f"""
            systemctl start docker
            tar -cC /cache/base . | docker import --change 'ENV PATH=/usr/local/bin:/usr/bin' - {_OLD_IMAGE}
            tar -cC /cache/base . | docker import --change 'ENV PATH=/opt/python/bin:/usr/local/bin:/usr/bin' - \
                {_BASE_IMAGE}
            docker build --tag registry.example.org/pause:1 pause
        """)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda release: host.build_image(release, f"layers:{release}"), (OLD, NEW)))
        host.run("systemctl stop docker.socket docker")
        host.cut()
        return host.directory / "docker"

    return cached("docker", _requirements(OLD) + _requirements(NEW), build)


def cached(kind: str, inputs: str, build: Callable[[Rig], Path]) -> Path:
    _make_private(CACHE)
    path = CACHE / f"{kind}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    with _lock(path.with_suffix(".lock")):
        if not path.exists():
            with temporary_rig() as rig:
                build(rig).rename(path)
    return path


# The real host


def _make_private(directory: Path) -> None:
    """Anybody can create a name in /var/tmp, and root runs the programs that this directory contains."""
    directory.mkdir(exist_ok=True, mode=0o700)
    assert directory.lstat().st_uid == os.geteuid(), f"{directory} belongs to another user; remove it"


@contextmanager
def _lock(path: Path) -> Iterator[None]:
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _capture(command: list[str]) -> subprocess.CompletedProcess[str]:
    # A daemon that the command starts would keep a pipe open.
    with (
        tempfile.TemporaryFile("a+", errors="replace") as out,
        tempfile.TemporaryFile("a+", errors="replace") as err,
    ):
        status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=out, stderr=err, cwd=ROOT)
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(command, status, out.read(), err.read())


def _output(result: subprocess.CompletedProcess[str], what: str) -> str:
    assert result.returncode == 0, f"status {result.returncode} {what}\n{result.stdout}{result.stderr}"
    return result.stdout


def _call(*command: str | Path) -> str:
    words = [str(word) for word in command]
    return _output(_capture(words), f"from {shlex.join(words)}")
