"""The audit finds what was altered by hand in the files of a stopped cluster, and names the payment."""

import pytest

from nodes.core.hash_chain import ChainHead
from nodes.core.heuristic import Resolution, heuristic_decision
from nodes.core.ledger import Hold
from nodes.core.models import Outcome
from nodes.core.records import RECORDS_PAGE, ClientReceipt
from nodes.storage.sqlite.database import DatabaseError
from nodes.storage.sqlite.gateway import GatewayStore
from tests.support.altered_books import alter, flip_bit, make_chain_anew, ruin_page
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster

PAID_IN = OPENING_MINOR * 2 * len(BANKS)


@pytest.fixture
def cluster(tmp_path):
    cluster = InProcessCluster(tmp_path)
    yield cluster
    cluster.stop()


@pytest.fixture(scope="module")
def paid_once(tmp_path_factory):
    """Stop a cluster after one payment of alice's, for all tests that copy its files."""
    cluster = InProcessCluster(tmp_path_factory.mktemp("paid"))
    payment_id = cluster.pay()
    cluster.stop()
    return cluster, payment_id


def findings(cluster, *told):
    return [str(found) for found in cluster.audit(told).findings]


# -- nothing is wrong -------------------------------------------------------------


def test_an_untouched_cluster_has_no_findings(cluster):
    cluster.pay()
    cluster.pay(payer_bank="SBI", payee_bank="SBI")
    cluster.pay(99_999)
    cluster.stop()
    report = cluster.audit()
    assert report.findings == []
    assert report.money == {"INR": (PAID_IN, PAID_IN, 0)}
    assert (report.decisions, report.in_doubt) == (3, 0)
    assert not (cluster.paths["HDFC"].parent / "HDFC.db-shm").exists()


@pytest.mark.parametrize(("missed_by", "in_transit"), [("HDFC", 100), ("ICICI", -100)])
def test_a_bank_that_has_not_heard_of_a_decision_yet_is_no_fault(cluster, missed_by, in_transit):
    cluster.pay(missed_by=missed_by)
    cluster.stop()
    report = cluster.audit()
    assert report.findings == []
    assert report.money["INR"] == (PAID_IN, PAID_IN - in_transit, in_transit)
    assert report.in_doubt == 1


def test_an_attempt_that_ended_without_one_of_its_banks_is_no_fault(cluster):
    cluster.pay(unavailable="HDFC")
    cluster.stop()
    assert findings(cluster) == []


# -- alterations by hand ----------------------------------------------------------

