"""The `cluster` command of the Debian package.

Root runs only `cluster install` itself. For any other command, it runs this module again as the service's user.
"""

import io
import os
import pwd
import socket
import sys
from contextlib import suppress
from typing import Any

import click

from nodes.common.platform import set_parent_death_signal
from orchestrator.cli.main import main
from orchestrator.config.paths import CONFIG_NAME
from orchestrator.install import layout, service
from orchestrator.install.command_line import CommandLine
from orchestrator.install.user import ROOT_VARIABLE, STAGE_VARIABLE, run_as_user
from orchestrator.output.console import print_result
from orchestrator.supervisor import unit


class _Launcher(click.Command):
    """Passes all arguments on, including `--help`."""

    def main(self, *_: Any, **__: Any) -> int:  # type: ignore[override]
        line = CommandLine(sys.argv[1:])
        has_stopped = False
        is_plain = not {"wipe", "folder"} & line.values.keys() and "CLUSTER_FILE" not in os.environ
        if line.name == "down" and is_plain and os.path.lexists(layout.DIRECTORY):
            # First of all, because a captured service could obstruct a command that runs as its user.
            has_stopped = service.stop()
            if not os.path.isfile(layout.DIRECTORY / CONFIG_NAME):  # noqa: PTH113 - this form raises no error
                output = line.values.get("output", "table")
                print_result(output, "The cluster is down.", was_up=has_stopped, is_wiped=False)
                return 0
        return run_as_user(sys.argv[1:], has_stopped=has_stopped).returncode


class _RealNames(io.TextIOWrapper):
    """A standard stream that shows the administrator's files under their own names, instead of the copies'."""

    def __init__(self, stream: io.TextIOWrapper, stage: str) -> None:
        settings = stream.encoding, stream.errors, None, stream.line_buffering
        super().__init__(stream.buffer, *settings)
        self._stage = stage

    def write(self, text: str) -> int:
        super().write(text.replace(self._stage, ""))
        return len(text)


def _act_for_root(stage: str) -> None:
    set_parent_death_signal()  # A SIGKILL for root's job does not reach this session.
    unit.root = socket.socket(fileno=int(os.environ.pop(ROOT_VARIABLE)))
    unit.root.set_inheritable(False)
    for name in ("stdout", "stderr"):
        if isinstance(stream := getattr(sys, name), io.TextIOWrapper):
            setattr(sys, name, _RealNames(stream, stage))
    for directory in (layout.HOME, layout.DIRECTORY):
        with suppress(OSError):
            os.chdir(directory)


def _become_nobody() -> None:
    nobody = pwd.getpwnam("nobody")
    os.chdir("/")
    os.setgroups([])
    os.setgid(nobody.pw_gid)
    os.setuid(nobody.pw_uid)


if __name__ == "__main__":
    if os.geteuid() == 0 and "_CLUSTER_COMPLETE" in os.environ:
        _become_nobody()  # Root's shell evaluates the answer, so neither the service nor its files may affect it.
    if os.geteuid() == 0 and sys.argv[1:2] != ["install"]:
        main(_Launcher("cluster"))
    if STAGE_VARIABLE in os.environ:
        _act_for_root(os.environ.pop(STAGE_VARIABLE))
    main()
