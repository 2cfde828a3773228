"""The contract that every store must pass. It uses SQL only to tamper and to build an old database.

To test another kind of store, add it to `KINDS`.
"""

import random
from collections import defaultdict
from contextlib import AsyncExitStack
from datetime import UTC
from functools import partial
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import fields, replace

from nodes.audit.checks import audit
from nodes.common.file_watch import FileWatch
from nodes.core.closed_loop.payouts import PayoutState
from nodes.core.follow_ons import FollowOns
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import (
    ChainHead,
    ChainPage,
    EntryContent,
    HashChain,
    PeerCheckpoint,
    extend_chain,
    genesis_head,
)
from nodes.core.history.records import Recovery, RegisteredFile
from nodes.core.ledger import BALANCE_MAX, Account, AccountStatus, Entry, Hold, LedgerChanges
from nodes.core.mandates import revocation_of, termination_of
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, AttemptKey, Contradiction, Decision, Kind, Outcome, Reason
from nodes.core.own_ledger.outbox import Outbox
from nodes.core.process_names import GATEWAY
from nodes.core.roles import Role
from nodes.core.settlement import Window
from nodes.core.totals import Flow, Totals
from nodes.core.users.banks import Bank
from nodes.core.users.changes import DeclaredUser, new_user
from nodes.core.users.display_names import DisplayName
from nodes.core.users.enrolment import enrol
from nodes.core.users.registry import Fingerprint, Merchant, ProviderIdentity, StoredPassword
from nodes.core.users.registry_log import RegistryChange
from nodes.storage import database_at, turnover
from nodes.storage.copy import copy_bank, copy_gateway, current_totals
from nodes.storage.errors import DatabaseError, DatabaseInUse, NotInChain, TamperDetected
from nodes.storage.gateway_changes import GatewayChanges, Session, SessionChanges
from nodes.storage.gateway_tables import save_payouts, with_serial
from nodes.storage.interface import Counters
from nodes.storage.postgres import lease
from nodes.storage.registry_change import erase_departed, erase_display_names, store_registry_change
from nodes.storage.registry_tables import PasswordRow, RegistryWrites, with_index
from nodes.storage.summaries import TurnoverKey
from nodes.storage.summary_check import WRONG_TOTALS, check_summaries
from nodes.storage.turnover import DAY_US
from tests.support import checkout
from tests.support.databases import alter
from tests.support.payout_files import RUN, withdrawn
from tests.support.stored_records import (
    DECLINED,
    HOLD,
    ID,
    PAID,
    RESOLVED,
    commit_gateway,
    commit_ledger,
    decision,
    filled,
    open_accounts,
)

KINDS = {
    "sqlite": lambda fixture, name: fixture("tmp_path") / f"{name}.db",
    "postgres": lambda fixture, name: fixture("postgres").create_database(name),
}
"""For each kind, a function that returns the location of a new `Database`."""

END = 2**63 - 1
PEER = ChainHead(4, 40, b"a" * 32)
CONTRADICTION = Contradiction(b"x" * 16, "alice", 9, "HDFC holds it", "epoch 1")
FILE = RegisteredFile("alice", 'März "1"', b"a" * 32)
RESERVED = [Account("alice", "INR", 1000, 400), Account("@ICICI/INR", "INR", 0, 0)]
"""The accounts with `HOLD`."""
POSTED = [Account("alice", "INR", 600), Account("@ICICI/INR", "INR", 400)]
"""The accounts after `PAID`."""


class Node:
    """A database and its open store."""

    def __init__(self, database, name):
        self.database, self.name, self.store = database, name, None

    async def restart(self):
        await self.stop()
        self.store = await (
            self.database.open_gateway() if self.name == GATEWAY else self.database.open_bank(self.name)
        )
        return self.store

    async def stop(self):
        if self.store is not None:
            await self.store.close()
        self.store = None


quick_on_every_kind = pytest.mark.parametrize("new_database", KINDS, indirect=True)
"""For the queries that decide what a user may see. Only CI runs the other tests on a database server."""


@pytest.fixture(params=[pytest.param(kind, marks=() if kind == "sqlite" else pytest.mark.slow) for kind in KINDS])
def new_database(request, monkeypatch):
    monkeypatch.setattr(lease, "_EXPIRY_MS", 0)  # A store that has failed does not resign.
    return lambda name: database_at(KINDS[request.param](request.getfixturevalue, name))


@pytest.fixture
def tamper(request):
    """Provide a function that executes SQL on the database of a stopped node, past its triggers."""

    def tamper(database, statement):
        if database.is_shared:
            statement = f"SET search_path = interbank; SET session_replication_role = replica; {statement}"
            request.getfixturevalue("postgres").sql(statement, database.location)
        else:
            alter(database.path, statement)

    return tamper


@pytest.fixture
async def start(new_database):
    async def start(name, database=None):
        node = Node(database or new_database(name), name)
        stack.push_async_callback(node.stop)
        await node.restart()
        return node

    async with AsyncExitStack() as stack:
        yield start


@pytest.fixture
async def gateway(start):
    node = await start(GATEWAY)
    await node.store.begin_epoch()
    return node


@pytest.fixture
async def bank(start):
    node = await start("HDFC")
    await open_accounts(node.store, alice=1000, bob=0)
    return node


def flat(pages):
    return [record for page in pages() for record in page]


def hash_of(*records):
    return extend_chain(PEER, EntryContent(records)).hash


# -- every field is stored ------------------------------------------------------


def test_a_filled_record_has_no_default_left():
    """Otherwise the next tests could not tell a stored field from a dropped one. An enum may have no other."""
    decided = filled(Decision)
    for record in (decided, decided.transaction, filled(Entry), filled(Hold)):
        left = [field.type for field in fields(record) if getattr(record, field.name) == field.default]
        assert [kind for kind in left if len(getattr(kind, "__members__", ())) != 1] == []


async def test_every_field_of_a_decision_and_its_payment_is_read_back(gateway):
    full = filled(Decision, sequence=1, epoch=1)
    unknown_kind = replace(
        full, sequence=3, transaction=replace(full.transaction, other_initiator="carol", kind=77)
    )
    written = [full, decision(2), unknown_kind]
    await commit_gateway(gateway.store, written)
    store = await gateway.restart()
    found = await store.read_decisions(0, END)
    assert repr(found) == repr(written)
    assert hash_of(*found) == hash_of(*written)
    assert await store.load_decisions([full.transaction.key]) == {full.transaction.key: full}
    assert await store.history(full.transaction.other_initiator, END, 5) == [full]
    await gateway.stop()
    with gateway.database.read_gateway() as records:
        assert repr(flat(records.decisions)) == repr(written)


async def test_every_field_of_an_entry_is_read_back(bank):
    written = await commit_ledger(bank.store, entries=[filled(Entry), DECLINED, filled(Entry, epoch=1, kind=77)])
    store = await bank.restart()
    found = await store.read_entries(1, END)
    assert repr(found) == repr(written)
    assert hash_of(*found) == hash_of(*written)
    assert await store.load_entries([written[0].key]) == {written[0].key: written[0]}
    await bank.stop()
    with bank.database.read_bank("HDFC") as records:
        assert repr(flat(records.entries)[1:]) == repr(written)


async def test_every_field_of_a_hold_is_read_back(bank):
    hold = filled(Hold, debit_account="alice", credit_account="@ICICI/INR", amount_minor=400, kind=Kind.REFUND)
    await commit_ledger(bank.store, holds=[hold], accounts=RESERVED)
    assert repr(await (await bank.restart()).holds()) == repr([hold])
    await bank.stop()
    with bank.database.read_bank("HDFC") as records:
        assert repr(records.holds) == repr([hold])


async def test_any_text_is_read_back(gateway):
    memos = ["", "NULL", "null", " a, {b} ", '"', "\\", '\\"', "\\n", "a\nb\t\x01", "é\u2028😀", "?", "$1", "%s"]
    for texts in (*([memo] for memo in memos), memos):
        last = (await gateway.store.chain_head()).last_sequence
        written = [decision(number, memo=memo) for number, memo in enumerate(texts, last + 1)]
        await commit_gateway(gateway.store, written)
        assert await gateway.store.read_decisions(last, END) == written


async def test_a_nul_from_a_peer_does_not_fail_a_store(gateway, bank):
    await commit_gateway(gateway.store, contradictions=[replace(CONTRADICTION, received="\0", recorded="\0")])
    assert len(await gateway.store.contradictions()) == 1
    assert await gateway.store.history("alice\0", END, 5) == await bank.store.load_accounts(["alice\0"]) == []


# -- the hash chain -------------------------------------------------------------


