"""Checks on messages between gateway and bank, before any rule sees them.

The rules may assume valid names, ids of 16 bytes and amounts above zero. A peer that sends
anything else is faulty or compromised: the whole message is rejected and nothing in it is
carried out. Checks run per column, not per item, since every payment passes here.
"""

from collections.abc import Iterable, Sequence
from operator import eq

from interbank.money import AMOUNT_MAX, EXPONENTS
from interbank.names import BANK_NAME_RULE, USER_NAME_RULE, is_bank_name, is_user_name
from nodes.core.models import Decide, Prepare, TransactionKey

EPOCH_MAX = 2**63 - 1
"""The largest epoch that a database can store."""

IN_DOUBT_MAX = 20_000
"""How many transactions in doubt a bank lists when its stream opens, oldest first; it asks about others later."""

INQUIRY_MAX = 1000
"""How many transactions a bank may ask about at once."""

_ID_BYTES = 16
_REMEMBERED_MAX = 100_000


class Unsound(ValueError):
    """The message is rejected; the text names the column at fault and what it must hold."""


_sound_users: set[str] = set()


def require_sound_prepares(bank: str, prepares: Sequence[Prepare]) -> None:
    """Raise `Unsound` unless each prepare is well-formed and involves ``bank``."""
    if not prepares:
        return
    ids, payers, epochs, payer_banks, payees, payee_banks, amounts_minor, currencies, *_ = zip(
        *prepares, strict=True
    )
    _require_keys(ids, payers, epochs)
    _require_users("payee", payees)
    _require_banks(bank, set(zip(payer_banks, payee_banks, strict=True)))
    if min(amounts_minor) <= 0 or max(amounts_minor) > AMOUNT_MAX:
        raise Unsound(f"amount_minor: must be more than 0 and at most {AMOUNT_MAX}")
    if not EXPONENTS.keys() >= set(currencies):
        raise Unsound("currency: must be an ISO 4217 code in upper case")
    if any(map(eq, zip(payers, payer_banks, strict=True), zip(payees, payee_banks, strict=True))):
        raise Unsound("payee: must not be the payer's account")


def require_sound_keys(keys: Sequence[TransactionKey] | Sequence[Decide]) -> None:
    """Raise `Unsound` unless each item is, or starts with, a valid transaction key."""
    if keys:
        ids, payers, epochs, *_ = zip(*keys, strict=True)
        _require_keys(ids, payers, epochs)


def _require_keys(ids: Iterable[bytes], payers: Iterable[str], epochs: Iterable[int]) -> None:
    if set(map(len, ids)) != {_ID_BYTES}:
        raise Unsound(f"payment_id: must have {_ID_BYTES} bytes")
    _require_users("payer", payers)
    different = set(epochs)
    if min(different) < 1 or max(different) > EPOCH_MAX:
        raise Unsound(f"epoch: must be 1 to {EPOCH_MAX}")


def _require_users(field: str, names: Iterable[str]) -> None:
    new = set(names) - _sound_users
    for name in new:
        if not is_user_name(name):
            raise Unsound(f"{field}: must be {USER_NAME_RULE}")
    if len(_sound_users) > _REMEMBERED_MAX:
        _sound_users.clear()
    _sound_users.update(new)


def _require_banks(bank: str, pairs: Iterable[tuple[str, str]]) -> None:
    for pair in pairs:
        if bank not in pair:
            raise Unsound(f"payer_bank, payee_bank: neither is {bank}")
        if not all(map(is_bank_name, pair)):
            raise Unsound(f"payer_bank, payee_bank: must each be {BANK_NAME_RULE}")
