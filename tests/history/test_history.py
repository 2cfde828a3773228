"""One history that uses every feature looks the same after each operation that moves or rebuilds its data.

steps.py contains the history, observations.py what is compared, and differences.py what is known to change.
The history is written once. Each test starts from a copy of the stopped cluster, so the tests are independent.
"""

import os
import re
import shutil
import signal

import pytest

from interbank.names import payment_id_from_key, transaction_id_from_key
from nodes.core.models import Kind
from orchestrator.config.paths import init_folder
from orchestrator.config.ports import reserve_port
from tests.history.cluster import BANKS, STORES, Clients, create_cluster
from tests.history.differences import KNOWN_DIFFERENCES, find_surprises
from tests.history.observations import observe, to_plain
from tests.history.steps import BY_EVE, HISTORY, PROBES, SECOND_PASSWORD, run_probes, write_history
from tests.support.logs import read_lines
from tests.support.own_ledger import assert_reconciles
from tests.support.timing import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]

on_both_stores = pytest.mark.parametrize(
    "cluster", [pytest.param("sqlite", marks=pytest.mark.ci), "postgresql"], indirect=True
)
on_postgresql = pytest.mark.parametrize("cluster", ["postgresql"], indirect=True)


@pytest.fixture(scope="module")
def sqlite(tmp_path_factory):
    """Return the stopped cluster. Its ``original`` is what was observed before any node had stopped."""
    with create_cluster(tmp_path_factory.mktemp("history")) as cluster:
        with cluster:
            start(cluster)
            with Clients(cluster) as clients:
                write_history(clients)
            with Clients(cluster) as clients:
                cluster.original = observe(clients)
        cluster.save("sqlite")
        yield cluster


@pytest.fixture(scope="module")
def postgresql(postgres, sqlite):
    sqlite.rewind("sqlite")
    sqlite.migrate(postgres)
    sqlite.save("postgresql")
    return sqlite


@pytest.fixture
def cluster(request):
    """Return the cluster, stopped at the end of the history."""
    store = getattr(request, "param", "sqlite")
    with request.getfixturevalue(store) as cluster:
        cluster.rewind(store)
        yield cluster


def start(cluster, expect=0):
    cluster.run("up", "--wait", "150s", expect=expect)


def start_and_resume_own_ledger(cluster):
    """Start a cluster in which SBI's database was replaced. SBI then waits for the operator to reconcile it."""
    start(cluster, expect=16)
    cluster.run("reconcile", "SBI", "--correct", *BY_EVE, stdin="y\n")


def assert_unchanged(cluster, *operations):
    """Compare the observations and probes with the original, and return the output of a clean audit."""
    expected = cluster.original | {"probes": {name: outcome for name, (_, outcome) in PROBES.items()}}
    with Clients(cluster) as clients:
        observed = observe(clients) | {"probes": run_probes(clients)}
    known = [entry for operation in operations for entry in KNOWN_DIFFERENCES[operation]]
    surprises = find_surprises(expected, observed, known)
    assert not surprises, "\n".join(surprises)
    assert_reconciles(cluster.folder, "SBI")
    return cluster.run("audit").stdout  # which fails if it has any finding


@pytest.mark.ci
def test_the_history_has_a_step_for_every_kind():
    """This needs no cluster. `write_history` checks that each step does commit its kind."""
    covered = {step.expected for step in HISTORY if isinstance(step.expected, Kind)}
    missing = [kind.name for kind in Kind if kind not in covered]
    assert not missing, f"add a step for {missing} to HISTORY in tests/history/steps.py"


@pytest.mark.ci
def test_only_the_credentials_that_were_not_withdrawn_work(sqlite):
    accepted = {
        name: result for name, result in sqlite.original["credentials"].items() if result != "Unauthenticated"
    }
    assert accepted.pop("till") == "PermissionDenied"  # The key is accepted, but may not read balances.
    assert accepted == dict.fromkeys(("frank", "charlie-new", "dave-new", "live-key", "live-session"), "works")


