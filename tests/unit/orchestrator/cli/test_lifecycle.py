"""What init, up and down print, and what they refuse to do."""

import io
import json
import re
import socket
from contextlib import ExitStack, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from orchestrator.backup.ship import HistoryConflict
from orchestrator.cli import lifecycle
from orchestrator.config import ports
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import init_folder
from orchestrator.config.users import read_users
from orchestrator.supervisor.lifecycle import up
from tests.support.described import node
from tests.support.lazy_names import replace_everywhere

ROOT = Path(__file__).parents[4]


@pytest.fixture
def configured(tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}")
    (tmp_path / "users.json").write_text('{"users": []}')
    (tmp_path / "state").mkdir()


@pytest.fixture
def up_with(run, monkeypatch, configured):
    """Return a function that runs `up` as if it had started the gateway and these banks."""

    def up_with(*banks, output="table"):
        replace_everywhere(
            monkeypatch,
            "orchestrator.supervisor.lifecycle.up.bring_up",
            lambda *_, **__: ([node("gateway"), *banks], True),
        )
        return run("up", "-o", output)

    return up_with


def interrupt(*_, **__):
    raise KeyboardInterrupt


def test_init_writes_private_copies_of_the_default_files(run, tmp_path, monkeypatch):
    monkeypatch.setattr(ports, "bind_error", lambda _: None)
    code, stdout, stderr = run("init", "new/shop")
    assert (code, stdout, "cluster up" in stderr) == (0, "", True)
    shop = tmp_path / "new" / "shop"
    for name in ("cluster.yaml", "users.json"):
        assert (shop / name).read_text().replace("# ", "") == (ROOT / name).read_text().replace("# ", "")
        assert (shop / name).stat().st_mode & 0o077 == 0
    assert read_users(load_config(shop / "cluster.yaml"))[0].name == "alice"


@pytest.mark.parametrize("is_replicated", [False, True])
def test_a_new_cluster_has_the_api_and_the_console_but_nothing_that_only_a_demo_may_have(tmp_path, is_replicated):
    config = load_config(init_folder(tmp_path, is_replicated=is_replicated)[0])
    assert (list(config.web), config.demo, config.api.webhooks.allow) == (["api", "console"], False, ())
    assert not load_config(init_folder(tmp_path / "bare", is_replicated=is_replicated, has_web=False)[0]).web


def test_init_picks_free_ports_if_a_default_one_is_taken(run, tmp_path):
    with ExitStack() as stack:
        with suppress(OSError):  # already taken
            stack.enter_context(socket.create_server(("127.0.0.1", 60052)))
        code, _, stderr = run("init")
        addresses = load_config(tmp_path / "cluster.yaml").addresses
        assert [ports.bind_error(address) for address in addresses.values()] == [None] * 4
    assert (code, "A default port is in use" in stderr, addresses["gateway"] in stderr) == (0, True, True)


def test_clusters_with_free_ports_share_none_before_they_are_up(run):
    results = [json.loads(run("init", "--free-ports", "-o", "json", name)[1]) for name in "ab"]
    assert len({address for result in results for address in result["addresses"].values()}) == 8


@pytest.mark.parametrize("name", ["cluster.yaml", "users.json"])
def test_init_keeps_an_existing_file_and_writes_nothing(run, tmp_path, name):
    (tmp_path / name).write_text("mine")
    code, _, stderr = run("init")
    assert (code, f"{name} already exists; nothing was written" in stderr) == (1, True)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {name: "mine"}


@pytest.mark.parametrize(("state", "code"), [("RUNNING", 0), ("FATAL", 2)])
def test_an_unavailable_remote_bank_does_not_fail_up(up_with, state, code):
    remote = node("SBI", state="REMOTE", is_ready=False, is_responding=False)
    result = up_with(node(state=state, is_ready=state == "RUNNING", last_lines=[]), remote, output="json")
    assert result.code == json.loads(result.stdout)["exit_code"] == code
    assert "SBI is down" in result.stderr
    assert "export" not in result.stderr


