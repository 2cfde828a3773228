"""What commands say in a folder whose cluster has never been up."""

import json

import pytest

ID = "01890a5d-ac96-774b-bcce-b302099a8057"


@pytest.fixture(autouse=True)
def folder(tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}\n")
    (tmp_path / "users.json").write_text('{"users": []}')
    yield
    assert sorted(path.name for path in tmp_path.iterdir()) == ["cluster.yaml", "users.json"], "nothing is made"


@pytest.mark.parametrize(
    "words",
    [
        "audit",
        "settlement",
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
def test_a_command_that_needs_a_started_cluster_says_so(run, words):
    code, shown, said = run(*words.split())
    # No events yet is a valid answer.
    assert (code, shown) == (0 if words == "events" else 1, "")
    [line] = said.splitlines()
    assert "`cluster up` " in line


def test_status_shows_every_node_as_stopped(run):
    code, shown, _ = run("status")
    assert code == 3
    assert shown.splitlines()[1].split()[:4] == ["gateway", "gateway", "STOPPED", "DOWN"]
    assert "hint: cluster up" in shown


def test_a_dry_run_lists_what_would_be_started_as_text_and_json(run):
    assert "nodes.bank --name HDFC" in run("up", "--dry-run").shown
    gateway, hdfc = json.loads(run("up", "--dry-run", "-o", "json").shown)["nodes"]
    assert (gateway["name"], hdfc["name"], hdfc["address"]) == ("gateway", "HDFC", "localhost:1001")
    assert "nodes.bank" in hdfc["command"]


def test_a_dry_run_reports_mistakes_in_the_users_file(run, tmp_path):
    (tmp_path / "users.json").write_text('{"users": [{"name": "alice", "role": "king"}]}')
    code, _, said = run("up", "--dry-run")
    assert code == 1
    assert "users[0].role: must be customer, operator or auditor" in said


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("restart", "name one node, or give --rolling"),
        ("logs --since soon", "'soon' is not a time; write 90s, 5m"),
        ("logs --grep (", "'(' is not a regular expression"),
        ("up --wait long", "'long' is not a duration; write 500ms, 30s"),
        ("status --file /none/cluster.yaml", "/none/cluster.yaml does not exist"),
        ("certs rotate HDFC --ca", "cannot be combined"),
        ("chaos cut HDFC-", "quote it, as in 'HDFC->gateway', or write HDFC:gateway"),
        ("chaos matrix --points nowhere.*", "no crash point matches nowhere.*; `cluster chaos points` lists all"),
        (f"indoubt resolve HDFC {ID} --abort", "--reason"),
        (f"indoubt resolve HDFC {ID} --reason lost", "--commit or --abort"),
        ("certs rotate --overlap 0s", "--overlap needs --tokens"),
    ],
)
def test_an_invalid_argument_is_one_clear_error(run, words, message):
    code, _, said = run(*words.split())
    assert code not in (0, 3)
    assert message in said
