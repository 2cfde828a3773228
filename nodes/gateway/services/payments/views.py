"""Builds the messages in which callers see transactions and payment requests, using their related records.

A follow-on, such as a refund, stores only the key of its original. It inherits the original's references, such as
the end-to-end ID, when it is read. The references are therefore also available for follow-ons that an earlier
release recorded, or that a recovery rebuilt from the banks' ledgers.
"""

from collections.abc import Iterable, Sequence

from interbank.names import format_transaction_id
from interbank.v1 import checkout_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.core.coordinator import PendingAttempt
from nodes.core.kinds import WITHOUT_POSTING
from nodes.core.models import Decision, IdempotencyKey, Kind
from nodes.core.users.display_names import shorten_name
from nodes.core.users.registry import User
from nodes.core.validation import format_payment_id
from nodes.gateway.services.payments.codec import payment_to_proto
from nodes.gateway.services.payments.request_codec import request_to_proto
from nodes.storage.interface import GatewayStore
from nodes.storage.origins import load_origins

_REFUND_IDS_MAX = 1000
_STATE_AFTER = {
    Kind.CAPTURE: pb.AUTHORIZATION_STATE_CAPTURED,
    Kind.VOID: pb.AUTHORIZATION_STATE_VOIDED,
    Kind.EXPIRY: pb.AUTHORIZATION_STATE_EXPIRED,
}
_PAYMENT_STATE_AFTER = {
    Kind.CAPTURE: checkout_pb2.PAYMENT_STATE_CAPTURED,
    Kind.VOID: checkout_pb2.PAYMENT_STATE_VOIDED,
    Kind.EXPIRY: checkout_pb2.PAYMENT_STATE_EXPIRED,
}


async def find_endings(
    store: GatewayStore, references: Sequence[IdempotencyKey]
) -> dict[IdempotencyKey, Decision]:
    """Return the decision that ended each request, authorization or mandate. Those still open are omitted."""
    endings = {}
    for reference in await store.load_follow_ons(references):
        found = await store.read_follow_ons(reference, 2)
        # A recovery can find the payment of a request that had seemed unpaid. The payment counts.
        endings[reference] = next((ending for ending in found if ending.transaction.request_key), found[0])
    return endings


async def encode_payments(
    store: GatewayStore, records: Sequence[Decision | PendingAttempt], user: str
) -> list[pb.Payment]:
    """Encode transactions as ``user`` sees them, without the fields that change over time."""
    origins = await load_origins(store, [record.transaction for record in records])
    return [payment_to_proto(record, user, origins.get(record.transaction.key)) for record in records]


async def describe_payments(store: GatewayStore, decisions: Sequence[Decision], user: str) -> list[pb.Payment]:
    """Like `encode_payments`, but also set the refunded amounts and the states of authorizations."""
    follow_ons = await store.load_follow_ons([decision.transaction.key for decision in decisions])
    messages = await encode_payments(store, decisions, user)
    for decision, message in zip(decisions, messages, strict=True):
        if decision.is_committed and decision.transaction.kind is Kind.AUTHORIZATION:
            message.authorization_state = pb.AUTHORIZATION_STATE_AUTHORIZED
        if found := follow_ons.get(decision.transaction.key):
            message.authorization_state = _STATE_AFTER.get(found.kind, pb.AUTHORIZATION_STATE_UNSPECIFIED)
            message.captured_minor = found.amount_minor if found.kind is Kind.CAPTURE else 0
            message.refunded_minor = found.amount_minor if found.kind is Kind.REFUND else 0
    return messages


async def describe_payment(store: GatewayStore, record: Decision | PendingAttempt, user: str) -> pb.Payment:
    """Like `describe_payments` for one transaction, which may be in flight. Also list its follow-ons' IDs."""
    if not isinstance(record, Decision):
        return (await encode_payments(store, [record], user))[0]
    [message] = await describe_payments(store, [record], user)
    if record.transaction.kind in WITHOUT_POSTING:
        return message
    for follow_on in await store.read_follow_ons(record.transaction.key, _REFUND_IDS_MAX):
        if follow_on.transaction.kind is Kind.REFUND:
            message.refund_transaction_ids.append(format_transaction_id(*follow_on.transaction.key))
            message.refund_ids.append(format_payment_id(follow_on.transaction.payment_id))
        else:
            ending = await describe_payment(store, follow_on, user)
            message.ended_by_transaction_id, message.ended_by_id = ending.transaction_id, ending.payment_id
            message.refunded_minor = ending.refunded_minor
            message.refund_transaction_ids.extend(ending.refund_transaction_ids)
            message.refund_ids.extend(ending.refund_ids)
    return message