@pytest.mark.parametrize("name", [GATEWAY, "HDFC"])
async def test_a_new_store_has_the_empty_chain_of_its_node(start, name):
    store = (await start(name)).store
    assert await store.chain_head() == await store.chain_entry(0) == genesis_head(name)
    assert await store.chain_entry(1) is None
    assert await store.newest_checkpoint("ICICI") is None


@pytest.mark.parametrize("name", [GATEWAY, "HDFC"])
async def test_a_chain_and_its_checkpoints_survive_a_restart(start, name):
    node = await start(name)
    chain = HashChain(await node.store.chain_head())
    for number in (4, 5, 6):
        chain.add_checkpoint("SBI", replace(PEER, number=number))
        chain.add_checkpoint("AXIS", PEER)
        chain.flush_checkpoints()
    page = chain.take_changes()
    await node.store.commit(*([GatewayChanges(chain=page)] if name == GATEWAY else [LedgerChanges(), page]))
    store = await node.restart()
    assert await store.chain_head() == chain.head
    assert await store.chain_entry(2) == page.entries[1]
    assert await store.read_chain(0, END) == page
    assert await store.read_chain(1, 2) == ChainPage(page.entries[1:2], page.checkpoints[2:4])
    assert await store.newest_checkpoint("SBI") == PeerCheckpoint("SBI", 6, PEER.hash)
    assert await store.newest_checkpoint("ICICI") is None


async def test_a_batch_is_one_commit_and_a_read_is_none(gateway, bank):
    before = gateway.store.commits, bank.store.commits
    await commit_gateway(gateway.store, [decision(1)], contradictions=[CONTRADICTION], resolutions=[RESOLVED])
    await commit_ledger(bank.store, accounts=RESERVED, holds=[HOLD], entries=[DECLINED])
    assert await gateway.store.read_decisions(0, END)
    assert await bank.store.holds()
    assert (gateway.store.commits, bank.store.commits) == (before[0] + 1, before[1] + 1)


async def test_a_guarded_store_that_discards_its_cache_keeps_serving(gateway):
    watch = FileWatch(lambda _: None)
    gateway.store.guard(watch)
    await commit_gateway(gateway.store, [decision(1)])
    gateway.store.discard_cache()
    watch.poll()
    assert not watch.errors
    assert await gateway.store.read_decisions(0, END) == [decision(1)]


# -- the gateway ----------------------------------------------------------------


async def test_the_epoch_only_grows(gateway):
    assert await (await gateway.restart()).begin_epoch() == 2
    assert await gateway.store.begin_epoch(at_least=9) == 9
    assert await (await gateway.restart()).begin_epoch(at_least=3) == 10


async def test_decisions_are_counted_and_read_by_sequence_after_a_restart(gateway):
    decisions = [decision(1), decision(2, Outcome.DECLINED), decision(3)]
    await commit_gateway(gateway.store, decisions[:2])
    await commit_gateway(gateway.store, decisions[2:])
    store = await gateway.restart()
    assert await store.counters() == Counters(committed=2, declined=1)
    assert await store.read_decisions(0, END) == decisions
    assert await store.read_decisions(1, 2) == decisions[1:2]
    assert await store.read_decisions(3, END) == []


@pytest.mark.parametrize(
    "refused",
    [
        decision(3, Outcome.DECLINED, payment_id=bytes([1]) * 16),
        decision(1, payment_id=ID),
        decision(3, Outcome.PENDING),
        decision(3, amount_minor=0),
        decision(3, payment_id=b"short"),
        decision(3, payment_id=bytes([1]) * 16, payer="carol", other_initiator="alice"),
        decision(3, amount_minor=0, kind=Kind.VOID),
    ],
    ids=[
        "same payment",
        "same sequence",
        "pending",
        "commits nothing",
        "short id",
        "same initiator",
        "voids nothing",
    ],
)
async def test_an_impossible_decision_fails_its_whole_batch(gateway, refused):
    await commit_gateway(gateway.store, [decision(1)])
    head = await gateway.store.chain_head()
    with pytest.raises(Exception, match=r"(?i)constraint"):
        await commit_gateway(
            gateway.store, [decision(2), refused], contradictions=[CONTRADICTION], resolutions=[RESOLVED]
        )
    store = await gateway.restart()
    assert await store.read_decisions(0, END) == await store.history("alice", END, 5) == [decision(1)]
    assert (await store.chain_head(), await store.counters()) == (head, Counters(1, 0))
    assert await store.resolutions() == await store.contradictions() == []


async def test_two_users_may_use_the_same_payment_id(gateway):
    mine, theirs = decision(1, payment_id=ID), decision(2, payer="carol", payment_id=ID)
    await commit_gateway(gateway.store, [mine, theirs])
    assert await gateway.store.load_decisions([(ID, "carol"), (ID, "dave")]) == {(ID, "carol"): theirs}
    assert set(await gateway.store.decisions_of(ID)) == {mine, theirs}


async def test_the_ranges_of_payment_ids_include_both_ends(gateway):
    ids = [(n * 100).to_bytes(16) for n in range(1, 7)]
    written = [replace(decision(1, payment_id=payment_id), sequence=n) for n, payment_id in enumerate(ids, 1)]
    await commit_gateway(gateway.store, written)
    found = await gateway.store.decisions_between([(ids[4], ids[4]), (ids[1], ids[2])])
    assert sorted(decision.sequence for decision in found) == [2, 3, 5]
    assert await gateway.store.decisions_between([]) == []


@pytest.mark.parametrize("count", [1, 3, 4, 17, 75, 1100])
async def test_any_number_of_decisions_is_found_whatever_the_order_of_their_ids(gateway, count):
    written = [replace(decision(1, payment_id=(9999 - n).to_bytes(16)), sequence=n + 1) for n in range(count)]
    await commit_gateway(gateway.store, written)
    expected = {each.transaction.key: each for each in written}
    keys = [*expected, (bytes(16), "alice"), (b"\xff" * 16, "alice"), *expected]
    assert await gateway.store.load_decisions(keys) == expected
    assert await (await gateway.restart()).load_decisions(keys) == expected


@quick_on_every_kind
async def test_a_history_has_a_users_own_payments_and_the_incoming_ones_that_committed(gateway):
    written = [decision(1), decision(2, Outcome.DECLINED), decision(3, payee="alice"), decision(4, payer="carol")]
    await commit_gateway(gateway.store, written)

    async def history(user, before=END, limit=9):
        return [each.sequence for each in await gateway.store.history(user, before, limit)]

    for _ in range(2):
        assert (await history("alice"), await history("bob"), await history("dave")) == ([3, 2, 1], [4, 1], [])
        assert (await history("alice", before=3), await history("alice", limit=2)) == ([2, 1], [3, 2])
        users = ["alice", "bob", "carol", "dave", "alice\0"]
        assert await gateway.store.users_with_history(users, END) == {"alice", "bob", "carol"}
        assert await gateway.store.users_with_history(users, 4) == {"alice", "bob"}
        assert await gateway.store.users_with_history([], END) == set()
        await gateway.restart()


async def test_the_newest_committed_transaction_of_a_bank_is_found(gateway):
    written = [decision(1), decision(2, payee_bank="SBI"), decision(3, Outcome.DECLINED, payee_bank="AXIS")]
    await commit_gateway(gateway.store, written)
    found = [await gateway.store.newest_committed(bank) for bank in ("ICICI", "HDFC", "AXIS")]
    assert found == [*(AttemptKey(*each.transaction.key, 1) for each in written[:2]), None]


async def test_a_contradiction_is_kept_once_whatever_else_was_on_record(gateway):
    other = replace(CONTRADICTION, received="AXIS holds it")
    await commit_gateway(gateway.store, contradictions=[CONTRADICTION])
    await commit_gateway(gateway.store, contradictions=[replace(CONTRADICTION, recorded="epoch 2"), other, other])
    assert await (await gateway.restart()).contradictions() == [CONTRADICTION, other]


async def test_a_transaction_is_resolved_only_once(gateway):
    later = filled(Resolution, commit=False)
    await commit_gateway(gateway.store, resolutions=[RESOLVED, later])
    with pytest.raises(Exception, match=r"(?i)constraint"):
        await commit_gateway(gateway.store, resolutions=[replace(RESOLVED, commit=False)])
    found = await (await gateway.restart()).resolutions()
    assert repr(found) == repr([replace(RESOLVED, entry=1), replace(later, entry=2)])


async def recover(store, entry):
    chain = HashChain(await store.chain_head())
    recovery = Recovery(entry, chain.head.number, "eve", "disk lost", 5, "[]")
    chain.skip_to(entry)
    chain.append([], 5, [recovery.action])
    await store.commit(GatewayChanges(recoveries=[recovery], chain=chain.take_changes()))
    return recovery


