"""The operator's daily commands on one cluster. The tests run in order, and the last one stops it."""

import json
import re
import shlex
from contextlib import suppress

import pytest
from click.testing import CliRunner

from interbank import MandateTerms, Outbox, PaymentOrder, Unavailable, new_payment_id
from nodes.common.errors import CommandError
from nodes.core.short_references import short_reference
from orchestrator.admin.money.payments import fetch_latest
from orchestrator.cli.main import cluster as cluster_command
from orchestrator.config.cluster_yaml import load_config
from orchestrator.shell.session import connect
from tests.support.databases import alter
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

UNKNOWN_ID = "01890a5d-ac96-774b-bcce-b302099a8057"
PASSWORD = "correct horse battery"
OPENINGS = 8
"""The transactions that open the accounts of users.json."""
SETTLEMENT = """\
BANK   WITH HDFC  WITH ICICI  WITH SBI        NET  CURRENCY
HDFC           -   +1,000.00      0.00  +1,000.00  INR
ICICI  -1,000.00           -      0.00  -1,000.00  INR
SBI         0.00        0.00         -       0.00  INR
sum                                          0.00  INR
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # One test waits until a payment times out.
    with RunningCluster(tmp_path_factory.mktemp("ledger"), payment_timeout_s=3) as cluster:
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def transaction_id(cluster):
    return cluster.shell_json("alice", "pay bob@HDFC 1000 from ICICI")["payment"]["transaction_id"]


@pytest.fixture
def operate(cluster):
    """Return a function that runs a command line in this process, and returns its JSON or its lines of text."""

    def operate(line, *, expect=0, output="json", stdin=""):
        arguments = [*shlex.split(line), "-o", output, "-f", str(cluster.folder / "cluster.yaml")]
        done = CliRunner().invoke(cluster_command, arguments, input=stdin, catch_exceptions=False)
        assert done.exit_code == expect, done.output
        if output == "json":
            return json.loads(done.stdout)
        return [" ".join(row.split()) for row in done.output.splitlines()]

    return operate


def pick(document, names):
    return [document[name] for name in names.split()]


def explain(cluster, name):
    result = json.loads(cluster.run("payment", "explain", name, "-o", "json").stdout)
    return [f"{each['node']}: {each['event']}" for each in result["timeline"]], result["conclusion"]


@pytest.mark.usefixtures("transaction_id")
def test_a_running_cluster_is_audited_and_its_positions_sum_to_zero(cluster):
    report = json.loads(cluster.run("audit", "-o", "json").stdout)
    assert (report["is_clean"], report["decisions"], report["in_doubt"]) == (True, OPENINGS + 1, 0)
    assert report["money"]["INR"] == {
        "paid_in": 3_800_000,
        "customers": 3_800_000,
        "in_transit": 0,
        "external_flow": 0,
        "due_to_unread": 0,
    }
    *positions, period = cluster.run("settlement").stdout.splitlines()
    assert positions == SETTLEMENT.splitlines()
    assert period.endswith(f"+00:00, {OPENINGS + 1} decisions")


def test_the_opening_of_an_account_is_listed_as_that(cluster):
    assert re.search(r" open .* charlie@SBI +₹[\d,.]+ +committed", cluster.run("payment", "ls").stdout)


def test_a_payment_is_listed_and_shown(cluster, transaction_id):
    assert re.search(
        f"{transaction_id} +payment +alice@ICICI +bob@HDFC +₹1,000.00 +committed",
        cluster.run("payment", "ls").stdout,
    )
    found = cluster.run("payment", "ls", "--reference", short_reference(transaction_id)).stdout
    assert re.findall(r"[+-]\d\d:\d\d +(txn_\S+)", found) == [transaction_id]
    shown = cluster.run("payment", "show", transaction_id).stdout
    assert re.findall(r"^(\w+): +committed", shown, re.MULTILINE) == ["gateway", "HDFC", "ICICI"]


def test_a_payment_is_explained_from_the_outbox_to_the_decision(cluster, transaction_id):
    timeline, conclusion = explain(cluster, transaction_id)
    expected = [
        "client: saved in the outbox: ₹1,000.00 from alice@ICICI to bob@HDFC",
        "gateway: started in epoch 1: sent prepare to ICICI and HDFC",
        "gateway: decided: committed",
    ]
    assert [line for line in timeline if line in expected] == expected
    for bank in ("ICICI", "HDFC"):
        steps = [
            f"{bank}: voted yes in epoch 1: placed the hold",
            f"gateway: received the vote of {bank}",
            f"{bank}: posted",
        ]
        assert [line for line in timeline if line in steps] == steps
    [request] = [line for line in timeline if line.startswith("gateway: requested by ")]
    assert re.search(
        r"alice with the certificate client/shell, who logged in at \S+ \S+ from (::1|127\.0)", request
    )
    assert conclusion == "It was paid: all of its banks voted yes, and the gateway decided to commit."


def test_an_unknown_payment_is_an_error(cluster):
    error = cluster.run("payment", "explain", UNKNOWN_ID, expect=1).stderr
    assert UNKNOWN_ID in error


@pytest.mark.usefixtures("transaction_id")
def test_a_window_reports_each_banks_flows_and_is_closed_and_settled_once(cluster, operate):
    operate("settlement close 1")
    with cluster.client("charlie") as charlie:
        for bank, payee, amount in (
            ("SBI", "bob@ICICI", "5"),
            ("SBI", "bob@ICICI", "6"),
            ("ICICI", "alice@SBI", "3"),
            ("SBI", "alice@SBI", "4"),
        ):
            assert not charlie.pay(f"charlie@{bank}", payee, amount, "INR").reason
    operate("account deposit charlie@SBI 50 --id in --reason cash")
    operate("account withdraw charlie@SBI 30 --id out --reason cash")
    owed = {row["bank"]: (row["net_minor"], row["owed_by_minor"].get("SBI", 0)) for row in operate("settlement")}
    assert owed == {"HDFC": (100_000, 0), "ICICI": (-99_200, 800), "SBI": (-800, 0)}

    closed = operate("settlement close 2 --by priya")
    assert pick(closed, "number state closed_by settled_at replayed") == [2, "closed", "priya", None, False]
    assert closed["debts"] == [{"debtor": "SBI", "creditor": "ICICI", "amount_minor": 800, "currency": "INR"}]
    assert pick(closed["balances"][-1], "deposits_minor withdrawals_minor closing_minor") == [5000, 3000, 851_200]
    assert operate("settlement close 2") == closed | {"replayed": True}
    rows = {"SBI 2 11.00 1 3.00 4.00 -8.00 INR", "SBI pays ICICI ₹8.00", "SBI 50.00 30.00 8,512.00 INR"}
    assert rows <= set(operate("settlement show 2", output="table"))

    operate("settlement settle 1 --reference wire-1")
    settled = operate("settlement settle 2 --reference wire-2 --by omar")
    assert pick(settled, "state reference settled_by") == ["settled", "wire-2", "omar"]
    assert "SBI paid ICICI ₹8.00" in operate("settlement show 2", output="table")
    assert "settlement SBI ICICI ₹8.00" in wait_for_log(cluster, operate)[1]
    _, current, last = map(str.split, operate("settlement ls -n 2", output="table"))
    assert (current[:2], last[:2], last[-1]) == (["3", "open"], ["2", "settled"], "wire-2")
    assert {row["net_minor"] for row in operate("settlement")} == {0}


def wait_for_log(cluster, operate):
    """Return the table of `payment ls`, once it begins with the gateway's latest decision."""
    [latest] = fetch_latest(load_config(cluster.folder / "cluster.yaml"), 1)
    wait_until(lambda: operate("payment ls")["payments"][0]["sequence"] == latest["sequence"], "the log")
    return operate("payment ls", output="table")


