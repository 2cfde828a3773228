"""Decides whom a payout run pays, what is unusual about a payout, and whether a planned one may still be paid.

    a run for       pays                        to                                    the amount
    a window        each stall                  a destination that staff have set     that the stall is owed
    the members     each member who has asked   the destination that she confirmed    of her available balance
                    each owed payout            its owner's destination               of that payout

The same function, `find_obstacle`, judges an account when the run is planned and again when it is started.
"""

from collections import Counter
from collections.abc import Container, Iterable, Sequence
from itertools import dropwhile
from statistics import median_low
from typing import NamedTuple

from msgspec.structs import replace

from interbank.money import PAYMENT_MAX
from nodes.core.closed_loop.payout_destinations import held_until_us, is_void
from nodes.core.closed_loop.payout_resolutions import keeps_out_of_runs
from nodes.core.closed_loop.payouts import (
    DestinationSource,
    LeftOut,
    Note,
    Payout,
    PayoutDestination,
    PayoutResolution,
    PayoutRun,
    PayoutState,
    state_of,
)
from nodes.core.funding.batches import Funds
from nodes.core.funding.sepa import EEA_COUNTRIES, sepa_name
from nodes.core.users.name_search import NameSearch
from nodes.core.users.registry import User

EXECUTION_DAYS_MAX = 30
"""The most days by which a planner can postpone the transfers."""
_DAY_US = 24 * 3600 * 10**6
PLAN_LIFETIME_US = 2 * _DAY_US
_LOGIN_CHANGE_US = 7 * _DAY_US
_LARGE_FACTOR = 10
"""An amount is large if it exceeds the run's median by this factor."""


class Payee(NamedTuple):
    """What the records say about the owner of an account."""

    user: User
    destination: PayoutDestination | None
    payouts: Sequence[Payout]
    """All of the user's payouts, newest first."""


def is_expired(run: PayoutRun, now_us: int) -> bool:
    """Return whether a plan is too old to be started."""
    return not run.started_at_us and now_us - run.planned_at_us > PLAN_LIFETIME_US


def void_earlier_plans(started: PayoutRun, runs: Iterable[PayoutRun]) -> list[PayoutRun]:
    """Return the earlier plans for the same accounts as a started run, changed so that nobody can start them.

    A recovery would otherwise have to doubt an abandoned plan, although the later run has paid its accounts.
    """
    return [
        replace(run, payout_count=0)
        for run in runs
        if (run.bank, run.window) == (started.bank, started.window)
        and not run.started_at_us
        and run.planned_at_us < started.planned_at_us
        and run.payout_count
    ]


def _usable_destination(run: PayoutRun, payout: Payout, payee: Payee) -> PayoutDestination | None:
    destination, user = payee.destination, payee.user
    if destination is None or is_void(destination, user):
        return None
    if destination.source is DestinationSource.STAFF:
        return destination if run.window or payout.replaces else None
    return None if run.window or user.merchant else destination


def address(run: PayoutRun, payout: Payout, payee: Payee) -> Payout:
    """Return the payout with the IBAN, the holder and the request that apply now. They may all be empty."""
    if not (destination := _usable_destination(run, payout, payee)):
        return replace(payout, iban="", holder="", requested_at_us=0)
    is_requested = not (run.window or payout.replaces) and destination.bank == run.bank
    return replace(
        payout,
        iban=destination.iban,
        holder=sepa_name(destination.holder) if run.pain_version else destination.holder,
        requested_at_us=destination.requested_at_us if is_requested else 0,
    )


def find_obstacle(run: PayoutRun, payout: Payout, payee: Payee, started_runs: Container[str]) -> LeftOut:
    """Return why an addressed payout must not be paid now, apart from its amount.

    ``started_runs`` are the IDs of the runs that are started and not sealed. A payout of such a run may have a
    withdrawal that its record does not show yet.
    """
    now, user, is_request = address(run, payout, payee), payee.user, not (run.window or payout.replaces)
    owed = {it.id for it in payee.payouts if state_of(it) is PayoutState.OWED and not it.pending_resolution}
    has_rival = any(
        other.run_id != run.id and other.run_id in started_runs and state_of(other) is PayoutState.PLANNED
        for other in payee.payouts
        if (other.bank, other.replaces) == (payout.bank, payout.replaces)
    )
    is_in_doubt = any(it.bank == payout.bank and keeps_out_of_runs(it) for it in payee.payouts)
    is_divided = any(it.replaces == payout.replaces and not it.run_id for it in payee.payouts)
    obstacles = (
        (is_in_doubt, LeftOut.IN_DOUBT),
        (not payout.replaces and user.merchant and user.merchant.is_cashier, LeftOut.CASHIER),
        (is_request and not user.is_enabled, LeftOut.INACTIVE),
        (payout.replaces and is_divided, LeftOut.OWED_LESS),
        (has_rival or (payout.replaces and payout.replaces not in owed), LeftOut.IN_ANOTHER_RUN),
        (is_request and not now.requested_at_us, LeftOut.REQUEST_ENDED),
        ((now.iban, now.holder) != (payout.iban, payout.holder), LeftOut.DESTINATION_CHANGED),
        (now.requested_at_us != payout.requested_at_us, LeftOut.REQUEST_ENDED),
        (not payout.iban and (run.pain_version or not run.window), LeftOut.NO_IBAN),
        (run.pain_version and payout.iban[:2] not in EEA_COUNTRIES, LeftOut.OUTSIDE_EEA),
        (payout.iban and held_until_us(payee.destination, user, run.planned_at_us), LeftOut.MAIL_RESET),
    )
    return next((reason for applies, reason in obstacles if applies), LeftOut.NONE)