def test_up_shows_the_reason_for_a_failed_start_once(up_with):
    failure = {"reason": "exit code 78: error: no such key", "last_lines": ["reading", "error: no such key"]}
    stderr = up_with(node(state="FATAL", is_ready=False, **failure)).stderr
    assert "\nHDFC could not be started: exit code 78: error: no such key\n  reading\n" in stderr
    assert stderr.count("no such key") == 1


def test_up_passes_no_control_characters_of_a_failed_node_to_the_terminal(up_with):
    stderr = up_with(node(state="FATAL", is_ready=False, last_lines=["\x1b]52;owned\x07\x9c"])).stderr
    assert ("owned" in stderr, stderr.replace("\n", "").isprintable()) == (True, True)


@pytest.mark.parametrize(
    ("home", "program"), [(".", "./cluster"), ("..", "../cluster"), ("/srv", "/srv/cluster"), (None, "cluster")]
)
def test_the_suggested_commands_work_from_the_current_folder(up_with, tmp_path, monkeypatch, home, program):
    if home:
        monkeypatch.setenv("CLUSTER_HOME", str((tmp_path / home).resolve()))
    assert f"  {program} shell " in up_with(node()).stderr


def test_up_in_the_foreground_shows_events_as_json(run, monkeypatch, configured):
    event = {"event": "ready", "node": "HDFC"}
    monkeypatch.setattr(up, "bind_error", lambda _: None)
    monkeypatch.setattr(up, "supervise", lambda _, on_event, __: on_event(event))
    assert json.loads(run("up", "--foreground", "-o", "json").stdout) == event


def test_up_in_the_foreground_refuses_a_cluster_that_is_already_up(run, monkeypatch, configured):
    monkeypatch.setattr(up, "is_responding", lambda _: True)
    assert "already running in the background" in run("up", "--foreground").stderr


def test_an_interrupted_up_says_that_the_cluster_continues(run, monkeypatch, configured):
    monkeypatch.setattr(up, "join_or_start", lambda *_, **__: True)
    monkeypatch.setattr(up, "wait_for_nodes", interrupt)
    assert "is still starting" in run("up").stderr


@pytest.mark.parametrize(
    ("reply", "message"),
    [("n\n", "nothing was stopped or deleted"), ("", "--yes to delete the data without being asked")],
)
def test_wipe_does_nothing_without_confirmation(run, tmp_path, monkeypatch, configured, reply, message):
    monkeypatch.setattr("sys.stdin", io.StringIO(reply))
    code, _, stderr = run("down", "--wipe")
    assert (code, message in stderr, (tmp_path / "state").exists()) == (1, True, True)


def test_wipe_says_what_it_will_leave_before_it_asks(run, tmp_path, monkeypatch):
    bank = "HDFC: {address: localhost:1001, database: 'postgresql://db.example/hdfc'}"
    (tmp_path / "cluster.yaml").write_text(f"banks: {{{bank}}}")
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "notes.txt").touch()
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    plan = run("down", "--wipe").stderr.partition("[y/N]")[0]
    assert ("notes.txt" in plan, "db.example" in plan) == (True, True)


