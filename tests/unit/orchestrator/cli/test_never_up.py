"""What commands print in a checkout whose cluster has never been up."""

import json

import pytest

ID = "01890a5d-ac96-774b-bcce-b302099a8057"


@pytest.fixture(autouse=True)
def folder(tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}\n")
    (tmp_path / "users.json").write_text('{"users": []}')
    for name in ("certs", "logs"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "README.md").touch()
    before = sorted(tmp_path.rglob("*"))
    yield
    assert sorted(tmp_path.rglob("*")) == before, "nothing is created"


@pytest.mark.parametrize(
    "command",
    [
        "audit",
        "settlement",
        "books",
        "payout ls",
        "recall ls",
        "payout run --members --out payouts",
        "account ls",
        "account freeze alice@HDFC --reason why",
        "indoubt ls",
        "indoubt retry",
        f"payment show {ID}",
        f"payment explain {ID}",
        "shell -u alice -e balance",
        "logs",
        "events",
        "ps",
        "restart HDFC",
        "chaos kill HDFC",
        "certs revoke HDFC",
    ],
)
def test_a_command_that_needs_a_started_cluster_says_so(run, command):
    code, stdout, stderr = run(*command.split())
    # No events yet is a valid result.
    assert (code, stdout) == (0 if command == "events" else 1, "")
    [line] = stderr.splitlines()
    assert "`cluster up`" in line


def test_status_shows_every_node_as_stopped(run):
    code, stdout, _ = run("status")
    assert code == 3
    assert stdout.splitlines()[1].split()[:4] == ["gateway", "gateway", "STOPPED", "DOWN"]
    assert "hint: cluster up" in stdout


def test_a_dry_run_lists_what_would_be_started_as_text_and_json(run):
    assert "nodes.bank --name HDFC" in run("up", "--dry-run").stdout
    gateway, hdfc = json.loads(run("up", "--dry-run", "-o", "json").stdout)["nodes"]
    assert (gateway["name"], hdfc["name"], hdfc["address"]) == ("gateway", "HDFC", "localhost:1001")
    assert "nodes.bank" in hdfc["command"]


def test_a_dry_run_reports_errors_in_the_users_file(run, tmp_path):
    (tmp_path / "users.json").write_text('{"users": [{"name": "alice", "role": "king"}]}')
    code, _, stderr = run("up", "--dry-run")
    assert code == 1
    assert "users[0].role: must be customer, operator or auditor" in stderr


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("restart", "name one node, or give --rolling"),
        ("logs --since soon", "'soon'"),
        ("logs --grep (", "'(' is not a regular expression"),
        ("up --wait long", "'long' is not a duration; write 500ms, 30s"),
        ("status --file /none/cluster.yaml", "/none/cluster.yaml does not exist"),
        ("certs rotate HDFC --ca", "cannot be combined"),
        ("chaos cut HDFC-", "quote it, as in 'HDFC->gateway', or write HDFC:gateway"),
        (f"indoubt resolve HDFC {ID} --abort", "--reason"),
        (f"indoubt resolve HDFC {ID} --reason lost", "--commit or --abort"),
        ("certs rotate --overlap 0s", "--overlap needs --tokens"),
    ],
)
def test_an_invalid_argument_is_one_clear_error(run, command, message):
    code, _, stderr = run(*command.split())
    assert code not in (0, 3)
    assert message in stderr
