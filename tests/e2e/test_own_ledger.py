"""Banks with and without their own ledger pay each other, with real processes."""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta

import pytest

from interbank import MandateTerms, PaymentOrder
from interbank.connector import CLEARING, SETTLEMENT, SUSPENSE
from interbank.testing import write_ledger
from tests.support.own_ledger import assert_reconciles, example_balances, execute, wait_for_outbox
from tests.support.payment_files import csv_file
from tests.support.replicated import ReplicatedCluster
from tests.support.running_cluster import DEADLINE_S, ROOT, RunningCluster, call, environment, require_postgres
from tests.support.safeguards import decline_safeguards
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

TERMS = MandateTerms(per_charge_minor=300, per_period_minor=100_000, period="month")
BY_EVE = "--reason", "test", "--by", "eve"
NEW_PASSWORD = "correct horse battery\n"


@pytest.mark.ci
def test_the_demo_kills_the_ledger_of_a_new_cluster_in_the_middle_of_a_payment(tmp_path):
    require_postgres()
    assert call(tmp_path, "init", "--own-ledger", "--free-ports", "--no-web").returncode == 0
    try:
        up = call(tmp_path, "up")
        assert (up.returncode, "HDFC-ledger" in up.stdout) == (0, True), up.stdout + up.stderr
        assert "cluster.yaml" not in up.stderr, "there is no drift"
        demo = call(tmp_path, "demo")
        assert demo.returncode == 0, demo.stdout + demo.stderr
        assert "HDFC-ledger is killed with -9" in demo.stdout
        paid_minor = 10_000 * ("decided: committed" in demo.stdout)  # A busy machine may miss the timeout.
        balances = example_balances(tmp_path)
        assert [balances[name] for name in ("alice", SUSPENSE, CLEARING)] == [500_000 - paid_minor, 0, paid_minor]
        nodes = json.loads(call(tmp_path, "status", "-o", "json").stdout)["nodes"]
        assert {node["name"] for node in nodes if node["restarts"]} == {"HDFC-ledger"}
    finally:
        call(tmp_path, "down")


@contextmanager
def started(cluster):
    """Start a cluster in which HDFC has the example ledger, with the clients of alice and of bob, a merchant."""
    cluster.set_ledger("HDFC", "example")
    with cluster, ExitStack() as clients:
        cluster.run("up")
        cluster.run("user", "set", "bob", "--merchant=Bob", *BY_EVE)
        cluster.alice, cluster.bob = (clients.enter_context(cluster.client(name)) for name in ("alice", "bob"))
        yield cluster


@pytest.fixture(scope="module")
def on_sqlite(tmp_path_factory):
    # Two tests wait until the calls to a silent ledger time out.
    with started(RunningCluster(tmp_path_factory.mktemp("sqlite"), payment_timeout_s=5)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def replicated(tmp_path_factory):
    with started(ReplicatedCluster(tmp_path_factory.mktemp("pg"), has_sbi=False, lease_duration="4s")) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=[pytest.param("on_sqlite", marks=pytest.mark.ci), "replicated"])
def cluster(request):
    return request.getfixturevalue(request.param)


def money(cluster):
    """Return what can be spent: from the table for HDFC, and from the gateway for ICICI."""
    table = example_balances(cluster.folder)
    found = Counter({f"{name}@HDFC": table[name] for name in ("alice", "bob")})
    found.update({name: table[name] for name in (SUSPENSE, CLEARING)})
    for client in (cluster.alice, cluster.bob):
        [balance] = client.balances("ICICI").balances
        found[balance.account] = balance.available_minor
    return found


@contextmanager
def moving(cluster, payer, payee, amount_minor, reserved_minor=0):
    """Require that the block moves and reserves exactly this much, in the institution's table too."""
    expected = money(cluster)
    yield
    is_from, is_to = payer.endswith("HDFC"), payee.endswith("HDFC")
    expected.update({payer: -amount_minor - reserved_minor, payee: amount_minor})
    expected.update({SUSPENSE: reserved_minor * is_from, CLEARING: amount_minor * (is_from - is_to)})
    with suppress(AssertionError):
        wait_until(lambda: money(cluster) == expected, "the decisions")
    assert money(cluster) == expected


