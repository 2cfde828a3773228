"""Checks the arguments of the client's methods, and converts keys and amounts to the form that is sent."""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from numbers import Integral
from typing import Any
from uuid import UUID

from interbank.enums import EVENT_TYPE_RULE, EVENT_TYPES
from interbank.errors import InvalidArgument, NotFound, invalid_field
from interbank.money import parse_amount
from interbank.names import (
    TRANSACTION_ID_PREFIX,
    TRANSACTION_ID_RULE,
    id_from_name,
    is_key_text,
    payment_id_from_key,
)


def new_payment_id() -> str:
    """Generate a new payment ID, which you can use as an idempotency key.

    Store the ID before you send the payment, so that you can retry with the same key after a crash.

    Returns:
        A version 7 UUID, as a string in lower case with hyphens.
    """
    # RFC 9562, 6.2, method 3. Unlike `uuid.uuid7`, it has no counter that threads and forks would share.
    ms, ns = divmod(time.time_ns(), 1_000_000)
    high, low = f"{ms:012x}", f"{int.from_bytes(os.urandom(8)) >> 2 | 1 << 63:x}"
    return f"{high[:8]}-{high[8:]}-7{ns * 4096 // 1_000_000:03x}-{low[:4]}-{low[4:]}"


def parse_key(key: UUID | str) -> str:
    """Return the payment ID for an idempotency key. Raises `InvalidArgument` if the key is invalid."""
    return parse_field("idempotency_key", payment_id_from_key, key)


def parse_name(name: UUID | str) -> str:
    """Return a transaction ID unchanged, or convert an idempotency key to a payment ID.

    Raises `InvalidArgument`.
    """
    return parse_field("idempotency_key", id_from_name, name)


@contextmanager
def errors_naming(name: UUID | str | None, field: str = "id") -> Iterator[None]:
    """Rewrite a `NotFound` error so that it quotes the caller's idempotency key instead of the derived UUID.

    Any string is a valid key, so a mistyped transaction ID is noticed only when the lookup finds nothing. In that
    case, the block raises `InvalidArgument` for ``field``, because "not found" would suggest that the transaction
    never existed.
    """
    try:
        yield
    except NotFound as error:
        text = str(name)
        if not name or (sent := id_from_name(name)) in (text, text.lower()):
            raise
        if text.startswith(TRANSACTION_ID_PREFIX):
            raise InvalidArgument(f"{field}: {TRANSACTION_ID_RULE}", [(field, TRANSACTION_ID_RULE)]) from None
        violations = [(at, problem.replace(sent, repr(text))) for at, problem in error.violations]
        raise NotFound(error.message.replace(sent, repr(text)), violations) from None


def key_text(key: UUID | str | None, payment_id: str) -> str:
    """Return the original text of an idempotency key, for the gateway to store.

    The result is empty if the key is the payment ID itself, or if the gateway cannot store the text.
    """
    return key if isinstance(key, str) and key != payment_id and is_key_text(key) else ""


def parse_metadata(metadata: Mapping[str, str] | None) -> dict[str, str]:
    """Return a copy of ``metadata``. Raises `InvalidArgument` unless all of its keys and values are strings.

    The size limits are checked by the gateway.
    """
    if metadata is None:
        return {}
    if not isinstance(metadata, Mapping) or not all(
        isinstance(each, str) for item in metadata.items() for each in item
    ):
        raise invalid_field("metadata", "must be a dict whose keys and values are text, such as {'order': '17'}")
    return dict(metadata)


def parse_event_types(types: str | Iterable[str], field: str = "types") -> frozenset[str]:
    """Return one event type or several as a set. Raises `InvalidArgument` unless all are in `EVENT_TYPES`."""
    if not (parsed := frozenset([types] if isinstance(types, str) else types)) <= EVENT_TYPES:
        raise invalid_field(field, EVENT_TYPE_RULE)
    return parsed


def to_minor(amount: object, amount_minor: object, currency: str) -> int:
    """Return whichever of the two amounts is given, in minor units. Raises `InvalidArgument`."""
    if (amount is None) == (amount_minor is None):
        raise invalid_field("amount", "give either amount, such as '10.50', or amount_minor, such as 1050")
    if amount is None:
        if not isinstance(amount_minor, Integral) or isinstance(amount_minor, bool):
            raise invalid_field("amount_minor", f"{amount_minor!r} is not an integer; write 1050 for 10.50")
        return int(amount_minor)
    if type(amount) is int:
        problem = f"{amount} could be major or minor units; write '{amount}', or amount_minor={amount}"
        raise invalid_field("amount", problem)
    return parse_field("amount", parse_amount, amount, currency)


def parse_field[Value](field: str, parse: Callable[..., Value], value: Any, *arguments: Any) -> Value:
    """Return ``parse(value, *arguments)``. Raises `InvalidArgument` for this field if that fails."""
    try:
        return parse(value, *arguments)
    except (ValueError, TypeError, AttributeError) as error:
        is_explained = isinstance(error, ValueError) or field == "amount"
        raise invalid_field(field, str(error) if is_explained else f"{value!r} is not text") from None
