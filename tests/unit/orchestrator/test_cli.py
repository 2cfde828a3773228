"""The `cluster` command loads only what it needs, and reports a user's mistake in one clear line."""

import getpass
import io
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import apsw
import click
import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner

from interbank import Unavailable
from orchestrator.cli import main as cli
from orchestrator.cli.down import down
from orchestrator.cli.main import COMMANDS, main
from orchestrator.cli.options import by_option, require_folder
from orchestrator.config.config import ConfigMistaken
from orchestrator.config.folder import find_config
from orchestrator.config.yaml_text import Mistake
from orchestrator.supervisor.control import SupervisorNotRunning
from tests.support.powers import WITHOUT_POWERS

ROOT = Path(cli.__file__).parents[2]
HEAVY_OF_THE_LIBRARY = {"asyncio", "concurrent.futures", "email", "http", "importlib.metadata", "json", "logging"}
HEAVY_OF_THE_LIBRARY |= {"multiprocessing", "socket", "sqlite3", "ssl", "subprocess", "unittest"}
COMMAND_FILES = sorted(
    path.stem
    for path in (ROOT / "orchestrator" / "commands").glob("*.py")
    # chaos_links.py has commands of `chaos`, not a command of its own.
    if path.stem not in ("__init__", "options") and "_" not in path.stem
)


@pytest.fixture
def call(monkeypatch, run):
    """Run `cluster` with a command that calls ``do``."""

    def call(do, *words, name="ps"):
        command = click.Command(name, callback=lambda output: do(), params=[click.Option(["-o", "--output"])])
        monkeypatch.setattr(cli._Commands, "get_command", lambda *_: command)
        return run(name, *words)

    return call


def raising(error):
    def do():
        raise error

    return do


def test_help_imports_only_click_and_the_list_of_commands():
    code = (
        "import sys\nbefore = set(sys.modules)\nimport orchestrator.cli.main as cli\nsys.argv = ['cluster', '--help']\n"  # noqa: E501
        "try: cli.main()\nexcept SystemExit: pass\n"
        "sys.exit(' '.join(set(sys.modules) - before))"
    )
    shown = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert "Usage: cluster" in shown.stdout
    loaded = set(shown.stderr.split())
    ours = {"orchestrator", "orchestrator.cli.main", "orchestrator.output", "orchestrator.output.errors"}
    assert {name for name in loaded if name.startswith(("orchestrator", "nodes", "interbank"))} == ours
    assert {name.partition(".")[0] for name in loaded} - sys.stdlib_module_names == {"orchestrator", "click"}
    assert not loaded & HEAVY_OF_THE_LIBRARY


def test_help_names_every_command(run):
    assert set(COMMAND_FILES) <= set(COMMANDS)
    shown = run("--help").shown
    assert all(f"\n  {name} " in shown for name in COMMANDS)


def test_an_unknown_command_is_a_usage_error(run):
    ended = run("explode")
    assert (ended.code, "No such command 'explode'" in ended.said) == (2, True)
    assert "'status'" in run("stauts").said, "what was probably meant"


@pytest.mark.parametrize(
    ("error", "lines"),
    [
        (SupervisorNotRunning("no supervisor runs here"), ["no supervisor runs here"]),
        (PermissionError(13, "Permission denied", "\udcff"), ["[Errno 13] Permission denied: '\\udcff'"]),
        (
            ConfigMistaken(Path("cluster.yaml"), [Mistake(3, "a", "is wrong"), Mistake(1, "b", "is, too")]),
            ["cluster.yaml:1: b: is, too", "cluster.yaml:3: a: is wrong"],
        ),
        (click.ClickException("not now"), ["not now"]),
        (apsw.FullError("not an error"), ["the disk is full or failing: not an error"]),
        (UnicodeEncodeError("utf-8", "\udcff", 0, 1, ""), ["an argument or CLUSTER_PASSWORD is not valid UTF-8"]),
        (Unavailable("the gateway is unavailable"), ["the gateway is unavailable: `cluster status` shows why"]),
    ],
)
def test_a_users_mistakes_are_one_line_each_and_one_json_object(call, error, lines):
    said = "".join(f"error: {line}\n" for line in lines)
    assert call(raising(error)) == (1, "", said)
    code, shown, also_said = call(raising(error), "-o", "json")
    assert (code, json.loads(shown), also_said) == (1, {"error": "\n".join(lines), "exit_code": 1}, said)


