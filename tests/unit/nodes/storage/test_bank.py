"""A bank's ledger on SQLite: query plans, triggers, and tamper detection at startup."""

import apsw
import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.ledger import Account
from nodes.storage.errors import DatabaseError, TamperDetected
from nodes.storage.sqlite import bank as bank_store
from nodes.storage.sqlite.bank import SqliteBankStore
from tests.support.databases import alter, flip_bit, full_table_scans, make_bank_store, overwrite_page
from tests.support.stored_records import DECLINED, HOLD, ID, PAID, commit_ledger, open_accounts


def reopen(path):
    run_without_loop(run_without_loop(SqliteBankStore.open(path, "ICICI")).close())


def test_no_query_of_a_batch_scans_a_table():
    store = make_bank_store(alice=1000)
    run_without_loop(commit_ledger(store, holds=[HOLD], entries=[DECLINED]))

    async def work():
        await commit_ledger(
            store,
            released=[HOLD.key],
            holds=[replace(HOLD, initiator="bob")],
            entries=[PAID],
            accounts=[Account("alice", "INR", 600), Account("@ICICI/INR", "INR", 400)],
        )
        assert await store.load_entries([(ID, "alice"), (bytes(16), "bob")])
        assert await store.entries_of(ID)
        assert await store.load_accounts(["alice"])
        assert await store.own_accounts()
        assert await store.read_openings("", 5)
        SqliteBankStore(store._connection)

    at_start = ["SELECT number, holds, checksum FROM hold_batch ORDER BY number"]
    assert full_table_scans(store._connection, lambda: run_without_loop(work())) == at_start


@pytest.mark.parametrize("table", ["journal", "chain_entry", "peer_checkpoint"])
@pytest.mark.parametrize("statement", ["UPDATE {} SET {} = 9", "DELETE FROM {}"])
def test_the_database_itself_refuses_to_change_the_journal_and_the_chain(table, statement):
    store = make_bank_store(alice=1000)
    store._execute("INSERT INTO peer_checkpoint VALUES ('gateway', 1, 1, zeroblob(32))")
    with pytest.raises(apsw.ConstraintError, match="written once"):
        store._execute(statement.format(table, "epoch" if table == "journal" else "number"))


def test_a_file_that_is_not_a_database_is_named(tmp_path):
    (tmp_path / "ICICI.db").write_text("not a database, but long enough to be looked at as one " * 20)
    with pytest.raises(DatabaseError, match=r"ICICI\.db is corrupt: file is not a database"):
        reopen(tmp_path / "ICICI.db")


