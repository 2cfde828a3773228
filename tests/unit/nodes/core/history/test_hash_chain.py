"""The hash chain: any change to a chained record is detected, and a new field leaves old hashes valid."""

from enum import Enum
from hashlib import sha256
from itertools import pairwise

import pytest
from msgspec import NODEFAULT, msgpack
from msgspec.structs import asdict, fields, replace

from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import (
    ChainHead,
    ChainPage,
    EntryContent,
    HashChain,
    PeerCheckpoint,
    check_entry,
    extend_chain,
    genesis_head,
)
from nodes.core.history.records import Recovery
from nodes.core.ledger import Entry
from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.core.settlement import Flow, Window

ID, EARLIER = bytes(range(16)), (b"e" * 16, "bob")
PAYMENT = Transaction(ID, "alice", "HDFC", "bob", "ICICI", 300, "INR", "März")
DECISION = Decision(1, 5, PAYMENT, Outcome.COMMITTED, Reason.NONE, 1_700_000_000_000_000, 70_000)
ENTRY = Entry(ID, "alice", 5, 2, Outcome.COMMITTED, Reason.NONE, 9, "alice", "@ICICI/INR", 300, "INR", 8)

START = genesis_head("HDFC")
RECORDS = [replace(ENTRY, payment_id=bytes([n]) * 16, sequence=n) for n in range(1, 8)]
SIZES = (1, 3, 1, 2, 0)
CHECKPOINTS = {3: [PeerCheckpoint("gateway", 9, b"h" * 32)]}
ACTIONS = {2: ["paid"], 5: ["resolved", "restored"]}


def chain(records=RECORDS):
    entries, head = [], START
    for number, size in enumerate(SIZES, 1):
        batch = records[head.last_sequence : head.last_sequence + size]
        head = extend_chain(head, EntryContent(batch, CHECKPOINTS.get(number, ()), ACTIONS.get(number, ())))
        entries.append(head)
    return entries


def verify(records=RECORDS, entries=None, checkpoints=CHECKPOINTS, start=START, actions=ACTIONS):
    found = []
    for before, entry in pairwise([start, *(chain() if entries is None else entries)]):
        batch = records[before.last_sequence : entry.last_sequence]
        content = EntryContent(batch, checkpoints.get(entry.number, ()), actions.get(entry.number, ()))
        found.append(check_entry(before, entry, content))
    return [*filter(None, found)]


def is_detected(original, altered):
    entry = extend_chain(START, EntryContent([original]))
    return check_entry(START, entry, EntryContent([altered])) is not None


def alterations(record):
    """Yield a copy of the record for each of its fields, with only that field changed."""
    for name, value in asdict(record).items():
        if isinstance(value, Transaction):
            yield from (replace(record, transaction=payment) for payment in alterations(value))
        elif isinstance(value, str | bytes):
            yield replace(record, **{name: value[:-1] or "x"})
        else:
            yield replace(record, **{name: EARLIER if value is None else value + 1})


# -- verification ---------------------------------------------------------------


def test_untouched_records_pass():
    assert verify() == []


def test_the_end_of_a_chain_can_be_checked_without_its_beginning():
    entries = chain()
    assert verify(start=entries[1], entries=entries[2:]) == []


@pytest.mark.parametrize("record", [DECISION, ENTRY], ids=["decision", "entry"])
def test_a_change_to_any_field_is_detected(record):
    assert [altered for altered in alterations(record) if not is_detected(record, altered)] == []


@pytest.mark.parametrize("row", range(7))
def test_a_change_to_any_record_is_detected(row):
    [found] = verify([*RECORDS[:row], replace(RECORDS[row], amount_minor=1), *RECORDS[row + 1 :]])
    assert "were altered" in found


ALTERED = [
    ("two records are swapped", [RECORDS[0], RECORDS[2], RECORDS[1], *RECORDS[3:]], "records 2 to 4 were"),
    ("a record is removed from the end", RECORDS[:-1], "records 6 to 7: 1 found, 2 expected"),
    ("a record is removed from the middle", [*RECORDS[:3], *RECORDS[4:]], "records 2 to 4 were altered"),
]


@pytest.mark.parametrize(("records", "found"), [case[1:] for case in ALTERED], ids=[case[0] for case in ALTERED])
def test_moved_and_removed_records_are_detected(records, found):
    assert verify(records)[0].startswith(found)