def test_an_account_is_funded_once_and_then_frozen_emptied_and_closed(operate):
    def list_accounts(options):
        return [pick(row, "account status posted_minor") for row in operate(f"account ls {options}")["accounts"]]

    operate("user add frank --account HDFC --account ICICI=2.50", stdin=PASSWORD)
    deposit = "account deposit frank@ICICI 10 --id slip-1 --reason cash --by priya"
    first = operate(deposit)
    assert pick(first, "account amount_minor outcome replayed") == ["frank@ICICI", 1000, "committed", False]
    assert operate(deposit) == first | {"replayed": True}
    assert "ordered by priya: cash" in operate(f"payment show {first['transaction_id']}", output="table")
    with pytest.raises(CommandError, match=first["transaction_id"]):
        operate(deposit.replace("10", "11"))
    operate("account withdraw frank@ICICI 1 --reason cash", expect=2, output="table")  # It has no --id.

    operate("account freeze frank@ICICI --reason case")
    assert list_accounts("--status frozen") == [["frank@ICICI", "frozen", 1250]]
    declined = operate("account withdraw frank@ICICI 12.50 --id slip-2 --reason cash", expect=3)
    assert pick(declined, "account outcome reason") == ["frank@ICICI", "declined", "account_frozen"]
    operate("account unfreeze frank@ICICI --reason case")
    operate("account withdraw frank@ICICI 12.50 --id slip-3 --reason cash")
    operate("account close frank@ICICI --reason moved")
    assert list_accounts("--of Frank --bank icici") == [["frank@ICICI", "closed", 0]]