@pytest.mark.parametrize("entry", [2, 7, 10**9])
async def test_a_chain_continues_after_a_recovery_that_skips_numbers(gateway, entry):
    await commit_gateway(gateway.store, [decision(1)])
    recovery = await recover(gateway.store, entry)
    await commit_gateway(gateway.store, [decision(2)])
    store = await gateway.restart()
    assert await store.recoveries() == [recovery]
    assert [each.number for each in (await store.read_chain(0, END)).entries] == [1, entry, entry + 1]


async def test_the_last_address_of_a_bank_is_remembered(gateway):
    for name, address in (("SBI", "a:1"), ("HDFC", "a:2"), ("SBI", "a:3")):
        await gateway.store.save_bank(name, address)
    assert list((await (await gateway.restart()).banks()).items()) == [("HDFC", "a:2"), ("SBI", "a:3")]


async def test_a_removed_bank_is_forgotten_unless_it_took_part_in_a_payment(gateway):
    for bank in ("HDFC", "ICICI", "SBI", "AXIS"):
        await gateway.store.save_bank(bank, "localhost:1")
    await commit_gateway(gateway.store, [decision(1), decision(2, Outcome.DECLINED, payee_bank="SBI")])
    assert await gateway.store.banks_with_payments(["ICICI", "SBI"]) == ["ICICI"]
    await gateway.stop()
    assert gateway.database.unknown_banks_with_payments(["HDFC"]) == ["ICICI"]
    assert await (await gateway.restart()).forget_banks(["AXIS"]) == ["SBI"]
    assert list(await (await gateway.restart()).banks()) == ["AXIS", "HDFC", "ICICI"]
    assert await (await gateway.restart()).forget_banks(["AXIS"], retired=["ICICI", "SBI"]) == ["ICICI"]
    assert list(await (await gateway.restart()).banks()) == ["AXIS", "HDFC"]


async def test_an_open_is_neither_in_a_history_nor_a_payment_of_its_bank(gateway):
    terms = {"kind": Kind.OPEN, "payer": "", "payer_bank": "ICICI", "other_initiator": BY_OPERATOR}
    opens = [decision(1, Outcome.DECLINED, **terms), decision(2, amount_minor=0, **terms)]
    await gateway.store.save_bank("ICICI", "localhost:1")
    await commit_gateway(gateway.store, [*opens, decision(3, payee="carol", **terms)])
    assert await gateway.store.opens_of("bob") == await gateway.store.opens_of("bob", "dave", "bob") == opens
    assert [it.sequence for it in await gateway.store.opens_of("carol", "bob")] == [1, 2, 3]
    assert await gateway.store.opens_of() == []
    assert await gateway.store.users_with_history(["bob"], END) == set()
    assert await gateway.store.history("bob", END, 9) == await gateway.store.history_after("bob", 0, 9) == []
    assert await gateway.store.newest_committed("ICICI") is not None
    await gateway.stop()
    assert gateway.database.unknown_banks_with_payments([]) == []
    assert await (await gateway.restart()).forget_banks([]) == ["ICICI"]


async def test_a_payment_is_no_open_and_an_authorization_is_no_turnover(gateway):
    await commit_gateway(gateway.store, [decision(1), authorization(2, 30)])
    assert await gateway.store.opens_of("bob") == []
    for user in ("alice", "bob"):
        assert [row[3:5] for row in await gateway.store.turnover(user, 0, 9)] == [(1, 100)]


async def test_sessions_are_created_and_removed(gateway):
    a, b, c = (
        Session(id_, "alice", "d", "client/shell", "t", at, 9.5, is_for_approval=id_ == "a")
        for id_, at in zip("abc", (3.5, 2, 1), strict=True)
    )
    await gateway.store.commit(GatewayChanges(sessions=SessionChanges(created=[a, b])))
    await gateway.store.commit(GatewayChanges(sessions=SessionChanges(["b", "unknown"], [c])))
    await gateway.store.commit(GatewayChanges(sessions=SessionChanges(created=[replace(a, user="bob")])))
    store = await gateway.restart()
    assert await store.sessions() == [c, a]


async def test_an_equal_file_has_the_same_user_and_either_the_bytes_or_the_payments_and_no_other_dates(gateway):
    dated = replace(FILE, name="dated", payments_sha256=b"p", dates_sha256=b"d", registered_at_us=10)
    later = replace(dated, name="later", sha256=b"l" * 32, dates_sha256=b"e", registered_at_us=12, is_forced=True)
    await gateway.store.commit(
        GatewayChanges(files=[dated, later, replace(dated, user="bob", registered_at_us=13)])
    )
    find, new = (await gateway.restart()).find_equal_file, replace(dated, name="new", sha256=b"n" * 32)
    assert await find(new, 10) == await find(replace(dated, name="new", payments_sha256=b"q"), 10) == dated
    assert await find(dated, 10) is None
    assert await find(new, 11) is await find(replace(new, payments_sha256=b"q"), 0) is None
    assert await find(replace(new, dates_sha256=b""), 0) == later


async def test_a_subject_is_found_at_its_own_provider_and_a_bank_lists_only_its_customers(gateway):
    names = {"b.b": ("HDFC", "1"), "ba": ("HDFC", "2"), "ivan": ("SBI", "1"), "dave": ("staff", "1")}
    users = [
        enrol(name, ProviderIdentity(at, "https://id", subject), None) for name, (at, subject) in names.items()
    ]
    chain, change = HashChain(await gateway.store.chain_head()), RegistryChange(0, "priya", "why", 1)
    await store_registry_change(gateway.store, chain, change, users)
    await store_registry_change(gateway.store, chain, change, [replace(users[3], identity=None)])
    reader = (await gateway.restart()).registry
    assert [await reader.find_subjects(at, ["1", "3"]) for at in ("HDFC", "staff")] == [users[:1], []]
    assert [await reader.read_customers("HDFC", after, 9) for after in ("", "b.b")] == [users[:2], users[1:2]]
    assert [user.name for user in await reader.read_users("", 9, "z")] == sorted(names)
    assert [await reader.count_customers(bank) for bank in ("HDFC", "SBI", "ICICI")] == [2, 1, 0]


async def test_the_first_hash_of_a_file_is_kept_for_each_user_and_name(gateway):
    of_bob, other = replace(FILE, user="bob", sha256=b"b" * 32), replace(FILE, name="april")
    await gateway.store.commit(GatewayChanges(files=[of_bob, FILE, FILE]))
    await gateway.store.commit(GatewayChanges(files=[replace(FILE, sha256=bytes(32)), other]))
    store = await gateway.restart()
    found = [await store.find_file(user, FILE.name) for user in ("alice", "bob", "eve")]
    assert found == [FILE, of_bob, None]
    starts = (), (other.user, other.name), (of_bob.user, of_bob.name)
    pages = [await store.tables.read_page("registered_file", after, 2) for after in starts]
    assert pages == [[FILE, other], [of_bob], []]


# -- kinds of transaction -------------------------------------------------------


def key(sequence):
    return bytes([sequence]) * 16, "alice"


def authorization(sequence, expires_at_us, *outcome, **changed):
    return decision(sequence, *outcome, kind=Kind.AUTHORIZATION, expires_at_us=expires_at_us, **changed)


def follow_on(sequence, kind, original, *outcome, **changed):
    return decision(sequence, *outcome, kind=kind, reference=key(original), **changed)


def sequences(decisions):
    return [each.sequence for each in decisions]


async def test_an_idempotency_key_belongs_to_whoever_ordered_the_transaction(gateway):
    own = decision(1, payment_id=ID)
    freeze = decision(2, payment_id=ID, kind=Kind.FREEZE, amount_minor=0, other_initiator=BY_OPERATOR)
    await commit_gateway(gateway.store, [own, freeze])
    store = await gateway.restart()
    assert await store.load_decisions([(ID, BY_OPERATOR), (ID, "bob")]) == {(ID, BY_OPERATOR): freeze}
    assert await store.newest_committed("HDFC") == AttemptKey(ID, BY_OPERATOR, 1)


@quick_on_every_kind
async def test_a_history_has_what_is_visible_to_the_user_in_both_directions(gateway):
    initiators = "", "bob", BY_OPERATOR, BY_GATEWAY
    cases = [(each, outcome) for each in initiators for outcome in (Outcome.COMMITTED, Outcome.DECLINED)]
    await commit_gateway(
        gateway.store, [decision(n, outcome, other_initiator=each) for n, (each, outcome) in enumerate(cases, 1)]
    )
    for user, expected in {"alice": [1, 2, 3, 5, 7], "bob": [1, 3, 4, 5, 7], "al": [], "carol": []}.items():
        for bound in range(10):
            earlier, later = [n for n in expected if n < bound], [n for n in expected if n > bound]
            assert sequences(await gateway.store.history(user, bound, 9)) == earlier[::-1]
            assert sequences(await gateway.store.history_after(user, bound, 9)) == later
        assert sequences(await gateway.store.history_after(user, 1, 3)) == expected[1:4]
        await gateway.restart()


