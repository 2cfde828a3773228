"""The six digits on a receipt, which a payer and a payee compare, and which a help desk searches for.

The digits are not unique, and the payer can influence them, so no program may identify a payment by them. They are
not stored, so changing the formula would invalidate every earlier receipt, and the search index.
"""

import re
from hashlib import sha256

_TYPED = re.compile(r"(?:ref(?:erence|erenz)?)?\W*((?:\d\W*){6})", re.IGNORECASE)


def short_reference(transaction_id: str) -> str:
    """Return the reference of a transaction, such as ``042-917``."""
    return _format(reference_number(transaction_id))


def reference_number(transaction_id: str) -> int:
    """Return the digits of `short_reference` as one number."""
    return int.from_bytes(sha256(transaction_id.encode()).digest()) % 1_000_000


def parse_short_reference(text: str) -> str:
    """Return the reference that a person has typed with any spaces or punctuation, or "" for any other text."""
    match = _TYPED.fullmatch(text.strip())
    return _format(int(re.sub(r"\D", "", match[1]))) if match else ""


def _format(number: int) -> str:
    return f"{number // 1000:03}-{number % 1000:03}"