def test_an_operator_voids_the_authorization_of_the_named_user_among_those_with_one_key(cluster, operate):
    with cluster.client("alice") as alice, cluster.client("bob") as bob:
        other = alice.authorize("alice@HDFC", "shop@HDFC", "7", "INR", idempotency_key="order-1")
        bob.authorize("bob@HDFC", "shop@HDFC", "9", "INR", idempotency_key="order-1")
    assert len(operate("payment show order-1")["traces"]) == 2
    voided = operate("payment void order-1 --of bob --reason gone")
    accounts = {
        "alice@HDFC active ₹5,000.00 ₹0.00 ₹7.00 ₹4,993.00",
        "bob@HDFC active ₹4,000.00 ₹0.00 ₹0.00 ₹4,000.00",
    }
    assert accounts <= set(operate("account ls", output="table"))
    assert f"voided by {voided['transaction_id']}" in operate("payment show order-1", output="table")
    explained = operate(f"payment explain {other.transaction_id}")
    assert (explained["transaction_id"], "bob" in str(explained["timeline"])) == (other.transaction_id, False)
    operate(f"payment void {other.payment_id} --of alice --reason gone")
    assert operate(f"payment void {other.transaction_id} --reason gone", expect=3)["reason"] == "already_voided"


@pytest.mark.parametrize(("count", "user"), [(100, ""), (3, "charlie")])
def test_a_deployment_gets_the_same_list_of_payments_from_the_gateway(cluster, operate, count, user):
    wait_for_log(cluster, operate)
    logged = operate(f"payment ls -n {count} --of '{user}'")["payments"]
    fetched = fetch_latest(load_config(cluster.folder / "cluster.yaml"), count, user)
    assert fetched == [{key: line[key] for key in found} for line, found in zip(logged, fetched, strict=True)]


def test_each_option_changes_one_setting_of_a_user_and_keeps_the_others(operate):
    operate("user add grace --account HDFC --display-name 'Grace Wu' --merchant Books", stdin=PASSWORD)
    [expected] = operate("user ls gra")["users"]
    assert pick(expected, "display_name merchant") == [
        "Grace Wu",
        {"name": "Books", "origins": [], "cashier": False},
    ]
    origins = ["https://a.example", "https://b.example"]
    for options, changes in {
        "--per-payment 5 --per-day 70": {"per_payment_minor": 500, "per_day_minor": 7000},
        "--per-payment 0": {"per_payment_minor": 0},
        "--per-day none": {"per_day_minor": None},
        "--per-payment none --per-day 8": {"per_payment_minor": None, "per_day_minor": 800},
        "--account icici": {"banks": ["HDFC", "ICICI"]},
        "--display-name 'Grace Rao'": {"display_name": "Grace Rao"},
        "--merchant Maps --origin {} --origin {}".format(*origins): {
            "merchant": {"name": "Maps", "origins": origins, "cashier": False}
        },
        "--cashier": {"merchant": {"name": "Maps", "origins": origins, "cashier": True}},
        "--float 5": {"merchant": {"name": "Maps", "origins": origins, "cashier": True, "float_minor": 500}},
        "--merchant Desk": {"merchant": {"name": "Desk", "origins": origins, "cashier": True, "float_minor": 500}},
        "--no-origins": {"merchant": {"name": "Desk", "origins": [], "cashier": True, "float_minor": 500}},
        "--no-cashier": {"merchant": {"name": "Desk", "origins": [], "cashier": False}},
        "--no-merchant": {"merchant": None},
        "--no-display-name": {"display_name": ""},
    }.items():
        operate(f"user set grace {options}")
        expected |= changes
        assert operate("user ls gra")["users"] == [expected], options
    assert operate("user ls gra", output="wide")[1] == "grace customer enabled HDFC ICICI - 8.00 -"


