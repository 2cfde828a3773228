"""The reference with which a member marks a bank transfer as a top-up of her account.

A reference is an ISO 11649 creditor reference: ``RF``, two check digits that reveal typing mistakes, and twelve
digits of a hash of the account. Nothing is stored, so a reference survives every recovery. Members save it in
standing orders, so the derivation must never change.

Two accounts can have the same reference, by chance or because somebody has searched for a fitting user name.
Credit a transfer only if its reference names exactly one account.
"""

import re
from datetime import UTC, datetime
from hashlib import sha256

from stdnum import iso11649
from stdnum.iso7064 import mod_97_10

HOLDER_MAX = 70
"""The most characters that a SEPA transfer allows in the name of its recipient."""
TEXT_MAX = 500
"""The most characters in the operator's explanation of how to top up."""
MEMO = "Bank transfer of {}"
"""The memo of a transfer's deposit. It is a stored format, which `read_booking_day` parses, so never reword it."""
RECALL_MEMO = "Bank transfer recalled on {}"
"""Like `MEMO`, for the withdrawal that takes a transfer back."""

_DIGITS = 12
_SEPARATORS = re.compile(r"[\s.\-\u2010-\u2015]+")
_CANDIDATE = re.compile(f"RF[0-9]{{{2 + _DIGITS}}}")
_DIGITS_MIN = 6
_SHORTENED = re.compile(f"(RF[0-9]{{2}})([0-9]{{{_DIGITS_MIN},{_DIGITS - 1}}})")


def reference_of(account: str) -> str:
    """Return the reference of ``account``, which is a canonical ``user@BANK``: 16 characters without spaces."""
    number = int.from_bytes(sha256(account.encode()).digest()) % 10**_DIGITS
    digits = f"{number:0{_DIGITS}}"
    return f"RF{mod_97_10.calc_check_digits(f'{digits}RF')}{digits}"


def find_references(text: str) -> set[str]:
    """Return the references in a transfer's text that have correct check digits, as `reference_of` writes them.

    People retype a reference in lower case and in groups, and banks break lines anywhere. A reference has a fixed
    length, so any words or digits may surround it.
    """
    candidates = _CANDIDATE.findall(_SEPARATORS.sub("", text).upper())
    return {candidate for candidate in candidates if iso11649.is_valid(candidate)}


def guess_references(text: str) -> set[str]:
    """Return the references that a text may contain without the leading zeros after their check digits.

    Some banks and people drop those zeros, which the check digits do not cover. The length of such a reference is
    unknown, so a guess can be valid by chance. Use only a guess that names an account.
    """
    guesses = (
        prefix + digits[:end].zfill(_DIGITS)
        for prefix, digits in _SHORTENED.findall(_SEPARATORS.sub("", text).upper())
        for end in range(_DIGITS_MIN, len(digits) + 1)
    )
    return set(filter(iso11649.is_valid, guesses))


def normalize_line(text: str, length_max: int) -> str:
    """Return a setting that members read as one line with single spaces. Raises `ValueError`."""
    line = " ".join(text.split())
    if len(line) > length_max or not line.isprintable():
        raise ValueError(f"must have at most {length_max} characters, all of which are visible")
    return line


def read_booking_day(memo: str, form: str = MEMO) -> datetime | None:
    """Return the booking day of a bank transfer, which its deposit stores only in the memo, or else None."""
    try:
        return datetime.strptime(memo, form.format("%Y-%m-%d")).replace(tzinfo=UTC)
    except ValueError:
        return None
