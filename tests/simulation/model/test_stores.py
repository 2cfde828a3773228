"""The model's stores return the same as the real ones, and reject the same writes."""

import apsw
from hypothesis import given, settings
from hypothesis import strategies as st

from nodes.core.history.hash_chain import ChainPage
from nodes.core.ledger import Account, Entry, Hold, LedgerChanges
from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.sqlite import migrate
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from nodes.storage.sqlite.schema import Schema
from tests.simulation.model.stores import (
    BankDisk,
    ConstraintError,
    GatewayDisk,
    PlainBankStore,
    PlainGatewayStore,
    account_rows,
)
from tests.simulation.simulator.process import finish

IDS = [bytes([number]) * 16 for number in range(3)]
USERS = ["alice", "bob"]
ACCOUNTS = [*USERS, "@ICICI/INR"]
KEYS = [(payment_id, payer) for payment_id in IDS for payer in USERS]

keys = st.sampled_from(KEYS)
epochs = st.integers(1, 3)
sums = st.integers(-3, 5)
accounts = st.builds(Account, st.sampled_from(ACCOUNTS), st.just("INR"), sums, sums)
holds = st.builds(
    lambda key, epoch, at_us: Hold(*key, epoch, "alice", "@ICICI/INR", 5, "INR", at_us), keys, epochs, st.just(7)
)
entries = st.builds(
    lambda key, epoch, sequence, outcome: Entry(
        *key, epoch, sequence, outcome, Reason.NONE, 7, "alice", "bob", 5, "INR"
    ),
    keys,
    epochs,
    st.integers(1, 20),
    st.sampled_from([Outcome.COMMITTED, Outcome.DECLINED]),
)
changes = st.builds(
    LedgerChanges,
    st.lists(accounts, max_size=2, unique_by=lambda account: account.name),
    st.lists(holds, max_size=2),
    st.lists(keys, max_size=2),
    st.lists(entries, max_size=2),
)
decisions = st.builds(
    lambda key, sequence, outcome: Decision(
        sequence, 1, Transaction(*key, "HDFC", "bob", "ICICI", 5, "INR", ""), outcome, Reason.NONE, 1, 2
    ),
    keys,
    st.integers(1, 6),
    st.sampled_from([Outcome.COMMITTED, Outcome.DECLINED]),
)


def connect(schema: Schema) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    migrate(connection, schema)
    return connection


def attempt(connection: apsw.Connection | None, write, *what) -> bool:
    """Write, and return whether the store accepted it."""
    try:
        finish(write(*what))
    except apsw.ConstraintError, ConstraintError:
        if connection is not None and connection.in_transaction:
            connection.execute("ROLLBACK")
        return False
    return True


@settings(max_examples=60, deadline=None)
@given(st.lists(changes, max_size=6))
def test_the_plain_bank_store_behaves_like_the_real_one(batches):
    connection = connect("bank")
    real, plain = SqliteBankStore(connection), PlainBankStore(BankDisk(()))
    for batch in batches:
        is_written = attempt(connection, real.commit, batch, ChainPage())
        assert attempt(None, plain.commit, batch, ChainPage()) == is_written
        if not is_written:
            return  # the process ends
        assert finish(real.load_entries(KEYS)) == finish(plain.load_entries(KEYS))
        assert set(finish(real.holds())) == set(finish(plain.holds()))
        assert account_rows(finish(real.load_accounts(ACCOUNTS))) == account_rows(
            finish(plain.load_accounts(ACCOUNTS))
        )


@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(decisions, max_size=2), max_size=5), st.integers(0, 3))
def test_the_plain_gateway_store_behaves_like_the_real_one(batches, starts):
    connection = connect("gateway")
    real, plain = SqliteGatewayStore(connection), PlainGatewayStore(GatewayDisk())
    for _ in range(starts):
        assert finish(real.begin_epoch()) == finish(plain.begin_epoch())
    for batch in batches:
        is_written = attempt(connection, real.commit, GatewayChanges(batch))
        assert attempt(None, plain.commit, GatewayChanges(batch)) == is_written
        if not is_written:
            return
        assert finish(real.load_decisions(KEYS)) == finish(plain.load_decisions(KEYS))
