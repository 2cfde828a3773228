"""Builds everything that a till may see of its stall."""

from collections.abc import Mapping, Sequence

from google.protobuf.field_mask_pb2 import FieldMask
from msgspec.structs import replace

from interbank.v1 import feed_pb2 as pb
from interbank.v1.checkout_pb2 import PAYMENT_REQUEST_STATUS_OPEN
from interbank.v1.payment_pb2 import ListPaymentsRequest
from nodes.core.kinds import REFUNDABLE, STATUS_CHANGES
from nodes.core.models import Decision, IdempotencyKey, Kind, Reason
from nodes.core.roles import Scope
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.tills import conceal_payer, require_own_key, require_stall_name, sale_id
from nodes.gateway.services.payments.codec import payment_id_from_request
from nodes.gateway.services.payments.history import read_page, searching
from nodes.gateway.services.payments.views import (
    describe_payments,
    describe_requests,
    find_endings,
    find_merchant_names,
    find_person_names,
)
from nodes.gateway.services.tills.takings import DailySales
from nodes.rpc.context import Principal, current_caller
from nodes.storage.interface import GatewayStore
from nodes.storage.search import terms
from nodes.storage.search.reader import search
from nodes.wire.codec import timestamp_to_proto

_YEAR_9000_US = 221_845_392_000_000_000
"""Keeps any requested time within the range of a timestamp."""
_VISIBLE = FieldMask(
    paths=[
        *("transaction_id", "kind", "outcome", "direction", "created_at", "decided_at"),
        *("payer_account", "payee_account", "amount_minor", "refunded_minor", "currency"),
    ]
)


async def read_till(
    engine: PaymentEngine,
    sales: DailySales,
    declined: Mapping[IdempotencyKey, Decision],
    base_url: str,
    till: Principal,
    request: pb.WatchTillRequest,
) -> pb.WatchTillResponse:
    """Return a till's view, as described in feed.proto, without ``unavailable_banks``. Raises `RpcError`.

    ``declined`` has the last declined approval of each payment request that somebody has tried in vain to pay.
    """
    view, owner, caller = pb.WatchTillResponse(), till.user, current_caller()

    async def add_stall(state: GatewayState) -> int:
        user = (await state.store.registry.load_users([owner]))[owner]
        is_owner = request.sale_only and not till.api_key_id
        key = None if is_owner else require_own_key(user, till, Scope.TILL)
        view.name, view.merchant_name = key.name if key else "", require_stall_name(user)
        view.banks.extend(each.bank for each in user.accounts if each.bank not in state.coordinator.retired)
        decline = None
        if request.request_id:
            request_id = payment_id_from_request(request.request_id, "request_id")
            sale = sale_id(key.id, request_id) if key else request_id, owner
            created = (await state.store.load_decisions([sale])).get(sale)
            if created and created.transaction.kind is Kind.REQUEST:
                [described] = await describe_requests(state.store, [created], base_url)
                view.sale.CopyFrom(conceal_payer(caller, described))
                decline = declined.get(sale) if described.status == PAYMENT_REQUEST_STATUS_OPEN else None
                view.is_sale_declined = decline is not None
                if request.sale_only and view.sale.payment_transaction_id:
                    paid = (await find_endings(state.store, [sale])).values()
                    view.payer_names.update(await find_merchant_names(state.store, paid, owner))
                    view.payer_names.update(await find_person_names(state.store, paid, owner))
        view.blocked_banks.extend([bank for bank in view.banks if await _is_blocked(owner, bank, decline, state)])
        return key.created_at_us if key else 0

    async def choose(_: GatewayStore, read: Sequence[Decision]) -> list[Decision]:
        return [each for each in read if each.transaction.payee == owner != each.transaction.payer]

    async def add_payments(store: GatewayStore, found: Sequence[Decision]) -> None:
        names = await find_merchant_names(store, found, owner) | await find_person_names(store, found, owner)
        if caller.identity.is_console:
            view.payer_names.update(names)
        for decision, payment in zip(found, await describe_payments(store, found, owner), strict=True):
            _VISIBLE.MergeMessage(payment, shown := view.payments.add())
            if decision.transaction.till_id == till.api_key_id:
                view.own_transaction_ids.append(payment.transaction_id)
            if payment.transaction_id in names:
                shown.ClearField("payer_account")
            if decision.transaction.kind is Kind.PAYMENT and not decision.transaction.request_key:
                shown.memo = payment.memo  # Any other memo is the merchant's own text.

    paired_at_us = await engine.query(add_stall)
    if request.sale_only:
        return view
    query = terms.user_query(owner, terms.by_payee(owner), lambda it: it.is_committed and it.kind in REFUNDABLE)
    find = searching(replace(query, decided_from_us=paired_at_us))
    await read_page(engine, ListPaymentsRequest(), owner, find, choose, add_payments)
    asked_us = request.shift_started_at.seconds * 1_000_000 + request.shift_started_at.nanos // 1000
    start_us = max(paired_at_us, min(asked_us, _YEAR_9000_US))
    view.shift_started_at.CopyFrom(timestamp_to_proto(start_us))
    view.shift.CopyFrom(await sales.read_shift(owner, till.api_key_id, start_us))
    return view


async def _is_blocked(owner: str, bank: str, decline: Decision | None, state: GatewayState) -> bool:
    """Return whether a stall's account cannot receive money. No bank is asked, so that no till waits.

    A bank with its own ledger can also freeze an account itself, which only the sale's ``decline`` reveals.
    """
    query = terms.user_query(
        owner, terms.by_user(owner, bank), lambda it: it.is_committed and it.kind in STATUS_CHANGES
    )
    changes, _ = await search(state.store, query, range(state.last_sequence, 0, -1), 1)
    if changes and changes[0].transaction.kind is not Kind.UNFREEZE:
        return True
    if decline is None or decline.transaction.payee_bank != bank:
        return False
    is_newer = not changes or changes[0].sequence < decline.sequence
    return is_newer and decline.reason is Reason.PAYEE_CANNOT_RECEIVE
