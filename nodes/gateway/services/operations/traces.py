"""Collects what the gateway and the banks have recorded about a transaction, for ``TracePayment``."""

from collections.abc import Sequence

from google.protobuf.field_mask_pb2 import FieldMask

from interbank.group_ids import first_leg_id, is_leg_id, parse_group_id
from interbank.v1 import bank_pb2, payment_pb2
from interbank.v1 import operator_pb2 as pb
from nodes.core.coordinator import PendingAttempt
from nodes.core.kinds import GATEWAY_ONLY
from nodes.core.models import BY_OPERATOR, AttemptKey, Decision, Transaction
from nodes.core.roles import Role
from nodes.core.validation import parse_payment_id
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.cash.rescued import is_paid_in_cash
from nodes.gateway.services.operations.in_doubt import (
    OPERATOR_RETRY_AFTER_S,
)
from nodes.gateway.services.payments.lookup import Selector, find_legs, parse_id
from nodes.gateway.services.payments.payout_labels import label_payouts_in
from nodes.gateway.services.payments.views import (
    describe_payment,
    describe_request_states,
    find_merchant_names,
    find_person_names,
)
from nodes.rpc.context import current_caller
from nodes.rpc.errors import NotFound, Unavailable
from nodes.wire.codec import (
    reference_to_proto,
)

_CUSTOMER_FIELDS = FieldMask(
    paths=[
        "payment",
        "epoch",
        "kind",
        "reference",
        "payer_voted_at_us",
        "payee_voted_at_us",
        "initiator",
        "payment_request",
        "merchant_name",
        "person_name",
        "till_name",
    ]
)
_CUSTOMER_BANK_FIELDS = FieldMask(paths=["key", "state", "reason", "at_us", "held_at_us"])


_Record = Decision | PendingAttempt


async def trace_payment(engine: PaymentEngine, name: str) -> list[pb.PaymentTrace]:
    """Return the traces that the caller may see of the transactions with an ID. Raises `RpcError`."""
    principal = current_caller().principal
    viewer = principal.user if principal and principal.role == Role.CUSTOMER else BY_OPERATOR
    selectors = [each.scoped_to(viewer) for each in _parse_name(name)]
    if not (traces := await engine.query(lambda state: _find_traces(state, selectors, viewer))):
        if viewer == BY_OPERATOR:
            raise NotFound(f"no user has a payment {name}")
        if engine.coordinator.may_lack_records:  # A customer might conclude that it is safe to pay again.
            raise Unavailable("the gateway's records may be incomplete", retry_after_s=OPERATOR_RETRY_AFTER_S)
        raise NotFound(f"{viewer} has no payment {name}")
    responses, errors = await _ask_banks(engine, _with_legs(traces))
    # Read again: a transaction may have been decided while the banks were queried.
    names_people = viewer != BY_OPERATOR and current_caller().identity.is_console
    traces = await engine.query(lambda state: _find_traces(state, selectors, viewer, names_people=names_people))
    for trace in _with_legs(traces):
        for bank in sorted(_participants(trace)):
            records = responses.get(bank, {}).get(trace.payment.payment_id, ())
            if (own := [each for each in records if each.key.payer == trace.initiator]) or bank in errors:
                trace.banks.add(bank=bank, transactions=own, error=errors.get(bank, ""))
    return traces if viewer == BY_OPERATOR else list(map(_for_customer, traces))


def _parse_name(name: str) -> list[Selector]:
    if first_leg := parse_group_id(name):
        return [Selector("payment_id", name, *first_leg)]
    selector = parse_id("payment_id", name)
    # A bare payment ID can be the idempotency key of a group.
    return (
        [selector]
        if selector.initiator
        else [selector, selector._replace(payment_id=first_leg_id(selector.payment_id))]
    )


def _with_legs(traces: Sequence[pb.PaymentTrace]) -> list[pb.PaymentTrace]:
    return [each for trace in traces for each in (trace, *trace.legs)]


async def _ask_banks(
    engine: PaymentEngine, traces: Sequence[pb.PaymentTrace]
) -> tuple[dict[str, dict[str, Sequence[bank_pb2.BankTransaction]]], dict[str, str]]:
    """Return each bank's records by payment ID, and the errors of the banks that are unavailable."""
    asked = {(bank, trace.payment.payment_id) for trace in traces for bank in _participants(trace)}

    async def ask(connection: BankConnection) -> dict[str, Sequence[bank_pb2.BankTransaction]]:
        return {
            payment_id: (await connection.get_transactions(parse_payment_id(payment_id))).transactions
            for bank, payment_id in asked
            if bank == connection.name
        }

    banks = {bank for bank, _ in asked}
    return await fan_out([each for each in engine.banks.sorted_connections() if each.name in banks], ask)