ID = "{}"
ALTERATIONS = [
    ("balance", "HDFC", "UPDATE account SET posted = posted + 5 WHERE name = 'bob'", "double entry: HDFC: account bob has posted, held, incoming 1105, 0, 0; journal and holds give 1100, 0, 0"),
    ("money made", "HDFC", "UPDATE account SET posted = posted + 5 WHERE name = 'bob'", "money: INR: customers own 6005, 0 is in transit, and 6000 was paid in: 5 too much"),
    ("balances, in secret", "HDFC", "UPDATE account SET posted = posted + iif(name = 'bob', 5, -5) WHERE name IN ('alice', 'bob')", "double entry: HDFC: account alice has posted, held, incoming 995"),
    ("account gone", "SBI", "DELETE FROM account WHERE name = 'bob'", "double entry: SBI: account bob is missing"),
    ("entry gone", "HDFC", "DELETE FROM journal WHERE sequence = 3", "chain: HDFC: records 3 to 3: 0 found, 1 expected (chain entry 2)"),
    ("entry gone: which", "HDFC", "DELETE FROM journal WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: committed by the gateway in epoch 1; neither posted nor held here"),
    ("amount altered", "HDFC", "UPDATE journal SET amount_minor = 900 WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: posted as 900 INR from @ICICI/INR to bob; the decision was 100 INR from @ICICI/INR to bob"),
    ("currency altered", "HDFC", "UPDATE journal SET currency = 'USD' WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: posted as 100 USD from @ICICI/INR to bob; the decision was 100 INR from @ICICI/INR to bob"),
    ("payee altered", "HDFC", "UPDATE journal SET credit_account = 'alice' WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: posted as 100 INR from @ICICI/INR to alice"),
    ("outcome altered", "HDFC", "UPDATE journal SET outcome = 3 WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: aborted here, committed by the gateway in epoch 1"),
    ("epoch altered", "HDFC", "UPDATE journal SET epoch = 2 WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: posted here for epoch 2; the gateway's decision is: committed in epoch 1"),
    ("posted twice", "HDFC", "INSERT INTO journal SELECT 4, payment_id, payer, 2, outcome, reason, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3", f"exactly once: HDFC: payment {ID} of alice: posted more than once"),
    ("posted twice, the same", "HDFC", "DROP INDEX journal_by_transaction; INSERT INTO journal SELECT 4, payment_id, payer, epoch, outcome, reason, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3", f"exactly once: HDFC: payment {ID} of alice: posted more than once"),
    ("posted three times", "HDFC", "DROP INDEX journal_by_transaction; INSERT INTO journal SELECT a.sequence + 10, b.payment_id, b.payer, b.epoch, b.outcome, b.reason, b.debit_account, b.credit_account, b.amount_minor, b.currency, b.at_us FROM journal a, journal b WHERE b.sequence = 3 AND a.sequence < 3", f"exactly once: HDFC: payment {ID} of alice: posted more than once"),
    ("posted and aborted", "HDFC", "DROP INDEX journal_by_transaction; INSERT INTO journal SELECT 4, payment_id, payer, epoch, 3, 0, '', '', 0, '', at_us FROM journal WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: aborted here, committed by the gateway in epoch 1"),
    ("entry planted", "SBI", "INSERT INTO journal VALUES (9, zeroblob(16), 'eve', 1, 2, 0, 'bob', 'alice', 5, 'INR', 7)", "atomicity: SBI: payment 00000000-0000-0000-0000-000000000000 of eve: posted here, but the gateway has no decision on it"),
    ("opening planted", "SBI", "INSERT INTO journal VALUES (9, NULL, 'bob', 0, 2, 0, 'alice', 'bob', 5, 'INR', 7)", "double entry: SBI: entry 9 belongs to no payment and opens no account"),
    ("opening for another", "SBI", "INSERT INTO journal VALUES (9, NULL, 'bob', 0, 2, 0, '@paid-in/INR', 'alice', 5, 'INR', 7)", "double entry: SBI: entry 9 belongs to no payment and opens no account"),
    ("opened once more", "SBI", "INSERT INTO journal VALUES (9, NULL, 'bob', 0, 2, 0, '@paid-in/INR', 'bob', 5, 'INR', 7)", "double entry: SBI: entry 9 opens the account of bob again"),
    ("never chained", "SBI", "INSERT INTO journal VALUES (9, NULL, 'bob', 0, 2, 0, 'alice', 'bob', 5, 'INR', 7)", "chain: SBI: 1 records after 2 were never chained"),
    ("chain gone", "SBI", "DELETE FROM chain_link; DELETE FROM peer_checkpoint", "chain: SBI: 2 records after 0 were never chained"),
    ("hold planted", "SBI", "INSERT INTO hold VALUES (NULL, zeroblob(16), 'bob', 1, 'bob', '@ICICI/INR', 5, 'INR', 7)", "double entry: SBI: account bob has posted, held, incoming 1000, 0, 0; journal and holds give 1000, 5, 0"),
    ("hold of an epoch to come", "SBI", "INSERT INTO hold VALUES (NULL, zeroblob(16), 'bob', 2, 'bob', '@ICICI/INR', 5, 'INR', 7)", "holds: SBI: payment 00000000-0000-0000-0000-000000000000 of bob: held here for epoch 2, which has not begun"),
    ("hold of what is posted", "HDFC", "INSERT INTO hold SELECT NULL, payment_id, payer, epoch, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3", f"holds: HDFC: payment {ID} of alice: held here, although it is posted"),
    ("hold of another try in place of an entry", "HDFC", "INSERT INTO hold SELECT NULL, payment_id, payer, 0, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3; DELETE FROM journal WHERE sequence = 3", f"atomicity: HDFC: payment {ID} of alice: committed by the gateway in epoch 1; neither posted nor held here"),
    ("overdraft", "HDFC", "PRAGMA ignore_check_constraints = 1; UPDATE account SET posted = -5 WHERE name = 'bob'", "double entry: HDFC: account bob is overdrawn: -5"),
    ("overdraft by what is held", "SBI", "PRAGMA ignore_check_constraints = 1; UPDATE account SET held = 1001 WHERE name = 'bob'", "double entry: SBI: account bob is overdrawn: -1"),
    ("link gone", "HDFC", "DELETE FROM chain_link WHERE number = 1", "chain: HDFC: chain entries 1 to 1 are missing"),
    ("heard planted", "HDFC", "INSERT INTO peer_checkpoint VALUES ('gateway', 9, 9, zeroblob(32))", "chain: HDFC: peer checkpoints after chain entry 2 were never chained"),
    ("heard altered", "HDFC", "UPDATE peer_checkpoint SET hash = zeroblob(32)", "chain: HDFC: records 3 to 3 were altered (chain entry 2)"),
    ("decision altered", "gateway", "UPDATE decision SET amount_minor = 5", "chain: gateway: records 1 to 1 were altered (chain entry 1)"),
    ("decision turned", "gateway", "UPDATE decision SET outcome = 3", f"atomicity: ICICI: payment {ID} of alice: posted here for epoch 1; the gateway's decision is: declined in epoch 1"),
    ("decision gone", "gateway", "DELETE FROM decision", f"atomicity: HDFC: payment {ID} of alice: posted here, but the gateway has no decision on it"),
    ("decided twice", "gateway", "DROP INDEX decision_by_payment; INSERT INTO decision SELECT 2, epoch, payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, memo, 3, 1, created_at_us, decided_at_us FROM decision", f"exactly once: gateway: payment {ID} of alice: decided twice, again as number 2"),
    ("decided twice, the same", "gateway", "DROP INDEX decision_by_payment; INSERT INTO decision SELECT 2, epoch, payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, memo, outcome, reason, created_at_us, decided_at_us FROM decision", f"exactly once: gateway: payment {ID} of alice: decided twice, again as number 2"),
    ("tally turned", "gateway", "UPDATE counters SET committed = 0, declined = 1", "file: gateway: its table counters says (0, 1), the decisions (1, 0)"),
    ("epoch lowered", "gateway", "UPDATE epoch SET number = 0", "file: gateway: a decision is of epoch 1, but only 0 have begun"),
    ("epoch gone", "gateway", "DELETE FROM epoch", "file: gateway: its table epoch has 0 rows, not one"),
    ("tally twice", "gateway", "INSERT INTO counters VALUES (0, 0)", "file: gateway: its table counters has 2 rows, not one"),
    ("history said to be on disk", "gateway", "UPDATE user_payment_progress SET sequence = 1", "file: gateway: the index of users' histories lacks 2 entries and has 0 wrong ones"),
    ("history of another", "gateway", "INSERT INTO user_payment VALUES ('eve', 1)", "file: gateway: the index of users' histories lacks 0 entries and has 1 wrong ones"),
    ("index gone", "gateway", "DROP INDEX decision_by_payment", "file: gateway: its tables, indexes and triggers are not those that this program creates"),
    ("trigger gone", "SBI", "DROP TRIGGER journal_is_append_only_1", "file: SBI: its tables, indexes and triggers are not those that this program creates"),
    ("trigger by a name of SQLite's", "SBI", "PRAGMA writable_schema = 1; INSERT INTO sqlite_schema VALUES ('trigger', 'sqlite_t', 'hold', 0, 'CREATE TRIGGER sqlite_t AFTER INSERT ON hold BEGIN DELETE FROM peer_checkpoint; END')", "file: SBI: its tables, indexes and triggers are not those that this program creates"),
    ("another bank's name", "SBI", "UPDATE bank SET name = 'HDFC'", "file: SBI: it belongs to HDFC"),
    ("hold of what was aborted", "HDFC", "UPDATE journal SET outcome = 3 WHERE sequence = 3; INSERT INTO hold SELECT NULL, payment_id, payer, epoch, debit_account, credit_account, amount_minor, currency, at_us FROM journal WHERE sequence = 3", f"holds: HDFC: payment {ID} of alice: held here, although it was aborted"),
]  # fmt: skip
"""(name, whose file, statement, a line of the report); alice has paid once, from ICICI to HDFC."""