async def test_the_follow_ons_of_a_transaction_are_those_that_committed(gateway):
    written = [
        follow_on(1, Kind.REFUND, 90, amount_minor=30),
        follow_on(2, Kind.REFUND, 90, Outcome.DECLINED),
        follow_on(3, Kind.CAPTURE, 91),
        decision(4, kind=Kind.REFUND, reference=(key(90)[0], "carol")),
        follow_on(5, Kind.REFUND, 90, amount_minor=12),
    ]
    await commit_gateway(gateway.store, written)
    found = await gateway.store.load_follow_ons([key(90), key(91), key(92)])
    assert repr(found) == repr({key(90): FollowOns(Kind.REFUND, 42), key(91): FollowOns(Kind.CAPTURE, 100)})
    assert [sequences(await gateway.store.read_follow_ons(key(90), limit)) for limit in (9, 1)] == [[1, 5], [1]]
    assert await gateway.store.load_follow_ons([key(92)]) == {}


async def test_a_bank_sums_the_committed_follow_ons_in_its_journal(bank):
    refund = replace(PAID, kind=Kind.REFUND, reference=key(90), credit_account="alice")
    entries = [
        refund,
        replace(refund, initiator="bob"),
        replace(refund, initiator="eve", outcome=Outcome.DECLINED),
    ]
    await commit_ledger(bank.store, entries=entries)
    assert await bank.store.load_follow_ons([key(90), key(91)]) == {key(90): FollowOns(Kind.REFUND, 800)}


async def test_an_authorization_is_due_from_its_deadline_until_a_committed_decision_ends_it(gateway):
    async def due(now_us=50, banks=("HDFC", "ICICI"), limit=9):
        return sequences(await gateway.store.due_decisions(now_us, banks, limit))

    first = [
        authorization(1, 30),
        authorization(2, 20),
        authorization(3, 10, Outcome.DECLINED),
        authorization(4, 10, payee_bank="SBI"),
        authorization(5, 10),
        follow_on(6, Kind.VOID, 5),
        authorization(7, 40, payer="carol", payment_id=key(1)[0]),
    ]
    await commit_gateway(gateway.store, first)
    assert (await due(), await due(now_us=20), await due(limit=1)) == ([2, 1, 7], [2], [2])
    assert (await due(banks=["HDFC", "SBI"]), await due(banks=["SBI"]), await due(banks=[])) == ([4], [], [])
    await commit_gateway(
        gateway.store, [follow_on(8, Kind.EXPIRY, 1), follow_on(9, Kind.CAPTURE, 2, Outcome.DECLINED)]
    )
    await gateway.restart()
    assert await due() == [2, 7]
    first_page = await gateway.store.due_keys((b"", ""), 2)
    second_page = await gateway.store.due_keys(first_page[-1], 2)
    assert sorted(first_page + second_page) == sorted(first[index].transaction.key for index in (1, 3, 6))
    await gateway.stop()
    with gateway.database.read_gateway() as records:
        assert not records.file_errors


async def test_an_open_request_and_an_untold_revocation_are_due_and_mandates_are_listed(gateway):
    def decided(sequence, transaction, outcome=Outcome.COMMITTED):
        return Decision(sequence, 1, transaction, outcome, Reason.NONE, 5, 6)

    asked, unpaid = checkout.request(0, checkout.TERMS, 20), checkout.request(5, checkout.TERMS, 30)
    granted, second = checkout.approval(asked), checkout.approval(unpaid, payer="carol")
    revocation = revocation_of(granted, "bob", 1)
    first = [decided(1, asked), decided(2, unpaid), decided(3, checkout.approval(unpaid), Outcome.DECLINED)]
    await commit_gateway(gateway.store, first)
    await commit_gateway(gateway.store, [decided(4, granted), decided(5, revocation)])
    due = partial(gateway.store.due_decisions, limit=9)
    assert await due(30, ["", "HDFC", "ICICI"]) == [decided(5, revocation), decided(2, unpaid)]
    assert (sequences(await due(29, ["", "HDFC"])), sequences(await due(30, [""]))) == ([], [2])
    assert await gateway.store.newest_committed("HDFC") == AttemptKey(*granted.key, 1)
    await commit_gateway(gateway.store, [decided(6, termination_of(revocation, 2)), decided(7, second)])
    assert await due(30, ["", "HDFC", "ICICI"]) == []
    pages = ("bob", 99, 9), ("bob", 99, 1), ("bob", 7, 9), ("alice", 99, 9), ("amy", 99, 9), ("dave", 99, 9)
    found = [sequences(await gateway.store.mandates_of(*page)) for page in pages]
    assert found == [[7, 4], [7], [4], [4], [], []]
    assert await gateway.store.mandates_of("alice", 4, 9) == []
    granted_by = partial(gateway.store.mandates_of, before=99, limit=9, granted_only=True)
    assert (sequences(await granted_by("alice")), sequences(await granted_by("bob"))) == ([4], [])
    pages = (("", 0), 9), (("", 0), 1), (("alice", 4), 9), (("carol", 7), 9)
    assert [sequences(await gateway.store.read_grants(*page)) for page in pages] == [[4, 7], [4], [7], []]
    await gateway.stop()
    with gateway.database.read_gateway() as records:
        assert not records.file_errors


@pytest.mark.parametrize("change", ["DELETE FROM {}", "UPDATE {} SET expires_at_us = 99"])
async def test_a_reader_finds_a_changed_open_authorization(gateway, tamper, change):
    await commit_gateway(gateway.store, [authorization(1, 30)])
    await gateway.stop()
    tamper(gateway.database, change.format("open_authorization"))
    with gateway.database.read_gateway() as records:
        assert records.file_errors == ["its table open_authorization does not match the decisions"]


FLOWS = {"HDFC": {"ICICI": Flow("INR", 3, 2**70)}}


async def test_totals_of_any_size_are_read_back_unless_they_are_damaged_or_ahead(gateway, tamper):
    assert await gateway.store.totals() == Totals()
    totals = Totals(1, FLOWS, {"HDFC": -(2**70)}, spent={"alice": 5})
    await gateway.store.commit(GatewayChanges(totals=totals))
    assert await gateway.store.totals() == Totals()
    await commit_gateway(gateway.store, [decision(1)])
    assert await (await gateway.restart()).totals() == totals
    await gateway.stop()
    tamper(gateway.database, "UPDATE totals SET sums = replace(sums, 'alice', 'carol')")
    assert await (await gateway.restart()).totals() == Totals()


async def store_window(store, window):
    chain = HashChain(await store.chain_head())
    chain.append([], 5, [window.action])
    window = replace(window, entry=chain.head.number)
    await store.commit(GatewayChanges(chain=chain.take_changes(), windows=[window]))
    return window


WINDOW = Window(1, 0, 0, FLOWS, 0, 5, "eve")


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("UPDATE {} SET record = replace(record, 'eve', 'bob')", "were altered"),
        ("UPDATE {} SET record = 'x'", "settlement window 1 .* cannot be read"),
        ("DELETE FROM {} WHERE entry = 2", "were altered"),
    ],
)
async def test_windows_are_read_back_and_covered_by_the_chain(gateway, tamper, change, error):
    written = [await store_window(gateway.store, each) for each in (WINDOW, replace(WINDOW, settled_at_us=9))]
    assert await (await gateway.restart()).windows() == written
    await gateway.stop()
    with gateway.database.read_gateway() as records:
        assert (records.windows, records.chain.actions) == (written, [(w.entry, w.action) for w in written])
    tamper(gateway.database, change.format("settlement_window"))
    with pytest.raises(TamperDetected, match=error):
        await gateway.restart()


async def test_reservations_and_changes_of_status_are_stored_and_move_no_money(bank):
    freeze = replace(HOLD, kind=Kind.FREEZE, amount_minor=0, credit_account="@paid-in/INR")
    await commit_ledger(bank.store, holds=[freeze])
    epochs = iter(range(4, 8))
    for reservation, change, account in [
        (Kind.AUTHORIZATION, Kind.FREEZE, Account("alice", "INR", 1000, 0, 400, AccountStatus.FROZEN)),
        (Kind.VOID, Kind.UNFREEZE, Account("alice", "INR", 1000)),
    ]:
        entries = [
            replace(PAID, kind=kind, credit_account="bob", amount_minor=amount_minor, epoch=next(epochs))
            for kind, amount_minor in [(reservation, 400), (change, 0)]
        ]
        await commit_ledger(bank.store, accounts=[account], entries=entries)
        assert repr(await (await bank.restart()).load_accounts(["alice"])) == repr([account])
    assert await bank.store.holds() == [freeze]


