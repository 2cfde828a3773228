"""The operator's actions on drawers, floats and rescued cash (`nodes.gateway.services.proposals.action`)."""

from contextlib import suppress
from functools import partial
from operator import attrgetter

from interbank.money import format_money
from interbank.names import format_transaction_id
from interbank.v1 import cash_pb2 as pb
from interbank.v1 import proposal_pb2
from nodes.core.models import Transaction
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.cash import drawers, hand_ins, rescued
from nodes.gateway.services.payments.operator_orders import fold_account, judge_order, name_account
from nodes.gateway.services.proposals.action import DONE, Action, Description, Detail, Outcome, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.presentation.declines import explain_decline
from nodes.rpc.errors import NotFound


async def _describe_hand_in(request: pb.HandInCashRequest, scope: Scope) -> Description:
    hand_in = await hand_ins.load_hand_in(scope.engine, request)
    drawer = await hand_ins.check_hand_in(scope.engine, request, hand_in)
    money = partial(format_money, currency=drawer.currency)
    amount, label = money(abs(request.amount_minor)), "Counted"
    if not hand_in.cash.is_left:
        title = f"Record a difference in the drawer of {drawer.name}"
        effect = f"The {amount} has already been recorded." if request.amount_minor else "No cash is handed in."
    elif request.amount_minor > 0:
        title = f"Record that {drawer.name} has handed in {amount}"
        effect = f"{amount} is deposited into the float, and counts as cash in the office."
    else:
        title, label = f"Record that the office has given {amount} to {drawer.name}", "Given to the cashier"
        effect = f"{amount} is withdrawn from the float, and no longer counts as cash in the office."
    left_minor = drawer.cash_minor - (request.amount_minor if hand_in.cash.is_left else 0)
    warning = ""
    if request.write_off_minor:
        difference = money(abs(request.write_off_minor))
        title += f", and write off {difference}"
        if request.write_off_minor > 0:
            warning = f"{difference} is missing. It is written off as your loss, and deposited into the float."
        else:
            warning = f"{difference} is over. It is written off as your gain, and withdrawn from the float."
    elif left_minor:
        warning = f"The amount differs from the drawer, which will still show {money(left_minor)}."
    details = [
        ("Cashier", drawer.name),
        ("Account", drawer.account),
        ("Cash in the drawer", money(drawer.cash_minor)),
        (label, amount),
        ("Difference", money(-(request.write_off_minor or left_minor)) if warning else "None"),
        ("Effect", f"{effect} Later top-ups stay in the drawer."),
        ("Reason", hand_in.cash.row.reason),
    ]
    return Description(title, details + warn(warning))


async def _read_hand_in_premises(request: pb.HandInCashRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Return the size of the float, because correcting that size may explain the difference."""
    if not request.write_off_minor:
        return {}
    return {"the size of the float": (await drawers.find_drawer(engine, request.account)).float_minor}


async def _is_handed_in(request: pb.HandInCashRequest, scope: Scope) -> bool:
    return (await hand_ins.load_hand_in(scope.engine, request)).is_complete


def _judge_hand_in(response: pb.HandInCashResponse) -> Outcome:
    if reason := response.payment.reason:
        return proposal_pb2.PROPOSAL_STATE_REFUSED, f"the transaction was declined ({explain_decline(reason)})"
    if reason := response.write_off.reason:
        state = DONE[0] if response.HasField("payment") else proposal_pb2.PROPOSAL_STATE_REFUSED
        return state, f"the write-off was declined ({explain_decline(reason)}), so the difference is in the drawer"
    return DONE


HAND_IN_CASH = Action(
    pb.HandInCashRequest,
    # A hand-in cancels the account's waiting deposits too, because they may be for the same cash.
    subject=lambda request: name_account(request.account),
    describe=_describe_hand_in,
    subject_ids=lambda request: [fold_account(request.account)],
    premises=_read_hand_in_premises,
    effect=attrgetter("previous_id"),
    is_repeat=_is_handed_in,
    judge=_judge_hand_in,
)


async def is_size_stored(order: Transaction, state: GatewayState) -> bool:
    """Return whether the size that goes with a resizing's transaction has ever been stored."""
    return bool(await state.store.registry.find_key_uses(order.payment_id.hex()))


async def _is_resized(request: pb.ResizeFloatRequest, scope: Scope) -> bool:
    return await scope.engine.query(
        partial(is_size_stored, drawers.parse_resizing(request, scope.access.currency))
    )


async def _describe_resizing(request: pb.ResizeFloatRequest, scope: Scope) -> Description:
    order = drawers.parse_resizing(request, scope.access.currency)
    drawer = await drawers.check_resizing(scope.engine, request)
    money = partial(format_money, currency=drawer.currency)
    verb, moved = ("Raise", "deposited") if request.float_minor > drawer.float_minor else ("Lower", "withdrawn")
    fields = proposal_pb2.Proposal(transaction_id=format_transaction_id(*order.key))
    details = [
        ("Cashier", drawer.name),
        ("Account", drawer.account),
        ("Float", f"{money(request.float_minor)} (before: {money(drawer.float_minor)})"),
        (
            "Effect",
            f"{money(order.amount_minor)} is {moved}. The cash in the drawer stays as it is.",
        ),
        ("Transaction", fields.transaction_id),
        ("Reason", order.memo),
    ]
    return Description(f"{verb} the float of {drawer.name} to {money(request.float_minor)}", details, None, fields)


RESIZE_FLOAT = Action(
    pb.ResizeFloatRequest,
    subject=lambda request: f"the float of {fold_account(request.account)}",
    describe=_describe_resizing,
    subject_ids=lambda request: [fold_account(request.account)],
    effect=attrgetter("previous_minor", "float_minor"),
    is_repeat=_is_resized,
    judge=judge_order,
)


async def _load_marked(request: pb.MarkCashRequest, engine: PaymentEngine) -> list[pb.RescuedTransaction]:
    return await rescued.describe(engine, await rescued.load_chosen(engine, request))


async def _describe_marks(request: pb.MarkCashRequest, scope: Scope) -> Description:
    transactions, details, change_minor = await _load_marked(request, scope.engine), list[Detail](), 0
    money = partial(format_money, currency=scope.access.currency)
    for it in transactions:
        time = it.recorded_at.ToDatetime(scope.engine.coordinator.time_zone)
        text = f"{money(abs(it.amount_minor))}, {it.account}, {time:%Y-%m-%d %H:%M}, {it.transaction_id}"
        details.append(("Deposit" if it.amount_minor > 0 else "Withdrawal", text))
        change_minor += it.amount_minor * (request.is_cash - it.is_cash)
    effect = f"No money moves. The cash that the office should hold changes by {money(change_minor)}."
    subject = "a rescued transaction" if len(transactions) == 1 else f"{len(transactions)} rescued transactions"
    title = f"Mark {subject} as {'paid' if request.is_cash else 'not paid'} in cash"
    return Description(title, [*details, ("Effect", effect), ("Reason", request.reason)])


async def _is_marked(request: pb.MarkCashRequest, scope: Scope) -> bool:
    with suppress(NotFound):  # The description or the RPC refuses it, after the passkey.
        return all(it.is_cash == request.is_cash for it in await _load_marked(request, scope.engine))
    return False


MARK_CASH = Action(
    pb.MarkCashRequest,
    subject=lambda _: "the rescued transactions",
    describe=_describe_marks,
    restate=_describe_marks,
    subject_ids=lambda request: request.transaction_ids,
    effect=lambda request: (frozenset(request.transaction_ids), request.is_cash),
    outdates_proposals=lambda _: False,
    is_repeat=_is_marked,
)
