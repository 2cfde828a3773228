"""The `cluster` command loads only what it needs, and reports a user's error in one clear line."""

import io
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import apsw
import click
import pytest

import nodes.storage.sqlite.database  # noqa: F401 - the store registers its driver's disk errors
from interbank import Unavailable
from nodes.common.errors import ConfigError
from nodes.control.client import SupervisorNotRunning
from orchestrator.cli import main as cli
from orchestrator.cli.main import COMMANDS, main

ROOT = Path(__file__).parents[4]
SLOW_IMPORTS = {"asyncio", "concurrent.futures", "email", "http", "importlib.metadata", "json", "logging"}
SLOW_IMPORTS |= {"multiprocessing", "socket", "sqlite3", "ssl", "subprocess", "unittest"}


@pytest.fixture
def call(monkeypatch, run):
    """Run `cluster` with a command that calls ``do``."""

    def call(do, *args, name="ps"):
        command = click.Command(name, callback=lambda output: do(), params=[click.Option(["-o", "--output"])])
        monkeypatch.setattr(cli._LazyGroup, "get_command", lambda *_: command)
        return run(name, *args)

    return call


def raising(error):
    def do():
        raise error

    return do


def test_help_imports_only_click_and_the_list_of_commands():
    code = (
        "import sys\nbefore = set(sys.modules)\nimport orchestrator.cli.main as cli\n"
        "sys.argv = ['cluster', '--help']\n"
        "try: cli.main()\nexcept SystemExit: pass\n"
        "sys.exit(' '.join(set(sys.modules) - before))"
    )
    output = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert "Usage: cluster" in output.stdout
    loaded = set(output.stderr.split())
    ours = {
        "interbank",  # for its version
        "nodes",
        "nodes.common",
        "nodes.common.startup",
        "orchestrator",
        "orchestrator.cli",
        "orchestrator.cli.main",
        "orchestrator.output",
        "orchestrator.output.errors",
    }
    assert {name for name in loaded if name.startswith(("orchestrator", "nodes", "interbank"))} == ours
    assert {name.partition(".")[0] for name in loaded - ours} - sys.stdlib_module_names == {"click"}
    assert not loaded & SLOW_IMPORTS


def test_the_help_of_a_command_loads_no_grpc():
    modules = ", ".join({f"orchestrator.cli.{target.partition(':')[0]}" for target, _ in COMMANDS.values()})
    code = f"import sys, {modules}; print('grpc' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"


@pytest.mark.parametrize(
    ("args", "is_json"),
    [
        ("-o json", True),
        ("-ojson", True),
        ("-wo json", True),
        ("--output json -w", True),
        ("--output=json", True),
        ("-o jsonl", False),
        ("json", False),
        ("-- -o json", False),
    ],
)
def test_a_request_for_json_is_recognized_among_invalid_arguments(call, args, is_json):
    assert bool(call(lambda: None, "--invalid", *args.split()).stdout) is is_json


def test_an_unknown_command_is_a_usage_error(run):
    result = run("explode")
    assert (result.code, "No such command 'explode'" in result.stderr) == (2, True)
    assert "'status'" in run("stauts").stderr, "what was probably meant"
    assert "Did you mean 'down'?" in run("stop").stderr


@pytest.mark.parametrize(
    ("error", "lines"),
    [
        (SupervisorNotRunning("no supervisor runs here"), ["no supervisor runs here"]),
        (PermissionError(13, "Permission denied", "\udcff"), ["[Errno 13] Permission denied: '\\udcff'"]),
        (
            ConfigError("cluster.yaml:1: b: is missing\ncluster.yaml:3: a: is wrong"),
            ["cluster.yaml:1: b: is missing", "cluster.yaml:3: a: is wrong"],
        ),
        (click.ClickException("not now"), ["not now"]),
        (apsw.FullError("not an error"), ["the disk is full or failing: not an error"]),
        (Unavailable("any text"), ["any text: `cluster status` shows why"]),
    ],
)
def test_user_errors_are_one_line_each_and_one_json_object(call, error, lines):
    expected = "".join(f"error: {line}\n" for line in lines)
    assert call(raising(error)) == (1, "", expected)
    code, output, stderr = call(raising(error), "-o", "json")
    assert (code, json.loads(output), stderr) == (1, {"error": "\n".join(lines), "exit_code": 1}, expected)


@pytest.mark.parametrize(
    ("error", "code", "expected"),
    [(click.UsageError("no such thing"), 2, "no such thing"), (KeyboardInterrupt(), 130, "interrupted")],
)
def test_usage_errors_and_interruptions_have_their_own_exit_codes(call, error, code, expected):
    result = call(raising(error), "-o", "json")
    assert (result.code, json.loads(result.stdout)) == (code, {"error": expected, "exit_code": code})
    assert result.stderr.endswith(f"{expected}\n")


@pytest.mark.parametrize(
    "error",
    [SupervisorNotRunning("no supervisor"), click.ClickException("not now"), click.UsageError("no such thing")],
)
def test_a_status_that_cannot_be_read_has_its_own_exit_code(call, error):
    result = call(raising(error), "-o", "json", name="status")
    assert result.code == json.loads(result.stdout)["exit_code"] == 64