@pytest.mark.ci
def test_the_history_has_a_sent_a_returned_and_a_resolved_payout(sqlite):
    found = {user: own["0"]["state"] for user, own in sqlite.original["payouts"]["payouts"].items()}
    assert found == {"cafe": "PAYOUT_STATE_SENT", "lena": "PAYOUT_STATE_RETURNED", "mia": "PAYOUT_STATE_PUT_BACK"}


@pytest.mark.ci
def test_a_repeated_order_returns_the_recorded_outcome(sqlite):
    for name, repeated in sqlite.original["repeats"].items():
        assert isinstance(repeated, dict), f"{name}: {repeated}"
        if {"outcome", "payment"} & set(repeated):
            assert repeated == to_plain(sqlite.results[name]) | {"replayed": True}


@pytest.mark.ci
def test_the_transaction_log_has_the_fields_of_each_kind(cluster):
    written = read_lines(cluster.folder / "logs/transactions.json")
    assert {line["kind"] for line in written} == {kind.name.lower() for kind in Kind}
    lines = {line["payment_id"]: line for line in written}
    authorization, capture, refund = (lines[payment_id_from_key(key)] for key in ("order", "taken", "returned"))
    assert (capture["initiator"], capture["released_minor"]) == ("bob", 2000)
    assert refund["reference"] == {"payment_id": capture["payment_id"], "payer": "bob"}
    assert authorization["expires_at"] > authorization["decided_at"]
    settlements = [line for line in written if line["kind"] == "settlement"]
    assert (1, "ICICI", "priya") in [(line["window"], line["debtor"], line["actor"]) for line in settlements]


@pytest.mark.ci
def test_transactions_are_listed_and_explained_with_their_links(cluster):
    start(cluster)
    listed = cluster.run("payment", "ls", "-n", "200").stdout
    [row] = re.findall(r".*settlement +ICICI +HDFC +₹240.00 +committed.*", listed)
    capture, refund = (transaction_id_from_key(key, "bob") for key in ("taken", "returned"))
    expected = {
        "order": [f"captured by {capture}", f"refunded: ₹10.00 by {refund}"],
        "taken": ["original: ", "released: ₹20.00", "requested by bob", "ICICI +posted", "It was paid"],
        "over-refundable": [
            "no bank was contacted",
            "It was not paid: the refunds would have exceeded the original",
        ],
        re.search(r"txn_\S+", row)[0]: [
            "ICICI paid HDFC ₹240.00 outside",
            "ordered by priya: RTGS 1",
            "requested by priya",
            "HDFC +posted",
        ],
    }
    for key, patterns in expected.items():
        text = cluster.run("payment", "explain", key).stdout
        assert [pattern for pattern in patterns if not re.search(pattern, text)] == [], text


@pytest.mark.ci
def test_the_history_survives_a_restart_an_audit_and_a_backup(cluster):
    start(cluster)
    assert "money OK 29,629.00 INR" in cluster.run("audit").stdout
    cluster.run("backup")
    assert "the cluster is up" in cluster.run("recover", "--yes", expect=1).stderr
    assert_unchanged(cluster)


def restore_and_compare(cluster, confirmation):
    """Go back to the last backup, and make the repair that the command advises."""
    restored = cluster.report("restore", cluster.results["backup"], confirmation)
    back = restored["step_back"]
    assert (list(back["locked"]), back["repairs"]) == (
        ["heidi"],
        {"login": ["dave"], "enrolment": ["judy"], "mandate": ["alice to shop"]},
    )
    start_and_resume_own_ledger(cluster)
    cluster.run("user", "passwd", "dave", *BY_EVE, stdin=SECOND_PASSWORD)
    assert_unchanged(
        cluster,
        "recovery of the gateway",
        "use of a backup",
        "possible loss of records",
        "restore of an older backup",
    )


@on_both_stores
def test_the_history_survives_a_restore_that_must_withdraw_access_again(cluster):
    restore_and_compare(cluster, "--yes")


def lose_and_recover(cluster, nodes, *options):
    """Return the copies from which the nodes' databases were rolled forward."""
    for node in nodes:
        cluster.lose_database(node)
    recovery = cluster.report("recover", "--yes", *BY_EVE, *options)
    assert set(recovery["recovered"]) == set(nodes)
    return {recovery["databases"][node]["source"] for node in nodes}