@pytest.fixture(params=[1, RECORDS_PAGE])
def by_pages(request, monkeypatch):
    """Read this many records at once."""
    monkeypatch.setattr("nodes.storage.sqlite.reader.RECORDS_PAGE", request.param)


@pytest.mark.usefixtures("by_pages")
def test_untouched_files_have_no_findings(paid_once):
    assert findings(paid_once[0]) == []


@pytest.mark.usefixtures("by_pages")
@pytest.mark.parametrize("case", ALTERATIONS, ids=lambda case: case[0])
def test_every_alteration_by_hand_is_found(paid_once, tmp_path, case):
    _, node, statement, said = case
    original, payment_id = paid_once
    cluster = original.copy(tmp_path)
    alter(cluster.paths[node], statement)
    assert any(found.startswith(said.format(payment_id)) for found in findings(cluster)), findings(cluster)


@pytest.mark.parametrize(
    ("node", "index"), [("gateway", "decision_by_payment"), ("HDFC", "journal_by_transaction")]
)
def test_a_flipped_bit_in_an_index_is_found(paid_once, tmp_path, node, index):
    original, payment_id = paid_once
    cluster = original.copy(tmp_path)
    flip_bit(cluster.paths[node], index, payment_id.bytes)
    assert any(line.startswith(f"file: {node}: row ") and index in line for line in findings(cluster))