@pytest.mark.parametrize(
    "changed",
    [
        {"debit_account": "alice@", "credit_account": "ICICI/INR"},
        {"payment_id": ID + b"a", "initiator": "lice"},
        {"payment_id": None},
        {"amount_minor": "300"},
        {"amount_minor": 300.0},
        {"amount_minor": 0},
        {"amount_minor": 2**64},
        {"initiator": b"alice"},
        {"initiator": "\udc80"},
        {"initiator": object()},
    ],
)
def test_a_value_that_moves_changes_type_or_cannot_be_encoded_is_a_mismatch(changed):
    assert is_detected(ENTRY, replace(ENTRY, **changed))


def test_an_impossible_sequence_number_is_a_mismatch():
    beyond = ChainHead(1, 2**64, bytes(32))
    assert "were altered" in check_entry(beyond, replace(beyond, number=2), EntryContent())


def test_a_missing_chain_entry_is_named():
    entries = chain()
    assert verify(entries=[entries[0], *entries[2:]])[0] == "chain entries 2 to 2 are missing"


def test_a_forged_chain_entry_is_detected_even_if_the_later_ones_are_intact():
    entries = chain()
    entries[1] = ChainHead(2, 4, b"x" * 32)
    assert [found.partition(" (")[0] for found in verify(entries=entries)] == [
        "records 2 to 4 were altered",
        "records 5 to 5 were altered",
    ]


@pytest.mark.parametrize(
    "checkpoints",
    [
        {},
        {3: [PeerCheckpoint("SBI", 9, b"h" * 32)]},
        {3: [PeerCheckpoint("gateway", 8, b"h" * 32)]},
        {3: [PeerCheckpoint("gateway", 9, b"g" * 32)]},
        {3: [*CHECKPOINTS[3], PeerCheckpoint("SBI", 1, b"h" * 32)]},
    ],
)
def test_the_hash_covers_peer_checkpoints(checkpoints):
    assert verify(checkpoints=checkpoints) == ["records 5 to 5 were altered (chain entry 3)"]


@pytest.mark.parametrize(
    "actions", [{}, {2: ["paid"]}, {2: ["paid"], 5: ["resolved"]}, {2: ["paid"], 5: ["resolved\nrestored"]}]
)
def test_the_hash_covers_operator_actions(actions):
    assert "operator actions after record 7 were altered (chain entry 5)" in verify(actions=actions)


def test_an_inserted_operator_action_is_detected():
    assert verify(actions={**ACTIONS, 3: ["planted"]}) == ["records 5 to 5 were altered (chain entry 3)"]


def test_only_a_recovery_may_skip_entry_numbers():
    growing = HashChain(START)
    growing.append(RECORDS[:1], 0)
    growing.skip_to(8)
    growing.append([], 0, ["recovered"])
    before, entry = growing.take_changes().entries
    content = EntryContent(actions=["recovered"], follows=1)
    assert entry.number == 8
    assert check_entry(before, entry, content) is None
    assert check_entry(before, entry, replace(content, follows=None)) == "chain entries 2 to 7 are missing"
    assert check_entry(before, entry, replace(content, follows=2)) == "chain entries 2 to 7 are missing"
    assert check_entry(replace(before, hash=bytes(32)), entry, content).startswith(
        "operator actions after record 1"
    )


def test_each_node_has_its_own_chain():
    assert extend_chain(genesis_head("SBI"), EntryContent(RECORDS)) != extend_chain(START, EntryContent(RECORDS))


def test_a_changed_record_changes_every_later_head():
    changed = [replace(RECORDS[0], amount_minor=99), *RECORDS[1:]]
    assert not {entry.hash for entry in chain()} & {entry.hash for entry in chain(changed)}


# -- the growing end ------------------------------------------------------------


def peer_head(number):
    return ChainHead(number, 0, bytes([number]) * 32)


def stored_checkpoints(growing):
    return [(entry, each.node, each.number) for entry, each in growing.take_changes().checkpoints]


