"""The life of a destination: what it inherits from the one before, when it is void, and when it must wait.

A destination that is given up is *erased*, and deleted only later. Erasing removes its IBAN and its holder, and
keeps just enough to tell the approver whether the next IBAN is another one. Otherwise, a thief could hide his
change by cancelling the request and asking again.
"""

from hashlib import sha256

from msgspec.structs import replace

from nodes.core.closed_loop.payouts import DestinationSource, PayoutDestination
from nodes.core.users import mail
from nodes.core.users.registry import User

_CHECK_DIGITS = 4
"""In hexadecimal. Another IBAN passes once in 65,536 times, so the check is too short to reveal the erased one."""


def _void_until_us(user: User) -> int:
    """Return when a user may last have taken her login back from a thief, by being secured or by mail, or 0."""
    return max(user.secured_at_us, user.mail_reset_at_us)


def is_void(destination: PayoutDestination, user: User) -> bool:
    """Return whether a destination is erased, or a thief may have entered it. Nothing is paid to it."""
    is_suspect = destination.source is DestinationSource.MEMBER and destination.set_at_us <= _void_until_us(user)
    return is_suspect or not destination.iban


def voided_request_at_us(destination: PayoutDestination | None, user: User) -> int:
    """Return when a member made a request that has ended without her wish, or 0. She must ask again."""
    if destination and is_void(destination, user) and not user.merchant:
        return destination.requested_at_us
    return 0


def held_until_us(destination: PayoutDestination | None, user: User, now_us: int) -> int:
    """Return when the hold on a user's payouts ends, or 0 if none applies.

    A thief of her mailbox may enter an IBAN, so the hold applies to one that she has entered or can still enter.
    """
    if destination and not is_void(destination, user):
        is_her_own = destination.source is DestinationSource.MEMBER
    else:
        is_her_own = user.is_enabled
    return mail.held_until_us(user, now_us) if is_her_own and not user.merchant else 0


def _check(iban: str, salt: str) -> str:
    return f"{salt} {sha256(f'{salt} {iban}'.encode()).hexdigest()[:_CHECK_DIGITS]}"


def had_iban(destination: PayoutDestination, iban: str) -> bool:
    """Return whether a destination has this IBAN, or had it before its erasure."""
    if destination.iban:
        return destination.iban == iban
    salt = destination.erased_iban_check.partition(" ")[0]
    return destination.erased_iban_check == _check(iban, salt)


def _has_unpaid_change(destination: PayoutDestination) -> bool:
    """Return whether a change must be shown again. Only the payout of a member's request ends it."""
    is_answered = destination.source is DestinationSource.MEMBER and not destination.requested_at_us
    return destination.is_changed and not (destination.iban and is_answered)


def erase(destination: PayoutDestination, now_us: int, salt: str) -> PayoutDestination:
    """Return what is kept of a destination, which includes the time of an open request. ``salt`` is random hex."""
    if not destination.iban:
        return destination
    return replace(
        destination,
        iban="",
        holder="",
        set_at_us=max(now_us, destination.set_at_us + 1),
        is_changed=_has_unpaid_change(destination),
        erased_iban_check=_check(destination.iban, salt),
    )


def succeed(old: PayoutDestination | None, new: PayoutDestination, user: User, now_us: int) -> PayoutDestination:
    """Return ``new`` as the successor of the stored ``old``, even a void one.

    Its time is the later one, even if the clock was set back.
    """
    at_us = max(now_us, _void_until_us(user) + 1, old.set_at_us + 1 if old else 0)
    is_changed = old is not None and (_has_unpaid_change(old) or not had_iban(old, new.iban))
    return replace(new, set_at_us=at_us, is_changed=is_changed)
