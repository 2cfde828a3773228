"""What an operator may settle by hand: only what no record settles, and never against a record."""

import pytest

from nodes.core.heuristic import (
    RESOLVE_HINT,
    WHY_MAX,
    InDoubtStatus,
    TransactionState,
    check_resolution,
    in_doubt_status,
    is_valid_justification,
)
from nodes.core.models import Decision, Outcome, Payment, Reason

PAYMENT = Payment(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
COMMITTED = Decision(1, 3, PAYMENT, Outcome.COMMITTED, Reason.NONE, 5, 6)
DECLINED = COMMITTED._replace(outcome=Outcome.DECLINED, reason=Reason.INSUFFICIENT_FUNDS)

JUDGMENTS = [
    ("committed in that epoch", {"recorded": COMMITTED}, 3, InDoubtStatus(True, False, "the gateway's decision: committed")),
    ("declined in that epoch", {"recorded": DECLINED}, 3, InDoubtStatus(False, False, "the gateway's decision: declined")),
    ("decided in another epoch", {"recorded": COMMITTED}, 2, InDoubtStatus(False, False, "aborted: epoch 2 ended without a decision on it")),
    ("under way", {"is_open": True}, 5, InDoubtStatus(None, True, "in flight")),
    ("an older try of what is under way", {"is_open": True}, 4, InDoubtStatus(False, False, "aborted: epoch 4 ended without a decision on it")),
    ("nothing on record", {}, 5, InDoubtStatus(False, False, "aborted: epoch 5 ended without a decision on it")),
    ("of an epoch to come", {}, 9, InDoubtStatus(None, False, f"epoch 9 has not begun at the gateway, whose records are older; {RESOLVE_HINT}")),
    ("of an epoch to come, its payment under way", {"is_open": True}, 9, InDoubtStatus(None, True, "in flight")),
    ("resolved as commit", {"resolved": True}, 9, InDoubtStatus(True, False, "resolved by an operator: commit")),
    ("resolved as abort", {"resolved": False}, 9, InDoubtStatus(False, False, "resolved by an operator: abort")),
    ("resolved, and its epoch has come", {"resolved": True}, 4, InDoubtStatus(True, False, "resolved by an operator: commit")),
]  # fmt: skip


@pytest.mark.parametrize(
    ("known", "epoch", "judgment"), [case[1:] for case in JUDGMENTS], ids=[case[0] for case in JUDGMENTS]
)
def test_the_gateways_judgment_and_its_reason(known, epoch, judgment):
    known = {"recorded": None, "resolved": None, "is_open": False} | known
    assert (
        in_doubt_status(epoch, known["recorded"], known["resolved"], is_open=known["is_open"], gateway_epoch=5)
        == judgment
    )


UNKNOWN = InDoubtStatus(None, False, "epoch 9 has not begun at the gateway: its records are older")
BOTH = {"HDFC": TransactionState.PREPARED, "ICICI": TransactionState.PREPARED}
OBJECTIONS = [
    ("abort what nothing settles", False, UNKNOWN, BOTH, ""),
    ("commit what both have promised", True, UNKNOWN, BOTH, ""),
    ("commit what the other has posted", True, UNKNOWN, BOTH | {"ICICI": TransactionState.COMMITTED}, ""),
    ("abort what the other has posted", False, UNKNOWN, BOTH | {"ICICI": TransactionState.COMMITTED}, "that contradicts the record: ICICI has committed it"),
    ("commit what the other has aborted", True, UNKNOWN, BOTH | {"ICICI": TransactionState.ABORTED}, "that contradicts the record: ICICI has aborted it"),
    ("commit what the other has not promised", True, UNKNOWN, BOTH | {"ICICI": None}, "ICICI has not voted yes: it cannot be committed there"),
    ("abort what the other has not promised", False, UNKNOWN, BOTH | {"ICICI": None}, ""),
    ("what is under way", False, InDoubtStatus(None, True, "in flight"), BOTH, "it is in flight: the gateway will decide it by itself"),
    ("abort what is decided as commit", False, InDoubtStatus(True, False, "the gateway's decision: committed"), BOTH, "that contradicts the record (the gateway's decision: committed)"),
    ("commit what is presumed aborted", True, InDoubtStatus(False, False, "aborted"), BOTH, "that contradicts the record (aborted)"),
    ("commit what is decided so", True, InDoubtStatus(True, False, "decided"), BOTH, "there is nothing to resolve (decided); `cluster indoubt retry` makes the bank ask again"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("commit", "judgment", "banks", "objection"),
    [case[1:] for case in OBJECTIONS],
    ids=[case[0] for case in OBJECTIONS],
)
def test_a_resolution_against_the_evidence_is_refused(commit, judgment, banks, objection):
    assert check_resolution(commit, judgment, banks) == objection


@pytest.mark.parametrize(
    ("why", "is_one"),
    [("restored", True), ("x" * WHY_MAX, True), ("x" * (WHY_MAX + 1), False), ("", False)]
    + [(f"a{character}b", False) for character in "\n\r\x00\x1b\u2028"],
)
def test_a_reason_is_one_printable_line(why, is_one):
    assert is_valid_justification(why) is is_one
