"""The audit detects every tampering with the databases of a stopped cluster, and names the payment."""

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.heuristic import Resolution, heuristic_decision
from nodes.core.history.hash_chain import ChainHead, HashChain
from nodes.core.history.records import RECORDS_PAGE, ClientReceipt
from nodes.core.ledger import Hold
from nodes.core.models import Outcome
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges
from tests.support.databases import alter, flip_bit, rehash_chain
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster

PAID_IN = OPENING_MINOR * 2 * len(BANKS)
TRANSFER = "debit_account, credit_account, amount_minor, currency, at_us"
INTO_JOURNAL = f"INSERT INTO journal (sequence, payment_id, payer, epoch, outcome, reason, {TRANSFER})"
INTO_HOLD = f"INSERT INTO hold (number, payment_id, payer, epoch, {TRANSFER})"
PAYMENT = "epoch, payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, memo"
INTO_DECISION = f"INSERT INTO decision (sequence, {PAYMENT}, outcome, reason, created_at_us, decided_at_us)"


@pytest.fixture
def cluster(tmp_path):
    cluster = InProcessCluster(tmp_path)
    yield cluster
    cluster.stop(flush_checkpoints=False)


@pytest.fixture(scope="module")
def paid_once(tmp_path_factory):
    """Return a stopped cluster in which alice has paid once, and the payment id. Tests copy its files."""
    cluster = InProcessCluster(tmp_path_factory.mktemp("paid"))
    payment_id = cluster.pay()
    cluster.stop()
    return cluster, payment_id


def findings(cluster, *receipts):
    return [str(found) for found in cluster.audit(receipts).findings]


# -- healthy clusters -------------------------------------------------------------


def test_an_untouched_cluster_has_no_findings(cluster):
    cluster.pay()
    cluster.pay(payer_bank="SBI", payee_bank="SBI")
    cluster.pay(99_999)
    cluster.stop()
    report = cluster.audit()
    assert report.findings == []
    assert report.money == {"INR": (PAID_IN, PAID_IN, 0, 0, 0)}
    assert (report.decisions, report.in_doubt) == (3, 0)
    assert not (cluster.paths["HDFC"].parent / "HDFC.db-shm").exists()


@pytest.mark.parametrize(("missed_by", "in_transit"), [("HDFC", 100), ("ICICI", -100)])
def test_a_decision_that_has_not_reached_a_bank_yet_is_money_in_transit(cluster, missed_by, in_transit):
    cluster.pay(missed_by=missed_by)
    cluster.stop()
    report = cluster.audit()
    assert report.findings == []
    assert report.money["INR"] == (PAID_IN, PAID_IN - in_transit, in_transit, 0, 0)
    assert report.in_doubt == 1


def test_a_payment_that_timed_out_at_an_unavailable_bank_is_no_finding(cluster):
    cluster.pay(unavailable="HDFC")
    cluster.stop()
    assert findings(cluster) == []


# -- tampering --------------------------------------------------------------------