def test_what_is_appended_verifies_and_is_handed_over_once():
    growing = HashChain(START)
    for number, size in enumerate(SIZES, 1):
        for checkpoint in CHECKPOINTS.get(number, ()):
            growing.add_checkpoint(checkpoint.node, ChainHead(checkpoint.number, 0, checkpoint.hash))
        start = growing.head.last_sequence
        growing.append(RECORDS[start : start + size], 0, ACTIONS.get(number, ()))
    assert growing.take_changes() == ChainPage(chain(), [(3, *CHECKPOINTS[3])])
    assert growing.take_changes() == ChainPage([], [])


def test_the_newest_head_of_a_peer_is_stored_every_five_seconds_or_when_the_clock_goes_back():
    growing = HashChain(START)
    for number, now_s in enumerate((10, 11, 14, 15, 16, 2), 1):
        growing.add_checkpoint("SBI", peer_head(number * 10))
        growing.append([ENTRY], now_s * 1_000_000)
    assert stored_checkpoints(growing) == [(1, "SBI", 10), (4, "SBI", 40), (6, "SBI", 60)]


def test_a_flush_stores_the_waiting_checkpoints_by_node_and_adds_nothing_without_them():
    growing = HashChain(START)
    growing.add_checkpoint("SBI", peer_head(1))
    growing.append([ENTRY], 0)
    growing.add_checkpoint("SBI", peer_head(2))
    growing.add_checkpoint("AXIS", peer_head(3))
    growing.flush_checkpoints()
    growing.flush_checkpoints()
    assert stored_checkpoints(growing) == [(1, "SBI", 1), (2, "AXIS", 3), (2, "SBI", 2)]
    assert growing.head.number == 2


# -- the encoding ---------------------------------------------------------------


def message_pack(value):
    """Encode by the MessagePack specification, without the library that the chain uses."""
    if isinstance(value, int):
        tag, size = next((tag, size) for tag, size in enumerate((1, 2, 4, 8), 0xCC) if value < 256**size)
        return bytes([value]) if value < 128 else bytes([tag]) + value.to_bytes(size)
    if isinstance(value, bytes):
        return bytes([0xC4, len(value)]) + value
    if isinstance(value, str):
        text = value.encode()
        return bytes([0xA0 + len(text)] if len(text) < 32 else [0xD9, len(text)]) + text
    if isinstance(value, dict):
        return bytes([0x80 + len(value)]) + b"".join(message_pack(each) for pair in value.items() for each in pair)
    return bytes([0x90 + len(value)]) + b"".join(map(message_pack, value))


_PAYMENT = {
    "payment_id": ID,
    "payer": "alice",
    "payer_bank": "HDFC",
    "payee": "bob",
    "payee_bank": "ICICI",
    "amount_minor": 300,
    "currency": "INR",
    "memo": "März",
}
_DECISION = {
    "sequence": 1,
    "epoch": 5,
    "payment": _PAYMENT,
    "outcome": 2,
    "reason": 0,
    "created_at_us": 1_700_000_000_000_000,
    "decided_at_us": 70_000,
}
_DECLINE = {"payment_id": ID, "payer": "alice", "epoch": 5, "sequence": 2, "outcome": 3, "reason": 1, "at_us": 9}
_TRANSFER = {"debit_account": "alice", "credit_account": "@ICICI/INR", "amount_minor": 300, "currency": "INR"}
_CARRIED = {"kind": 2, "reference": EARLIER}

# The content, then its checkpoints, actions and records as version 1 encodes them, then the hash.
VERSION_1 = {
    "decisions": (
        EntryContent(
            [
                DECISION,
                replace(
                    DECISION, transaction=replace(PAYMENT, **_CARRIED), payer_voted_at_us=3, payee_voted_at_us=200
                ),
            ]
        ),
        (
            [],
            [],
            [
                _DECISION,
                _DECISION | {"payment": _PAYMENT | _CARRIED, "payer_voted_at_us": 3, "payee_voted_at_us": 200},
            ],
        ),
        "89a14fe9b27202a324164224df79e8130abf4a80a0a55be511aa86931cc6a1c2",
    ),
    "entries": (
        EntryContent(
            [Entry(ID, "alice", 5, 2, Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS, 9), replace(ENTRY, **_CARRIED)]
        ),
        ([], [], [_DECLINE, _DECLINE | {"outcome": 2, "reason": 0} | _TRANSFER | {"held_at_us": 8} | _CARRIED]),
        "32284880480ef433f22ce1d75a014e97344acfa8491f2750681965598eb4b2d6",
    ),
    "checkpoint": (
        EntryContent(checkpoints=CHECKPOINTS[3]),
        ([{"node": "gateway", "number": 9, "hash": b"h" * 32}], [], []),
        "034041e3f11044534a51b5644fdcf3200287f1e486cc0ebdff172d492745cabe",
    ),
    "actions": (
        EntryContent(
            actions=[
                Resolution(ID, "alice", 5, True, "eve", "why", 6, entry=1).action,
                Recovery(4, 3, "eve", "why", 6, "[]").action,
            ]
        ),
        (
            [],
            [
                f'["resolve", "{ID.hex()}", "alice", 5, true, "eve", "why", 6]',
                '["recover", 4, 3, "eve", "why", 6, "[]", "gateway"]',
            ],
            [],
        ),
        "b5b0d9247700208ecd56f1f0d99183d2a49c62f6e483b144df35ed6e32ca9d53",
    ),
}