# -- a bank ---------------------------------------------------------------------


async def test_accounts_are_found_by_name_by_kind_and_in_pages(bank):
    await open_accounts(bank.store, **{"Zed": 1, "0x": 2, "a_b": 3, "a-c": 4})
    await commit_ledger(bank.store, accounts=POSTED, entries=[PAID])
    store = await bank.restart()
    assert await store.load_accounts(["alice", "nobody", "alice"]) == POSTED[:1]
    assert {each.name: each.posted for each in await store.own_accounts()} == {
        "@ICICI/INR": 400,
        "@paid-in/INR": -1010,
    }
    assert await store.count_customers() == 6
    names = ["0x", "@ICICI/INR", "@paid-in/INR", "Zed", "a-c", "a_b", "alice", "bob"]
    assert [each.name for each in await store.read_accounts("", 99)] == names
    assert [each.name for each in await store.read_accounts("Zed", 2)] == ["a-c", "a_b"]


async def test_changing_an_account_object_does_not_change_the_store(bank):
    written = Account("alice", "INR", 7)
    await commit_ledger(bank.store, accounts=[written])
    written.posted = (await bank.store.load_accounts(["alice"]))[0].posted = 0
    assert await bank.store.load_accounts(["alice"]) == [Account("alice", "INR", 7)]


async def test_the_banks_own_accounts_span_all_of_64_bits(bank):
    extremes = [Account("@AXIS/INR", "INR", -BALANCE_MAX), Account("@SBI/INR", "INR", BALANCE_MAX)]
    await commit_ledger(bank.store, accounts=extremes)
    assert [await bank.store.load_accounts([each.name]) for each in extremes] == [[each] for each in extremes]


async def test_the_turnover_of_an_account_may_exceed_what_it_can_hold(bank):
    there = replace(PAID, credit_account="bob", amount_minor=2**62)
    back = replace(there, debit_account="bob", credit_account="alice")
    written = await commit_ledger(bank.store, entries=[replace((there, back)[n % 2], epoch=n) for n in range(6)])
    assert await (await bank.restart()).read_entries(1, END) == written


async def test_the_entry_of_the_newest_epoch_counts(bank):
    entries = [replace(PAID, epoch=5), replace(DECLINED, initiator="bob"), DECLINED]
    newest, bobs, older = await commit_ledger(bank.store, accounts=POSTED, entries=entries)
    for _ in range(2):
        keys = [(ID, "alice"), (ID, "carol"), (b"\xff" * 16, "alice")]
        assert await bank.store.load_entries(keys) == {(ID, "alice"): newest}
        assert await bank.store.entries_of(ID) == [older, newest, bobs]
        assert await bank.store.read_entries(2, 3) == [bobs]
        await bank.restart()


async def test_opening_balances_are_read_by_user_and_are_not_payments(bank):
    dave, carol = await open_accounts(bank.store, dave=5, carol=7)
    await commit_ledger(bank.store, entries=[DECLINED])
    assert await bank.store.read_openings("alice", 9) == [carol, dave]
    assert await bank.store.load_openings(["dave", "nobody"]) == [dave]
    assert [entry.payment_id for entry in await bank.store.load_openings(["alice"])] == [b""]
    assert [(each.payment_id, each.initiator) for each in await bank.store.read_openings("", 2)] == [
        (b"", "alice"),
        (b"", "carol"),
    ]
    assert await bank.store.newest_posted() is None
    await bank.stop()
    assert not bank.database.has_payments()
    await commit_ledger(await bank.restart(), accounts=POSTED, entries=[PAID, replace(DECLINED, initiator="bob")])
    assert await bank.store.newest_posted() == PAID.attempt
    await bank.stop()
    assert bank.database.has_payments()


async def test_an_open_of_nothing_is_held_without_its_account_and_is_not_a_payment(bank):
    terms = {"debit_account": "@paid-in/INR", "credit_account": "carol", "amount_minor": 0, "kind": Kind.OPEN}
    await commit_ledger(bank.store, holds=[hold := replace(HOLD, **terms)])
    assert await (await bank.restart()).holds() == [hold]
    entries = [replace(PAID, **terms)]
    await commit_ledger(bank.store, accounts=[Account("carol", "INR")], released=[hold.key], entries=entries)
    await bank.restart()
    await bank.stop()
    assert not bank.database.has_payments()


HOLDS = [replace(HOLD, payment_id=n.to_bytes(16), at_us=n, amount_minor=1) for n in range(400)]


@pytest.mark.parametrize("gone", [range(400), range(3, 170), range(0, 400, 2), [399, 0, 200, 201, 5]])
async def test_only_the_released_holds_are_removed(bank, gone):
    await commit_ledger(bank.store, holds=HOLDS[:250])
    await commit_ledger(bank.store, holds=HOLDS[250:])
    left = [hold for number, hold in enumerate(HOLDS) if number not in gone]
    accounts = [Account("alice", "INR", 1000, len(left)), Account("@ICICI/INR", "INR")]
    await commit_ledger(bank.store, released=[HOLDS[number].key for number in gone], accounts=accounts)
    assert await (await bank.restart()).holds() == left
    await commit_ledger(bank.store, holds=[HOLD], released=[hold.key for hold in left], accounts=RESERVED)
    assert await (await bank.restart()).holds() == [HOLD]


async def test_a_hold_is_replaced_by_one_of_a_later_epoch_in_one_batch(bank):
    await commit_ledger(bank.store, holds=[HOLD], accounts=RESERVED)
    await commit_ledger(bank.store, holds=[replace(HOLD, epoch=4)], released=[HOLD.key])
    assert await (await bank.restart()).holds() == [replace(HOLD, epoch=4)]


REFUSED = {
    "an overdraft": {"accounts": [Account("bob", "INR", -1)]},
    "more held than posted": {"accounts": [Account("alice", "INR", 1000, 1001)]},
    "less than nothing held": {"accounts": [Account("alice", "INR", 1000, -1)]},
    "more held and reserved than posted": {"accounts": [Account("alice", "INR", 1000, 400, 601)]},
    "less than nothing reserved": {"accounts": [Account("alice", "INR", 1000, 400, -1)]},
    "a second hold": {"holds": [replace(HOLD, epoch=4)]},
    "two holds at once": {"holds": [HOLDS[1], HOLDS[1]]},
    "a hold of nothing": {"holds": [replace(HOLDS[1], amount_minor=0)]},
    "a hold without an id": {"holds": [replace(HOLD, payment_id=b"")]},
    "a second entry": {"entries": [replace(PAID, epoch=DECLINED.epoch)]},
    "an entry that commits nothing": {"entries": [replace(PAID, amount_minor=0)]},
    "a payment without an id": {"entries": [replace(PAID, payment_id=b"")]},
}


@pytest.mark.parametrize("refused", REFUSED.values(), ids=REFUSED)
async def test_an_impossible_change_to_a_ledger_fails_its_whole_batch(bank, refused):
    async def contents(store):
        return (
            await store.read_accounts("", 99),
            await store.holds(),
            await store.read_entries(0, END),
            await store.chain_head(),
        )

    await commit_ledger(bank.store, accounts=RESERVED, holds=[HOLD], entries=[DECLINED])
    before = await contents(bank.store)
    valid = {
        "accounts": [Account("carol", "INR")],
        "holds": HOLDS[:1],
        "entries": [replace(DECLINED, initiator="bob")],
    }
    with pytest.raises(Exception, match=r"(?i)constraint|a hold|one hold"):
        await commit_ledger(bank.store, **{name: valid[name] + refused.get(name, []) for name in valid})
    assert await contents(await bank.restart()) == before


# -- the database ---------------------------------------------------------------


async def test_a_database_exists_once_it_was_opened_and_reading_does_not_create_it(new_database, start):
    database = new_database("HDFC")
    with pytest.raises(DatabaseError, match="HDFC"), database.read_bank("HDFC"):
        pass
    assert not database.exists()
    await (await start("HDFC", database)).stop()
    assert database.exists()
    assert "HDFC" in str(database)
    database.check_schema()


async def test_a_database_has_only_one_writer(gateway, monkeypatch):
    monkeypatch.setattr(lease, "_EXPIRY_MS", 60_000)
    with pytest.raises(DatabaseInUse):
        await gateway.database.open_gateway()
    assert await (await gateway.restart()).begin_epoch() == 2


async def test_the_database_of_another_node_is_not_opened(gateway, bank):
    await gateway.stop()
    await bank.stop()
    with pytest.raises(DatabaseError, match="is the ledger of HDFC, not of ICICI"):
        await bank.database.open_bank("ICICI")
    with pytest.raises(DatabaseError, match="is not the database of a gateway"):
        await bank.database.open_gateway()
    with pytest.raises(DatabaseError, match="is not the database of a bank"):
        await gateway.database.open_bank("HDFC")
    with bank.database.read_bank("ICICI") as records:
        assert records.file_errors == ["it belongs to HDFC"]


