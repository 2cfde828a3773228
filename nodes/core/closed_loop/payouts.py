"""The records of payouts, which are withdrawals whose money the operator transfers to their owners' real accounts.

A `PayoutRun` is planned, started and then sealed. It yields one file for the real bank, with one transfer for each
`Payout` whose money has been withdrawn. A payout is committed before its withdrawal is ordered, and the payment ID
of that withdrawal contains the payout's ID.

IBANs and holders are personal data that can be erased, so they must stay out of the hash chain and the logs.
Dates are written ``YYYY-MM-DD``.
"""

import re
from datetime import UTC, datetime
from enum import IntEnum, IntFlag
from typing import NamedTuple

from msgspec.structs import replace

from nodes.core.funding.payout_ids import PAYOUT_ID_BYTES
from nodes.core.models import Record

_END_TO_END_PREFIX = "PAYOUT"
_END_TO_END_ID = re.compile(rf"{_END_TO_END_PREFIX}([0-9A-F]{{{2 * PAYOUT_ID_BYTES}}})")
_MESSAGE_PREFIX = "RUN"
_MESSAGE_ID = re.compile(rf"{_MESSAGE_PREFIX}([0-9A-F]{{{2 * PAYOUT_ID_BYTES}}})")


class DestinationSource(IntEnum):
    """Who has entered a destination."""

    MEMBER = 1
    STAFF = 2


class PayoutDestination(Record, frozen=True):
    """The real account to which a user is paid out."""

    user: str
    iban: str
    holder: str
    """The account holder's name, as it was entered."""
    source: DestinationSource
    set_at_us: int
    set_by: str
    bank: str
    """The bank of the user's account that is paid out."""
    is_changed: bool = False
    """Whether it has replaced another IBAN."""
    requested_at_us: int = 0
    """When the member asked for her balance, or 0 if a run has answered her request or she has cancelled it."""
    erased_iban_check: str = ""
    """Once the IBAN is erased, a salt and a short checksum (`nodes.core.closed_loop.payout_destinations`)."""


class PayoutRun(Record, frozen=True):
    """The payouts that one proposal approves, and that one file orders from the real account of ``bank``."""

    id: str
    bank: str
    window: int
    """The closed window whose stalls are paid, or 0 for the members who have asked or who are owed."""
    currency: str
    planned_at_us: int
    planned_by: str
    payout_count: int = 0
    """The number of planned payouts. It is 0 while the plan is incomplete or void, which prevents its start."""
    started_at_us: int = 0
    started_by: str = ""
    sealed_at_us: int = 0
    """When every payout had been withdrawn or left out, which fixes the content of the file."""
    message_id: str = ""
    debtor_name: str = ""
    debtor_iban: str = ""
    pain_version: str = ""
    """The version of pain.001, such as ``09``, or empty if the run has no file."""
    file_digest: str = ""
    sealed_timeline: int = 0
    sealed_serial: int = 0
    """With ``sealed_timeline``, the `nodes.core.history.records.LogPosition` of the commit that sealed the run."""
    downloads: str = ""
    """See `downloads_of`."""
    execution_date: str = ""
    """See `execution_date_of`."""