def test_an_act_planted_before_the_first_decision_is_found(cluster):
    cluster.stop()
    planted = "INSERT INTO resolution VALUES (7, zeroblob(16), 'bob', 9, 0, 'eve', 'restored', 7)"
    alter(cluster.paths["gateway"], planted)
    assert findings(cluster) == ["chain: gateway: 1 operator actions were never chained"]


def test_a_hold_that_would_credit_another_account_than_decided_is_found(cluster):
    payment_id = cluster.pay(missed_by="HDFC")
    cluster.stop()
    alter(cluster.paths["HDFC"], "UPDATE hold SET credit_account = 'alice'")
    said = "held as 100 INR from @ICICI/INR to alice; the decision was 100 INR from @ICICI/INR to bob"
    assert f"holds: HDFC: payment {payment_id} of alice: {said}" in findings(cluster)


@pytest.fixture
def in_doubt(paid_once, tmp_path):
    """Let SBI hold a payment of an epoch that the gateway has not begun, because its records are older."""
    cluster = paid_once[0].copy(tmp_path)
    alter(
        cluster.paths["SBI"],
        "INSERT INTO hold VALUES (NULL, zeroblob(16), 'bob', 9, 'bob', '@HDFC/INR', 5, 'INR', 7)",
        "UPDATE account SET held = 5 WHERE name = 'bob'",
        "INSERT INTO account VALUES ('@HDFC/INR', 'INR', 0, 0, 5)",
    )
    alarm = "INSERT INTO contradiction VALUES (1, zeroblob(16), 'bob', 9, 'SBI holds it', 'epoch 1', 7)"
    alter(cluster.paths["gateway"], alarm)
    return cluster


def settle(cluster):
    store = GatewayStore.open(cluster.paths["gateway"])
    store.commit([], [], 0, [Resolution(bytes(16), "bob", 9, False, "eve", "restored", 7)])
    store.close()


def test_a_hold_that_needs_an_operator_is_reported_until_it_is_resolved(in_doubt):
    report = in_doubt.audit()
    said = "payment 00000000-0000-0000-0000-000000000000 of bob: SBI holds it; on record: epoch 1"
    assert [found.check for found in report.findings] == ["holds"]
    assert list(map(str, report.alarms)) == [f"alarm: gateway: {said}"]
    settle(in_doubt)
    report = in_doubt.audit()
    assert report.findings_and_alarms == []
    assert [(each.who, each.why) for each in report.resolutions] == [("eve", "restored")]


def test_a_bad_bank_cannot_fail_an_audit_by_its_word_alone(in_doubt):
    settle(in_doubt)
    another_try = "INSERT INTO contradiction VALUES (2, zeroblob(16), 'bob', 8, 'SBI holds it', 'epoch 1', 7)"
    alter(in_doubt.paths["gateway"], another_try)
    assert findings(in_doubt) == []
    assert len(in_doubt.audit().alarms) == 1


@pytest.mark.parametrize(
    ("node", "statement", "said"),
    [
        ("SBI", "UPDATE hold SET epoch = 10", "held here for epoch 10, which has not begun"),
        (
            "SBI",
            "INSERT INTO journal VALUES (9, zeroblob(16), 'bob', 9, 2, 0, 'bob', '@HDFC/INR', 5, 'INR', 7)",
            "posted here, but the gateway has no decision on it",
        ),
        (
            "gateway",
            "UPDATE resolution SET who = 'bob'",
            "operator actions after record 1 were altered",
        ),
    ],
    ids=["another try", "the other outcome", "who settled it"],
)
def test_a_resolution_excuses_nothing_else(in_doubt, node, statement, said):
    settle(in_doubt)
    alter(in_doubt.paths[node], statement)
    assert any(said in line for line in findings(in_doubt)), findings(in_doubt)


