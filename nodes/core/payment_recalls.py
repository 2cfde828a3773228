"""A *payment recall*, in which the payer's bank asks the payee's bank to return a payment.

    OPEN      -> ACCEPTED | REFUSED     the payee's bank answers
    OPEN      -> EXPIRED                nobody has answered within `ANSWER_DAYS`
    ACCEPTED  -> RETURNED               the reversal commits
    ACCEPTED  -> OPEN                   the reversal is declined, and the acceptance needed no operator
    ACCEPTED  -> REJECTED               an operator does not confirm the acceptance
    OPEN | ACCEPTED -> REFUNDED         other refunds or reversals have returned the whole payment

A recall moves no money by itself. Only the decisions say whether its reversal has committed, so the stored state
may lag behind them, for example after a crash. Pass every stored recall through `conclude` before you use it.

This is unrelated to `nodes.core.closed_loop.recalls`, which is about a real bank's reversal in a statement.

Source: the recall procedure of the SEPA Credit Transfer rulebook.
"""

import re
from calendar import monthrange
from datetime import UTC, datetime
from enum import IntEnum
from hashlib import sha256

from msgspec.structs import replace

from nodes.core.models import Decision, Record

AGE_MAX_MONTHS = 13
ANSWER_DAYS = 15
ANSWER_US = ANSWER_DAYS * 86_400 * 10**6
OPEN_PER_BANK_MAX = 1000
"""How many of the recalls that one bank has requested may be waiting."""
PER_PAYMENT_MAX = 10

_ID = re.compile("rcl_[0-9a-f]{20}")


class RecallReason(IntEnum):
    """Why a payment is recalled. The values match interbank.v1.PaymentRecallReason."""

    DUPLICATE = 1
    WRONG_PAYEE = 2
    WRONG_AMOUNT = 3
    FRAUD = 4


class RecallState(IntEnum):
    """What has become of a recall. The values match interbank.v1.PaymentRecallState."""

    OPEN = 1
    ACCEPTED = 2
    RETURNED = 3
    REFUSED = 4
    REJECTED = 5
    EXPIRED = 6
    REFUNDED = 7


WAITING = frozenset({RecallState.OPEN, RecallState.ACCEPTED})


class PaymentRecall(Record, frozen=True):
    """One recall of the payment ``transaction_id``, from which the accounts and ``paid_minor`` are copied."""

    id: str
    transaction_id: str
    payer: str
    payer_bank: str
    payee: str
    payee_bank: str
    paid_minor: int
    currency: str
    reason: RecallReason
    note: str
    requested_at_us: int
    request_key: str = ""
    """The idempotency key of the request, if it had one."""
    state: RecallState = RecallState.OPEN
    answered_at_us: int = 0
    answered_after: int = 0
    """The newest sequence number at the last acceptance. An earlier decline concerns an earlier acceptance."""
    accepted_minor: int = 0
    """The accepted part of the payment, or 0 for everything that has not been refunded."""
    needs_operator: bool = False
    refusal: str = ""
    """Why the payee's bank has refused the recall, or why an operator has rejected its acceptance."""
    operator: str = ""
    """Who has confirmed or rejected the acceptance."""
    operator_at_us: int = 0
    requested_minor: int = 0
    """The part of the payment that the payer's bank asks for, or 0 for everything that has not been refunded."""

    @property
    def expires_at_us(self) -> int:
        """When the recall expires unless it has been answered."""
        return self.requested_at_us + ANSWER_US

    @property
    def lacks_acceptance(self) -> bool:
        """Whether the money has returned, but a recovery has lost the acceptance, which its bank will repeat."""
        return self.state is RecallState.RETURNED and not self.answered_at_us


def recall_id_of(transaction_id: str, number: int) -> str:
    """Return one of the `PER_PAYMENT_MAX` IDs that the recalls of a payment can have.

    The payment IDs of the reversal are derived from this ID. If a recovery loses a recall but rescues its
    reversal, trying all numbers therefore finds that reversal. A count of the stored recalls would not.
    """
    return "rcl_" + sha256(f"{transaction_id} {number}".encode()).hexdigest()[:20]


def is_recall_id(text: str) -> bool:
    """Return whether ``text`` has the form of a recall's ID."""
    return _ID.fullmatch(text) is not None


def recallable_until_us(paid_at_us: int) -> int:
    """Return the time `AGE_MAX_MONTHS` calendar months after a payment, in UTC."""
    paid = datetime.fromtimestamp(paid_at_us // 10**6, UTC)
    year, months = divmod(paid.year * 12 + paid.month - 1 + AGE_MAX_MONTHS, 12)
    _, last_day = monthrange(year, months + 1)
    return int(paid.replace(year, months + 1, min(paid.day, last_day)).timestamp()) * 10**6


def conclude(
    recall: PaymentRecall, reversal: Decision | None, refundable_minor: int, now_us: int
) -> PaymentRecall:
    """Return a stored recall in the state that follows from the decisions and the time.

    ``reversal`` is the recall's committed reversal, or else the last decline since its acceptance.
    """
    if reversal and reversal.is_committed:
        return replace(recall, state=RecallState.RETURNED, refusal="")
    if recall.state not in WAITING:
        return recall
    if not refundable_minor:
        return replace(recall, state=RecallState.REFUNDED)
    if reversal and not recall.needs_operator:
        recall = without_answer(recall)
    if recall.state is RecallState.OPEN and now_us >= recall.expires_at_us:
        return replace(recall, state=RecallState.EXPIRED)
    return recall


def without_answer(recall: PaymentRecall) -> PaymentRecall:
    """Return a recall as it was before the payee's bank answered."""
    recall = replace(recall, answered_at_us=0, accepted_minor=0, needs_operator=False, refusal="")
    return replace(recall, state=RecallState.OPEN, operator="", operator_at_us=0)


def take_back(recall: PaymentRecall, at_us: int) -> PaymentRecall:
    """Undo an acceptance or a confirmation after ``at_us``, and whatever `conclude` has found.

    A later refusal or rejection stays, like everything else that withdraws a right to be paid.
    """
    if recall.state in (RecallState.REFUSED, RecallState.REJECTED):
        return recall
    if not 0 < recall.answered_at_us <= at_us:
        return replace(without_answer(recall), answered_after=0)
    if recall.operator_at_us > at_us:
        recall = replace(recall, operator="", operator_at_us=0)
    return replace(recall, state=RecallState.ACCEPTED)