@pytest.mark.parametrize(
    ("error", "code", "said"),
    [(click.UsageError("no such thing"), 2, "no such thing"), (KeyboardInterrupt(), 130, "interrupted")],
)
def test_usage_errors_and_interruptions_have_their_own_exit_codes(call, error, code, said):
    ended = call(raising(error), "-o", "json")
    assert (ended.code, json.loads(ended.shown)) == (code, {"error": said, "exit_code": code})
    assert ended.said.endswith(f"{said}\n")


@pytest.mark.parametrize(
    ("words", "is_asked"),
    [
        (["status", "-o", "json"], True),
        (["status", "-ojson"], True),
        (["status", "-wo", "json"], True),
        (["status", "--output", "json", "-w"], True),
        (["status", "--output=json"], True),
        (["status", "-o", "table"], False),
        (["status", "-o", "jsonl"], False),
        (["chaos", "kill", "json"], False),
        (["chaos", "kill", "--", "-o", "json"], False),
        ([], False),
    ],
)
def test_a_request_for_json_is_recognised_among_invalid_arguments(words, is_asked):
    assert cli._is_json_asked(words) is is_asked


@pytest.mark.parametrize(
    "error",
    [SupervisorNotRunning("no supervisor"), click.ClickException("not now"), click.UsageError("no such thing")],
)
def test_a_status_that_cannot_be_read_has_its_own_exit_code(call, error):
    ended = call(raising(error), "-o", "json", name="status")
    assert ended.code == json.loads(ended.shown)["exit_code"] == 64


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


@pytest.mark.parametrize(("returned", "code"), [(None, 0), (0, 0), (3, 3)])
def test_the_exit_code_is_the_return_value_of_the_command(call, returned, code):
    assert call(lambda: returned).code == code