def fit_to_funds(payout: Payout, funds: Funds | None) -> Payout:
    """Reduce a payout to what its account can pay, or leave it out. One that replaces another needs no funds."""
    if payout.replaces:
        return payout
    amount_minor = max(0, min(payout.amount_minor, funds.available_minor if funds else 0, PAYMENT_MAX))
    is_inactive = not (funds and funds.is_active)
    reason = LeftOut.INACTIVE if is_inactive else LeftOut.NONE if amount_minor else LeftOut.NOTHING_OWED
    return replace(payout, amount_minor=amount_minor, left_out=reason)


def has_recent_login_change(user: User, since_us: int) -> bool:
    """Return whether a user's login was set or secured in the week before ``since_us``, or later."""
    fields = "password_digest", "identity", "passkeys", "secured_at_us"
    return any(user.set_at_us.get(field, -_LOGIN_CHANGE_US) > since_us - _LOGIN_CHANGE_US for field in fields)


def has_replaced_login(history: Iterable[User]) -> bool:
    """Return whether a user's records, oldest first, show another login than the one that she first activated."""
    records = list(dropwhile(lambda user: user.activation, history))
    logins = {(it.password_digest, it.identity, *(key.id for key in it.passkeys)) for it in records}
    return len(logins) > 1 or any(user.secured_at_us for user in records)


def has_failed(iban: str, destination: PayoutDestination | None, payouts: Iterable[Payout]) -> bool:
    """Return whether the last of a user's transfers to ``iban`` was returned or put back.

    ``payouts`` are newest first. An erased one went to the user's ``destination`` if it is newer than that.
    """
    for payout in payouts:
        is_newer = destination and destination.iban == iban and payout.created_at_us > destination.set_at_us
        is_transfer = payout.run_id and state_of(payout) not in (PayoutState.PLANNED, PayoutState.LEFT_OUT)
        if iban and is_transfer and (payout.iban == iban or (payout.is_erased and is_newer)):
            put_back = PayoutResolution.PUT_BACK, PayoutResolution.OWED_AGAIN
            return bool(payout.returned_date) or payout.resolution in put_back
    return False


def find_notes(run: PayoutRun, payout: Payout, payee: Payee, name: str, iban_users: Counter[str]) -> Note:
    """Return what is unusual about an addressed payout, apart from its amount.

    ``name`` is the owner's name on record, and ``iban_users`` counts the destinations that have each IBAN. Once
    the bank has sent money to a destination, only the notes that can arise later are repeated.
    """
    has_loss = any(
        other.shortfall_minor and other.bank == payout.bank
        for other in payee.payouts
        if state_of(other) in (PayoutState.SENT, PayoutState.PAID_BY_HAND)
    )
    if not (payout.iban and (destination := payee.destination)):
        return Note.EARLIER_LOSS if has_loss else Note(0)
    sent = [other for other in payee.payouts if state_of(other) is PayoutState.SENT]
    is_new = not (sent and sent[0].created_at_us > destination.set_at_us)
    withdrawn = [other for other in payee.payouts if other.withdrawal_id and other.iban]
    has_changed = destination.is_changed or any(
        it.iban not in ("", payout.iban) for it in sent[:1] + withdrawn[:1]
    )
    is_by_staff = destination.source is DestinationSource.STAFF
    notes = (
        (is_new and has_changed, Note.CHANGED_IBAN),
        (iban_users[payout.iban] > 1, Note.SHARED_IBAN),
        (is_new and name and not NameSearch(name).matches(destination.holder), Note.OTHER_HOLDER),
        (is_new and payout.holder != destination.holder, Note.TRANSLITERATED),
        (is_by_staff and not run.window, Note.ENTERED_BY_STAFF),
        (is_new and is_by_staff and destination.set_by == run.planned_by, Note.SET_BY_PROPOSER),
        (has_loss, Note.EARLIER_LOSS),
        (has_failed(payout.iban, destination, payee.payouts), Note.FAILED_BEFORE),
    )
    return Note(sum(note for applies, note in notes if applies))


def finish_plan(payouts: Sequence[Payout], payouts_max: int) -> list[Payout]:
    """Leave out what does not fit into one run, mark the large amounts, and sort the payouts for review."""
    paid = [payout for payout in payouts if not payout.left_out]
    left_out = [payout for payout in payouts if payout.left_out]
    left_out += [replace(payout, left_out=LeftOut.RUN_FULL) for payout in paid[payouts_max:]]
    usual_minor = median_low([payout.amount_minor for payout in paid] or [0])
    paid = [
        replace(it, notes=int(it.notes | Note.LARGE_AMOUNT))
        if it.amount_minor > _LARGE_FACTOR * usual_minor
        else it
        for it in paid[:payouts_max]
    ]
    return review_order(paid) + left_out


def review_order(payouts: Iterable[Payout]) -> list[Payout]:
    """Return the unusual payouts first. A transliterated name is common, so it comes after the other notes."""
    return sorted(payouts, key=lambda it: (it.notes in (0, Note.TRANSLITERATED), not it.notes, it.user))