def committed(result):
    assert result.outcome == "committed", result
    return result


@pytest.mark.parametrize(
    ("payer", "payee"), [("alice@HDFC", "bob@ICICI"), ("alice@ICICI", "bob@HDFC"), ("alice@HDFC", "bob@HDFC")]
)
def test_every_kind_moves_exactly_its_amount(cluster, payer, payee):
    alice, bob, terms = cluster.alice, cluster.bob, (cluster, payer, payee)
    with moving(*terms, 1000):
        paid = committed(alice.pay(payer, payee, "10", "INR"))
    with moving(*terms, -300):
        committed(bob.refund(paid.transaction_id, "3", "INR"))
    with moving(*terms, 0):
        assert alice.pay(payer, payee, "900000", "INR").reason == "insufficient_funds"
    with moving(*terms, 0, reserved_minor=1200):
        captured, voided = (committed(alice.authorize(payer, payee, amount, "INR")) for amount in ("5", "7"))
    with moving(*terms, 200, reserved_minor=-500):
        committed(bob.capture(captured.transaction_id, "2", "INR"))
    with moving(*terms, 0, reserved_minor=-700):
        committed(bob.void(voided.transaction_id))
    with moving(*terms, 0):  # only once it has expired
        committed(alice.authorize(payer, payee, "9", "INR", duration=timedelta(seconds=2)))
    with moving(*terms, 400):
        request = bob.create_payment_request(payee, "4", "INR", mandate=TERMS)
        mandate_id = committed(alice.approve(request.url, payer, grants_mandate=True)).mandate_id
    with moving(*terms, 250):
        committed(bob.charge(mandate_id, "2.50", "INR"))
        alice.revoke_mandate(mandate_id)
        assert bob.charge(mandate_id, "1", "INR").reason == "mandate_revoked"
    with moving(*terms, 600):
        name = f"{payer}-{payee}".replace("@", "-")
        alice.pay_file(csv_file(payer, [(payee, "1.01"), (payee, "2.02"), (payee, "2.97")], id_prefix=name), name)
    assert_reconciles(cluster.folder)


@pytest.mark.parametrize("banks", [("HDFC", "ICICI"), ("ICICI", "HDFC")])
def test_a_settlement_moves_clearing_to_the_settlement_account(cluster, banks):
    committed(cluster.alice.pay(f"alice@{banks[0]}", f"bob@{banks[1]}", "500", "INR"))
    before = example_balances(cluster.folder)
    assert (before[CLEARING] > 0) == (banks[0] == "HDFC")
    window = "1" if banks[0] == "HDFC" else "2"
    cluster.run("settlement", "close", window)
    cluster.run("settlement", "settle", window, "--reference", "RTGS", "--by", "eve")
    after = example_balances(cluster.folder)
    assert (after[CLEARING], after[SETTLEMENT]) == (0, before[SETTLEMENT] + before[CLEARING])
    assert_reconciles(cluster.folder)


def test_each_item_of_the_bank_joins_its_bookings_in_the_ledger(cluster):
    payment = committed(cluster.alice.pay("alice@HDFC", "bob@ICICI", "3", "INR"))
    committed(cluster.bob.refund(payment.transaction_id))
    wait_for_outbox(cluster.folder)
    items = cluster.report("bank", "payments", "--bank", "HDFC")["items"]
    assert payment.transaction_id in [item["transaction_id"] for item in items]
    cleared_minor = Counter()
    for debit, credit, amount_minor, reference in execute(
        cluster.folder, "SELECT debit, credit, amount_minor, reference FROM transfers WHERE refusal IS NULL"
    ):
        sign = (debit == CLEARING) - (credit == CLEARING)
        cleared_minor[" ".join(reference.split()[:2])] += sign * amount_minor
    for item in items:
        assert item["ledger_reference"] in cleared_minor
        assert cleared_minor[item["ledger_reference"]] == item["net_minor"]