ID = "{}"
TAMPERINGS = [
    ("balance", "HDFC", "UPDATE account SET posted = posted + 5 WHERE name = 'bob'", "double entry: HDFC: account bob has posted / held amounts of 11.05 / 0.00, but according to the journal and the holds they should be 11.00 / 0.00"),
    ("money created", "HDFC", "UPDATE account SET posted = posted + 5 WHERE name = 'bob'", "money: INR: customers own ₹60.05, ₹0.00 is in transit, and ₹60.00 was paid in: ₹0.05 too much"),
    ("two balances that cancel out", "HDFC", "UPDATE account SET posted = posted + iif(name = 'bob', 5, -5) WHERE name IN ('alice', 'bob')", "double entry: HDFC: account alice has posted / held amounts of 9.95"),
    ("allowed an overdraft", "HDFC", "UPDATE account SET is_external = 1 WHERE name = 'bob'", "double entry: HDFC: account bob is marked as external (kept in the bank's own ledger), but account alice is not"),
    ("account deleted", "SBI", "DELETE FROM account WHERE name = 'bob'", "double entry: SBI: account bob is missing"),
    ("entry deleted", "HDFC", "DELETE FROM journal WHERE sequence = 3", "chain: HDFC: records 3 to 3: 0 found, 1 expected (chain entry 2)"),
    ("entry deleted: which", "HDFC", "DELETE FROM journal WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: the gateway committed it in epoch 1, but this bank has neither posted it nor placed a hold for it"),
    ("amount altered", "HDFC", "UPDATE journal SET amount_minor = 900 WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: this bank posted it as ₹9.00 from @ICICI/INR to bob, but the gateway committed it as ₹1.00 from @ICICI/INR to bob"),
    ("currency altered", "HDFC", "UPDATE journal SET currency = 'USD' WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: this bank posted it as $1.00 from @ICICI/INR to bob, but the gateway committed it as ₹1.00 from @ICICI/INR to bob"),
    ("kind altered", "HDFC", "UPDATE journal SET kind = 99 WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: this bank posted it as ₹1.00 from @ICICI/INR to bob (kind 99), but the gateway committed it as ₹1.00"),
    ("reference added", "HDFC", "UPDATE journal SET reference_id = zeroblob(16), reference_payer = 'eve' WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: this bank posted it as ₹1.00 from @ICICI/INR to bob with a reference to 00000000-0000-0000-0000-000000000000 of eve, but"),
    ("unknown reason", "gateway", "UPDATE decision SET reason = 99", "chain: gateway: records 1 to 1 were altered (chain entry 1)"),
    ("entry inserted before the first", "SBI", f"{INTO_JOURNAL} VALUES (0, zeroblob(16), 'eve', 1, 3, 0, '', '', 0, '', 7)", "chain: SBI: records 1 to 2: 3 found, 2 expected"),
    ("payee altered", "HDFC", "UPDATE journal SET credit_account = 'alice' WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: this bank posted it as ₹1.00 from @ICICI/INR to alice"),
    ("outcome altered", "HDFC", "UPDATE journal SET outcome = 3 WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: this bank aborted it, but the gateway committed it in epoch 1"),
    ("epoch altered", "HDFC", "UPDATE journal SET epoch = 2 WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: this bank posted it for epoch 2, but the gateway recorded it as committed in epoch 1"),
    ("posted twice", "HDFC", f"{INTO_JOURNAL} SELECT 4, payment_id, payer, 2, outcome, reason, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3", f"exactly once: HDFC: payment {ID} of alice: this bank posted it more than once"),
    ("posted twice, the same", "HDFC", f"DROP INDEX journal_by_transaction; {INTO_JOURNAL} SELECT 4, payment_id, payer, epoch, outcome, reason, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3", f"exactly once: HDFC: payment {ID} of alice: this bank posted it more than once"),
    ("posted and aborted", "HDFC", f"DROP INDEX journal_by_transaction; {INTO_JOURNAL} SELECT 4, payment_id, payer, epoch, 3, 0, '', '', 0, '', at_us FROM journal WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: this bank aborted it, but the gateway committed it in epoch 1"),
    ("entry inserted", "SBI", f"{INTO_JOURNAL} VALUES (9, zeroblob(16), 'eve', 1, 2, 0, 'bob', 'alice', 5, 'INR', 7)", "atomicity: SBI: payment 00000000-0000-0000-0000-000000000000 of eve: this bank posted it, but the gateway has no decision on it"),
    ("opening inserted", "SBI", f"DROP INDEX journal_by_transaction; {INTO_JOURNAL} VALUES (9, x'', 'bob', 0, 2, 0, 'alice', 'bob', 5, 'INR', 7)", "double entry: SBI: journal entry 9 neither belongs to a payment nor opens an account"),
    ("opening for another", "SBI", f"DROP INDEX journal_by_transaction; {INTO_JOURNAL} VALUES (9, x'', 'bob', 0, 2, 0, '@paid-in/INR', 'alice', 5, 'INR', 7)", "double entry: SBI: journal entry 9 neither belongs to a payment nor opens an account"),
    ("opened once more", "SBI", f"DROP INDEX journal_by_transaction; {INTO_JOURNAL} VALUES (9, x'', 'bob', 0, 2, 0, '@paid-in/INR', 'bob', 5, 'INR', 7)", "double entry: SBI: journal entry 9 opens the account of bob a second time"),
    ("unchained entry", "SBI", f"DROP INDEX journal_by_transaction; {INTO_JOURNAL} VALUES (9, x'', 'bob', 0, 2, 0, 'alice', 'bob', 5, 'INR', 7)", "chain: SBI: 1 records after record 2 are not covered by the hash chain"),
    ("chain deleted", "SBI", "DELETE FROM chain_entry; DELETE FROM peer_checkpoint", "chain: SBI: 2 records after record 0 are not covered by the hash chain"),
    ("hold inserted", "SBI", f"{INTO_HOLD} VALUES (NULL, zeroblob(16), 'bob', 1, 'bob', '@ICICI/INR', 5, 'INR', 7)", "double entry: SBI: account bob has posted / held amounts of 10.00 / 0.00, but according to the journal and the holds they should be 10.00 / 0.05"),
    ("hold of a future epoch", "SBI", f"{INTO_HOLD} VALUES (NULL, zeroblob(16), 'bob', 2, 'bob', '@ICICI/INR', 5, 'INR', 7)", "holds: SBI: payment 00000000-0000-0000-0000-000000000000 of bob: this bank has a hold for it from epoch 2, which has not started"),
    ("hold of a posted payment", "HDFC", f"{INTO_HOLD} SELECT NULL, payment_id, payer, epoch, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3", f"holds: HDFC: payment {ID} of alice: this bank still has a hold for it, although it is already posted"),
    ("hold of another attempt in place of an entry", "HDFC", f"{INTO_HOLD} SELECT NULL, payment_id, payer, 0, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3; DELETE FROM journal WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: the gateway committed it in epoch 1, but this bank has neither posted it nor placed a hold for it"),
    ("overdraft", "HDFC", "PRAGMA ignore_check_constraints = 1; UPDATE account SET posted = -5 WHERE name = 'bob'", "double entry: HDFC: account bob is overdrawn: -₹0.05"),
    ("overdraft through holds", "SBI", "PRAGMA ignore_check_constraints = 1; UPDATE account SET held = 1001 WHERE name = 'bob'", "double entry: SBI: account bob is overdrawn: -₹0.01"),
    ("chain entry deleted", "HDFC", "DELETE FROM chain_entry WHERE number = 1", "chain: HDFC: chain entries 1 to 1 are missing"),
    ("checkpoint inserted", "HDFC", "INSERT INTO peer_checkpoint VALUES ('gateway', 9, 9, zeroblob(32))", "chain: HDFC: peer checkpoints after chain entry 2 are not covered by the hash chain"),
    ("checkpoint altered", "HDFC", "UPDATE peer_checkpoint SET hash = zeroblob(32)", "chain: HDFC: records 3 to 3 were altered (chain entry 2)"),
    ("decision altered", "gateway", "UPDATE decision SET amount_minor = 5", "chain: gateway: records 1 to 1 were altered (chain entry 1)"),
    ("decision reversed", "gateway", "UPDATE decision SET outcome = 3", f"atomicity: ICICI: payment {ID} of alice: this bank posted it for epoch 1, but the gateway recorded it as declined in epoch 1"),
    ("decision deleted", "gateway", "DELETE FROM decision", f"atomicity: HDFC: payment {ID} of alice: this bank posted it, but the gateway has no decision on it"),
    ("decided twice", "gateway", f"DROP INDEX decision_by_payment; {INTO_DECISION} SELECT 2, epoch, payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, memo, 3, 1, created_at_us, decided_at_us FROM decision", f"exactly once: gateway: payment {ID} of alice: the gateway decided it twice, the second time as decision 2"),
    ("decided twice, the same", "gateway", f"DROP INDEX decision_by_payment; {INTO_DECISION} SELECT 2, epoch, payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, memo, outcome, reason, created_at_us, decided_at_us FROM decision", f"exactly once: gateway: payment {ID} of alice: the gateway decided it twice, the second time as decision 2"),
    ("counters swapped", "gateway", "UPDATE counters SET committed = 0, declined = 1", "file: gateway: its table counters records (0, 1) committed and declined decisions, but the actual numbers are (1, 0)"),
    ("epoch lowered", "gateway", "UPDATE epoch SET number = 0", "file: gateway: a decision belongs to epoch 1, but the gateway has only reached epoch 0"),
    ("history index incomplete", "gateway", "UPDATE history_progress SET sequence = 1", "file: gateway: the payment history index is missing 2 rows and contains 0 incorrect rows"),
    ("history of another user", "gateway", "INSERT INTO history VALUES ('eve', 1, '[1]')", "file: gateway: the payment history index is missing 0 rows and contains 1 incorrect rows"),
    ("epoch deleted", "gateway", "DELETE FROM epoch", "file: gateway: its table epoch has 0 rows, but should have exactly one"),
    ("counters duplicated", "gateway", "INSERT INTO counters VALUES (0, 0)", "file: gateway: its table counters has 2 rows, but should have exactly one"),
    ("index deleted", "gateway", "DROP INDEX decision_by_payment", "file: gateway: its schema is missing decision_by_payment"),
    ("trigger deleted", "SBI", "DROP TRIGGER journal_is_append_only_1", "file: SBI: its schema is missing journal_is_append_only_1"),
    ("trigger with a reserved name", "SBI", "PRAGMA writable_schema = 1; INSERT INTO sqlite_schema VALUES ('trigger', 'sqlite_t', 'account', 0, 'CREATE TRIGGER sqlite_t AFTER INSERT ON account BEGIN DELETE FROM peer_checkpoint; END')", "file: SBI: sqlite_t in its schema was not created by this program"),
    ("another bank's name", "SBI", "UPDATE bank SET name = 'HDFC'", "file: SBI: it belongs to HDFC"),
    ("hold of an aborted payment", "HDFC", f"UPDATE journal SET outcome = 3 WHERE sequence = 3; {INTO_HOLD} SELECT NULL, payment_id, payer, epoch, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3", f"holds: HDFC: payment {ID} of alice: this bank still has a hold for it, although it was aborted"),
]  # fmt: skip
"""(name, node, SQL, the start of a finding). Alice has paid once, from ICICI to HDFC."""