@pytest.mark.parametrize(("content", "encoded", "golden"), VERSION_1.values(), ids=VERSION_1)
def test_encoding_version_1_never_changes(content, encoded, golden):
    covered = len(content.records)
    by_hand = sha256(message_pack([1, sha256(b"HDFC").digest(), 1, covered, *encoded]))
    assert by_hand.hexdigest() == golden
    assert extend_chain(START, content) == ChainHead(1, covered, by_hand.digest(), version=1)


HASHED_NAMES = {
    Transaction: (
        "payment_id payer payer_bank payee payee_bank amount_minor currency memo kind reference initiator "
        "expires_at_us released_minor is_remainder duration_s actor end_to_end_id creditor_reference"
    ),
    Decision: (
        "sequence epoch payment outcome reason created_at_us decided_at_us payer_voted_at_us payee_voted_at_us"
    ),
    Entry: (
        "payment_id payer epoch sequence outcome reason at_us debit_account credit_account amount_minor "
        "currency held_at_us kind reference expires_at_us released_minor"
    ),
    Window: (
        "number after until flows opened_at_us closed_at_us closed_by settled_at_us settled_by reference "
        "is_recovered entry"
    ),
    Flow: ("currency count gross_minor"),
}


@pytest.mark.parametrize("hashed", HASHED_NAMES)
def test_hashed_fields_keep_their_encoded_names_and_their_order(hashed):
    names = HASHED_NAMES[hashed].split()
    assert [field.encode_name for field in fields(hashed)][: len(names)] == names


def test_an_unknown_encoding_version_is_reported():
    entries = chain()
    entries[1] = replace(entries[1], version=2)
    assert verify(entries=entries) == ["chain entry 2 has encoding version 2, which this program does not know"]


class LaterPayment(Transaction, frozen=True):
    """`Transaction` in a later release, which has added a field."""

    added_later: str = ""


def test_after_a_field_is_added_to_a_payment_older_links_still_verify_and_cannot_be_given_it():
    old = [replace(DECISION, sequence=sequence) for sequence in range(1, 8)]
    reread = [replace(each, transaction=LaterPayment(**asdict(each.transaction))) for each in old]
    with_field = [replace(each, transaction=replace(each.transaction, added_later="2026-17")) for each in reread]
    upgraded = [*reread[:4], *with_field[4:]]
    links = [*chain(old)[:2], *chain(upgraded)[2:]]
    assert verify(reread, chain(old)) == []
    assert verify(upgraded, links) == []
    assert verify([with_field[0], *upgraded[1:]], links) == ["records 1 to 1 were altered (chain entry 1)"]
    assert verify([*upgraded[:6], reread[6]], links) == ["records 6 to 7 were altered (chain entry 4)"]


@pytest.mark.parametrize("hashed", [Transaction, Decision, Entry, PeerCheckpoint])
def test_every_default_of_a_hashed_record_is_recognized_after_it_is_read_back(hashed):
    """A value is omitted if it *is* the default. An equal copy of ``"web"`` or 1000 would change the hash."""
    for field in fields(hashed):
        default = field.default
        assert field.default_factory is NODEFAULT, field.name
        if default is not NODEFAULT and not isinstance(default, Enum):
            assert not default, field.name
            assert msgpack.decode(msgpack.encode(default), type=field.type) is default, field.name