async def test_a_staged_database_replaces_the_contents_only_when_asked_to(gateway, start):
    await gateway.stop()
    for replaces, epoch in ((False, 2), (True, 8)):
        with gateway.database.staging() as staged:
            assert not staged.exists()
            node = await start(GATEWAY, staged)
            await node.store.begin_epoch(at_least=7)
            await node.stop()
            if replaces:
                assert gateway.database.replace_with(staged)
        assert not staged.exists()
        assert await (await gateway.restart()).begin_epoch() == epoch
        await gateway.stop()


def spread_over_days(count):
    """Return random decisions between two users on five days, with amounts whose sums exceed 64 bits."""
    rng, decisions = random.Random(count), []
    for sequence in range(1, count + 1):
        payer, payee = rng.choices(["alice", "bob"], k=2)
        outcome = rng.choice([Outcome.COMMITTED] * 4 + [Outcome.DECLINED])
        made = decision(sequence, outcome, payer=payer, payee=payee, amount_minor=rng.randrange(1, 2**63))
        decisions.append(replace(made, decided_at_us=rng.choice([3, 4, 6, 7, 9]) * DAY_US - rng.randrange(2)))
    return decisions


async def assert_window_turnover(store, decisions):
    after, until = len(decisions) // 3, len(decisions)
    found = await store.window_turnover("alice", "bob", after, until)
    assert {user for user, _ in found} <= {"bob"}
    received = [made for made in decisions if made.is_committed and made.transaction.payee == "bob"]
    rows = [row for _, row in found if row.is_credit]
    divided = [row for row in rows if row.first_sequence <= after < row.last_sequence]
    expected = {False: 0, True: 0}
    for made in received:
        if not any(
            row.day == made.decided_at_us // DAY_US and made.sequence <= row.last_sequence for row in divided
        ):
            expected[made.sequence > after] += made.transaction.amount_minor
    assert {False: 0, True: 0} | {
        row.last_sequence > after: row.sum_minor for row in rows if row not in divided
    } == expected
    assert sum(row.sum_minor for row in rows) == sum(made.transaction.amount_minor for made in received)


async def assert_turnover(store, decisions):
    await assert_window_turnover(store, decisions)
    for first_day, last_day in (0, 99), (4, 6), (5, 5), (8, 8), (50, 60), (0, 1):
        expected = defaultdict(list)
        for made in decisions:
            order, day = made.transaction, made.decided_at_us // DAY_US
            for is_credit, user, bank in (False, order.payer, "HDFC"), (True, order.payee, "ICICI"):
                if made.is_committed and user == "alice" and day <= last_day:
                    expected[max(day, first_day - 1), bank, is_credit].append(made)
        found = await store.turnover("alice", first_day, last_day)
        assert sorted(row[:3] for row in found) == sorted(expected)
        for row in found:
            summed = expected[row[:3]]
            assert row[3:5] == (len(summed), sum(made.transaction.amount_minor for made in summed))
            assert row.first_sequence <= summed[0].sequence <= summed[-1].sequence <= row.last_sequence
            assert row.last_sequence <= len(decisions)


async def test_turnover_is_the_sum_of_the_decisions_after_every_commit_and_restart(gateway, monkeypatch, tamper):
    for store in "sqlite", "postgres":
        monkeypatch.setattr(f"nodes.storage.{store}.gateway.RECORDS_PAGE", 3)
    monkeypatch.setattr(turnover, "BUFFERED_MAX", 10)
    decisions = spread_over_days(96)
    await gateway.store.begin_epoch()
    for count in range(4, 97, 4):
        await commit_gateway(gateway.store, decisions[count - 4 : count])
        if count % 20 == 0:
            await gateway.restart()
        await assert_turnover(gateway.store, decisions[:count])
    await gateway.stop()
    with gateway.database.read_gateway() as records:
        assert not [*records.file_errors, *check_summaries(records)]
    # These rows exist only if the table kept growing after the restarts.
    tamper(gateway.database, "UPDATE turnover SET rest = rest + 1 WHERE last_sequence > 80")
    with gateway.database.read_gateway() as records:
        assert turnover.WRONG_TURNOVER in check_summaries(records)[0]


OLD_ROW = "WHERE day = 3 AND \"user\" = 'bob' AND is_credit = 1"
WRONG_SUMS = [
    *(f"UPDATE turnover SET {column} = {column} + 1 {OLD_ROW}" for column in ("count", "billions", "rest")),
    f"UPDATE turnover SET day = 1 {OLD_ROW}",
    f"UPDATE turnover SET \"user\" = 'eve' {OLD_ROW}",
    f"UPDATE turnover SET bank = 'X' {OLD_ROW}",
    f"UPDATE turnover SET is_credit = 2 {OLD_ROW}",
    f"UPDATE turnover SET first_sequence = last_sequence + 1 {OLD_ROW}",
    f"UPDATE turnover SET last_sequence = first_sequence - 1 {OLD_ROW}",
    "UPDATE turnover SET rest = rest + 2 * is_credit * (2 * day - 5) WHERE day IN (2, 3)",  # The balance is right.
    f"DELETE FROM turnover {OLD_ROW}",
    "UPDATE turnover_progress SET sequence = 20",
    "UPDATE turnover_progress SET sequence = 41",
]


@pytest.mark.parametrize("statement", WRONG_SUMS)
async def test_any_change_to_an_old_days_turnover_is_found(gateway, monkeypatch, tamper, statement):
    monkeypatch.setattr(turnover, "BUFFERED_MAX", 10)
    monkeypatch.setattr("nodes.storage.summaries.RECORDS_PAGE", 3)
    await commit_gateway(gateway.store, spread_over_days(40))
    await gateway.stop()
    with gateway.database.read_gateway() as records:
        assert check_summaries(records) == []
    tamper(gateway.database, statement)
    with gateway.database.read_gateway() as records:
        assert turnover.WRONG_TURNOVER in check_summaries(records)[0]


async def test_turnover_that_grows_between_two_pages_is_not_wrong(gateway, monkeypatch):
    monkeypatch.setattr(turnover, "BUFFERED_MAX", 10)
    monkeypatch.setattr("nodes.storage.summaries.RECORDS_PAGE", 3)
    decisions = spread_over_days(80)
    await commit_gateway(gateway.store, decisions[:40])
    pages = [await gateway.store.tables.summaries(TurnoverKey())]
    await commit_gateway(gateway.store, decisions[40:])
    while pages[-1].turnover:
        pages.append(await gateway.store.tables.summaries(TurnoverKey(*pages[-1].turnover[-1][:4])))
    await gateway.stop()
    with gateway.database.read_gateway() as records:
        assert check_summaries(replace(records, summaries=lambda: pages)) == []


@pytest.mark.parametrize("field", ["flows", "net_debit", "reserved", "paid_in", "settled"])
async def test_running_totals_that_were_edited_with_their_checksum_are_found(gateway, field):
    await commit_gateway(gateway.store, decisions := spread_over_days(9))
    (totals := Totals()).replay(decisions[:7], UTC)
    for change, errors in ({}, []), ({field: {"X": {} if field in ("flows", "settled") else 5}}, [WRONG_TOTALS]):
        await gateway.store.commit(GatewayChanges(totals=replace(totals, **change)))
        await gateway.stop()
        with gateway.database.read_gateway() as records:
            assert check_summaries(records) == errors
        await gateway.restart()


async def test_a_copied_gateway_has_its_turnover(gateway, new_database, start, tamper, monkeypatch):
    monkeypatch.setattr(turnover, "BUFFERED_MAX", 10)
    await commit_gateway(gateway.store, decisions := spread_over_days(40))
    await gateway.stop()
    node = await start(GATEWAY, new_database("copy"))
    with gateway.database.read_gateway() as records:
        await copy_gateway(records, node.store)
    await assert_turnover(node.store, decisions)
    await node.stop()
    tamper(node.database, "DELETE FROM turnover")
    with node.database.read_gateway() as records:
        assert turnover.WRONG_TURNOVER in check_summaries(records)[0]


def chain_of(records):
    return list(records.chain.entries()), list(records.chain.checkpoints()), records.chain.actions