@pytest.fixture(params=[1, RECORDS_PAGE])
def page_size(request, monkeypatch):
    """Run the test with one record per page, and with all records in one page."""
    monkeypatch.setattr("nodes.storage.sqlite.tables.RECORDS_PAGE", request.param)


@pytest.mark.usefixtures("page_size")
def test_untouched_files_have_no_findings(paid_once):
    assert findings(paid_once[0]) == []


@pytest.mark.parametrize("case", TAMPERINGS, ids=lambda case: case[0])
def test_every_tampering_is_detected(paid_once, tmp_path, case):
    _, node, statement, message = case
    original, payment_id = paid_once
    cluster = original.copy(tmp_path)
    alter(cluster.paths[node], statement)
    assert any(found.startswith(message.format(payment_id)) for found in findings(cluster)), findings(cluster)


@pytest.mark.parametrize(
    ("node", "index"), [("gateway", "decision_by_payment"), ("HDFC", "journal_by_transaction")]
)
def test_a_flipped_bit_in_an_index_is_found(paid_once, tmp_path, node, index):
    original, payment_id = paid_once
    cluster = original.copy(tmp_path)
    flip_bit(cluster.paths[node], index, payment_id.bytes)
    assert any(line.startswith(f"file: {node}: row ") and index in line for line in findings(cluster))