def test_a_resolution_in_a_future_epoch_is_a_decision_and_no_fault(paid_once, tmp_path):
    cluster = paid_once[0].copy(tmp_path)
    word = Resolution(bytes(16), "bob", 9, False, "eve", "restored", 7)
    hold = Hold(*word.transaction, "bob", "@HDFC/INR", 5, "INR", 7)
    store = GatewayStore.open(cluster.paths["gateway"])
    store.commit([heuristic_decision(word, {"SBI": hold})._replace(sequence=2)], [], 7, [word])
    store.close()
    assert findings(cluster) == []
    GatewayStore.open(cluster.paths["gateway"]).close()


def test_a_cleanly_cut_tail_is_found_by_the_gateways_decisions(cluster):
    first, second = cluster.pay(), cluster.pay()
    cluster.stop()
    alter(
        cluster.paths["HDFC"],
        "DELETE FROM journal WHERE sequence = 4; DELETE FROM chain_link WHERE number = 3; DELETE FROM peer_checkpoint WHERE link = 3",
        "UPDATE account SET posted = posted + iif(name = 'bob', -100, 100) WHERE name IN ('bob', '@ICICI/INR')",
    )
    found = findings(cluster)
    assert not any(line.startswith(("chain", "double entry")) for line in found)
    said = f"payment {second} of alice: committed by the gateway in epoch 1; neither posted nor held here"
    assert f"atomicity: HDFC: {said}" in found
    assert not any(str(first) in line for line in found)


def test_a_cut_that_no_payment_reveals_is_found_by_the_heads_that_others_have_heard(cluster):
    cluster.pay(99_999)  # declined: it leaves a refusal in the journal of the payer's bank only
    cluster.pay()
    cluster.stop()
    alter(
        cluster.paths["ICICI"],
        "DELETE FROM journal WHERE sequence = 3",
        "UPDATE journal SET sequence = 3 WHERE sequence = 4",
        "DELETE FROM chain_link WHERE number > 2; UPDATE chain_link SET last_sequence = 3 WHERE number = 2",
        "DELETE FROM peer_checkpoint",
    )
    make_chain_anew(cluster.paths["ICICI"], "ICICI")
    assert findings(cluster) == [
        "heads: ICICI: its chain was rewritten: entry 2 does not match the checkpoint at gateway"
    ]


def test_a_chain_shorter_than_others_have_heard_was_cut(cluster):
    for _ in range(3):
        cluster.pay(99_999)
    cluster.stop()
    cut = "DELETE FROM journal WHERE sequence > 3; DELETE FROM chain_link WHERE number > 2; DELETE FROM peer_checkpoint WHERE link > 2"
    alter(cluster.paths["ICICI"], cut)
    assert findings(cluster) == [
        "heads: ICICI: its chain was truncated: gateway has a checkpoint of entry 3, which is missing"
    ]


def test_a_rebuilt_chain_of_the_gateway_is_found_by_what_banks_have_heard(cluster):
    cluster.pay(99_999)
    cluster.pay()
    cluster.stop()
    alter(cluster.paths["gateway"], "UPDATE decision SET reason = 5 WHERE sequence = 1")
    make_chain_anew(cluster.paths["gateway"], "gateway")
    assert {line for line in findings(cluster) if "gateway: its chain was rewritten" in line}
    assert all(line.startswith("heads: gateway") for line in findings(cluster))


def test_a_bank_cannot_have_another_bank_blamed_for_its_chain(cluster):
    cluster.pay()
    cluster.banks["HDFC"].chain.add_checkpoint("SBI", ChainHead(9, 9, bytes(32)))
    cluster.stop()
    assert findings(cluster) == []


# -- what clients were told -------------------------------------------------------


def told(payment_id, outcome, amount_minor=100):
    return ClientReceipt((payment_id.bytes, "alice"), "alice@ICICI", "bob@HDFC", amount_minor, "INR", outcome)


def test_what_clients_were_told_must_be_on_record(cluster):
    paid, refused, strange, abroad = cluster.pay(), cluster.pay(99_999), cluster.pay(), cluster.pay()
    unknown = type(paid)(int=5)
    cluster.stop()
    truth = [told(paid, Outcome.COMMITTED), told(refused, Outcome.DECLINED, 99_999), told(unknown, None)]
    assert findings(cluster, *truth) == []
    lies = [
        told(paid, Outcome.DECLINED),
        told(refused, Outcome.COMMITTED, 99_999),
        told(unknown, Outcome.COMMITTED),
        told(strange, Outcome.COMMITTED, 5),
        told(abroad, Outcome.COMMITTED)._replace(currency="USD"),
    ]
    assert findings(cluster, *lies) == [
        f"told: client: payment {paid} of alice: was told declined; on record: committed",
        f"told: client: payment {refused} of alice: was told committed; on record: declined",
        f"told: client: payment {unknown} of alice: was told committed; on record: no decision",
        *(
            f"told: client: payment {each} of alice: was told committed; on record: committed, with different parties"
            " or amount"
            for each in (strange, abroad)
        ),
    ]
    assert findings(cluster, told(paid, None)) == [
        f"told: client: payment {paid} of alice: was told that it will not be paid; on record: committed"
    ]


