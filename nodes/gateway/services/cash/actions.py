"""The operator's actions on a cashier's drawer and float (`nodes.gateway.services.proposals.action`)."""

from functools import partial
from operator import attrgetter

from interbank.money import format_money
from interbank.names import format_transaction_id, split_account
from interbank.v1 import cash_pb2 as pb
from interbank.v1 import proposal_pb2
from nodes.core.models import Transaction
from nodes.gateway.batch import GatewayState
from nodes.gateway.services.cash import drawers
from nodes.gateway.services.payments.operator_orders import judge_order, name_account
from nodes.gateway.services.proposals.action import Action, Description, Scope, warn


async def _describe_hand_in(request: pb.HandInCashRequest, scope: Scope) -> Description:
    _, row = drawers.parse_hand_in(request)
    drawer = await drawers.check_hand_in(scope.engine, request)
    money = partial(format_money, currency=drawer.currency)
    amount, left_minor = money(row.amount_minor), drawer.cash_minor - request.amount_minor
    if request.amount_minor > 0:
        title, label = f"Record that {drawer.name} has handed in {amount}", "Counted"
        effect = f"{amount} is deposited into the float, and counts as cash in the office."
    else:
        title, label = f"Record that the office has given {amount} to {drawer.name}", "Given to the cashier"
        effect = f"{amount} is withdrawn from the float, and no longer counts as cash in the office."
    details = [
        ("Cashier", drawer.name),
        ("Account", drawer.account),
        ("Cash in the drawer", money(drawer.cash_minor)),
        (label, amount),
        ("Difference", money(-left_minor) if left_minor else "None"),
        ("Effect", f"{effect} Later top-ups stay in the drawer."),
        ("Reason", row.reason),
    ]
    warning = f"The amount differs from the drawer, which will still show {money(left_minor)}."
    return Description(title, details + warn(warning if left_minor else ""))


HAND_IN_CASH = Action(
    pb.HandInCashRequest,
    # A hand-in cancels the account's waiting deposits too, because they may be for the same cash.
    subject=lambda request: name_account(request.account),
    describe=_describe_hand_in,
    effect=attrgetter("previous_id"),
    is_repeat=lambda request, scope: drawers.is_handed_in(scope.engine, request),
    judge=judge_order,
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
    subject=lambda request: f"the float of {'@'.join(split_account(request.account) or ())}",
    describe=_describe_resizing,
    effect=attrgetter("previous_minor", "float_minor"),
    is_repeat=_is_resized,
    judge=judge_order,
)