def test_an_operator_action_inserted_before_the_first_decision_is_detected(cluster):
    cluster.stop()
    inserted = "INSERT INTO resolution VALUES (7, zeroblob(16), 'bob', 9, 0, 'eve', 'restored', 7)"
    alter(cluster.paths["gateway"], inserted)
    assert findings(cluster) == ["chain: gateway: 1 operator actions are not covered by the hash chain"]


def test_a_hold_that_would_credit_another_account_than_decided_is_found(cluster):
    payment_id = cluster.pay(missed_by="HDFC")
    cluster.stop()
    alter(cluster.paths["HDFC"], "UPDATE hold SET credit_account = 'alice'")
    message = "this bank holds it as ₹1.00 from @ICICI/INR to alice, but the gateway committed it as ₹1.00 from @ICICI/INR to bob"
    assert f"holds: HDFC: payment {payment_id} of alice: {message}" in findings(cluster)


@pytest.fixture
def in_doubt(paid_once, tmp_path):
    """Let SBI hold a payment of an epoch that the gateway has not started, as if its database were an old copy."""
    cluster = paid_once[0].copy(tmp_path)
    alter(
        cluster.paths["SBI"],
        f"{INTO_HOLD} VALUES (NULL, zeroblob(16), 'bob', 9, 'bob', '@HDFC/INR', 5, 'INR', 7)",
        "UPDATE account SET held = 5 WHERE name = 'bob'",
        "INSERT INTO account VALUES ('@HDFC/INR', 'INR', 0, 0, 0, 1, 0)",
    )
    warning = "INSERT INTO contradiction VALUES (1, zeroblob(16), 'bob', 9, 'SBI holds it', 'epoch 1')"
    alter(cluster.paths["gateway"], warning)
    return cluster


RESOLUTION = Resolution(bytes(16), "bob", 9, False, "eve", "restored", 7)


