"""A bank's ledger on disk: durability, constraints, and tamper detection at startup."""

import apsw
import pytest

from interbank.v1.operator_pb2 import BankStatus
from nodes.core.ledger import BALANCE_MAX, Account, Entry, Hold, LedgerChanges
from nodes.core.models import Outcome, Reason
from nodes.storage.sqlite import bank as bank_store
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.database import CorruptDatabase, DatabaseError, TamperDetected
from tests.support.databases import alter, flip_bit, full_table_scans

ID = bytes(range(16))
HOLD = Hold(ID, "alice", 3, "alice", "@ICICI/INR", 400, "INR", 7)
PAID = Entry(ID, "alice", 3, Outcome.COMMITTED, Reason.NONE, "alice", "@ICICI/INR", 400, "INR", 9)
DECLINED_ENTRY = Entry(ID, "alice", 2, Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS, "", "", 0, "", 8)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "HDFC.db"


@pytest.fixture
def store(path):
    store = BankStore.open(path, "HDFC")
    store.open_accounts({"alice": 1000, "bob": 0}, "INR", now_us=1)
    yield store
    store.close()


def write(store, *, accounts=(), holds=(), released=(), entries=()):
    store.commit(LedgerChanges(list(accounts), list(holds), list(released), list(entries)), now_us=7)


def reopened(store, path):
    store.close()
    return BankStore.open(path, "HDFC")


def test_holds_balances_and_entries_survive_a_restart(store, path):
    write(
        store, holds=[HOLD], accounts=[Account("alice", "INR", 1000, 400), Account("@ICICI/INR", "INR", 0, 0, 400)]
    )
    write(store, entries=[DECLINED_ENTRY])
    again = reopened(store, path)
    assert again.holds() == [HOLD]
    assert again.load_account("alice").held == 400
    assert again.load_entries([(ID, "alice"), (ID, "bob")]) == {(ID, "alice"): DECLINED_ENTRY}
    assert again.check_ledger() == []
    again.close()


def test_the_turnover_of_an_account_may_exceed_what_it_can_hold(store, path):
    largest = PAID._replace(credit_account="bob", amount_minor=2**62)
    back = largest._replace(debit_account="bob", credit_account="alice")
    write(store, entries=[(largest, back)[epoch % 2]._replace(epoch=epoch) for epoch in range(6)])
    again = reopened(store, path)
    assert again.check_ledger() == []
    again.close()


def test_a_bank_that_owes_the_most_possible_does_not_keep_another_from_reporting_its_status(store):
    """Its supervisor would kill that bank again and again."""
    write(store, accounts=[Account("@AXIS/INR", "INR", -BALANCE_MAX), Account("@ICICI/INR", "INR", -2)])
    BankStatus(net_due_minor=store.net_due("INR"))


def test_the_entry_of_the_newest_epoch_counts(store):
    write(store, entries=[PAID._replace(epoch=5), DECLINED_ENTRY])
    assert store.load_entries([(ID, "alice")])[ID, "alice"].epoch == 5
    assert [entry.epoch for entry in store.entries_of(ID)] == [2, 5]


def test_no_query_of_a_batch_scans_a_table(store):
    write(store, holds=[HOLD], entries=[DECLINED_ENTRY])

    def work():
        write(
            store,
            released=[HOLD.key],
            holds=[HOLD._replace(payer="bob")],
            entries=[PAID],
            accounts=[Account("alice", "INR", 600), Account("@ICICI/INR", "INR", 400)],
        )
        assert store.load_entries([(ID, "alice"), (bytes(16), "bob")])
        assert store.entries_of(ID)
        assert store.load_account("alice")
        BankStore(store._connection)

    at_start = ["SELECT name FROM bank", "SELECT payment_id, payer, number FROM hold"]
    assert full_table_scans(store._connection, work) == at_start


def test_opening_an_account_again_keeps_its_balance(store):
    write(store, accounts=[Account("alice", "INR", 600), Account("@ICICI/INR", "INR", 400)], entries=[PAID])
    assert store.open_accounts({"alice": 1000, "carol": 50}, "INR", now_us=2) == 1
    assert store.load_account("alice").posted == 600
    assert store.check_ledger() == []


def test_opening_balances_are_paid_in_from_outside_so_that_the_ledger_sums_to_zero(store):
    sums = store.sum_accounts()["INR"]
    assert (sums.customers, sums.paid_in, sums.due_to) == (1000, 1000, {})


