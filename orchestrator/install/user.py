"""Running a `cluster` command as the service's user, on behalf of root."""

import os
import pwd
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import click

from nodes.common.errors import CommandError
from orchestrator.config.paths import CONFIG_NAME
from orchestrator.install import layout, service
from orchestrator.install.command_line import CommandLine
from orchestrator.install.handover import Handover, as_user
from orchestrator.install.terminal import start_detached

STAGE_VARIABLE = "_CLUSTER_STAGE"
"""Tells the command where the copies of the administrator's files are."""
ROOT_VARIABLE = "_CLUSTER_ROOT_FD"
"""Tells the command the file descriptor of `unit.root`."""
_MEMORY = Path("/run")
_KEPT = re.compile(
    r"CLUSTER_(?!HOME$).*|(COLOR)?TERM|NO_COLOR|COLUMNS|LINES|LANG(UAGE)?|LC_.*|TZ"
    r"|TMPDIR|AWS_.*|(?i:(https?|no)_proxy)"
)


def run_as_user(
    arguments: Sequence[object],
    *,
    input: str | None = None,  # noqa: A002 - as in subprocess.run
    capture: bool = False,
    has_stopped: bool = False,
) -> subprocess.CompletedProcess[str]:
    """Run `cluster` with ``arguments`` as the service's user, on the installed cluster, and wait for it.

    The command gets a relay of this terminal, unless ``input`` replaces its stdin, or ``capture`` collects its
    stdout and stderr as text. The files in ``arguments`` are handed over, and `up`, `down` and `restart` go
    through systemd. ``has_stopped`` tells `down` that the caller has just stopped the unit.

    A failure of the command is only reported in ``returncode``. Raises `CommandError` if a file is unusable.
    """
    user, line = find_user(), CommandLine(arguments)
    with ExitStack() as stack:
        # Only root can list or change the outer directory, so the service cannot swap the stage.
        outer = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="interbank-", dir=_MEMORY)))
        (stage := outer / "files").mkdir(mode=0o700)
        handover = Handover(stage, user)
        for parameter, kind, word in list(line.list_paths()):
            line.replace(parameter, word, str(lent := handover.lend(word, kind)))
            if line.name == "certs sign" and lent.is_relative_to(stage):  # It writes next to the request.
                handover.lend(f"{word.removesuffix('.csr')}.crt", click.Path(dir_okay=False))
        handover.release()
        outer.chmod(0o711)
        ours, theirs = map(stack.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
        command = start_detached(
            [sys.executable, "-I", "-m", "orchestrator.install", *line.words],
            stdin=None if input is None else subprocess.PIPE,
            stdout=subprocess.PIPE if capture else None,
            stderr=subprocess.PIPE if capture else None,
            encoding="utf-8",
            errors="replace",
            umask=0o077,
            cwd="/",
            env=make_environment(user) | {STAGE_VARIABLE: str(stage), ROOT_VARIABLE: str(theirs.fileno())},
            pass_fds=[theirs.fileno()],
            **as_user(user),
        )
        with command as process, _leaving_signals_to(process):
            theirs.close()
            threading.Thread(target=service.answer, args=(ours, has_stopped), daemon=True).start()
            stdout, stderr = process.communicate(input)
            handover.collect()
    code = process.returncode
    return subprocess.CompletedProcess(line.words, code if code >= 0 else 128 - code, stdout, stderr)


def find_user() -> pwd.struct_passwd:
    """Return the service's user. Raises `CommandError`."""
    try:
        return pwd.getpwnam(layout.USER)
    except KeyError:
        raise CommandError(f"the user {layout.USER} does not exist: install the package again") from None


def make_environment(user: pwd.struct_passwd) -> dict[str, str]:
    """Return the environment for a process of the service's user."""
    kept = {name: value for name, value in os.environ.items() if _KEPT.fullmatch(name)}
    return kept | {
        "CLUSTER_FILE": str(Path(kept.get("CLUSTER_FILE") or layout.DIRECTORY / CONFIG_NAME).absolute()),
        "HOME": user.pw_dir,
        "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "USER": user.pw_name,
        "LOGNAME": os.environ.get("SUDO_USER", "root"),  # the default of `--by`
    }


@contextmanager
def _leaving_signals_to(process: subprocess.Popen[str]) -> Iterator[None]:
    """Outlive the command, so that its files are delivered and deleted."""

    def forward(number: int, _: object) -> None:
        if number in (signal.SIGTERM, signal.SIGHUP):
            process.send_signal(number)
        elif process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, number)  # as a terminal would

    numbers = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP)
    previous = {number: signal.signal(number, forward) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
