"""The rules for the fields of a payment. The gateway applies them to every request, and the client to a group.

Each function returns a ``(field, description)`` pair for each violation.
"""

from collections.abc import Mapping

from interbank.money import EXPONENTS, PAYMENT_MAX
from interbank.names import split_account
from interbank.sanitize import is_one_line, validate_memo

_REFERENCE_TEXT_MAX = 35
_METADATA_KEYS_MAX, _METADATA_KEY_MAX, _METADATA_BYTES_MAX = 20, 40, 2048


def check_terms(accounts: tuple[str, str], amount_minor: int, currency: str, memo: str) -> list[tuple[str, str]]:
    """Check the fields that every payment has. ``accounts`` contains the payer's account and the payee's."""
    violations: list[tuple[str, str]] = []
    for field, account in zip(("payer_account", "payee_account"), accounts, strict=True):
        if split_account(account) is None:
            violations.append((field, "must be an account in the form user@BANK, such as bob@HDFC"))
    if accounts[0].lower() == accounts[1].lower():
        violations.append(("payee_account", "must be different from the payer's account"))
    violations += check_amount(amount_minor)
    if currency not in EXPONENTS:
        violations.append(("currency", "must be a current ISO 4217 code, such as INR"))
    return violations + check_memo(memo)


def check_amount(amount_minor: int) -> list[tuple[str, str]]:
    """Check the amount of a payment."""
    if amount_minor <= 0:
        return [("amount_minor", "must be more than 0")]
    return [("amount_minor", f"must be at most {PAYMENT_MAX}")] if amount_minor > PAYMENT_MAX else []


def check_memo(memo: str) -> list[tuple[str, str]]:
    """Check a memo."""
    try:
        validate_memo(memo)
    except ValueError as error:
        return [("memo", str(error))]
    return []


def check_reference_text(field: str, text: str) -> list[tuple[str, str]]:
    """Check an end-to-end ID or a creditor reference."""
    if len(text) > _REFERENCE_TEXT_MAX or check_memo(text):
        return [(field, f"must be a single line of at most {_REFERENCE_TEXT_MAX} characters")]
    return []


def check_metadata(metadata: Mapping[str, str]) -> list[tuple[str, str]]:
    """Check the characters and the size of metadata."""
    if len(metadata) > _METADATA_KEYS_MAX:
        return [("metadata", f"must have at most {_METADATA_KEYS_MAX} keys, but has {len(metadata)}")]
    text = "".join(key + value for key, value in metadata.items())
    if not is_one_line(text) or not all(0 < len(key) <= _METADATA_KEY_MAX for key in metadata):
        return [
            (
                "metadata",
                f"must have keys of 1 to {_METADATA_KEY_MAX} characters, and contain no control characters",
            )
        ]
    if (size := len(text.encode())) > _METADATA_BYTES_MAX:
        return [("metadata", f"must have at most {_METADATA_BYTES_MAX} bytes of keys and values, but has {size}")]
    return []
