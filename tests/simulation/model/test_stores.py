"""The model's stores return the same as the real ones, and reject the same writes."""

import apsw
from hypothesis import given, settings
from hypothesis import strategies as st

from nodes.core.ledger import Account, Entry, Hold, LedgerChanges
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.storage.sqlite import bank as bank_store
from nodes.storage.sqlite import gateway as gateway_store
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore
from tests.simulation.model.stores import BankDisk, ConstraintError, GatewayDisk, PlainBankStore, PlainGatewayStore

IDS = [bytes([number]) * 16 for number in range(3)]
USERS = ["alice", "bob"]
ACCOUNTS = [*USERS, "@ICICI/INR"]
KEYS = [(payment_id, payer) for payment_id in IDS for payer in USERS]

keys = st.sampled_from(KEYS)
epochs = st.integers(1, 3)
sums = st.integers(-3, 5)
accounts = st.builds(Account, st.sampled_from(ACCOUNTS), st.just("INR"), sums, sums, sums)
holds = st.builds(
    lambda key, epoch, at_us: Hold(*key, epoch, "alice", "@ICICI/INR", 5, "INR", at_us), keys, epochs, st.just(7)
)
entries = st.builds(
    lambda key, epoch, outcome: Entry(*key, epoch, outcome, Reason.NONE, "alice", "bob", 5, "INR", 7),
    keys,
    epochs,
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
        sequence, 1, Payment(*key, "HDFC", "bob", "ICICI", 5, "INR", ""), outcome, Reason.NONE, 1, 2
    ),
    keys,
    st.integers(1, 6),
    st.sampled_from([Outcome.COMMITTED, Outcome.DECLINED]),
)


def connect(schema: str) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute(schema)
    return connection


def attempt(connection: apsw.Connection | None, write, *what) -> bool:
    """Write, and return whether the store accepted it."""
    try:
        write(*what)
    except (apsw.ConstraintError, ConstraintError):
        if connection is not None and connection.in_transaction:
            connection.execute("ROLLBACK")
        return False
    return True


@settings(max_examples=60, deadline=None)
@given(st.lists(changes, max_size=6))
def test_the_plain_bank_store_behaves_like_the_real_one(batches):
    connection = connect(bank_store.SCHEMA)
    real, plain = BankStore(connection), PlainBankStore(BankDisk(()))
    for batch in batches:
        is_written = attempt(connection, real.commit, batch, 1)
        assert attempt(None, plain.commit, batch, 1) == is_written
        if not is_written:
            return  # the process ends
        assert real.load_entries(KEYS) == plain.load_entries(KEYS)
        assert sorted(real.holds()) == sorted(plain.holds())
        for name in ACCOUNTS:
            assert show(real.load_account(name)) == show(plain.load_account(name))


def show(account: Account | None) -> tuple | None:
    return account and (account.name, account.currency, account.posted, account.held, account.incoming)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(decisions, max_size=2), max_size=5), st.integers(0, 3))
def test_the_plain_gateway_store_behaves_like_the_real_one(batches, starts):
    connection = connect(gateway_store.SCHEMA)
    real, plain = GatewayStore(connection), PlainGatewayStore(GatewayDisk())
    for _ in range(starts):
        assert real.begin_epoch() == plain.begin_epoch()
    for batch in batches:
        is_written = attempt(connection, real.commit, batch, [], 1)
        assert attempt(None, plain.commit, batch, [], 1) == is_written
        if not is_written:
            return
        assert real.load_decisions(KEYS) == plain.load_decisions(KEYS)
        assert real.last_sequence() == plain.last_sequence()