def test_a_follower_sends_the_transfers_that_a_killed_leader_has_left(replicated):
    cluster, payer, payee = replicated, "alice@HDFC", "bob@ICICI"
    with moving(cluster, payer, payee, 0, reserved_minor=800):
        held = committed(cluster.alice.authorize(payer, payee, "8", "INR"))
    with moving(cluster, payer, payee, 0, reserved_minor=-800):
        cluster.run("chaos", "pause", "HDFC-ledger", "--hold")
        committed(cluster.bob.void(held.transaction_id))  # It needs no answer of the ledger.
        leader = cluster.leader("HDFC")
        cluster.run("chaos", "pause", leader, "--hold")
        wait_until(lambda: cluster.leader("HDFC") not in (None, leader), "the takeover")
        cluster.run("chaos", "kill", leader)
        cluster.run("chaos", "kill", "HDFC-ledger")
        wait_until(lambda: all(each.is_ready for each in cluster.nodes().values()), "all serve")
    with moving(cluster, payer, payee, 100):
        wait_until(lambda: cluster.alice.pay(payer, payee, "1", "INR").outcome == "committed", "a payment")
    assert_reconciles(cluster.folder)
    cluster.run("audit")


@pytest.mark.ci
def test_an_account_is_funded_once_and_only_from_the_file(on_sqlite):
    cluster, path = on_sqlite, on_sqlite.folder / "users.json"
    refused = cluster.run("user", "add", "frank", "--account", "HDFC=5", *BY_EVE, stdin=NEW_PASSWORD, expect=None)
    assert "HDFC has its own ledger" in refused.stderr
    execute(cluster.folder, "INSERT INTO accounts (user_name, balance) VALUES ('frank', 77)")
    added = cluster.run("user", "add", "frank", "--account", "HDFC", *BY_EVE, stdin=NEW_PASSWORD)
    assert "not open yet" not in added.stdout + added.stderr
    before, content = example_balances(cluster.folder), json.loads(path.read_text())
    content["users"][0]["accounts"]["HDFC"] = "1"
    content["users"][2]["accounts"]["HDFC"] = "12"
    path.write_text(json.dumps(content))
    cluster.run("apply", "--yes")
    assert example_balances(cluster.folder) == before | {"charlie": 1200}
    cluster.run("user", "add", "namesake", *BY_EVE, stdin=NEW_PASSWORD)
    cluster.run("down")
    entry = {"role": "customer", "password_hash": None, "accounts": {"HDFC": "3"}}
    content["users"].append({"name": "gina", **entry})
    path.write_text(json.dumps({"users": [*content["users"], {"name": "namesake", **entry}]}))
    cluster.run("up")
    path.write_text(json.dumps(content))
    assert example_balances(cluster.folder) == before | {"charlie": 1200, "gina": 300}
    if psql := shutil.which("psql"):
        env = environment(PGSERVICEFILE=str(cluster.folder / "state" / "HDFC-ledger" / "pg_service.conf"))
        query = "SELECT balance FROM accounts WHERE user_name = 'frank'"
        assert subprocess.check_output([psql, "service=ledger", "-XAtc", query], env=env, text=True) == "77\n"


@pytest.mark.parametrize("fault", ["frozen", "dead"])
def test_a_ledger_that_does_not_answer_stops_only_the_payments_of_its_bank(on_sqlite, fault):
    cluster, alice = on_sqlite, on_sqlite.alice
    before, data = example_balances(cluster.folder), cluster.folder / "state" / "HDFC-ledger" / "data"
    if fault == "frozen":
        cluster.run("chaos", "pause", "HDFC-ledger", "--hold")
    else:  # PostgreSQL does not start with these permissions.
        data.chmod(0o777)
        cluster.run("chaos", "kill", "HDFC-ledger")
    pairs = [("alice@HDFC", "bob@ICICI"), ("alice@ICICI", "bob@HDFC")] * 250
    with ThreadPoolExecutor(1) as pool, cluster.client("alice") as other:
        stuck = pool.submit(other.pay_many, [PaymentOrder.create(*each, "0.01", "INR") for each in pairs])
        while not stuck.done():
            committed(alice.pay("alice@ICICI", "alice@SBI", "0.01", "INR"))
    assert {each.reason for each in stuck.result()} == {"bank_unavailable"}
    committed(alice.pay("alice@ICICI", "alice@SBI", "0.01", "INR"))
    balances = alice.balances()
    assert (len(balances.balances), balances.unavailable_banks) == (2, ("HDFC",))
    data.chmod(0o700)
    cluster.run("chaos", "resume", "HDFC-ledger") if fault == "frozen" else cluster.run("restart", "HDFC-ledger")
    assert example_balances(cluster.folder) == before
    wait_until(lambda: alice.pay("alice@HDFC", "bob@HDFC", "1", "INR").outcome == "committed", "a payment")
    wait_until(lambda: cluster.run("status", expect=None).returncode == 0, "the warning ends")
    wait_until(lambda: not alice.balances().unavailable_banks, "the balance")