async def test_a_copy_of_the_gateway_has_the_same_records_and_serves(gateway, new_database, start):
    store, override = gateway.store, StoredPassword("new")
    await commit_gateway(store, [filled(Decision, sequence=1, epoch=1)], checkpoints={"HDFC": PEER})
    recovery = await recover(store, 7)
    await commit_gateway(store, [decision(2)], contradictions=[CONTRADICTION], resolutions=[RESOLVED])
    await store.commit(GatewayChanges(registry=RegistryWrites(passwords={"alice": override})))
    await store.commit(GatewayChanges(files=[FILE]))
    window = await store_window(store, WINDOW)
    await gateway.stop()
    copy = await start(GATEWAY, new_database("copy"))
    with gateway.database.read_gateway() as original:
        await copy_gateway(original, copy.store, ZoneInfo("Asia/Kolkata"))
        await copy.stop()
        with copy.database.read_gateway() as copied:
            assert (flat(copied.decisions), chain_of(copied)) == (flat(original.decisions), chain_of(original))
            assert (copied.epoch, copied.contradictions, copied.recoveries) == (1, [CONTRADICTION], [recovery])
            assert copied.resolutions == [replace(RESOLVED, entry=8)]
            assert copied.side_tables["password"] == [PasswordRow("alice", override)]
            assert not copied.file_errors
    assert await (await copy.restart()).history("bob", END, 5) == [decision(2)]
    assert await copy.store.counters() == Counters(1, 1)
    assert await copy.store.windows() == [window]
    assert await copy.store.tables.read_page("registered_file") == [FILE]
    totals = await copy.store.totals()
    assert (totals.sequence, totals.spent, totals.day_ends_at_us) == (2, {"alice": 100}, 66_600_000_000)


async def test_reading_after_a_chain_entry_skips_older_records_but_finds_those_that_are_asked_for(gateway):
    def refund(sequence, outcome=Outcome.COMMITTED):
        made = decision(sequence)
        refers = replace(made.transaction, kind=Kind.REFUND, reference=decision(1).transaction.key)
        return replace(made, transaction=refers, outcome=outcome)

    older, newer = [decision(1), decision(2), refund(3), refund(4, Outcome.DECLINED)], [refund(5)]
    await commit_gateway(gateway.store, older, checkpoints={"HDFC": PEER})
    start = await gateway.store.chain_head()
    await commit_gateway(gateway.store, newer)
    head, wanted = await gateway.store.chain_head(), [decision(1).transaction.payment_id]
    assert await gateway.store.read_related(wanted, 1, 5) == [refund(3), refund(5)]
    assert await gateway.store.read_related([decision(2).transaction.payment_id], 0, 5) == [decision(2)]
    await gateway.stop()
    with gateway.database.read_gateway(start) as records:
        assert (flat(records.decisions), records.count, chain_of(records)) == (newer, 1, ([head], [], []))
        assert list(records.find_earlier(wanted)) == [decision(1), refund(3)]
    with pytest.raises(NotInChain), gateway.database.read_gateway(replace(start, hash=bytes(32))):
        pass


async def test_a_copy_of_a_ledger_has_the_same_records_and_serves(bank, new_database, start):
    await commit_ledger(bank.store, accounts=RESERVED, holds=[HOLD], entries=[filled(Entry), DECLINED])
    await bank.stop()
    copy = await start("HDFC", new_database("copy"))
    with bank.database.read_bank("HDFC") as original:
        await copy_bank(original, copy.store)
        await copy.stop()
        with copy.database.read_bank("HDFC") as copied:
            assert (flat(copied.entries), chain_of(copied)) == (flat(original.entries), chain_of(original))
            assert (copied.accounts, copied.holds) == (original.accounts, [HOLD])
            assert not copied.file_errors
    assert await (await copy.restart()).load_accounts(["alice"]) == RESERVED[:1]


# -- the registry ---------------------------------------------------------------

NAMES = ["a-b", "a.b", "a0", "a_b", "aa", "b"]
"""In the order of their code points, which is not that of a linguistic collation."""


def user(name, role=Role.CUSTOMER, **fields):
    return new_user(DeclaredUser(name, role, "hash", {"HDFC": 5, "SBI": 0}, **fields), "hash", "priya")


async def change_registry(store, users=(), passwords=(), **fields):
    change, chain = RegistryChange(0, "priya", 'März "1"', 7, **fields), HashChain(await store.chain_head())
    await store_registry_change(store, chain, change, users, dict(passwords))


async def test_the_newest_record_of_each_user_is_read_in_the_order_of_code_points(gateway):
    users = [user(name) for name in NAMES]
    await change_registry(gateway.store, [user(name, Role.OPERATOR) for name in reversed(NAMES)])
    await change_registry(gateway.store, users)
    registry = (await gateway.restart()).registry
    assert await registry.read_users("", 9) == users
    assert await registry.read_users("a-b", 9, "aa") == users[1:5]
    assert await registry.read_users("a.b", 2) == users[2:4]
    assert await registry.load_users(["b", "nobody", "'"]) == {"b": users[5]}
    assert await registry.load_users([]) == {}
    assert [(row.name, row.entry) for row in await registry.read_rows(1, 2)] == [("a-b", 2), ("a.b", 1)]
    assert await registry.read_pending("HDFC", "a-b", 9) == NAMES[1:]


async def test_the_banks_are_those_of_the_newest_change_that_has_any(gateway):
    assert await gateway.store.registry.newest_banks() is None
    for banks in ((Bank("SBI"),), (), None):
        await change_registry(gateway.store, banks=banks, currency="INR")
    registry = (await gateway.restart()).registry
    assert await registry.newest_banks() == RegistryChange(2, "priya", 'März "1"', 7, banks=(), currency="INR")
    assert [each.entry for each in (await registry.changes(1))[0]] == [2, 3]
    assert [each.entry for each in (await registry.changes(offset=1, limit=1))[0]] == [2]


async def test_an_opened_account_keeps_its_iban_and_is_not_pending_again_when_its_user_changes(gateway):
    store = gateway.store
    await change_registry(store, [user("alice", ibans={"HDFC": "DE1"}), user("bob")])
    await store.commit(GatewayChanges(registry=RegistryWrites(opened=[("alice", "HDFC")])))
    assert await store.registry.find_ibans(["DE1", ""]) == ["alice"]
    await change_registry(store, [user("alice", ibans={"HDFC": "DE2"})])
    registry = (await gateway.restart()).registry
    assert (await registry.find_ibans(["DE1"]), await registry.find_ibans(["DE2"])) == ([], ["alice"])
    assert await registry.count_pending() == {"HDFC": 1, "SBI": 2}
    assert await registry.load_pending(["alice", "nobody"]) == {"alice": ["SBI"]}
    assert await registry.read_pending("HDFC", "", 9) == ["bob"]
    assert await registry.read_pending("SBI", "", 1) == ["alice"]
    pages = ("HDFC", "", 9), ("HDFC", "", 1), ("HDFC", "alice", 9), ("AXIS", "", 9)
    assert [await registry.read_holders(*page) for page in pages] == [["alice", "bob"], ["alice"], ["bob"], []]


async def test_passwords_and_notes_are_overwritten(gateway):
    for value in ("old", "new"):
        passwords = {name: StoredPassword(value) for name in ("bob", "alice")}
        await gateway.store.commit(
            GatewayChanges(registry=RegistryWrites(passwords=passwords, notes={"a": value}))
        )
    registry = (await gateway.restart()).registry
    assert await registry.load_passwords(["alice", "nobody"]) == {"alice": StoredPassword("new")}
    assert await registry.read_passwords(1, 9) == {"bob": StoredPassword("new")}
    assert (await registry.note("a"), await registry.note("b")) == ("new", "")


async def test_a_change_of_the_registry_is_stored_wholly_or_not_at_all(gateway):
    with pytest.raises(Exception, match=r"(?i)constraint"):
        await change_registry(
            gateway.store, [replace(user("alice"), accounts=())] * 2, {"alice": StoredPassword("new")}
        )
    store = await gateway.restart()
    assert (await store.registry.changes(), await store.registry.read_passwords(0, 9)) == (([], []), {})
    assert (await store.chain_head()).number == 0


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE registry_change SET record = replace(record, 'priya', 'alice')",
        "UPDATE registry_change SET record = replace(record, ':500', ':900')",
        "UPDATE registry_change SET record = '{}'",
        "DELETE FROM registry_change WHERE entry = 2",
    ],
)
async def test_a_gateway_refuses_a_registry_whose_changes_were_altered(gateway, tamper, statement):
    await change_registry(gateway.store, [user("alice")])
    await change_registry(gateway.store, banks=(Bank("SBI", "", 500),), currency="INR")
    await gateway.stop()
    tamper(gateway.database, statement)
    with pytest.raises(TamperDetected):
        await gateway.restart()