def test_an_operator_is_demoted_and_the_audit_log_says_who_did_that_and_why(cluster, operate):
    operate("user add heidi --role operator", stdin=PASSWORD)
    assert operate("user ls heidi")["users"][0]["role"] == "operator"
    operate("user set heidi --role auditor --by omar --reason ticket-7")
    assert operate("user ls heidi")["users"][0]["role"] == "auditor"
    log = cluster.folder / "logs/audit.log"
    wait_until(lambda: re.search("(?m)^(?=.*heidi)(?=.*omar).*ticket-7", log.read_text()), "the audit log")


def test_a_users_mandates_and_keys_are_listed_and_securing_reports_what_has_ended(cluster, operate, monkeypatch):
    monkeypatch.setattr("orchestrator.cli.users._MANDATES_PAGE", 1)
    terms, mandates = MandateTerms(per_charge_minor=200, per_period_minor=900, period="month"), set()
    with cluster.client("shop") as shop, cluster.client("bob") as bob:
        for _ in range(2):
            url = shop.create_payment_request("shop@HDFC", "1", "INR", mandate=terms).url
            mandates.add(bob.approve(url, "bob@HDFC", grants_mandate=True, password="bob123").mandate_id)
        key = bob.create_api_key("till", "read", password="bob123").key
        reserved = bob.authorize("bob@HDFC", "shop@HDFC", "7", "INR")
    assert {mandate["mandate_id"] for mandate in operate("user mandates bob")["mandates"]} == mandates
    table = "\n".join(operate("user mandates bob", output="table"))
    assert re.findall(r"\w+@HDFC|₹[29]", table) == ["shop@HDFC", "bob@HDFC", "₹2", "₹9"] * 2
    assert operate("user keys bob", output="table")[1].startswith(f"{key.id} active read")

    report = operate("user secure bob --reason phished")
    assert pick(report, "ended_api_key_ids password_removed is_disabled") == [[key.id], True, False]
    assert {mandate["mandate_id"] for mandate in report["revoked_mandates"]} == mandates
    assert [payment["payment_id"] for payment in report["open_authorizations"]] == [reserved.payment_id]
    assert operate("user ls bob")["users"][0]["status"] == "no password"
    assert operate(report["next_steps"][0].removeprefix("cluster "))["kind"] == "void"


@pytest.mark.usefixtures("transaction_id")
def test_an_audit_fails_if_a_client_was_told_another_amount(cluster, operate, tmp_path):
    Outbox(cluster.folder / "state/outbox.db").copy_to(outbox := tmp_path / "outbox.db")
    assert operate(f"audit --outbox {outbox}")["is_clean"]
    alter(outbox, "UPDATE item SET amount_minor = 1")
    report = operate(f"audit --outbox {outbox}", expect=8)
    assert (report["is_clean"], [finding["payer"] for finding in report["findings"]]) == (False, ["alice"])


def time_out_a_payment(cluster):
    """Pay to a paused bank until its missing vote declines a payment, and return that payment's id."""
    with connect(load_config(cluster.folder / "cluster.yaml")) as client:
        client.login("alice", "alice123")
        for _ in range(10):
            request = PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", 600, "INR")
            cluster.run("chaos", "pause", "HDFC", "--hold")
            try:
                with suppress(Unavailable):  # The gateway noticed the paused bank before the payment started.
                    assert client.send(request, DEADLINE_S).outcome == "declined"
                    return request.payment_id
            finally:
                cluster.run("chaos", "resume", "HDFC")
    raise AssertionError("no payment timed out")


def test_a_timeout_is_explained_by_the_outage_of_its_bank(cluster):
    timeline, conclusion = explain(cluster, time_out_a_payment(cluster))
    assert conclusion == "It was not paid: the gateway did not receive every bank's vote before the deadline."
    assert any(line.startswith("HDFC: ") and "paused" in line for line in timeline)


def test_an_altered_file_of_a_stopped_cluster_fails_the_audit(cluster):
    cluster.run("down")
    assert "could not be queried: gateway" in cluster.run("payment", "explain", UNKNOWN_ID, expect=1).stderr
    alter(cluster.folder / "state" / "SBI.db", "UPDATE account SET posted = posted + 500 WHERE name = 'alice'")
    first, *_, summary = cluster.run("audit", "--files", expect=8).stdout.splitlines()
    assert first.startswith("double entry: SBI: account alice has posted / held ")
    assert re.fullmatch(r"money FAILED 38,020.00 INR .* FAILED, findings: 3", summary)