def test_the_database_itself_refuses_an_overdraft(store):
    with pytest.raises(apsw.ConstraintError):
        write(store, accounts=[Account("alice", "INR", 1000, 1001)])


@pytest.mark.parametrize("statement", ["UPDATE journal SET amount_minor = 1", "DELETE FROM journal"])
def test_the_database_itself_refuses_to_change_the_journal(store, statement):
    with pytest.raises(apsw.ConstraintError, match="written once"):
        store._execute(statement)


def test_a_transaction_ends_only_once(store):
    write(store, entries=[DECLINED_ENTRY])
    with pytest.raises(apsw.ConstraintError):
        write(store, entries=[DECLINED_ENTRY._replace(outcome=Outcome.COMMITTED, amount_minor=5)])


def test_the_ledger_of_another_bank_is_not_opened(store, path):
    store.close()
    with pytest.raises(DatabaseError, match="is the ledger of HDFC, not of ICICI"):
        BankStore.open(path, "ICICI")


def test_a_file_that_is_not_a_database_is_named(path):
    path.write_text("not a database, but long enough to be looked at as one " * 20)
    with pytest.raises(DatabaseError, match=r"HDFC\.db is corrupt, or not a database"):
        BankStore.open(path, "HDFC")


def test_a_hold_without_its_account_is_found(store):
    write(store, holds=[HOLD])
    errors = store.check_ledger()
    assert any(error.startswith("account alice has") for error in errors)
    assert "account @ICICI/INR is missing, but the journal or a hold names it" in errors


NOT_AT_START = ""
ALTERATIONS = [
    ("a balance", "UPDATE account SET posted = posted + 5 WHERE name = 'bob'", "account bob has posted", "accounts in INR sum to 0.05"),
    ("balances that still sum to zero", "UPDATE account SET posted = posted + iif(name = 'bob', 5, -5) WHERE name IN ('alice', 'bob')", "account alice has", NOT_AT_START),
    ("the currency", "UPDATE account SET currency = 'USD'", "account @HDFC/INR is in USD", "account @ICICI/INR is in USD"),
    ("a hold is inserted", "INSERT INTO hold VALUES (NULL, zeroblob(16), 'bob', 3, 'bob', '@ICICI/INR', 5, 'INR', 7)", "account @ICICI/INR has", "account @ICICI/INR has"),
    ("held money is released", "UPDATE account SET held = 0, incoming = 0", "account @ICICI/INR has", "account @ICICI/INR has"),
    ("an entry is altered", "UPDATE journal SET amount_minor = 500 WHERE sequence = 3", "records 3 to 3 were altered", "records 3 to 3 were altered"),
    ("an entry is gone", "DELETE FROM journal WHERE sequence = 3", "records 3 to 3: 0 found", "records 3 to 3: 0 found"),
    ("an entry is inserted", "INSERT INTO journal VALUES (9, zeroblob(16), 'bob', 3, 3, 0, '', '', 0, '', 7)", "records 4 to 9 were never", "records 4 to 9 were never"),
    ("a chain entry is gone", "DELETE FROM chain_entry WHERE number = 1", "chain entries 1 to 1 are missing", "chain entries 1 to 1 are missing"),
    ("a checkpoint is inserted", "INSERT INTO peer_checkpoint VALUES ('gateway', 9, 9, zeroblob(32))", "peer checkpoints after chain entry 2 were never", "peer checkpoints after chain entry 2 were never"),
    ("a payment that has ended is held", "INSERT INTO hold SELECT NULL, payment_id, payer, epoch, 'bob', '@HDFC/INR', 5, 'INR', 7 FROM journal WHERE sequence = 3; UPDATE account SET held = 5 WHERE name = 'bob'; UPDATE account SET incoming = 5 WHERE name = '@HDFC/INR'", "1 transactions have both a hold and a journal entry", "1 transactions have both a hold and a journal entry"),
    ("a rule", "PRAGMA writable_schema = 1; UPDATE sqlite_schema SET sql = replace(sql, 'posted >= held OR', 'true OR') WHERE name = 'account'", "account in its schema was not created by this program", "account in its schema was not created by this program"),
    ("a trigger by a name of SQLite's", "PRAGMA writable_schema = 1; INSERT INTO sqlite_schema VALUES ('trigger', 'sqlite_t', 'hold', 0, 'CREATE TRIGGER sqlite_t AFTER INSERT ON hold BEGIN DELETE FROM peer_checkpoint; END')", "sqlite_t in its schema was not created by this program", "sqlite_t in its schema was not created by this program"),
    ("the end is truncated", "DELETE FROM journal WHERE sequence = 3; DELETE FROM chain_entry WHERE number = 2", "account @HDFC/INR has", NOT_AT_START),
]  # fmt: skip
"""Name, statement, and the error at startup: for a short journal, which is checked whole, and for a long one.

The journal has two openings in one chain entry, then a payment in another. Another payment is held.
"""


