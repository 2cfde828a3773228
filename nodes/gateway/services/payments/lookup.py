"""Finds the transaction that a caller refers to. If a reference is ambiguous, the lookup fails and never guesses.

A caller can refer to a transaction in three ways:

- A transaction ID identifies exactly one transaction.
- An idempotency key identifies the transaction that the caller ordered with that key, never another user's.
- A bare payment ID also identifies only the caller's own transaction, because any user can order a transaction
  with any payment ID. If the caller specifies the payer too, or is an operator, the ID can match transactions that
  others ordered, and the lookup fails if it matches several.

A transaction that the caller may not see is treated as if it did not exist.

A reference can stop working, or become ambiguous, after the transaction that used it was decided. For example, a
recovery can lose a payment request, or a second transaction can use the same bare ID. If a retry then failed, the
caller might send the transaction again with a new key. Every handler that looks up a reference for a new
transaction therefore calls `find_earlier` first, and resolves a retry from the transaction that is already
recorded.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from interbank.group_ids import LEGS_MAX, is_last_leg, leg_index, sibling_id
from interbank.money import format_money
from interbank.names import (
    TRANSACTION_ID_PREFIX,
    TRANSACTION_ID_RULE,
    fold_user,
    format_transaction_id,
    is_payment_id,
    is_user_name,
    parse_transaction_id,
    payment_id_from_key,
)
from nodes.core.coordinator import PendingAttempt, RecordConflict
from nodes.core.groups import first_leg_key, group_of
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.kinds import APPROVALS, LISTED
from nodes.core.models import BY_OPERATOR, Decision, IdempotencyKey, Kind, Transaction
from nodes.core.settlement import Window
from nodes.core.validation import parse_payment_id
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.rejections import rejection_error
from nodes.gateway.services.payments.codec import public_kind
from nodes.rpc.errors import RETRY_AFTER_S, NotFound, PermissionDenied, RpcError, Unavailable, invalid_fields
from nodes.storage.interface import GatewayStore

_CANDIDATES_MAX = 5
"""An error travels in the trailers of its call, which gRPC limits to 8 KiB."""

_Record = Decision | PendingAttempt


class Selector(NamedTuple):
    """A reference to a transaction, parsed from the request field ``field``. ``text`` is the value as sent."""

    field: str
    text: str
    payment_id: bytes
    initiator: str = ""
    """The initiator of the transaction. It is empty for a bare payment ID, which matches any initiator."""
    is_key: bool = False
    payer: str = ""
    """The user who must be the payer. It is empty if any payer matches."""

    def matches(self, key: IdempotencyKey) -> bool:
        """Return whether this selector can refer to the transaction with the idempotency key ``key``."""
        payment_id, initiator = key
        return payment_id == self.payment_id and self.initiator in ("", initiator)

    def scoped_to(self, user: str) -> Selector:
        """Restrict a bare payment ID without a payer to what ``user`` ordered, unless that is `BY_OPERATOR`."""
        return self if self.initiator or self.payer or user == BY_OPERATOR else self._replace(initiator=user)

    def paid_by(self, field: str, payer: str) -> Selector:
        """Return this selector restricted to ``payer``, the value of the request's ``field``.

        An empty ``payer`` matches any payer. Raises `InvalidArgument` if it is not a valid user name.
        """
        if (payer := fold_user(payer)) and not is_user_name(payer):
            raise invalid_fields((field, "must be a user name, without a bank"))
        return self._replace(payer=payer)


def parse_id(field: str, text: str) -> Selector:
    """Parse a transaction ID or a bare payment ID into a selector. Raises `InvalidArgument`."""
    if key := parse_transaction_id(text):
        return Selector(field, text, *key)
    if not is_payment_id(text):
        raise invalid_fields((field, f"{TRANSACTION_ID_RULE}, or a UUID in lower case with hyphens"))
    return Selector(field, text, parse_payment_id(text))


def parse_id_or_key(field: str, text: str, key_text: str, user: str) -> Selector:
    """Like `parse_id`, but use the idempotency key ``key_text`` of ``user`` instead if it is not empty."""
    if not key_text:
        return parse_id(field, text)
    if text:
        raise invalid_fields((field, "must be empty if you identify the transaction by its idempotency key"))
    try:
        return Selector(field, key_text, parse_payment_id(payment_id_from_key(key_text)), user, is_key=True)
    except ValueError as error:
        raise invalid_fields((field, str(error))) from None


def parse_request_id(text: str, merchant: str) -> IdempotencyKey:
    """Return the key of the merchant's payment request with this request ID or transaction ID.

    Raises `InvalidArgument` if the ID is malformed, and `NotFound` if it belongs to another user.
    """
    selector = parse_id("request_id", text)
    if selector.initiator not in ("", merchant):
        message = f"{merchant} has no payment request {text}"
        raise NotFound(message, [("request_id", message)])
    return selector.payment_id, merchant


def not_found(state: ReadState, field: str, message: str) -> RpcError:
    """Return the error for a missing record: `NotFound`, or `Unavailable` if the records may be incomplete."""
    if state.may_lack_records:
        return Unavailable("the gateway's records may be incomplete", retry_after_s=RETRY_AFTER_S)
    return NotFound(message, [(field, message)])


async def find_earlier(state: GatewayState, key: IdempotencyKey) -> Transaction | None:
    """Return the decided or in-flight transaction that has the caller's idempotency key ``key``, or None.

    Raises `DataLoss` if an operator still has to resolve the transaction, because it may have been committed.
    """
    coordinator = state.coordinator
    earlier = coordinator.in_flight.get(key) or (await state.store.load_decisions([key])).get(key)
    if earlier is None and key in coordinator.contradicted:
        raise rejection_error(RecordConflict(coordinator.contradicted[key]))
    return earlier.transaction if earlier else None


async def find_payment(state: GatewayState, selector: Selector, user: str) -> _Record:
    """Return a transaction that ``user`` has ordered, sent or received. Raises `RpcError`."""
    records = await _find_visible(state, selector, user, LISTED | APPROVALS)
    # A request and its approval are the same order. Any other payment under the request's id is not.
    approved = {record.transaction.request_key for record in records}
    records = [record for record in records if record.transaction.key not in approved]
    if len(records) > 1:
        raise _ambiguous(selector, [record.transaction for record in records])
    if records and records[0].transaction.kind is not Kind.REQUEST:
        return records[0]
    if records:
        advice = "look up the request instead, which includes its payment once it is paid"
        raise not_found(
            state, selector.field, f"this identifies a payment request of {user}, not a payment: {advice}"
        )
    own_key = selector.payment_id, user
    if selector.matches(own_key) and own_key in state.coordinator.contradicted:
        raise rejection_error(RecordConflict(state.coordinator.contradicted[own_key]))
    first_leg = first_leg_key(own_key)
    if selector.matches(own_key) and (
        first_leg in state.coordinator.contradicted or await find_legs(state, first_leg)
    ):
        # NOT_FOUND would tell the caller that it is safe to pay again.
        raise invalid_fields((selector.field, "this is the key of a payment group, so look up that group instead"))
    raise _missing(state, selector, user)


async def find_legs(state: GatewayState, leg: IdempotencyKey) -> Sequence[Decision] | Sequence[PendingAttempt]:
    """Return the decided or in-flight legs of the group of any ``leg``, in order, or nothing if there are none."""
    leg_id, payer = first = group_of(leg)
    if pending := state.coordinator.in_flight.get(first):
        return list(pending.legs)
    found = await state.store.decisions_between([(leg_id, sibling_id(leg_id, LEGS_MAX, is_last=True))])
    legs = sorted((it for it in found if it.transaction.initiator == payer), key=_position)
    # After a recovery without the commit log, the key can also have stray declined legs from an earlier attempt.
    legs = [it for it in legs if it.is_committed] or legs
    return legs[: next((count for count, it in enumerate(legs, 1) if _position(it)[1]), None)]


def _position(leg: Decision) -> tuple[int, bool]:
    return leg_index(leg.transaction.payment_id), is_last_leg(leg.transaction.payment_id)


async def find_original(state: GatewayState, kind: Kind, key: IdempotencyKey, selector: Selector) -> Transaction:
    """Return the original transaction for a follow-on of ``kind`` with the key ``key``. Raises `RpcError`.

    The initiator in ``key`` must be the original's payee or `BY_OPERATOR`. If ``selector`` identifies a payment
    request, the request's approval is returned. If it identifies a captured authorization and the follow-on is a
    refund, the capture is returned.
    """
    _, user = key

    # A retry can find only its recorded original, so the selector is not scoped to the user here.
    def is_named(step: Transaction) -> bool:
        is_selected = any(map(selector.matches, filter(None, [step.key, step.request_key])))
        return is_selected and selector.payer in ("", step.payer)

    if repeated := await _find_repeated(state, kind, key, selector.field, is_named):
        return repeated
    visible = [record.transaction for record in await _find_visible(state, selector, user, LISTED)]
    received = [transaction for transaction in visible if user in (transaction.payee, BY_OPERATOR)]
    if visible and not received:
        raise PermissionDenied(f"only the payee of a transaction may {kind.name.lower()} it")
    if not received:
        raise _missing(state, selector, user)
    original, *others = [await _follow(state.store, kind, transaction) for transaction in received]
    if any(other.key != original.key for other in others):
        raise _ambiguous(selector, received)
    if original.kind is Kind.REQUEST:
        raise _unpaid(state, selector.field)
    if selector.payer not in ("", original.payer):
        raise not_found(state, selector.field, f"this payment request was not paid by {selector.payer}")
    if original.key in state.coordinator.in_flight:
        raise Unavailable(
            "the original transaction is still in flight; retry with the same payment ID",
            retry_after_s=RETRY_AFTER_S,
        )
    return original


async def find_approval(
    state: GatewayState, kind: Kind, key: IdempotencyKey, request: IdempotencyKey
) -> Transaction:
    """Like `find_original`, for a follow-on that refers to a payment request, even one that a recovery lost."""
    if repeated := await _find_repeated(state, kind, key, "request_id", lambda step: step.request_key == request):
        return repeated
    if (approval := await _load_approval(state.store, request)) is None:
        raise _unpaid(state, "request_id")
    return await _follow(state.store, kind, approval)


async def _find_visible(
    state: GatewayState, selector: Selector, user: str, kinds: frozenset[Kind]
) -> list[_Record]:
    """Return the transactions of these kinds and the payment requests that a selector can mean, oldest first."""
    selector = selector.scoped_to(user)
    decisions = sorted(await state.store.decisions_of(selector.payment_id), key=lambda found: found.sequence)
    records: list[_Record] = [
        decision
        for decision in decisions
        if (decision.is_committed if user == BY_OPERATOR else decision.is_visible_to(user))
    ]
    if pending := state.coordinator.in_flight.get((selector.payment_id, user)):
        records.append(pending)
    return [
        record
        for record in records
        if selector.matches((found := record.transaction).key)
        and (found.kind is Kind.REQUEST or (found.kind in kinds and selector.payer in ("", found.payer)))
    ]


async def _follow(store: GatewayStore, kind: Kind, named: Transaction) -> Transaction:
    """Return the transaction that a follow-on of ``kind`` applies to if it refers to ``named``."""
    if named.kind is Kind.REQUEST:
        named = await _load_approval(store, named.key) or named
    if kind is Kind.REFUND and named.kind is Kind.AUTHORIZATION:
        endings = (ending.transaction for ending in await store.read_follow_ons(named.key, 1))
        return next((ending for ending in endings if ending.kind is Kind.CAPTURE), named)
    return named


async def _load_approval(store: GatewayStore, request: IdempotencyKey) -> Transaction | None:
    endings = (ending.transaction for ending in await store.read_follow_ons(request, 2))
    return next((ending for ending in endings if ending.request_key and ending.amount_minor), None)


async def _find_repeated(
    state: GatewayState, kind: Kind, key: IdempotencyKey, field: str, is_named: Callable[[Transaction], bool]
) -> Transaction | None:
    """If ``key`` belongs to an earlier follow-on of ``kind``, return its original. Raises `RpcError`.

    A retry must refer to the same original or, if the original is a capture, to the captured authorization.
    """
    earlier = await find_earlier(state, key)
    if earlier is None or earlier.kind is not kind or not (original := await _load_original(state, earlier)):
        return None
    if earlier.initiator not in (original.payee, BY_OPERATOR):  # A recovery takes the reference from a bank.
        return None
    is_refunded_capture = kind is Kind.REFUND and original.kind is Kind.CAPTURE
    authorization = await _load_original(state, original) if is_refunded_capture else None
    if not any(map(is_named, filter(None, [original, authorization]))):
        raise rejection_error(IdempotencyConflict(field))
    return original


async def _load_original(state: GatewayState, follow_on: Transaction) -> Transaction | None:
    assert follow_on.reference is not None
    decision = (await state.store.load_decisions([follow_on.reference])).get(follow_on.reference)
    return decision.transaction if decision else None


def _ambiguous(selector: Selector, candidates: list[Transaction]) -> RpcError:
    listed = [_describe(transaction) for transaction in candidates[:_CANDIDATES_MAX]]
    if len(candidates) > _CANDIDATES_MAX:
        listed.append(f"and {len(candidates) - _CANDIDATES_MAX} more")
    advice = f"use the transaction ID of the one that you mean: {'; '.join(listed)}"
    return invalid_fields(
        (selector.field, f"{selector.text} is the ID of {len(candidates)} transactions; {advice}")
    )


def _describe(transaction: Transaction) -> str:
    amount, is_request = (
        format_money(transaction.amount_minor, transaction.currency),
        transaction.kind is Kind.REQUEST,
    )
    party = f"by {transaction.payee}" if is_request else f"from {transaction.payer or transaction.payer_bank}"
    return (
        f"{format_transaction_id(*transaction.key)} ({public_kind(transaction).name.lower()} of {amount} {party})"
    )


def _unpaid(state: GatewayState, field: str) -> RpcError:
    return not_found(
        state,
        field,
        "this does not identify a paid payment request with an amount: look up the request to check its status",
    )


def _missing(state: GatewayState, selector: Selector, user: str) -> RpcError:
    if not selector.is_key:
        owner = "there is" if user == BY_OPERATOR else f"{user} has"
        message = f"{owner} no payment {selector.text}"
        if selector.scoped_to(user) != selector:
            message += "; for a transaction that another user ordered, use its transaction ID instead of its UUID"
        return not_found(state, selector.field, message)
    message = (
        f"{user} has no payment with this idempotency key; a key finds only the transactions that you ordered,"
        f" so for any other transaction use its ID, which begins with {TRANSACTION_ID_PREFIX}"
    )
    if selector.text.startswith(TRANSACTION_ID_PREFIX) and not state.coordinator.may_lack_records:
        return invalid_fields((selector.field, TRANSACTION_ID_RULE))
    return not_found(state, selector.field, message)


async def find_window(state: GatewayState, number: int) -> Window:
    """Return the window with this number, or the open window if the number is 0. Raises `NotFound`."""
    window = state.windows.closed.get(number) or state.windows.current(state.coordinator.totals)
    if number not in (0, window.number):
        raise NotFound(f"there is no window {number}; the open window is {window.number}")
    return window