def execution_date_of(run: PayoutRun) -> str:
    """Return the day on which a run's file asks for its transfers, or else the planner's choice, if any."""
    if run.execution_date or not run.sealed_at_us:
        return run.execution_date
    # Release 3.2 stored no date, and its files must keep their bytes.
    return datetime.fromtimestamp(run.sealed_at_us // 10**6, UTC).date().isoformat()


def due_at_us(started_at_us: int, execution_date: str) -> int:
    """Return from when the transfers of a run can be expected, to within a day. The date may be empty."""
    if not execution_date:
        return started_at_us
    return max(started_at_us, int(datetime.fromisoformat(execution_date).replace(tzinfo=UTC).timestamp()) * 10**6)


class Download(NamedTuple):
    """One download of a run's file."""

    at_us: int
    actor: str


def downloads_of(run: PayoutRun) -> list[Download]:
    """Return the downloads of a run's file, oldest first."""
    lines = (line.split(" ", 1) for line in run.downloads.splitlines())
    return [Download(int(at_us), actor) for at_us, actor in lines]


def with_download(run: PayoutRun, download: Download) -> PayoutRun:
    """Return the run with one more download. The actor must be a single line."""
    return replace(run, downloads=f"{run.downloads}{download.at_us} {download.actor}\n")


class Note(IntFlag):
    """What is unusual about a payout. The number in payout.proto is the position of the bit, counted from 1."""

    CHANGED_IBAN = 1
    SHARED_IBAN = 2
    LARGE_AMOUNT = 4
    OTHER_HOLDER = 8
    TRANSLITERATED = 16
    ENTERED_BY_STAFF = 32
    SET_BY_PROPOSER = 64
    LOGIN_CHANGED = 128
    FAILED_BEFORE = 256
    EARLIER_LOSS = 512


class LeftOut(IntEnum):
    """Why an account is not planned, or why a planned payout has moved no money."""

    NONE = 0
    NO_IBAN = 1
    DESTINATION_CHANGED = 2
    REQUEST_ENDED = 3
    OWED_LESS = 4
    DECLINED = 5
    NOTHING_OWED = 6
    INACTIVE = 7
    CASHIER = 8
    EXCLUDED = 9
    IN_ANOTHER_RUN = 10
    RUN_FULL = 11
    IN_DOUBT = 12
    MAIL_RESET = 13
    ABANDONED = 14
    OUTSIDE_EEA = 15


class PayoutResolution(IntEnum):
    """What staff have decided about a payout."""

    NONE = 0
    PUT_BACK = 1
    PAID_BY_HAND = 2
    BANK_PAID = 3
    BANK_DID_NOT_PAY = 4
    OWED_AGAIN = 5
    """It was to be put back, but its account is closed."""
    TAKEN_BACK = 6
    """See `nodes.core.closed_loop.recalls`."""


class PayoutState(IntEnum):
    """See `state_of`, and the descriptions in payout.proto."""

    PLANNED = 1
    LEFT_OUT = 2
    OWED = 3
    OPEN = 4
    SENT = 5
    RETURNED = 6
    PUT_BACK = 7
    PAID_BY_HAND = 8
    REPLACED = 9
    IN_DOUBT = 10
    TAKEN_BACK = 11


UNSETTLED = PayoutState.OWED, PayoutState.OPEN, PayoutState.RETURNED, PayoutState.IN_DOUBT
"""The states in which the money has left the wallet, and is not known to have reached its owner."""


class Payout(Record, frozen=True):
    """One transfer to the owner of the account ``user@bank``."""

    id: str
    """See `new_payout_id`."""
    run_id: str
    """Empty for a leaver's claim, which a later run replaces with a payout of its own."""
    user: str
    bank: str
    amount_minor: int
    created_at_us: int
    iban: str = ""
    holder: str = ""
    """The holder's name as it appears in the file."""
    notes: int = 0
    """The bits of `Note`."""
    requested_at_us: int = 0
    """The time of the member's request that this payout answers, or 0."""
    withdrawal_id: str = ""
    """The payment ID of the committed withdrawal, as a UUID."""
    withdrawn_sequence: int = 0
    withdrawn_at_us: int = 0
    left_out: LeftOut = LeftOut.NONE
    replaces: str = ""
    """The owed payout whose withdrawal this one takes over when its run starts, or of which it is a part."""
    replaced_by: str = ""
    sent_date: str = ""
    sent_entry_id: str = ""
    """The ID of the `nodes.core.closed_loop.bank_transfers.BankTransfer` that shows the debit."""
    returned_date: str = ""
    return_entry_id: str = ""
    resolution: PayoutResolution = PayoutResolution.NONE
    resolved_at_us: int = 0
    resolved_by: str = ""
    resolved_sequence: int = 0
    is_cash: bool = False
    """Whether it was paid by hand in cash."""
    pending_resolution: PayoutResolution = PayoutResolution.NONE
    """The resolution whose deposit or withdrawal may have been ordered, and which is not complete yet."""
    is_in_doubt: bool = False
    """Whether a recovery has left it unknown if it was paid. This stays true after its resolution."""
    shortfall_minor: int = 0
    """The part of the amount that its wallet lacked when it was withdrawn again after a step back in time."""
    is_erased: bool = False
    indexed_state: int = 0
    """The result of `state_of` when the payout was saved. It exists only for the database's indexes."""

    @property
    def account(self) -> str:
        """The account that is paid out, written ``user@BANK``."""
        return f"{self.user}@{self.bank}"


_RESOLVED_STATES = {
    PayoutResolution.PUT_BACK: PayoutState.PUT_BACK,
    PayoutResolution.PAID_BY_HAND: PayoutState.PAID_BY_HAND,
    PayoutResolution.BANK_DID_NOT_PAY: PayoutState.PUT_BACK,
    PayoutResolution.OWED_AGAIN: PayoutState.OWED,
    PayoutResolution.TAKEN_BACK: PayoutState.TAKEN_BACK,
}


def state_of(payout: Payout) -> PayoutState:
    """Return the state of a payout. After a crash, a planned one may not show its withdrawal yet."""
    cases = (
        (payout.replaced_by, PayoutState.REPLACED),
        (payout.resolution in _RESOLVED_STATES, _RESOLVED_STATES.get(payout.resolution)),
        (payout.is_in_doubt and not payout.resolution, PayoutState.IN_DOUBT),
        (payout.left_out, PayoutState.LEFT_OUT),
        (payout.returned_date, PayoutState.RETURNED),
        (payout.sent_date or payout.resolution is PayoutResolution.BANK_PAID, PayoutState.SENT),
        (not payout.withdrawal_id, PayoutState.PLANNED),
        (not payout.run_id, PayoutState.OWED),
    )
    return next((state for applies, state in cases if applies and state), PayoutState.OPEN)


def end_to_end_id(payout_id: str) -> str:
    """Return the 30 letters and digits that identify a payout's transfer at the real bank."""
    return _END_TO_END_PREFIX + payout_id.upper()


def message_id_of(run_id: str) -> str:
    """Return the 27 letters and digits that identify a run's file at the real bank."""
    return _MESSAGE_PREFIX + run_id.upper()


def find_run_id(text: str) -> str:
    """Like `find_payout_id`, for the run whose `message_id_of` is in a text."""
    found = _MESSAGE_ID.search("".join(text.split()).upper())
    return found[1].lower() if found else ""


def find_payout_id(text: str) -> str:
    """Return the payout whose `end_to_end_id` is in a text, even if spaces divide it, or else an empty string."""
    found = _END_TO_END_ID.search("".join(text.split()).upper())
    return found[1].lower() if found else ""