def resolve(cluster, *decisions):
    store = run_without_loop(database_at(cluster.paths["gateway"]).open_gateway())
    chain = HashChain(run_without_loop(store.chain_head()))
    chain.append(decisions, 7, [RESOLUTION.action])
    resolutions = [replace(RESOLUTION, entry=chain.head.number)]
    run_without_loop(store.commit(GatewayChanges(decisions, resolutions=resolutions, chain=chain.take_changes())))
    run_without_loop(store.close())


def test_a_hold_of_a_future_epoch_is_reported_until_it_is_resolved(in_doubt):
    report = in_doubt.audit()
    message = "payment 00000000-0000-0000-0000-000000000000 of bob: SBI holds it; on record: epoch 1"
    assert [found.check for found in report.findings] == ["holds"]
    assert list(map(str, report.warnings)) == [f"warning: gateway: {message}"]
    resolve(in_doubt)
    report = in_doubt.audit()
    assert report.findings_and_warnings == []
    assert [(each.actor, each.reason) for each in report.resolutions] == [("eve", "restored")]


def test_a_contradiction_that_a_bank_reports_is_only_a_warning(in_doubt):
    resolve(in_doubt)
    other_attempt = "INSERT INTO contradiction VALUES (2, zeroblob(16), 'bob', 8, 'SBI holds it', 'epoch 1')"
    alter(in_doubt.paths["gateway"], other_attempt)
    assert findings(in_doubt) == []
    assert len(in_doubt.audit().warnings) == 1


@pytest.mark.parametrize(
    ("node", "statement", "message"),
    [
        ("SBI", "UPDATE hold SET epoch = 10", "this bank has a hold for it from epoch 10, which has not started"),
        (
            "SBI",
            f"{INTO_JOURNAL} VALUES (9, zeroblob(16), 'bob', 9, 2, 0, 'bob', '@HDFC/INR', 5, 'INR', 7)",
            "this bank posted it, but the gateway has no decision on it",
        ),
        (
            "gateway",
            "UPDATE resolution SET actor = 'bob'",
            "operator actions after record 1 were altered",
        ),
    ],
    ids=["another attempt", "the other outcome", "who resolved it"],
)
def test_a_heuristic_decision_excuses_no_other_discrepancy(in_doubt, node, statement, message):
    resolve(in_doubt)
    alter(in_doubt.paths[node], statement)
    assert any(message in line for line in findings(in_doubt)), findings(in_doubt)


def test_a_heuristic_decision_in_a_future_epoch_is_no_finding(paid_once, tmp_path):
    cluster = paid_once[0].copy(tmp_path)
    hold = Hold(bytes(16), "bob", 9, "bob", "@HDFC/INR", 5, "INR", 7)
    resolve(cluster, replace(heuristic_decision(RESOLUTION, {"SBI": hold}), sequence=2))
    assert findings(cluster) == []
    run_without_loop(run_without_loop(database_at(cluster.paths["gateway"]).open_gateway()).close())


def test_a_consistently_truncated_journal_is_detected_through_the_decisions(cluster):
    first, second = cluster.pay(), cluster.pay()
    cluster.stop()
    alter(
        cluster.paths["HDFC"],
        "DELETE FROM journal WHERE sequence = 4; DELETE FROM chain_entry WHERE number = 3; DELETE FROM peer_checkpoint WHERE entry = 3",
        "UPDATE account SET posted = posted + iif(name = 'bob', -100, 100) WHERE name IN ('bob', '@ICICI/INR')",
    )
    found = findings(cluster)
    assert not any(line.startswith(("chain", "double entry")) for line in found)
    message = f"payment {second} of alice: the gateway committed it in epoch 1, but this bank has neither posted it nor placed a hold for it"
    assert f"atomicity: HDFC: {message}" in found
    assert not any(str(first) in line for line in found)


def test_a_removed_abort_is_detected_through_peer_checkpoints(cluster):
    cluster.pay(99_999)  # declined: it leaves an abort in the journal of the payer's bank only
    cluster.pay()
    cluster.stop()
    alter(
        cluster.paths["ICICI"],
        "DELETE FROM journal WHERE sequence = 3",
        "UPDATE journal SET sequence = 3 WHERE sequence = 4",
        "DELETE FROM chain_entry WHERE number > 2; UPDATE chain_entry SET last_sequence = 3 WHERE number = 2",
        "DELETE FROM peer_checkpoint",
    )
    rehash_chain(cluster.paths["ICICI"], "ICICI")
    assert findings(cluster) == [
        "checkpoint: ICICI: its chain was rewritten: entry 2 does not match the checkpoint at gateway"
    ]