def test_ctrl_c_before_the_command_is_loaded_shows_no_traceback(tmp_path):
    (tmp_path / "click.py").write_text("import os, signal\nos.kill(os.getpid(), signal.SIGINT)\n")
    command = [sys.executable, "-m", "orchestrator", "status"]
    done = subprocess.run(
        command, cwd=ROOT, env={"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (-signal.SIGINT, "")


def test_a_closed_pipe_causes_no_traceback():
    read, write = os.pipe()
    os.close(read)
    try:
        shown = subprocess.run(
            [sys.executable, "-m", "orchestrator", "--help"],
            cwd=ROOT,
            stdout=write,
            stderr=subprocess.PIPE,
            check=False,
        )
    finally:
        os.close(write)
    assert b"Traceback" not in shown.stderr


def test_a_command_works_with_all_standard_streams_closed(tmp_path):
    (tmp_path / "cluster.yaml").touch()
    closed = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh"]
    done = subprocess.run(
        [*closed, sys.executable, "-m", "orchestrator", "down"], cwd=tmp_path, timeout=30, check=False
    )
    assert done.returncode == 0


def test_a_character_that_the_output_encoding_lacks_is_replaced(call, monkeypatch):
    shown = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    monkeypatch.setattr(sys, "stdout", shown)
    assert call(lambda: click.echo("Paid ₹5.00 to Käthe")).code == 0
    assert shown.buffer.getvalue().decode("latin-1") == "Paid ?5.00 to Käthe\n"


@pytest.mark.parametrize(("no_color", "shown"), [("", "\x1b[31mred\x1b[0m\n"), ("1", "red\n")])
def test_no_color_is_honoured_on_a_terminal(call, monkeypatch, no_color, shown):
    monkeypatch.setenv("NO_COLOR", no_color)
    monkeypatch.setattr("click._compat.isatty", lambda _: True)
    assert call(lambda: click.secho("red", fg="red")).shown == shown


def test_the_configuration_is_found_here_or_in_a_folder_above(tmp_path, monkeypatch):
    deep = tmp_path / "a" / "b"
    deep.mkdir(parents=True)
    monkeypatch.chdir(deep)
    assert find_config() == deep / "cluster.yaml"
    (tmp_path / "cluster.yaml").touch()
    assert find_config() == tmp_path / "cluster.yaml"
    (deep / "cluster.yaml").touch()
    assert find_config() == deep / "cluster.yaml"


def test_no_other_cluster_is_used_where_books_have_lost_their_configuration(run, tmp_path, monkeypatch):
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "gateway.db").touch()
    monkeypatch.setenv("CLUSTER_HOME", str(ROOT))
    refused = run("up")
    assert refused.code == 1
    assert f"{tmp_path / 'cluster.yaml'} is missing, but a cluster's books are in its folder" in refused.said


def test_logs_about_a_payment_are_found_by_its_id_in_any_case_and_never_by_a_part_of_it(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    (tmp_path / "logs").mkdir()
    payment_id = "01890a5d-ac96-774b-bcce-b302099a8057"
    line = {"ts": "2026-12-01T00:00:00.000000Z", "node": "gateway", "event": "paid", "payment_id": payment_id}
    (tmp_path / "logs" / "gateway.log").write_text(json.dumps(line) + "\n")
    assert payment_id in run("logs", "--payment", payment_id.upper(), "-o", "json").shown
    refused = run("logs", "--payment", payment_id[:8])
    assert (refused.code, "is not a payment id" in refused.said) == (2, True)


def test_the_latest_payments_of_a_user_are_listed_first(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}\n")
    assert run("payment", "ls").shown == "No payments.\n"
    (tmp_path / "logs").mkdir()
    with (tmp_path / "logs" / "transactions.json").open("w") as file:
        for number, payer in enumerate(["alice", "malice", "alice", "alice"]):
            line = {"payment_id": f"id-{number}", "payer": f"{payer}@HDFC", "payee": "bob@HDFC"}
            line |= {"amount_minor": 100, "currency": "INR", "decided_at": "2026-03-01T12:00:00Z"}
            line |= {"outcome": "declined", "reason": "insufficient_funds"}
            file.write(json.dumps(line) + "\n")
        file.write('{"payment_id": "id-4", "payer": "alice@HD')
    _, *rows = run("payment", "ls", "--of", "alice", "-n", "2").shown.splitlines()
    assert [row.split()[2] for row in rows] == ["id-3", "id-2"]
    assert rows[0].endswith("₹1.00  declined: insufficient funds")
    listed = json.loads(run("payment", "ls", "--of", "bob", "-o", "json").shown)["payments"]
    assert [each["payment_id"] for each in listed] == ["id-3", "id-2", "id-1", "id-0"]


def test_a_folder_whose_name_is_not_utf_8_is_refused(tmp_path):
    file = tmp_path / os.fsdecode(b"caf\xe9") / "cluster.yaml"
    file.parent.mkdir()
    file.touch()
    with pytest.raises(click.ClickException, match=r"caf\\udce9/cluster.yaml' is not valid UTF-8"):
        require_folder(file)


def test_an_operator_without_a_user_name_is_recorded_by_uid(monkeypatch):
    monkeypatch.setattr(getpass, "getuser", raising(KeyError("uid not found")))
    said = []
    CliRunner().invoke(by_option(click.Command("settle", callback=lambda **options: said.append(options))))
    assert said == [{"who": f"uid-{os.getuid()}"}]


@pytest.mark.parametrize(
    ("words", "typed", "found"),
    [
        ("", "stat", ["status"]),
        ("chaos kill", "", ["gateway", "HDFC", "ICICI"]),
        ("logs HDFC", "I", ["ICICI"]),
        ("restart --file nowhere.yaml", "", []),
        ("nonsense", "zzz", []),
    ],
)
def test_tab_completes_commands_and_the_nodes_of_this_cluster(tmp_path, monkeypatch, words, typed, found):
    monkeypatch.chdir(tmp_path)
    banks = "{HDFC: {address: localhost:1001}, ICICI: {address: localhost:1002}}"
    (tmp_path / "cluster.yaml").write_text(f"banks: {banks}\n")
    completion = ShellComplete(cli.cluster, {}, "cluster", "_CLUSTER_COMPLETE")
    assert [item.value for item in completion.get_completions(words.split(), typed)] == found


def test_wipe_with_yes_removes_only_the_cluster_of_this_folder(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    (tmp_path / "state").mkdir()
    below = tmp_path / "below"
    below.mkdir()
    refused = run("down", "--wipe", "--yes", folder=below)
    assert (refused.code, (tmp_path / "state").exists()) == (1, True)
    assert (
        f"there is no cluster.yaml here: to delete the books in {tmp_path}, run this command there" in refused.said
    )
    assert run("down", "--wipe", "--yes").code == 0
    assert not (tmp_path / "state").exists()


@pytest.mark.parametrize(
    ("answer", "said"), [("n\n", "nothing was stopped or deleted"), ("", "--yes deletes without a question")]
)
def test_wipe_does_nothing_unless_the_question_is_answered_with_yes(tmp_path, answer, said):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}\n")
    (tmp_path / "state").mkdir()
    done = CliRunner().invoke(down, ["--wipe", "--file", str(tmp_path / "cluster.yaml")], input=answer)
    assert (done.exit_code, said in done.output) == (1, True)
    assert (tmp_path / "state").exists()


def test_wipe_empties_folders_that_are_links_to_another_disk_and_keeps_the_links(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    for name in ("certs", "logs", "state"):
        (tmp_path / "disk" / name / "below").mkdir(parents=True)
        (tmp_path / "disk" / name / "file").touch()
        (tmp_path / name).symlink_to(tmp_path / "disk" / name)
    assert run("down", "--wipe", "--yes").code == 0
    assert [path.name for path in tmp_path.glob("disk/*/*") if path.suffix != ".lock"] == []
    assert (tmp_path / "state").is_dir()


def test_another_users_configuration_in_a_folder_above_is_ignored(tmp_path, monkeypatch):
    (tmp_path / "below").mkdir()
    (tmp_path / "cluster.yaml").touch()
    another = os.getuid() + 1
    if os.getuid():
        monkeypatch.setattr(os, "getuid", lambda: another)
    else:
        os.chown(tmp_path / "cluster.yaml", 65534, -1)
    monkeypatch.chdir(tmp_path / "below")
    assert find_config() == tmp_path / "below" / "cluster.yaml"
    monkeypatch.chdir(tmp_path)
    assert find_config() == tmp_path / "cluster.yaml"


def test_in_an_unreadable_folder_the_checkouts_cluster_is_used(tmp_path):
    # As when root calls `sudo -u payments /srv/payments/cluster` in its home folder.
    below = tmp_path / "closed" / "below"
    below.mkdir(parents=True)
    code = "from orchestrator.config.folder import find_config; print(find_config())"
    command = ["sh", "-c", 'chmod 0 .. && exec "$@"', "sh", *WITHOUT_POWERS, sys.executable, "-P", "-c", code]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "CLUSTER_HOME": str(ROOT)}
    try:
        found = subprocess.run(command, cwd=below, env=environment, capture_output=True, text=True, check=False)
    finally:
        below.parent.chmod(0o700)
    assert found.stdout == f"{ROOT / 'cluster.yaml'}\n", found.stderr


@pytest.mark.parametrize("made", ["state", "certs", "logs"])
def test_only_its_own_user_may_command_a_cluster(tmp_path, monkeypatch, made):
    """Its nodes could not read what root writes."""
    (tmp_path / "cluster.yaml").touch()
    assert require_folder(tmp_path / "cluster.yaml")
    (tmp_path / made).mkdir()
    assert require_folder(tmp_path / "cluster.yaml")
    own, name = os.geteuid(), getpass.getuser()
    monkeypatch.setattr(os, "geteuid", lambda: own + 1)
    with pytest.raises(
        click.ClickException, match=f"is the cluster of user {name}: run this command as `sudo -u {name} "
    ):
        require_folder(tmp_path / "cluster.yaml")


@pytest.mark.parametrize("made", ["state", "certs", "logs"])
def test_a_symlink_in_another_users_folder_does_not_lead_to_our_cluster(tmp_path, monkeypatch, made):
    """Otherwise, `up` there would open accounts at our banks, and `down --wipe` delete our logs."""
    (tmp_path / "cluster.yaml").touch()
    (tmp_path / made).symlink_to("/")
    if not os.getuid():
        os.chown(tmp_path / made, 65534, -1, follow_symlinks=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(click.ClickException, match="is the cluster of user"):
        require_folder(tmp_path / "cluster.yaml")


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a folder away")
def test_root_may_link_our_folders_to_another_disk(tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").touch()
    (tmp_path / "disk").mkdir()
    os.chown(tmp_path / "disk", 65534, -1)
    (tmp_path / "logs").symlink_to("disk")
    monkeypatch.setattr(os, "geteuid", lambda: 65534)
    assert require_folder(tmp_path / "cluster.yaml")


def test_a_flag_overrides_the_environment_which_overrides_the_folder(run, tmp_path, monkeypatch):
    for name in ("cluster", "environment", "flag"):
        bank = "{address: localhost:1001}"
        (tmp_path / f"{name}.yaml").write_text(f"name: {name}\nbanks: {{HDFC: {bank}}}\n")
    (tmp_path / "sub").mkdir()
    below = tmp_path / "sub"
    assert " cluster: a gateway and 1 banks" in run("doctor", folder=below).shown
    monkeypatch.setenv("CLUSTER_FILE", "../environment.yaml")
    assert " environment: a gateway and 1 banks" in run("doctor", folder=below).shown
    assert " flag: a gateway and 1 banks" in run("doctor", "--file", "../flag.yaml", folder=below).shown


@pytest.mark.parametrize("words", [["bench"], ["chaos", "run"]], ids=" ".join)
def test_an_unwritable_report_is_refused_before_the_run(tmp_path, words):
    (tmp_path / "file").write_text("")
    ended = CliRunner().invoke(cli.cluster, [*words, "--report", str(tmp_path / "file" / "report")])
    assert isinstance(ended.exception, NotADirectoryError)


def test_a_deleted_current_folder_is_named(tmp_path, monkeypatch):
    deleted = tmp_path / "deleted"
    deleted.mkdir()
    monkeypatch.chdir(deleted)
    deleted.rmdir()
    with pytest.raises(FileNotFoundError, match=r"No such file or directory: '\.'"):
        find_config()


def test_a_missing_configuration_is_reported_with_what_to_do(run):
    code, _, said = run("ps")
    assert (code, len(said.splitlines())) == (1, 1)
    assert "cluster init" in said


def leaves(command, words=()):
    """Yield (words, command) for each command that does something."""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from leaves(command.get_command(context, name), (*words, name))
    else:
        yield " ".join(words), command


def groups(command):
    """Yield each command that only groups others."""
    if isinstance(command, click.Group):
        yield command
        for name in command.list_commands(click.Context(command)):
            yield from groups(command.get_command(click.Context(command), name))


def test_no_commands_summary_is_cut_short_in_the_help():
    for group in groups(cli.cluster):
        shown = group.get_help(click.Context(group)).partition("Commands:")[2]
        assert shown
        assert "..." not in shown.replace("-e '...'", "")


@pytest.mark.parametrize(("words", "command"), [pytest.param(*leaf, id=leaf[0]) for leaf in leaves(cli.cluster)])
def test_every_command_has_examples_and_the_same_forms_of_output(words, command):
    assert f"cluster {words}" in command.help.partition("Examples:")[2]
    for option in command.params:
        if "--file" in option.opts:
            assert ("-f" in option.opts) == (words not in ("logs", "events")), "-f is --follow there"
    if words == "metrics":
        return  # it has the one form that Prometheus reads
    [output] = [option for option in command.params if "--output" in option.opts]
    assert "-o" in output.opts
    assert list(output.type.choices) == ["table", "wide", "json"]


@pytest.mark.parametrize("words", [pytest.param(words, id=words) for words, _ in leaves(cli.cluster)])
def test_every_command_reports_usage_errors_as_json(words, run):
    document = json.loads(run(*words.split(), "--no-such-option", "-o", "json").shown)
    assert document["exit_code"] == (64 if words == "status" else 2)
    assert "--no-such-option" in document["error"]