def test_an_error_written_to_a_closed_pipe_keeps_its_exit_code(call, monkeypatch):
    def break_pipe(text, err=False):
        if not err:
            raise BrokenPipeError

    monkeypatch.setattr(click, "echo", break_pipe)
    assert call(raising(SupervisorNotRunning("no supervisor runs here")), "-o", "json").code == 1


def test_a_bug_shows_its_traceback(monkeypatch, capsys):
    monkeypatch.setattr(cli.cluster, "main", lambda **_: 1 // 0)
    monkeypatch.setattr(sys, "argv", ["cluster", "status", "-o", "json"])
    with pytest.raises(ZeroDivisionError):
        main()
    assert json.loads(capsys.readouterr().out)["error"].startswith("ZeroDivisionError: ")


def test_a_closed_pipe_causes_no_traceback():
    read, write = os.pipe()
    os.close(read)
    try:
        output = subprocess.run(
            [sys.executable, "-m", "orchestrator", "--help"],
            cwd=ROOT,
            stdout=write,
            stderr=subprocess.PIPE,
            check=False,
        )
    finally:
        os.close(write)
    assert b"Traceback" not in output.stderr


def test_a_reader_that_leaves_during_a_long_output_causes_no_message(tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "gateway.log").write_text('{"ts": "2026-12-01T00:00:00.000000Z"}\n' * 10_000)
    command = [sys.executable, "-m", "orchestrator", "logs", "-n", "10000", "--file", tmp_path / "cluster.yaml"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as logs:
        assert logs.stdout.readline()
        logs.stdout.close()
        assert (logs.stderr.read(), logs.wait()) == (b"", 0)


def test_a_character_that_the_output_encoding_lacks_is_replaced(call, monkeypatch):
    output = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    monkeypatch.setattr(sys, "stdout", output)
    assert call(lambda: click.echo("Paid ₹5.00 to Käthe")).code == 0
    assert output.buffer.getvalue().decode("latin-1") == "Paid ?5.00 to Käthe\n"


@pytest.mark.parametrize(("no_color", "output"), [("", "\x1b[31mred\x1b[0m\n"), ("1", "red\n")])
def test_no_color_is_honored_on_a_terminal(call, monkeypatch, no_color, output):
    monkeypatch.setenv("NO_COLOR", no_color)
    monkeypatch.setattr("click._compat.isatty", lambda _: True)
    assert call(lambda: click.secho("red", fg="red")).stdout == output


def leaves(command, args=()):
    """Yield (args, command) for each command that does something."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from leaves(command.get_command(context, name), (*args, name))
    else:
        yield " ".join(args), command


def groups(command):
    """Yield each command that only groups others."""
    if isinstance(command, click.Group):
        yield command
        for name in command.list_commands(click.Context(command)):
            yield from groups(command.get_command(click.Context(command), name))


def test_the_help_lists_every_command_once_under_a_heading():
    context = click.Context(cli.cluster)
    _options, *sections = cli.cluster.get_help(context).partition("Options:")[2].split("\n\n")
    listed = {section.partition(":")[0]: re.findall(r"(?m)^  (\w+)", section) for section in sections}
    assert {"up", "down"} <= set(listed["Run a cluster"])
    assert sorted(name for names in listed.values() for name in names) == sorted(
        cli.cluster.list_commands(context)
    )


def test_no_commands_summary_is_truncated_in_the_help():
    for group in groups(cli.cluster):
        context = click.Context(group)
        group.format_commands(context, formatter := context.make_formatter())
        output = formatter.getvalue()
        assert output
        assert "..." not in output.replace("-e '...'", "")


@pytest.mark.parametrize(("args", "command"), [pytest.param(*leaf, id=leaf[0]) for leaf in leaves(cli.cluster)])
def test_every_command_has_examples_and_the_same_forms_of_output(args, command):
    assert f"cluster {args}" in command.help.partition("Examples:")[2]
    for option in command.params:
        if "--file" in option.opts:
            assert ("-f" in option.opts) == (args not in ("logs", "events")), "-f is --follow there"
    if args == "metrics":
        return  # it has the one form that Prometheus reads
    [output] = [option for option in command.params if "--output" in option.opts]
    assert "-o" in output.opts
    with_csv = dict.fromkeys(("books", "bank report", "bank payments", "bank recall ls", "recall ls"), ("csv",))
    files = (with_csv | {"shell": ("csv", "camt053", "camt053.08")}).get(args, ())
    assert list(output.type.choices) == ["table", "wide", "json", *files]


def test_a_command_works_with_all_standard_streams_closed(tmp_path):
    (tmp_path / "cluster.yaml").touch()
    closed = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"]
    done = subprocess.run(
        [*closed, sys.executable, "-m", "orchestrator", "down"], cwd=tmp_path, timeout=30, check=False
    )
    assert done.returncode == 0
