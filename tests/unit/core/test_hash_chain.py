"""The hash chain: any change to a chained record is detected."""

from itertools import pairwise

import pytest

from nodes.core.hash_chain import (
    ChainEncodingError,
    ChainHead,
    EntryContent,
    PeerCheckpoint,
    check_entry,
    extend_chain,
    genesis_head,
)

START = genesis_head("HDFC")
RECORDS = [(bytes([n]) * 16, f"user{n}", n, "INR") for n in range(1, 8)]
SIZES = (1, 3, 1, 2, 0)
CHECKPOINTS = {3: [PeerCheckpoint("gateway", 9, b"h" * 32)]}
ACTIONS = {2: ["paid"], 5: ["resolved", "restored"]}


def chain(records=RECORDS):
    entries, head = [], START
    for size in SIZES:
        batch = records[head.last_sequence : head.last_sequence + size]
        number = head.number + 1
        head = extend_chain(head, batch, CHECKPOINTS.get(number, ()), ACTIONS.get(number, ()))
        entries.append(head)
    return entries


def verify(records=RECORDS, entries=None, checkpoints=CHECKPOINTS, start=START, actions=ACTIONS):
    found = []
    for before, entry in pairwise([start, *(chain() if entries is None else entries)]):
        rows = records[before.last_sequence : entry.last_sequence]
        content = EntryContent(
            zip(*rows, strict=True), len(rows), checkpoints.get(entry.number, ()), actions.get(entry.number, ())
        )
        found.append(check_entry(before, entry, content))
    return [*filter(None, found)]


def test_untouched_records_pass():
    assert verify() == []


def test_the_end_of_a_chain_can_be_checked_without_its_beginning():
    entries = chain()
    assert verify(start=entries[1], entries=entries[2:]) == []


@pytest.mark.parametrize("column", range(4))
@pytest.mark.parametrize("row", range(7))
def test_a_change_to_any_field_of_any_record_is_detected(row, column):
    changed = [list(record) for record in RECORDS]
    field = changed[row][column]
    changed[row][column] = field + 1 if isinstance(field, int) else field[1:] + field[:1] + field[:0]
    if changed[row][column] == field:
        changed[row][column] = type(field)(reversed(b"\0" * 15 + b"\1"))
    [found] = verify([tuple(record) for record in changed])
    assert "were altered" in found


ALTERED = [
    ("two records are swapped", [RECORDS[0], RECORDS[2], RECORDS[1], *RECORDS[3:]], "records 2 to 4 were"),
    ("a record is removed from the end", RECORDS[:-1], "records 6 to 7: 1 found, 2 expected"),
    ("a record is removed from the middle", [*RECORDS[:3], *RECORDS[4:]], "records 2 to 4 were altered"),
    ("text moves to the next field", [(*RECORDS[0][:1], "user1\n", *RECORDS[0][2:]), *RECORDS[1:]], "records 1"),
    ("an id is emptied", [(None, *RECORDS[0][1:]), *RECORDS[1:]], "records 1 to 1 were altered"),
    ("an id is truncated", [(b"x", *RECORDS[0][1:]), *RECORDS[1:]], "records 1 to 1 were altered"),
    ("a number becomes a text", [(*RECORDS[0][:2], "1", "INR"), *RECORDS[1:]], "records 1 to 1 were altered"),
]  # fmt: skip


@pytest.mark.parametrize(("records", "found"), [case[1:] for case in ALTERED], ids=[case[0] for case in ALTERED])
def test_altered_records_are_detected(records, found):
    assert verify(records)[0].startswith(found)


def test_bytes_cannot_move_between_ids():
    first, second = RECORDS[:2]
    moved = [(first[0][:-1], *first[1:]), (first[0][-1:] + second[0], *second[1:])]
    with pytest.raises(ChainEncodingError):
        extend_chain(START, moved)


def test_an_impossible_sequence_number_is_a_mismatch():
    beyond = ChainHead(1, 2**64 - 1, bytes(32))
    assert "were altered" in check_entry(beyond, beyond._replace(number=2), EntryContent([], 0))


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


def test_characters_cannot_move_between_texts():
    first, second = RECORDS[:2]
    moved = [(first[0], first[1] + second[1][:1], *first[2:]), (second[0], second[1][1:], *second[2:])]
    assert extend_chain(START, moved) != extend_chain(START, RECORDS[:2])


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
    before = extend_chain(START, RECORDS[:1])
    entry = extend_chain(before._replace(number=7), [], [], ["recovered"])
    content = EntryContent((), 0, actions=["recovered"], follows=1)
    assert entry.number == 8
    assert check_entry(before, entry, content) is None
    assert check_entry(before, entry, content._replace(follows=None)) == "chain entries 2 to 7 are missing"
    assert check_entry(before, entry, content._replace(follows=2)) == "chain entries 2 to 7 are missing"
    assert check_entry(before._replace(hash=bytes(32)), entry, content).startswith(
        "operator actions after record 1"
    )


def test_each_node_has_its_own_chain():
    assert extend_chain(genesis_head("SBI"), RECORDS) != extend_chain(START, RECORDS)


def test_a_changed_record_changes_every_later_head():
    changed = [(*RECORDS[0][:2], 99, "INR"), *RECORDS[1:]]
    assert not {entry.hash for entry in chain()} & {entry.hash for entry in chain(changed)}


def test_the_hash_encoding_is_stable():
    bare = extend_chain(START, RECORDS[:2])
    assert bare.hash.hex() == "c19932aa93c12ff598da02c2a23530638b74279a1d856b5ec7e82d33257e410a"
    full = extend_chain(bare, RECORDS[2:], CHECKPOINTS[3], ACTIONS[5])
    assert full.hash.hex() == "45c447889f09cbf3a7507a62437f3ab94cde100826c3674253597069c754f3d0"