def test_wipe_with_yes_removes_only_the_cluster_of_this_folder(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    (tmp_path / "state").mkdir()
    below = tmp_path / "below"
    below.mkdir()
    rejected = run("down", "--wipe", "--yes", folder=below)
    assert (rejected.code, (tmp_path / "state").exists()) == (1, True)
    assert (
        f"there is no cluster.yaml here: to delete the databases in {tmp_path}, run this command there"
        in rejected.stderr
    )
    assert run("down", "--wipe", "--yes").code == 0
    assert not (tmp_path / "state").exists()


REAL = ["init", "campus", "--name=Café: #1", "--currency=eur", "--time-zone=Europe/Berlin", "--bank=uni"]


@pytest.mark.parametrize("url", ["https://pay.campus.example", "https://localhost:8443"])
def test_init_writes_an_installation_that_starts_with_every_safeguard_and_no_user(run, tmp_path, url):
    assert (
        run(*REAL, "--bank=NO", f"--public-url={url}", "--ceiling=900", "--commit-log=disk", "--free-ports")[0]
        == 0
    )
    assert run("up", "--dry-run", folder=tmp_path / "campus")[0] == 0
    config = load_config(tmp_path / "campus/cluster.yaml")
    assert (config.operator_name, config.currency, config.time_zone) == ("Café: #1", "EUR", "Europe/Berlin")
    assert (config.second_approver, config.require_staff_passkeys, config.demo) == (True, True, False)
    limits = {name: (bank.ceiling, bank.net_debit_cap) for name, bank in config.banks.items()}
    assert limits == dict.fromkeys(["UNI", "NO"], ("900", "50000"))
    assert config.default_limits.to_minor("EUR") == {"per_payment_minor": 20_000, "per_day_minor": 50_000}
    assert config.gateway.commit_log == tmp_path / "disk"
    assert config.console
    assert (config.console.checkout_url, config.console.audience_of("console-1")) == (url, "customers")
    assert config.console.staff_url.startswith("http://localhost:")
    assert not read_users(config)


def test_an_installation_closes_each_month_under_the_supervisor_and_in_an_export(run, tmp_path):
    assert run(*REAL, "--free-ports")[0] == 0
    monthly = re.compile(r"--close-every\W+month")
    assert monthly.search(run("up", "--dry-run", folder=tmp_path / "campus")[1])
    assert run("export", "compose", folder=tmp_path / "campus")[0] == 0
    assert any(monthly.search(path.read_text()) for path in tmp_path.rglob("compose.y*ml"))


@pytest.mark.parametrize(("options", "cap"), [([], None), (["--net-debit-cap=70"], "70")])
def test_init_gives_a_single_bank_a_cap_only_on_request(run, tmp_path, options, cap):
    assert run(*REAL, *options, "--public-url=https://pay.campus.example", "--free-ports")[0] == 0
    assert run("up", "--dry-run", folder=tmp_path / "campus")[0] == 0
    assert load_config(tmp_path / "campus/cluster.yaml").banks["UNI"].net_debit_cap == cap


def test_free_ports_are_given_only_to_the_nodes(run, tmp_path):
    text = "Frühstück, address: localhost:50052"
    options = "--mail-server=localhost:2525", "--mail-sender=pay@campus.example", f"--top-up-text={text}"
    assert run(*REAL, *options, "--public-url=https://pay.campus.example", "--free-ports")[0] == 0
    config = load_config(tmp_path / "campus/cluster.yaml")
    assert (config.mail.server, config.banks["UNI"].top_up_text) == ("localhost:2525", text)
    ports = [int(address.rpartition(":")[2]) for address in config.listen_addresses.values()]
    assert len(set(ports)) == 5
    assert all(12_000 <= port < 30_000 for port in ports)


def test_init_writes_the_settings_for_top_ups(run, tmp_path):
    options = "--iban=DE89 3704 0044 0532 0130 00", "--account-holder=Union", "--top-up-text=Cash: at desk #1"
    assert "single bank" in run(*REAL, "--bank=COOP", *options)[2]
    assert run(*REAL, *options)[0] == 0
    bank = load_config(tmp_path / "campus/cluster.yaml").banks["UNI"]
    assert (bank.iban, bank.account_holder) == ("DE89370400440532013000", "Union")
    assert bank.top_up_text == "Cash: at desk #1"


@pytest.mark.parametrize(("options", "directory"), [([], "campus/backups"), (["--backup-directory=nas"], "nas")])
def test_init_schedules_the_backups_of_an_installation(run, tmp_path, options, directory):
    assert run(*REAL, *options)[0] == 0
    assert load_config(tmp_path / "campus/cluster.yaml").backup_directory == tmp_path / directory


@pytest.mark.parametrize(
    "mistake",
    [
        "--name=",
        "--currency=EURO",
        "--time-zone=Berlin",
        "--public-url=http://pay.example",
        "--public-url=",
        "--staff-public-url=https://staff.example",
        "--bank=uni",
        "--bank=UNI",
        "--bank=A,B",
        "--bank=gateway",
        "--ceiling=plenty",
        "--net-debit-cap=-1",
        "--per-payment=plenty",
        "--per-day=0.001",
        "--iban=DE00",
        "--iban=DE89370400440532013000",
        "--account-holder=Union",
        "--help-url=javascript:0",
        "--own-ledger",
        "--no-web",
    ],
)
def test_init_names_a_wrong_option_and_writes_nothing(run, tmp_path, mistake):
    code, _, stderr = run(*REAL, mistake)
    assert code
    assert mistake.partition("=")[0] in stderr
    assert not (tmp_path / "campus").exists()


@pytest.mark.parametrize("url", ["https://pay.example:8443", "https://192.0.2.1", "http://staff.example"])
def test_staff_need_a_host_name_of_their_own_at_which_passkeys_work(run, tmp_path, url):
    assert "--staff-public-url" in run(*REAL, "--public-url=https://pay.example", f"--staff-public-url={url}")[2]
    assert not (tmp_path / "campus").exists()


def test_init_does_not_fall_back_to_the_demo_if_an_installation_is_incomplete(run, tmp_path):
    assert "--currency" in run("init", "campus", "--ceiling=5")[2]
    assert not (tmp_path / "campus").exists()


def test_export_host_writes_the_same_files_as_init_and_leaves_the_cluster_startable(run, tmp_path):
    assert run(*REAL, "--public-url=https://pay.campus.example", "--free-ports")[0] == 0
    assert run("export", "host", str(tmp_path / "again"), folder=tmp_path / "campus")[0] == 0
    for name in "payments.service", "payments.conf":
        assert (tmp_path / "again" / name).read_text() == (tmp_path / "campus/host" / name).read_text()
    assert not load_config(tmp_path / "campus/cluster.yaml").folder.read_deployment()


def test_init_reads_amounts_as_every_command_does(run, tmp_path):
    assert run(*REAL, "--per-payment=1,250")[0] != 0
    assert run(*REAL, "--per-payment=145,50", "--per-day=1.250,00", "--free-ports")[0] == 0
    limits = load_config(next(tmp_path.rglob("cluster.yaml"))).default_limits
    assert limits.to_minor("EUR") == {"per_payment_minor": 14550, "per_day_minor": 125000}


def test_init_writes_a_real_installation_with_replicas(run, tmp_path, monkeypatch):
    replace_everywhere(monkeypatch, "orchestrator.supervisor.postmaster.find_programs", lambda: None)
    assert run(*REAL, "--bank=TECH", "--replicated", "--commit-log=log", "--free-ports").code == 0
    config = load_config(tmp_path / "campus/cluster.yaml")
    assert {node: len(config.members_of(node)) for node in config.nodes} == {"gateway": 2, "UNI": 2, "TECH": 2}
    assert {section.database for section in (*config.nodes.values(), config.api)} == {"supervised"}
    assert (config.second_approver, config.require_staff_passkeys, list(read_users(config))) == (True, True, [])
    assert run("up", "--dry-run", folder=tmp_path / "campus").code == 0


def test_up_says_that_another_directory_owns_the_repository(monkeypatch, capsys):
    conflict = HistoryConflict("run `cluster ship --take-over`")
    replace_everywhere(monkeypatch, "nodes.health.status.is_gateway_serving", lambda _: True)
    replace_everywhere(monkeypatch, "orchestrator.backup.ship.compare", Mock(side_effect=conflict))
    assert lifecycle._compare_with_repository(None, []) == []
    assert "--take-over" in capsys.readouterr().err