def test_a_connector_that_cannot_be_loaded_is_reported_by_up_and_loads_from_the_folder(tmp_path):
    with RunningCluster(tmp_path, has_sbi=False) as cluster:
        cluster.set_ledger("HDFC", {"connector": "core:MemoryLedger", "options_file": "core.json"})
        (tmp_path / "core.json").write_text('{"alice": 900}')
        failed = cluster.run("up", expect=None)
        assert failed.returncode
        assert "cannot load the connector core:MemoryLedger: ModuleNotFoundError" in failed.stderr
        assert "Traceback" not in failed.stderr
        shutil.copy(ROOT / "tests" / "support" / "memory_ledger.py", tmp_path / "core.py")
        cluster.run("up")
        assert "Paid" in cluster.shell("alice", "pay bob@ICICI 9 from HDFC")


def test_a_bank_joins_with_a_key_and_a_ledger_that_the_operator_never_sees(tmp_path):
    (host := tmp_path / "host").mkdir()
    shutil.copy(ROOT / "tests" / "support" / "memory_ledger.py", host / "core.py")
    (host / "private.json").write_text('{"charlie": 900, "frank": 5}')
    with RunningCluster(tmp_path / "operator") as cluster:
        config, port = cluster.folder / "cluster.yaml", cluster.ports["60053"]
        config.write_text(
            config.read_text().replace(f"localhost:{port}", f"127.0.0.2:{port}\n    runs: elsewhere")
        )
        decline_safeguards(config)
        assert call(host, "certs", "request", "SBI").returncode == 0
        cluster.run("up")
        cluster.run("certs", "sign", "SBI", str(host / "SBI.csr"))
        cluster.run("export", "bank", "SBI")
        shutil.copytree(cluster.folder / "SBI", host / "SBI")
        (host / "SBI.key").rename(host / "SBI" / "certs" / "bank" / "SBI.key")
        flags = ["--ledger=core:MemoryLedger", "--ledger-path=..", "--ledger-options=../private.json"]
        bank = subprocess.Popen([host / "SBI" / "start", *flags], env={**os.environ, "PYTHON": sys.executable})
        try:
            wait_until(lambda: ("gateway", "account_refused") in cluster.warnings(), "the refusal")
            text = config.read_text()
            write_ledger(cluster.folder, "SBI", {})  # only for its zeros in users.json
            config.write_text(text)
            cluster.run("apply", "--yes")
            wait_until(lambda: cluster.run("status", expect=None).returncode == 0, "all is well")
            add = "user", "add", "frank", *BY_EVE, "--account"
            assert "SBI has its own ledger" in cluster.run(*add, "SBI=5", stdin=NEW_PASSWORD, expect=1).stderr
            cluster.run(*add, "SBI", stdin=NEW_PASSWORD)
            with cluster.client("charlie") as charlie:
                committed(charlie.pay("charlie@SBI", "bob@HDFC", "6", "INR"))
                committed(charlie.pay("charlie@ICICI", "frank@SBI", "1", "INR"))
                assert charlie.balances("SBI").balances[0].available_minor == 300
            assert assert_reconciles(cluster.folder, "SBI").own_balances_minor[CLEARING] == 500
            cluster.run("audit")
        finally:
            bank.terminate()
            bank.wait(DEADLINE_S)
    seen = [path.read_bytes() for path in cluster.folder.rglob("*") if path.is_file()]
    key = (host / "SBI" / "certs" / "bank" / "SBI.key").read_bytes()
    assert not any(secret in each for each in seen for secret in (key, b"private.json", b"MemoryLedger"))