async def find_merchant_names(
    store: GatewayStore, records: Iterable[Decision | PendingAttempt], user: str
) -> dict[str, str]:
    """Map each transaction ID to the registered name of ``user``'s counterparty, if that is a merchant.

    The outcome does not matter, because a payee lookup reveals a merchant's name without any limit.
    """
    parties = await _load_counterparties(store, records, user)
    return {transaction_id: party.merchant.name for transaction_id, party in parties.items() if party.merchant}


async def find_person_names(store: GatewayStore, decisions: Iterable[Decision], user: str) -> dict[str, str]:
    """Map each transaction ID to the shortened display name of ``user``'s counterparty, if that is a person.

    Only a transaction that the person sees in their own history reveals the name, because the rate limit of payee
    lookups does not apply here.
    """
    posted = [it for it in decisions if it.is_committed and it.transaction.kind not in WITHOUT_POSTING]
    parties = await _load_counterparties(store, posted, user)
    names = await store.registry.load_display_names({it.name for it in parties.values() if not it.merchant})
    return {key: shorten_name(names[party.name]) for key, party in parties.items() if party.name in names}


async def _load_counterparties(
    store: GatewayStore, records: Iterable[Decision | PendingAttempt], user: str
) -> dict[str, User]:
    """Map each transaction ID to the party other than ``user``, if the registry lists that party's account."""
    others = {}
    for record in records:
        transaction = record.transaction
        payer, payee = (transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank)
        name, bank = payer if transaction.payee == user else payee
        if name != user:
            others[format_transaction_id(*transaction.key)] = name, bank
    users = await store.registry.load_users({name for name, _ in others.values()})
    return {
        transaction_id: found
        for transaction_id, (name, bank) in others.items()
        if (found := users.get(name)) and found.account_at(bank)
    }


async def describe_requests(
    store: GatewayStore, created: Sequence[Decision], base_url: str
) -> list[checkout_pb2.PaymentRequest]:
    """Encode payment requests for their merchant, in their present state. Links begin with ``base_url``."""
    endings = await find_endings(store, [decision.transaction.key for decision in created])
    approvals = {key: it.transaction for key, it in endings.items() if it.transaction.amount_minor}
    authorizations = [approval.key for approval in approvals.values() if approval.kind is Kind.AUTHORIZATION]
    later = {key: ending.transaction for key, ending in (await find_endings(store, authorizations)).items()}
    latest = {key: later.get(approval.key, approval) for key, approval in approvals.items()}
    refunds = await store.load_follow_ons([transaction.key for transaction in latest.values()])
    messages = []
    for decision in created:
        key = decision.transaction.key
        messages.append(message := request_to_proto(decision, endings.get(key), base_url))
        if (last := latest.get(key)) is None:
            continue
        message.payment_state = _PAYMENT_STATE_AFTER.get(last.kind, message.payment_state)
        if last.kind is Kind.CAPTURE:
            message.captured_minor = last.amount_minor
        if refunded := refunds.get(last.key):
            message.refunded_minor = refunded.amount_minor
            message.payment_state = (
                checkout_pb2.PAYMENT_STATE_REFUNDED
                if message.refunded_minor >= message.captured_minor
                else checkout_pb2.PAYMENT_STATE_PARTIALLY_REFUNDED
            )
    return messages


async def describe_request_states(
    store: GatewayStore, records: Iterable[Decision | PendingAttempt]
) -> dict[IdempotencyKey, checkout_pb2.PaymentRequest]:
    """Return the current state of each record that is a payment request, without its private fields."""
    created = [it for it in records if isinstance(it, Decision) and it.transaction.kind is Kind.REQUEST]
    messages = await describe_requests(store, created, "") if created else []
    for message in messages:
        for private in ("url", "return_url", "metadata", "idempotency_key"):
            message.ClearField(private)
    return {decision.transaction.key: message for decision, message in zip(created, messages, strict=True)}