async def _find_traces(
    state: GatewayState, selectors: Sequence[Selector], viewer: str, *, names_people: bool = False
) -> list[pb.PaymentTrace]:
    """Return the gateway's part of the trace of each selected transaction that is decided or in flight.

    ``viewer`` is `BY_OPERATOR`, or the customer to whose transactions the result is restricted.
    """
    found: list[_Record] = [it for each in selectors for it in await state.store.decisions_of(each.payment_id)]
    records = [
        record
        for record in [*found, *state.coordinator.in_flight.values()]
        if any(each.matches(record.transaction.key) for each in selectors) and _is_visible(record, viewer)
    ]
    traces = await _describe(state, records, viewer, names_people=names_people)
    for record, trace in zip(records, traces, strict=True):
        if is_leg_id(record.transaction.payment_id) and viewer in (BY_OPERATOR, trace.initiator):
            legs = await find_legs(state, record.transaction.key)
            trace.legs.extend(await _describe(state, legs, viewer, names_people=False))
    return traces


def _is_visible(record: _Record, viewer: str) -> bool:
    if viewer == BY_OPERATOR:
        return True
    return record.is_visible_to(viewer) if isinstance(record, Decision) else viewer == record.transaction.initiator


async def _describe(
    state: GatewayState, records: Sequence[_Record], viewer: str, *, names_people: bool
) -> list[pb.PaymentTrace]:
    resolutions = {each.attempt: f"{each.actor}: {each.reason}" for each in await state.store.resolutions()}
    requests, traces = await describe_request_states(state.store, records), []
    merchants = {} if viewer == BY_OPERATOR else await find_merchant_names(state.store, records, viewer)
    decisions = [record for record in records if isinstance(record, Decision)]
    people = await find_person_names(state.store, decisions, viewer) if names_people else {}
    for record in records:
        transaction = record.transaction
        epoch, message, window = state.coordinator.epoch, await describe_payment(state.store, record, viewer), 0
        if isinstance(record, Decision):
            epoch, window = record.epoch, state.windows.number_of(record.sequence)
        if viewer == BY_OPERATOR:
            message.ClearField("direction")  # The operator is not a party.
        else:
            await label_payouts_in([message], state)
        trace = pb.PaymentTrace(
            payment=message,
            initiator=transaction.initiator,
            actor=transaction.actor,
            is_cash=viewer == BY_OPERATOR and await is_paid_in_cash(state.store, record),
            epoch=epoch,
            resolution=resolutions.get(AttemptKey(*transaction.key, epoch), ""),
            kind=payment_pb2.TransactionKind.ValueType(transaction.kind),
            reference=reference_to_proto(transaction.reference) if transaction.reference else None,
            payer_voted_at_us=record.payer_voted_at_us,
            payee_voted_at_us=record.payee_voted_at_us,
            window=window,
            payment_request=requests.get(transaction.key),
            merchant_name=merchants.get(message.transaction_id, ""),
            person_name=people.get(message.transaction_id, ""),
            till_name=await _name_till(state, transaction, viewer),
        )
        traces.append(trace)
    return traces


async def _name_till(state: GatewayState, sale: Transaction, viewer: str) -> str:
    """Return the name of a sale's till, unless the viewer is neither its stall nor staff."""
    if not sale.till_id or viewer not in (sale.payee, BY_OPERATOR):
        return ""
    till = await state.store.registry.find_api_key(sale.payee, sale.till_id)
    return till.name if till else ""


def _for_customer(trace: pb.PaymentTrace) -> pb.PaymentTrace:
    """Copy what a customer may see of a trace, so that a new field is private until it is listed here."""
    shown = pb.PaymentTrace(resolution=trace.resolution and "by hand")
    _CUSTOMER_FIELDS.MergeMessage(trace, shown)
    for bank in trace.banks:
        copy = shown.banks.add(bank=bank.bank, error=bank.error and "it does not respond")
        for record in bank.transactions:
            _CUSTOMER_BANK_FIELDS.MergeMessage(record, copy.transactions.add())
    shown.legs.extend(map(_for_customer, trace.legs))
    return shown


def _participants(trace: pb.PaymentTrace) -> set[str]:
    """Return the banks that take part in a transaction. No other bank is asked about it, or believed."""
    accounts = (
        () if int(trace.kind) in GATEWAY_ONLY else (trace.payment.payer_account, trace.payment.payee_account)
    )
    return {account.rpartition("@")[2] for account in accounts}