NOT_AT_START = ""
ALTERATIONS = [
    ("a balance", "UPDATE account SET posted = posted + 5 WHERE name = 'bob'", "account bob has posted", "accounts in INR sum to 0.05"),
    ("balances that still sum to zero", "UPDATE account SET posted = posted + iif(name = 'bob', 5, -5) WHERE name IN ('alice', 'bob')", "account alice has", NOT_AT_START),
    ("the currency", "UPDATE account SET currency = 'USD'", "account @HDFC/INR is in USD", "account @ICICI/INR is in USD"),
    ("a hold is inserted", "INSERT INTO hold VALUES (NULL, zeroblob(16), 'bob', 3, 'bob', '@ICICI/INR', 5, 'INR', 7)", "account bob has", "account bob has"),
    ("a hold loses its account", "DELETE FROM account WHERE name = '@ICICI/INR'", "account @ICICI/INR is missing", "account @ICICI/INR is missing"),
    ("a hold is unreadable", "UPDATE hold_batch SET holds = '[1]'", "row 1 of its table hold_batch cannot be read", "row 1 of its table hold_batch cannot be read"),
    ("a hold is redirected", "UPDATE hold_batch SET holds = replace(holds, '@ICICI/INR', 'bob')", "of its table hold_batch was altered", "of its table hold_batch was altered"),
    ("a hold of nothing", "INSERT INTO hold VALUES (NULL, zeroblob(16), 'bob', 3, 'bob', '@ICICI/INR', 0, 'INR', 7)", "or a positive amount", "or a positive amount"),
    ("a hold is doubled", "INSERT INTO hold_batch (holds, checksum) SELECT holds, checksum FROM hold_batch; UPDATE account SET held = 2 * held", "1 holds belong to a payment that already has a hold", "1 holds belong to a payment that already has a hold"),
    ("held money is released", "UPDATE account SET held = 0", "account alice has", "account alice has"),
    ("an entry is altered", "UPDATE journal SET amount_minor = 500 WHERE sequence = 3", "records 3 to 3 were altered", "records 3 to 3 were altered"),
    ("an entry is gone", "DELETE FROM journal WHERE sequence = 3", "records 3 to 3: 0 found", "records 3 to 3: 0 found"),
    ("an entry is inserted", "INSERT INTO journal (sequence, payment_id, payer, epoch, outcome, reason, debit_account, credit_account, amount_minor, currency, at_us) VALUES (9, zeroblob(16), 'bob', 3, 3, 0, '', '', 0, '', 7)", "records 4 to 9 are not covered by the hash chain", "records 4 to 9 are not covered by the hash chain"),
    ("a chain entry is gone", "DELETE FROM chain_entry WHERE number = 1", "chain entries before entry 2 are missing", "chain entries before entry 2 are missing"),
    ("a checkpoint is inserted", "INSERT INTO peer_checkpoint VALUES ('gateway', 9, 9, zeroblob(32))", "peer checkpoints after chain entry 2 are not covered by the hash chain", "peer checkpoints after chain entry 2 are not covered by the hash chain"),
    ("a payment that has ended is held", "INSERT INTO hold SELECT NULL, payment_id, payer, epoch, 'bob', '@HDFC/INR', 5, 'INR', 7 FROM journal WHERE sequence = 3; UPDATE account SET held = 5 WHERE name = 'bob'", "1 transactions have both a hold and a journal entry", "1 transactions have both a hold and a journal entry"),
    ("a rule", "PRAGMA writable_schema = 1; UPDATE sqlite_schema SET sql = replace(sql, 'posted >= held OR', 'true OR') WHERE name = 'account'", "account in its schema was not created by this program", "account in its schema was not created by this program"),
    ("a trigger by a name of SQLite's", "PRAGMA writable_schema = 1; INSERT INTO sqlite_schema VALUES ('trigger', 'sqlite_t', 'account', 0, 'CREATE TRIGGER sqlite_t AFTER INSERT ON account BEGIN DELETE FROM peer_checkpoint; END')", "sqlite_t in its schema was not created by this program", "sqlite_t in its schema was not created by this program"),
    ("the end is truncated", "DELETE FROM journal WHERE sequence = 3; DELETE FROM chain_entry WHERE number = 2", "account @HDFC/INR has", NOT_AT_START),
]  # fmt: skip
"""Name, statement, and the error at startup: for a short journal, which is checked whole, and for a long one.

The journal has two openings in one chain entry, then a payment in another. Another payment is held.
"""


@pytest.fixture
async def filled_path(tmp_path):
    path = tmp_path / "ICICI.db"
    store = await SqliteBankStore.open(path, "ICICI")
    await open_accounts(store, alice=1000, bob=50)
    accounts = [
        Account("alice", "INR", 600, 100),
        Account("@HDFC/INR", "INR", 400),
        Account("@ICICI/INR", "INR", 0, 0),
    ]
    paid = replace(PAID, credit_account="@HDFC/INR")
    await commit_ledger(
        store, accounts=accounts, entries=[paid], holds=[replace(HOLD, amount_minor=100, payment_id=b"h" * 16)]
    )
    await store.close()
    reopen(path)
    return path


@pytest.mark.parametrize("is_long", [False, True], ids=["short journal", "long journal"])
@pytest.mark.parametrize("case", ALTERATIONS, ids=lambda case: case[0])
def test_a_tampered_file_is_not_opened(filled_path, monkeypatch, case, is_long):
    _, statement, found, found_when_long = case
    found = found_when_long if is_long else found
    monkeypatch.setattr(bank_store, "_FULL_CHECK_ROWS_MAX", 0 if is_long else 100)
    alter(filled_path, statement)
    if found == NOT_AT_START:
        reopen(filled_path)
        return
    with pytest.raises(TamperDetected) as raised:
        reopen(filled_path)
    assert found in str(raised.value)


def test_a_small_file_with_a_forged_index_is_not_opened(filled_path):
    """Otherwise the payment would be posted again when it is requested again."""
    reopen(filled_path)
    flip_bit(filled_path, "journal_by_transaction", ID)
    with pytest.raises(TamperDetected, match="journal_by_transaction"):
        reopen(filled_path)


def test_an_unreadable_file_is_refused_with_what_to_do(filled_path, monkeypatch):
    monkeypatch.setattr("nodes.storage.sqlite.integrity._FULL_CHECK_PAGES_MAX", 0)
    overwrite_page(filled_path, "account")
    with pytest.raises(DatabaseError, match=r"is corrupt: .*cluster recover"):
        reopen(filled_path)


@pytest.mark.parametrize("erased", ["user_version", "user_version = 0; PRAGMA application_id"])
def test_a_ledger_whose_schema_version_was_erased_is_refused_with_what_to_do(filled_path, erased):
    alter(filled_path, f"PRAGMA {erased} = 0")
    with pytest.raises(DatabaseError, match="cluster recover"):
        reopen(filled_path)