def test_a_truncated_chain_is_detected_through_peer_checkpoints(cluster):
    for _ in range(3):
        cluster.pay(99_999)
    cluster.stop()
    truncate = "DELETE FROM journal WHERE sequence > 3; DELETE FROM chain_entry WHERE number > 2; DELETE FROM peer_checkpoint WHERE entry > 2"
    alter(cluster.paths["ICICI"], truncate)
    assert findings(cluster) == [
        "checkpoint: ICICI: its chain was truncated: gateway has a checkpoint of entry 3, which is missing"
    ]


def test_a_rewritten_gateway_chain_is_detected_through_the_banks_checkpoints(cluster):
    cluster.pay(99_999)
    cluster.pay()
    cluster.stop()
    alter(cluster.paths["gateway"], "UPDATE decision SET reason = 5 WHERE sequence = 1")
    rehash_chain(cluster.paths["gateway"], "gateway")
    assert {line for line in findings(cluster) if "gateway: its chain was rewritten" in line}
    assert all(line.startswith("checkpoint: gateway") for line in findings(cluster))


def test_a_bank_cannot_have_another_bank_blamed_for_its_chain(cluster):
    cluster.pay()
    cluster.banks["HDFC"].chain.add_checkpoint("SBI", ChainHead(9, 9, bytes(32)))
    cluster.stop()
    assert findings(cluster) == []


# -- client receipts --------------------------------------------------------------


def receipt(payment_id, outcome, amount_minor=100):
    return ClientReceipt((payment_id.bytes, "alice"), "alice@ICICI", "bob@HDFC", amount_minor, "INR", outcome)


def test_every_client_receipt_must_match_the_decision(cluster):
    paid, declined, other_amount, other_currency = cluster.pay(), cluster.pay(99_999), cluster.pay(), cluster.pay()
    unknown = type(paid)(int=5)
    cluster.stop()
    true_receipts = [
        receipt(paid, Outcome.COMMITTED),
        receipt(declined, Outcome.DECLINED, 99_999),
        receipt(unknown, None),
    ]
    assert findings(cluster, *true_receipts) == []
    false_receipts = [
        receipt(paid, Outcome.DECLINED),
        receipt(declined, Outcome.COMMITTED, 99_999),
        receipt(unknown, Outcome.COMMITTED),
        receipt(other_amount, Outcome.COMMITTED, 5),
        replace(receipt(other_currency, Outcome.COMMITTED), currency="USD"),
    ]
    assert findings(cluster, *false_receipts) == [
        f"receipt: client: payment {paid} of alice: the client was told that it was declined, but the gateway recorded it as committed",
        f"receipt: client: payment {declined} of alice: the client was told that it was committed, but the gateway recorded it as declined",
        f"receipt: client: payment {unknown} of alice: the client was told that it was committed, but the gateway has no decision on it",
        *(
            f"receipt: client: payment {each} of alice: the client was told that it was committed, but the gateway recorded it as committed"
            " with a different payer, payee or amount"
            for each in (other_amount, other_currency)
        ),
    ]
    assert findings(cluster, receipt(paid, None)) == [
        f"receipt: client: payment {paid} of alice: the client recorded it as never started, but the gateway recorded it as committed"
    ]


# -- large clusters ---------------------------------------------------------------


def test_each_of_many_discrepancies_is_found(cluster):
    paid = [cluster.pay(5) for _ in range(8)]
    cluster.stop()
    assert findings(cluster) == []
    alter(cluster.paths["HDFC"], "DELETE FROM journal WHERE sequence > 3")
    lost = [
        line
        for line in findings(cluster)
        if line.endswith("this bank has neither posted it nor placed a hold for it")
    ]
    assert sorted(str(payment_id) in "".join(lost) for payment_id in paid) == [False] + 7 * [True]
    assert len(lost) == 7
    again = f"{INTO_DECISION} SELECT sequence + 8, epoch, payment_id, payer, payer_bank, payee, payee_bank,"
    alter(
        cluster.paths["gateway"],
        "DROP INDEX decision_by_payment",
        f"{again} amount_minor, currency, memo, 3, 1, created_at_us, decided_at_us FROM decision",
    )
    assert sum("decided it twice" in line for line in findings(cluster)) == 8