# -- what cannot be read ----------------------------------------------------------


def test_a_file_that_is_in_use_or_missing_is_reported(cluster):
    with pytest.raises(DatabaseError, match="is in use by its running node"):
        cluster.audit()
    cluster.stop()
    cluster.paths["SBI"].unlink()
    with pytest.raises(DatabaseError, match=r"there is no database .*SBI\.db"):
        cluster.audit()


def test_a_file_that_sqlite_cannot_open_is_reported_with_what_to_do(cluster):
    """For example one of another user."""
    cluster.stop()
    path = cluster.paths["HDFC"]
    path.with_name(f"{path.name}-wal").mkdir()
    with pytest.raises(DatabaseError, match=r"cannot open .*HDFC\.db .*copy it into a folder of your own"):
        cluster.audit()


def test_a_file_that_is_no_database_is_named(cluster):
    cluster.stop()
    cluster.paths["gateway"].write_bytes(b"garbage" * 1000)
    with pytest.raises(DatabaseError, match=r"gateway\.db cannot be read as a node's database"):
        cluster.audit()


@pytest.mark.parametrize(("node", "table"), [("gateway", "decision"), ("HDFC", "journal"), ("HDFC", "chain_link")])
def test_a_file_with_a_damaged_page_is_named(cluster, node, table):
    cluster.pay()
    cluster.stop()
    ruin_page(cluster.paths[node], table)
    with pytest.raises(DatabaseError, match=rf"{node}\.db cannot be read as a node's database"):
        cluster.audit()


@pytest.mark.parametrize("node", ["gateway", "HDFC"])
@pytest.mark.parametrize("statement", ["DROP TABLE chain_link", "ALTER TABLE {} ADD COLUMN planted TEXT"])
def test_a_file_with_altered_tables_is_named(cluster, node, statement):
    cluster.pay()
    cluster.pay(missed_by="HDFC")
    cluster.stop()
    alter(cluster.paths[node], statement.format("decision" if node == "gateway" else "journal"))
    with pytest.raises(DatabaseError, match=rf"{node}\.db cannot be read as a node's database"):
        cluster.audit()


def test_a_view_in_place_of_a_table_is_not_read(cluster):
    """It might return rows without end."""
    cluster.stop()
    alter(cluster.paths["SBI"], "ALTER TABLE account RENAME TO kept", "CREATE VIEW account AS SELECT * FROM kept")
    with pytest.raises(DatabaseError, match="cannot be read as a node's database: access to view"):
        cluster.audit()


def test_money_on_its_way_is_summed_over_all_parts(cluster, monkeypatch):
    monkeypatch.setattr("nodes.audit.checks._SUSPECTS_AT_ONCE", 3)
    for _ in range(7):
        cluster.pay(5, missed_by="HDFC")
    cluster.stop()
    report = cluster.audit()
    assert report.findings == []
    assert report.money["INR"].in_transit == 35


def test_many_payments_are_compared_in_parts(cluster, monkeypatch):
    monkeypatch.setattr("nodes.audit.checks._SUSPECTS_AT_ONCE", 3)
    monkeypatch.setattr("nodes.audit.checks._IDS_AT_ONCE", 2)
    paid = [cluster.pay(5) for _ in range(8)]
    cluster.stop()
    assert findings(cluster) == []
    alter(cluster.paths["HDFC"], "DELETE FROM journal WHERE sequence > 3")
    lost = [line for line in findings(cluster) if line.endswith("neither posted nor held here")]
    assert sorted(str(payment_id) in "".join(lost) for payment_id in paid) == [False] + 7 * [True]
    assert len(lost) == 7
    again = "INSERT INTO decision SELECT sequence + 8, epoch, payment_id, payer, payer_bank, payee, payee_bank,"
    alter(
        cluster.paths["gateway"],
        "DROP INDEX decision_by_payment",
        f"{again} amount_minor, currency, memo, 3, 1, created_at_us, decided_at_us FROM decision",
    )
    assert sum("decided twice" in line for line in findings(cluster)) == 8