@pytest.fixture
def filled_path(tmp_path):
    path = tmp_path / "ICICI.db"
    store = BankStore.open(path, "ICICI")
    store.open_accounts({"alice": 1000, "bob": 50}, "INR", now_us=1)
    accounts = [
        Account("alice", "INR", 600, 100),
        Account("@HDFC/INR", "INR", 400),
        Account("@ICICI/INR", "INR", 0, 0, 100),
    ]
    paid = PAID._replace(credit_account="@HDFC/INR")
    write(store, accounts=accounts, entries=[paid], holds=[HOLD._replace(amount_minor=100, payment_id=b"h" * 16)])
    store.close()
    BankStore.open(path, "ICICI").close()
    return path


@pytest.mark.parametrize("is_long", [False, True], ids=["short journal", "long journal"])
@pytest.mark.parametrize("case", ALTERATIONS, ids=lambda case: case[0])
def test_a_tampered_file_is_not_opened(filled_path, monkeypatch, case, is_long):
    _, statement, found, found_when_long = case
    found = found_when_long if is_long else found
    monkeypatch.setattr(bank_store, "_FULL_CHECK_ROWS_MAX", 0 if is_long else 100)
    alter(filled_path, statement)
    if found == NOT_AT_START:
        BankStore.open(filled_path, "ICICI").close()
        return
    with pytest.raises(TamperDetected) as raised:
        BankStore.open(filled_path, "ICICI")
    assert found in str(raised.value)


@pytest.mark.parametrize("is_large", [False, True], ids=["small file", "large file"])
def test_a_file_with_a_damaged_index_is_not_opened(filled_path, monkeypatch, is_large):
    """Otherwise the payment would be posted again when it is requested again."""
    if is_large:
        monkeypatch.setattr("nodes.storage.sqlite.integrity._FULL_CHECK_PAGES_MAX", 0)
    BankStore.open(filled_path, "ICICI").close()
    flip_bit(filled_path, "journal_by_transaction", ID)
    with pytest.raises(TamperDetected, match="journal_by_transaction"):
        BankStore.open(filled_path, "ICICI")


def test_an_unreadable_file_is_refused_with_what_to_do(filled_path, monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.integrity._FULL_CHECK_PAGES_MAX", 0)
    connection = apsw.Connection(str(filled_path))
    page = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'account'").get
    size = connection.pragma("page_size")
    connection.close()
    with filled_path.open("r+b") as file:
        file.seek((page - 1) * size)
        file.write(bytes(size))
    with pytest.raises(DatabaseError, match=r"is corrupt: .*; restore the newest intact copy"):
        BankStore.open(filled_path, "ICICI")


def test_a_ledger_whose_schema_version_was_erased_is_refused_with_what_to_do(store, path):
    store._execute("PRAGMA user_version = 0")
    store.close()
    with pytest.raises(CorruptDatabase, match="restore the newest intact copy"):
        BankStore.open(path, "HDFC")


HOLDS = [HOLD._replace(payment_id=bytes([number] * 16), at_us=number, amount_minor=10) for number in range(40)]


@pytest.mark.parametrize("gone", [range(40), range(3, 17), range(0, 40, 2), [39, 0, 20, 21, 5]])
def test_only_the_released_holds_are_removed(store, path, gone):
    write(store, holds=HOLDS[:25])
    write(store, holds=HOLDS[25:])
    write(store, released=[HOLDS[number].key for number in gone])
    left = [hold for number, hold in enumerate(HOLDS) if number not in gone]
    assert store.holds() == left
    held = 10 * len(left)
    accounts = [Account("alice", "INR", 1000, held), Account("@ICICI/INR", "INR", 0, 0, held)]
    write(store, accounts=[Account("bob", "INR", 0), *accounts])
    again = reopened(store, path)
    write(again, holds=[HOLD], released=[hold.key for hold in left])
    assert again.holds() == [HOLD]
    again.close()


@pytest.mark.parametrize("again", [[HOLDS[0]], [HOLDS[1], HOLDS[1]]])
def test_a_payment_has_only_one_hold(store, again):
    write(store, holds=HOLDS[:1])
    with pytest.raises(apsw.ConstraintError, match="only one hold"):
        write(store, holds=again)
