"""An operator may resolve only what no record decides, and never against a record."""

import re
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from nodes.core.heuristic import (
    JUSTIFICATION_MAX,
    RESOLVE_HINT,
    AttemptState,
    InDoubtStatus,
    ResolutionError,
    check_resolution,
    in_doubt_status,
    is_valid_justification,
)
from nodes.core.models import Decision, Outcome, Reason, Transaction

PAYMENT = Transaction(bytes(16), "alice", "HDFC", "bob", "ICICI", 100, "INR", "")
COMMITTED = Decision(1, 3, PAYMENT, Outcome.COMMITTED, Reason.NONE, 5, 6)
DECLINED = replace(COMMITTED, outcome=Outcome.DECLINED, reason=Reason.INSUFFICIENT_FUNDS)

STATUSES = [
    ("committed in that epoch", {"recorded": COMMITTED}, 3, InDoubtStatus(True, False, "the gateway's decision: committed")),
    ("declined in that epoch", {"recorded": DECLINED}, 3, InDoubtStatus(False, False, "the gateway's decision: declined")),
    ("decided in another epoch", {"recorded": COMMITTED}, 2, InDoubtStatus(False, False, "aborted: epoch 2 ended without a decision on it")),
    ("in flight", {"is_in_flight": True}, 5, InDoubtStatus(None, True, "in flight")),
    ("an older attempt of what is in flight", {"is_in_flight": True}, 4, InDoubtStatus(False, False, "aborted: epoch 4 ended without a decision on it")),
    ("nothing on record", {}, 5, InDoubtStatus(False, False, "aborted: epoch 5 ended without a decision on it")),
    ("of a future epoch", {}, 9, InDoubtStatus(None, False, "the gateway has not reached epoch 9, so its database is stale", RESOLVE_HINT)),
    ("of a future epoch, its payment in flight", {"is_in_flight": True}, 9, InDoubtStatus(None, True, "in flight")),
    ("resolved as commit", {"resolved": True}, 9, InDoubtStatus(True, False, "resolved by an operator: commit")),
    ("resolved as abort", {"resolved": False}, 9, InDoubtStatus(False, False, "resolved by an operator: abort")),
    ("resolved, and its epoch was reached", {"resolved": True}, 4, InDoubtStatus(True, False, "resolved by an operator: commit")),
]  # fmt: skip


@pytest.mark.parametrize(
    ("known", "epoch", "status"), [case[1:] for case in STATUSES], ids=[case[0] for case in STATUSES]
)
def test_the_status_of_an_in_doubt_transaction_explains_itself(known, epoch, status):
    known = {"recorded": None, "resolved": None, "is_in_flight": False} | known
    assert (
        in_doubt_status(
            epoch, known["recorded"], known["resolved"], is_in_flight=known["is_in_flight"], gateway_epoch=5
        )
        == status
    )


UNKNOWN = InDoubtStatus(None, False, "the gateway has not reached epoch 9")
BOTH = {"HDFC": AttemptState.PREPARED, "ICICI": AttemptState.PREPARED}
RESOLUTIONS = [
    ("abort what nothing decides", False, UNKNOWN, BOTH, ""),
    ("commit what both have prepared", True, UNKNOWN, BOTH, ""),
    ("commit what the other has posted", True, UNKNOWN, BOTH | {"ICICI": AttemptState.COMMITTED}, ""),
    ("abort what the other has posted", False, UNKNOWN, BOTH | {"ICICI": AttemptState.COMMITTED}, "the requested outcome contradicts the record: ICICI has committed the transaction"),
    ("commit what the other has aborted", True, UNKNOWN, BOTH | {"ICICI": AttemptState.ABORTED}, "the requested outcome contradicts the record: ICICI has aborted the transaction"),
    ("commit what the other has not prepared", True, UNKNOWN, BOTH | {"ICICI": None}, "the transaction cannot be committed, because ICICI has not voted yes"),
    ("abort what the other has not prepared", False, UNKNOWN, BOTH | {"ICICI": None}, ""),
    ("what is in flight", False, InDoubtStatus(None, True, "in flight"), BOTH, "the transaction is still in flight, so the gateway will decide it"),
    ("abort what is decided as commit", False, InDoubtStatus(True, False, "the gateway's decision: committed"), BOTH, "the requested outcome contradicts the record (the gateway's decision: committed)"),
    ("commit what is presumed aborted", True, InDoubtStatus(False, False, "aborted"), BOTH, "the requested outcome contradicts the record (aborted)"),
    ("commit what is decided so", True, InDoubtStatus(True, False, "decided"), BOTH, "there is nothing to resolve (decided); `cluster indoubt retry` makes the bank ask again"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("commit", "status", "banks", "error"),
    [case[1:] for case in RESOLUTIONS],
    ids=[case[0] for case in RESOLUTIONS],
)
def test_a_resolution_is_rejected_exactly_if_it_contradicts_a_record(commit, status, banks, error):
    with pytest.raises(ResolutionError, match=f"^{re.escape(error)}$") if error else nullcontext():
        check_resolution(commit, status, banks)


@pytest.mark.parametrize(
    ("why", "is_valid"),
    [("restored", True), ("x" * JUSTIFICATION_MAX, True), ("x" * (JUSTIFICATION_MAX + 1), False), ("", False)]
    + [(f"a{character}b", False) for character in "\n\r\x00\x1b\u2028"],
)
def test_a_justification_is_one_printable_line(why, is_valid):
    assert is_valid_justification(why) is is_valid