@on_both_stores
def test_the_history_survives_the_loss_of_all_databases_with_a_backup_and_the_commit_log(cluster):
    backup = cluster.results["early-backup"]
    assert lose_and_recover(cluster, ["gateway", *BANKS], "--backup", backup) == {backup}
    start_and_resume_own_ledger(cluster)
    assert_unchanged(cluster, "recovery of the gateway", "use of a backup", "recovery of a bank")


@on_both_stores
def test_the_history_survives_the_loss_of_all_databases_with_only_the_commit_log(cluster):
    assert lose_and_recover(cluster, ["gateway", *BANKS]) == {"empty"}
    start_and_resume_own_ledger(cluster)
    report = assert_unchanged(cluster, "recovery of the gateway", "recovery of a bank")
    assert re.search("HDFC's ledger was rebuilt from the gateway's decisions by eve, .*: case 12", report)


@on_both_stores
def test_the_history_survives_the_recovery_of_every_bank(cluster):
    assert cluster.report("recover", *BY_EVE)["recovered"] == []
    for bank in BANKS:
        lose_and_recover(cluster, [bank])
    start_and_resume_own_ledger(cluster)
    assert_unchanged(cluster, "recovery of a bank")


@on_both_stores
def test_the_history_survives_the_recovery_of_the_gateway(cluster):
    cluster.lose_database("gateway")
    assert "cluster recover" in cluster.run("doctor", expect=None).stdout
    lose_and_recover(cluster, ["gateway"])
    cluster.run("audit", "--files")
    start(cluster)
    assert_unchanged(cluster, "recovery of the gateway")


@pytest.mark.ci
@on_postgresql
def test_the_history_survives_a_migration_and_then_a_failover_of_every_node(cluster):
    def leaders():
        replicas = [process for process in cluster.nodes().values() if process.replica]
        return {process.name: process.pid for process in replicas if process.replica["is_leader"]}

    with cluster.settings() as settings:
        for node in (settings["gateway"], *settings["banks"].values()):
            node |= {"replicas": [node.pop("address"), f"localhost:{reserve_port()}"], "lease_duration": "3s"}
    start(cluster)
    with Clients(cluster) as clients:
        assert find_surprises(cluster.original, observe(clients)) == []
    assert "in use" in cluster.run("audit", "--files", expect=1).stderr
    deposed = leaders()
    for pid in deposed.values():
        os.kill(pid, signal.SIGSTOP)  # A killed leader would be restarted, and might win the lease again.
    wait_until(lambda: len(leaders().keys() - deposed) == 1 + len(BANKS), "the followers lead")
    for pid in deposed.values():
        os.kill(pid, signal.SIGCONT)
    start(cluster)
    assert_unchanged(cluster)


@on_postgresql
def test_the_history_survives_a_move_to_a_new_machine(cluster, tmp_path):
    cluster.run("backup", backup := str(tmp_path / "backup"))
    cluster.run("keys", "save", keys := str(tmp_path / "keys"))
    for store in STORES:
        cluster.lose_database(store)
    shutil.move(cluster.folder / "commit-log", tmp_path)
    shutil.rmtree(cluster.folder)
    init_folder(cluster.folder)
    recover = "recover", "--backup", backup, "--keys", keys, "--yes"
    assert "--accept-loss" in cluster.run(*recover, expect=1).stderr
    shutil.move(tmp_path / "commit-log", cluster.folder)
    cluster.run(*recover)
    start_and_resume_own_ledger(cluster)
    assert_unchanged(cluster, "recovery of the gateway", "use of a backup", "possible loss of records")


@pytest.mark.parametrize("lost", ["the commit log", "the database"])
def test_a_restore_keeps_access_withdrawn_with_either_the_database_or_the_commit_log(cluster, lost):
    if lost == "the database":
        cluster.lose_database("gateway")
    else:
        shutil.rmtree(cluster.folder / "commit-log")
    restore_and_compare(cluster, "--yes" if lost == "the database" else "--accept-loss")
