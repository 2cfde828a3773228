"""Checks a hand-in against its drawer, and against what has already been recorded of it.

A hand-in has no record apart from its transactions, each of which it may lack: first the deposit or the withdrawal
of the counted cash, and then the write-off of a difference. Their IDs are derived from the account's previous
hand-in, so two requests for the same cash share them, and each commits at most once. A hand-in that is interrupted
between the two is thus a valid hand-in, whose difference is still in the drawer.
"""

from functools import partial
from typing import NamedTuple

from interbank.money import PAYMENT_MAX, format_money
from interbank.names import format_transaction_id
from interbank.v1 import cash_pb2 as pb
from nodes.core.funding.batches import Row, account_of
from nodes.core.kinds import FUNDING
from nodes.core.models import Decision, Kind
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_reason
from nodes.gateway.services.cash.drawers import START_AGAIN, find_drawer, parse_account, signed_minor
from nodes.gateway.services.payments.attempts import Series, load_series, prefix_of
from nodes.gateway.services.proposals.action import current_approval
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, Unavailable


class Part(NamedTuple):
    """One transaction of a hand-in. ``change_minor`` is what it adds to the float, or 0 if it is left out."""

    series: Series
    change_minor: int
    row: Row

    @property
    def kind(self) -> Kind:
        """Whether it is a deposit or a withdrawal."""
        return Kind.DEPOSIT if self.change_minor > 0 else Kind.WITHDRAWAL

    @property
    def commit(self) -> Decision | None:
        """The transaction that has committed under the part's IDs, if there is one."""
        outcome = self.series.outcome()
        return outcome if outcome and outcome.is_committed else None

    @property
    def is_left(self) -> bool:
        """Whether it has yet to commit."""
        return bool(self.change_minor) and not self.commit


class HandIn(NamedTuple):
    """The parts of a hand-in, in the order in which they are recorded."""

    cash: Part
    write_off: Part

    @property
    def is_complete(self) -> bool:
        """Whether a request for it has nothing left to do."""
        return not any(part.is_left for part in self)


async def load_hand_in(engine: PaymentEngine, request: pb.HandInCashRequest) -> HandIn:
    """Return a request's hand-in as far as it is recorded. Raises `RpcError` if it is invalid or overtaken."""
    for field in "amount_minor", "write_off_minor":
        check_field(field, abs(getattr(request, field)) <= PAYMENT_MAX, "must be an amount")
    is_something = bool(request.amount_minor or request.write_off_minor)
    check_field("amount_minor", is_something, "must be an amount other than 0, unless a difference is written off")
    account, reason = "@".join(parse_account(request.account)), parse_reason(request.reason)
    row_id = f"hand in {account} after {request.previous_id}"
    counted = Row(account, abs(request.amount_minor), reason, is_cash=True)
    difference = Row(account, abs(request.write_off_minor), reason)
    hand_in = HandIn(
        Part(Series.of_row_id(row_id), request.amount_minor, counted),
        Part(Series.of_write_off(row_id), request.write_off_minor, difference),
    )
    await engine.query(partial(_load_parts, hand_in))
    require_same_amounts(hand_in)
    return hand_in


async def _load_parts(hand_in: HandIn, state: GatewayState) -> None:
    for part in hand_in:
        await load_series(state.store, [part.series])


def require_same_amounts(hand_in: HandIn) -> None:
    """Raise `FailedPrecondition` if another request has recorded a part of the hand-in with another amount."""
    for part in hand_in:
        if part.commit and signed_minor(part.commit.transaction) != part.change_minor:
            raise _overtaken()


async def check_hand_in(engine: PaymentEngine, request: pb.HandInCashRequest, hand_in: HandIn) -> pb.Drawer:
    """Return the drawer of a hand-in that is not complete. Raises `RpcError` if the rest is refused."""
    await engine.query(partial(_refuse_undecided_rival, hand_in))
    drawer, cash = await find_drawer(engine, request.account), hand_in.cash.commit
    expected_id = format_transaction_id(*cash.transaction.key) if cash else request.previous_id
    if drawer.last_hand_in.transaction_id != expected_id:
        raise _overtaken()
    if not drawer.float_minor:
        raise FailedPrecondition(f"{drawer.account} has no float: deposit the float first")
    if request.write_off_minor:
        _check_difference(drawer, hand_in)
    return drawer


async def _refuse_undecided_rival(hand_in: HandIn, state: GatewayState) -> None:
    """Refuse while another hand-in is in flight, whose caller has given up. The drawer does not show it yet."""
    own = {(part.series.prefix, part.change_minor) for part in hand_in}
    for attempt in state.coordinator.in_flight.values():
        order = attempt.transaction
        is_same_drawer = order.kind in FUNDING and account_of(order) == hand_in.cash.row.account
        if is_same_drawer and (prefix_of(order.payment_id), signed_minor(order)) not in own:
            raise Unavailable("the drawer's last hand-in is still being recorded", retry_after_s=RETRY_AFTER_S)


def _check_difference(drawer: pb.Drawer, hand_in: HandIn) -> None:
    """Refuse a write-off that is not the difference between the drawer and the count.

    While a hand-in waits for its approver or for its second part, top-ups may add to the drawer, and stay in it.
    If the drawer has shrunk instead, a reversal may have explained the difference.
    """
    later_minor = drawer.cash_minor - sum(part.change_minor for part in hand_in if part.is_left)
    has_waited = current_approval.get() or hand_in.cash.commit
    if later_minor < 0 or (later_minor and not has_waited):
        raise FailedPrecondition(
            f"the drawer now shows {format_money(drawer.cash_minor, drawer.currency)}, so the difference is no"
            f" longer the one that was to be written off: {START_AGAIN}"
        )


def _overtaken() -> FailedPrecondition:
    return FailedPrecondition(
        f"another hand-in has been recorded for this drawer, and may be for the same cash: {START_AGAIN}"
    )
