"""The `cluster` command: runs the requested subcommand and reports any error in one line.

Each subcommand is imported only when it is called, which keeps help and completion fast. Errors go to stderr
for people; with `-o json` they also go to stdout as an object.
"""

import importlib
import io
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import NoReturn

import click

from orchestrator.output.errors import FAILED, INTERRUPTED, OK, STATUS_UNKNOWN

COMMANDS = {
    "init": ("init:init", "Write a cluster.yaml and a users.json to start with."),
    "up": ("up:up", "Start the gateway and the banks, and wait until all are ready."),
    "status": ("status:status", "Show the state of every node, and any problem."),
    "metrics": ("metrics:metrics", "Print or serve metrics for Prometheus."),
    "shell": ("shell:shell", "Log in, pay, and see balances and history."),
    "demo": ("demo:demo", "Kill a bank during a payment, and watch the payment complete."),
    "logs": ("logs:logs", "Show the logs of the nodes, merged by time."),
    "events": ("events:events", "Show when nodes started, exited, hung and were restarted."),
    "ps": ("ps:ps", "Show the processes of the cluster."),
    "restart": ("restart:restart", "Restart one node, or all of them one after another."),
    "audit": ("audit:audit", "Check that all records agree and that no money was made or lost."),
    "indoubt": ("indoubt:indoubt", "List and resolve payments whose outcome a bank does not know."),
    "backup": ("backup:backup", "Back up the databases, configuration and keys."),
    "restore": ("restore:restore", "Replace the databases with those of a backup."),
    "recover": ("recover:recover", "Rebuild a lost database from the other nodes."),
    "settlement": ("settlement:settlement", "Show what the banks owe each other."),
    "payment": ("payment:payment", "List payments, show the records of one, and explain its outcome."),
    "chaos": ("chaos:chaos", "Inject faults into nodes and the network between them."),
    "export": ("export:export", "Write the files that a remote bank needs."),
    "certs": ("security:certs", "List, replace and revoke certificates."),
    "user": ("security:user", "Hash passwords for users.json."),
    "bench": ("bench:bench", "Measure throughput, latency and CPU cost."),
    "doctor": ("doctor:doctor", "Check the machine, the configuration and the nodes for problems."),
    "down": ("down:down", "Stop all nodes."),
}
"""Maps each command to its ``module:function`` in `orchestrator.cli` and its line in ``--help``."""


class _Commands(click.Group):
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            if ctx.resilient_parsing:
                return None
            raise click.NoSuchCommand(cmd_name, possibilities=COMMANDS, ctx=ctx)
        module, _, function = COMMANDS[cmd_name][0].partition(":")
        command = getattr(importlib.import_module(f"orchestrator.cli.{module}"), function)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, summary) for name, (_, summary) in COMMANDS.items()])


def _show_version(ctx: click.Context, _: click.Parameter, is_asked: bool) -> None:
    if is_asked:
        from importlib.metadata import PackageNotFoundError, version

        try:
            click.echo(f"cluster {version('secure-distributed-payment-gateway')}")
        except PackageNotFoundError:
            click.echo("cluster, from a checkout that is not installed")
        ctx.exit()


@click.group(cls=_Commands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version and exit.",
)
def cluster() -> None:
    """Run a cluster of a payment gateway and banks on this machine.

    \b
    Start with:
      cluster up
      cluster shell
    """


def main() -> None:
    """Run a command. Report errors that people can fix in one line; show a traceback for bugs."""
    _be_heard_or_not()
    # click drops colours when output is piped, but ignores NO_COLOR.
    color = False if os.environ.get("NO_COLOR") else None
    # `status` reports the nodes' health as its exit code, so a failure of the command itself needs another code.
    own_code = STATUS_UNKNOWN if _find_command(sys.argv[1:]) == "status" else None
    failed = own_code or FAILED
    try:
        code = cluster.main(prog_name="cluster", standalone_mode=False, color=color)
    except click.UsageError as error:
        error.show()
        _end(error.format_message(), own_code or error.exit_code)
    except click.ClickException as error:
        click.echo(f"error: {error.format_message()}", err=True)
        _end(error.format_message(), own_code or error.exit_code)
    except (click.Abort, KeyboardInterrupt):
        click.echo("interrupted", err=True)
        _end("interrupted", INTERRUPTED)
    except BrokenPipeError:
        # The reader closed the pipe; nothing more can be printed.
        sys.stderr.close()
        sys.exit(failed)
    except Exception as error:
        said = _explain(error)
        if said is None:
            _tell_program(f"{type(error).__name__}: {error}", failed)
            raise
        lines = [*said.splitlines(), *getattr(error, "__notes__", ())]
        for line in lines:
            click.echo(f"error: {line}", err=True)
        _end("\n".join(lines), failed)
    sys.exit(code if isinstance(code, int) else OK)


def _be_heard_or_not() -> None:
    """Keep printing from failing halfway: replace closed streams (``2>&-``) and unencodable characters (₹)."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_RDWR), mode, errors="replace"))
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")


def _find_command(words: Sequence[str]) -> str:
    """Return the name of the called command, even if its arguments cannot be parsed; `cluster` has only flags."""
    return next((word for word in words if not word.startswith("-")), "")


def _end(said: str, code: int) -> NoReturn:
    _tell_program(said, code)
    sys.exit(code)


def _explain(error: Exception) -> str | None:
    """Return the message for people, or None if the error is a bug."""
    # Our own errors have one, and system errors name their file.
    if type(error).__module__.partition(".")[0] in ("orchestrator", "nodes", "interbank") or isinstance(
        error, OSError
    ):
        said = str(error)
        # What a client says of a node that it cannot reach.
        return f"{said}: `cluster status` shows why" if said.endswith(" is unavailable") else said
    if isinstance(error, UnicodeEncodeError):
        # Python keeps such bytes of arguments and the environment as characters that no other text has.
        return "an argument or CLUSTER_PASSWORD is not valid UTF-8"
    from nodes.common.process import is_disk_failure

    return f"the disk is full or failing: {error}" if is_disk_failure(error) else None


def _tell_program(said: str, code: int) -> None:
    """Print the error as an object on stdout, in place of the result or after a part, if JSON was asked for."""
    if not _is_json_asked(sys.argv[1:]):
        return
    import json

    # The reader may be gone or the disk full. ASCII only, since a file name need not be valid text.
    with suppress(OSError):
        click.echo(json.dumps({"error": said, "exit_code": code}))


def _is_json_asked(words: Sequence[str]) -> bool:
    """Return whether the arguments ask for JSON; click may have failed before it parsed that option."""
    given = " ".join(words).partition(" -- ")[0]
    return re.search(r"(?:^| )(?:-[a-zA-Z]*o ?|--output[ =])json(?: |$)", given) is not None