@pytest.mark.parametrize(
    ("statement", "finding"),
    [
        ("UPDATE user_record SET record = replace(record, 'true', 'false')", "were altered (chain entry 2)"),
        ("DELETE FROM user_record WHERE entry = 2", "were altered (chain entry 2)"),
        ("UPDATE user_record SET name = 'mallory' WHERE entry = 1", "were altered (chain entry 1)"),
        ("INSERT INTO user_record SELECT name, 9, record FROM user_record WHERE entry = 1", "is not covered"),
    ],
)
async def test_the_audit_finds_an_altered_record_of_a_user(gateway, tamper, statement, finding):
    for is_disabled in (False, True):
        await change_registry(gateway.store, [user("alice", is_disabled=is_disabled)])
    await gateway.stop()
    tamper(gateway.database, statement)
    with gateway.database.read_gateway() as records:
        # The index of the accounts may then differ from the records too, which is a finding about the file.
        [found] = [finding for finding in audit(records, []).findings if finding.check != "file"]
    assert finding in found.message


async def test_a_copy_of_the_registry_has_all_records_no_notes_and_only_pending_accounts(
    gateway, new_database, start
):
    newest = user("alice", ibans={"SBI": "DE2"})
    for each in (user("alice", ibans={"SBI": "DE1"}), newest):
        await change_registry(gateway.store, [each], {"alice": StoredPassword("hash")}, banks=(Bank("SBI"),))
    await gateway.store.commit(
        GatewayChanges(registry=RegistryWrites(opened=[("alice", "SBI")], notes={"a": "b"}))
    )
    await gateway.stop()
    copy = await start(GATEWAY, new_database("copy"))
    with gateway.database.read_gateway() as original:
        await copy_gateway(original, copy.store)
        await copy.stop()
        with copy.database.read_gateway() as copied:
            assert (copied.registry, len(copied.registry.users)) == (original.registry, 2)
            assert not audit(copied, []).findings
    registry = (await copy.restart()).registry
    assert (await registry.load_users(["alice"]), (await registry.newest_banks()).entry) == ({"alice": newest}, 2)
    assert (await registry.find_ibans(["DE1"]), await registry.find_ibans(["DE2"])) == ([], ["alice"])
    assert (await registry.count_pending(), await registry.note("a")) == ({"HDFC": 1, "SBI": 1}, "")


async def test_an_open_payout_waits_from_its_runs_start_or_a_later_execution_date(gateway):
    for execution_date, since_us in ("", RUN.started_at_us), ("1970-01-02", 86_400 * 10**6):
        run = replace(RUN, execution_date=execution_date)
        await gateway.store.commit(save_payouts([withdrawn("alice", 1)], [run]))
        assert await gateway.store.tables.payouts.waiting_since(RUN.bank, PayoutState.OPEN) == since_us


async def test_an_idempotency_key_is_found_in_the_record_that_it_wrote(gateway):
    alice, bob = (
        replace(user(name), fingerprint=Fingerprint(key, "a1")) for name, key in (("alice", "a1"), ("bob", "a12"))
    )
    await change_registry(gateway.store, [alice, bob], {})
    assert await gateway.store.registry.find_key_uses("a1") == [alice]


async def test_display_names_and_their_erasures_reach_a_lagging_log_and_a_copy(gateway, new_database, start):
    shop = replace(user("shop"), merchant=Merchant("Shop"))
    await change_registry(gateway.store, [user("alice"), shop], {})
    assert await gateway.store.registry.read_merchants() == [shop]
    await change_registry(gateway.store, [user("shop")])
    assert await gateway.store.registry.read_merchants() == []
    rows = [DisplayName("alice", "Alice O'Weiß", 5, "48213", 7), DisplayName("bob", "Bob Berg", 5, "b@x.org", 7)]
    await gateway.store.commit(with_serial(GatewayChanges(registry=RegistryWrites(display_names=rows)), 1, 1))
    await erase_display_names(gateway.store, ["bob", "carol"], now_us=1)
    rows = [with_index(rows[0]), DisplayName("bob", "", 6, "", 8)]
    [[change]] = await gateway.store.tables.read_recent(0, await gateway.store.tables.position())
    assert set(change.rows) == set(rows)
    await gateway.stop()
    copy = await start(GATEWAY, new_database("copy"))
    with gateway.database.read_gateway() as original:
        await copy_gateway(original, copy.store)
    assert await copy.store.registry.read_display_rows(0, 9) == rows
    assert await copy.store.registry.load_display_names(["alice", "bob"]) == {"alice": "Alice O'Weiß"}


async def test_a_bank_keeps_the_last_proof_that_it_stored(start):
    node = await start("HDFC")
    assert await node.store.gateway_proof() == b""
    for proof in (b"first", b"\0\xff", b""):
        await node.store.commit(LedgerChanges(outbox={"a": "1"}, proof=proof), ChainPage())
    assert await (await node.restart()).gateway_proof() == b"\0\xff"


async def test_the_outbox_keeps_the_latest_record_of_each_key_until_it_is_deleted(start):
    node = await start("HDFC")
    await node.store.commit(
        LedgerChanges(outbox={"": '{"a": "\\"}"}', "b": "1", "c": "NULL", "d": None}), ChainPage()
    )
    await node.store.commit(LedgerChanges(outbox={"b": "2"}), ChainPage())
    await node.store.commit(LedgerChanges(outbox={"c": None}), ChainPage())
    assert await (await node.restart()).outbox() == {"": '{"a": "\\"}"}', "b": "2"}
    await node.stop()
    with node.database.read_bank("HDFC") as records:
        assert records.has_own_ledger


async def test_an_external_account_may_be_negative_and_its_copy_is_stopped(start):
    node, copy = await start("HDFC"), await start("ICICI")
    accounts = [Account("@ICICI/INR", "INR", 400), Account("alice", "INR", -400, is_external=True)]
    await commit_ledger(node.store, accounts=accounts, entries=[PAID])
    assert await (await node.restart()).read_accounts("", 9) == accounts
    await node.stop()
    with node.database.read_bank("HDFC") as records:
        await copy_bank(records, copy.store)
    assert await copy.store.read_accounts("", 9) == accounts
    assert Outbox(await copy.store.outbox(), "new", has_journal=False).link.stopped


@pytest.mark.slow
async def test_a_user_who_moves_to_another_provider_is_found_only_there(gateway):
    for provider, subject in ("HDFC", "1"), ("SBI", "2"):
        await change_registry(
            gateway.store, [moved := enrol("ivan", ProviderIdentity(provider, "https://id", subject), None)]
        )
    registry = gateway.store.registry
    assert [await registry.find_subjects(*each) for each in (("HDFC", ["1"]), ("SBI", ["2"]))] == [[], [moved]]


@pytest.mark.slow
async def test_the_names_of_departed_users_are_erased_on_every_page(gateway, monkeypatch):
    monkeypatch.setattr("nodes.storage.registry_change.RECORDS_PAGE", 2)
    await change_registry(gateway.store, [user(name, is_disabled=name != "aa") for name in NAMES])
    rows = [DisplayName(name, "Name", 5) for name in NAMES]
    await gateway.store.commit(GatewayChanges(registry=RegistryWrites(display_names=rows)))
    for retired, kept in (["SBI"], dict.fromkeys(NAMES, "Name")), (["HDFC", "SBI"], {}):
        await erase_departed(gateway.store, retired, 9)
        assert await gateway.store.registry.load_display_names(NAMES) == kept


@pytest.mark.slow
async def test_a_snapshot_and_a_copy_have_every_page(gateway, new_database, start, monkeypatch):
    for module in ("gateway_tables", "copy", "postgres.reader"):
        monkeypatch.setattr(f"nodes.storage.{module}.RECORDS_PAGE", 2)
    files, decisions = [replace(FILE, name=name) for name in NAMES], [decision(n) for n in range(1, 6)]
    users, passwords = [user(name) for name in NAMES], {name: StoredPassword(name) for name in NAMES}
    await commit_gateway(gateway.store, decisions, checkpoints=dict.fromkeys(("HDFC", "ICICI", "SBI"), PEER))
    await change_registry(gateway.store, users, passwords)
    await gateway.store.commit(GatewayChanges(files=files))
    cleared, *pages = [change async for change in gateway.store.tables.snapshot(["registered_file"])]
    assert (cleared.is_cleared, [row for page in pages for row in page.rows]) == (True, files)
    assert (await current_totals(gateway.store, ZoneInfo("UTC"))).spent == {"alice": 500}
    await gateway.stop()
    copy = await start(GATEWAY, new_database("copy"))
    with gateway.database.read_gateway() as records:
        await copy_gateway(records, copy.store)
    store = await copy.restart()
    assert (await store.read_decisions(0, END), await store.tables.read_page("registered_file")) == (
        decisions,
        files,
    )
    assert (await store.registry.read_users("", 9), await store.registry.read_passwords(0, 9)) == (
        users,
        passwords,
    )


@pytest.mark.slow
async def test_a_destroyed_database_no_longer_exists(bank):
    await bank.stop()
    bank.database.destroy()
    assert not bank.database.exists()
