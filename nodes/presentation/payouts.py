"""Words the states and the notes of payouts for staff, and the reasons for leaving one out."""

from datetime import datetime, tzinfo

from interbank.v1 import payout_pb2 as pb
from nodes.core.closed_loop.payout_evidence import day_of
from nodes.core.closed_loop.payouts import LeftOut, Note

NOTE_TEXTS = {
    Note.CHANGED_IBAN: "The IBAN has changed",
    Note.SHARED_IBAN: "Somebody else has the same IBAN",
    Note.LARGE_AMOUNT: "The amount is unusually large",
    Note.OTHER_HOLDER: "The holder differs from the name on record",
    Note.TRANSLITERATED: "The holder's name is respelled for the bank",
    Note.ENTERED_BY_STAFF: "Staff have entered the IBAN",
    Note.SET_BY_PROPOSER: "The proposer has set the IBAN",
    Note.LOGIN_CHANGED: "The login was changed recently",
    Note.EARLIER_LOSS: "An earlier payout was recorded as a loss, so this money may already have been paid",
    Note.FAILED_BEFORE: "The last transfer to this IBAN failed",
}
HOLD_TEXT = "The login was set through a mailed link, so payouts are held"
LEFT_OUT_TEXTS = {
    LeftOut.NO_IBAN: "There is no IBAN",
    LeftOut.DESTINATION_CHANGED: "The IBAN or its holder has changed since the run was planned",
    LeftOut.REQUEST_ENDED: "The request was withdrawn, voided or answered by another run",
    LeftOut.OWED_LESS: "Less is owed now than was planned",
    LeftOut.DECLINED: "The withdrawal was declined",
    LeftOut.NOTHING_OWED: "Nothing is owed, or no money is available",
    LeftOut.INACTIVE: "The account is frozen or closed, or its owner is locked or disabled",
    LeftOut.CASHIER: "The balance is a cashier's float",
    LeftOut.EXCLUDED: "The account was excluded",
    LeftOut.IN_ANOTHER_RUN: "Another run is paying it",
    LeftOut.IN_DOUBT: "An earlier payout is in doubt, and must be resolved first",
    LeftOut.MAIL_RESET: HOLD_TEXT,
    LeftOut.RUN_FULL: "This run is full, so it waits for the next one",
    LeftOut.ABANDONED: "The rest of the run was abandoned",
    LeftOut.OUTSIDE_EEA: "Banks require an address for an IBAN outside the EEA, so pay this by hand",
}
PENDING_TEXT = "Its resolution waits for another payout of this account, or else must be repeated"


def describe_note(note: int) -> str:
    """Return the text of a `PayoutNote` of payout.proto."""
    return NOTE_TEXTS[Note(1 << note - 1)]


def describe_hold(until_us: int, zone: tzinfo) -> str:
    """Return why a member is not paid yet, and from when she can be."""
    return f"{HOLD_TEXT} until {datetime.fromtimestamp(until_us // 1_000_000, zone):%Y-%m-%d %H:%M}"


def warn_of_execution(run: pb.PayoutRun) -> str:
    """Return a warning if a statement shows transfers of a run, and otherwise an empty string."""
    if not run.is_executed:
        return ""
    if run.pain_version:
        return "The bank has already executed this file. Do not upload it, or people are paid twice."
    return "The bank has already made transfers of this run. Do not make them again."


def advise_upload(run: pb.PayoutRun, now_us: int, zone: tzinfo) -> str:
    """Return by when the file of a sealed run must reach the bank."""
    day = run.execution_date
    if day >= day_of(now_us, zone):
        return f"The file asks for execution on {day}, so upload it by your bank's cut-off time on that day."
    return (
        f"The file asks for execution on {day}, which has passed. If your bank rejects it for that reason, put its"
        " payouts back, and plan a new run."
    )


def state_name(state: pb.PayoutState.ValueType) -> str:
    """Return a `PayoutState` in words, such as ``in doubt``."""
    return pb.PayoutState.Name(state).removeprefix("PAYOUT_STATE_").replace("_", " ").lower()


def sum_paid(run: pb.PayoutRun) -> tuple[int, int]:
    """Return the number of a run's payouts that are not left out, and their sum in minor units."""
    totals = [total for total in run.totals if total.state != pb.PAYOUT_STATE_LEFT_OUT]
    return sum(total.count for total in totals), sum(total.amount_minor for total in totals)


def count_open(run: pb.PayoutRun) -> int:
    """Return the number of a run's payouts that no statement shows yet."""
    return sum(total.count for total in run.totals if total.state == pb.PAYOUT_STATE_OPEN)


def has_doubts(run: pb.PayoutRun) -> bool:
    """Return whether one of a run's payouts is in doubt."""
    return any(total.state == pb.PAYOUT_STATE_IN_DOUBT for total in run.totals)


def count_planned(run: pb.PayoutRun) -> int:
    """Return the number of a run's payouts whose money is still to be withdrawn."""
    return sum(total.count for total in run.totals if total.state == pb.PAYOUT_STATE_PLANNED)
