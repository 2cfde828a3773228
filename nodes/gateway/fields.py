"""Validates the fields that the requests of many subjects have. Every failure raises `InvalidArgument`."""

from collections.abc import Callable

from interbank.money import AMOUNT_MAX
from interbank.names import USER_NAME_RULE, fold_user, is_user_name
from interbank.sanitize import validate_memo
from nodes.rpc.errors import invalid_fields

_LABEL_MAX = 64
KEY_RULE = "must be up to 64 printable ASCII characters"
PAGE_TOKEN_RULE = "must be the next_page_token of the previous page"  # noqa: S105 - not a secret


def check_field(field: str, is_valid: bool, rule: str) -> None:
    """Raise `InvalidArgument` for ``field``, with ``rule`` as the description, unless ``is_valid`` is true."""
    if not is_valid:
        raise invalid_fields((field, rule))


def parse_field(field: str, text: str, parse: Callable[[str], object]) -> str:
    """Return ``text`` as ``parse`` normalizes it, and report its `ValueError` as an error in ``field``."""
    try:
        return str(parse(text) or text)
    except ValueError as error:
        raise invalid_fields((field, str(error))) from None


def is_key(text: str) -> bool:
    """Return whether ``text`` satisfies `KEY_RULE`."""
    return len(text) <= 64 and text.isascii() and text.isprintable()


def parse_name(text: str) -> str:
    """Validate a user name, and return its normalized form."""
    check_field("name", is_user_name(fold_user(text)), f"must be {USER_NAME_RULE}")
    return fold_user(text)


def parse_actor(text: str) -> str:
    """Validate and return the name of the person who makes the request."""
    check_field("actor", is_user_name(text), f"must be {USER_NAME_RULE}")
    return text


def parse_reason(text: str) -> str:
    """Validate and return the reason that is given for a change. It must not be blank."""
    check_field("reason", bool(text.strip()), "must not be blank: say why you are making this change")
    return parse_field("reason", text, validate_memo)


def parse_label(text: str, rule: str) -> str:
    """Validate and return the name that a user gives to an API key or a passkey.

    ``rule`` is the start of the error message, and explains what the name is for.
    """
    check_field("name", bool(text.strip()) and len(text) <= _LABEL_MAX, f"{rule}, in 1 to {_LABEL_MAX} characters")
    return parse_field("name", text, validate_memo)


def parse_amount(field: str, amount_minor: int) -> int:
    """Validate and return a limit or a balance, in minor units."""
    check_field(field, 0 <= amount_minor <= AMOUNT_MAX, f"must be between 0 and {AMOUNT_MAX} minor units")
    return amount_minor
