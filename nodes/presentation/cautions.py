"""The warnings and the advice that an operator's form shows, and that the form's proposal repeats to the approver.

A form takes its text from here, so that the two operators always read the same words. The warnings about a list
come from `nodes.core.funding.batches.Batch`.
"""

from collections.abc import Iterable

from interbank.money import format_money
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_CLOSED, Balance
from nodes.core.closed_loop.bank_transfers import State

ADVICE_LABEL = "Take care"
"""The label of the advice that accompanies every proposal of its kind."""

CHECK_WHO_ASKS = "Check who is asking. Whoever receives the new activation link can spend this member's money."
CHECK_LISTED_CREDITS = (
    "Check that your online banking shows each of these transfers, and that nobody has sent its money back or has"
    " deposited it by hand."
)
RECOVERED_WINDOW = (
    "This window replaces the windows that were lost with the gateway's database. It contains only the amounts"
    " that they settled. Their other debts are part of the next window."
)
REBILLED = (
    "may include amounts that were billed before, in a window that a recovery has lost: the two banks must deduct"
    " what they have already transferred for that window"
)


def describe_departure(*, is_float: bool, has_money: bool) -> str:
    """Return what happens to a leaver, after any balance has been withdrawn."""
    ending = "The accounts are closed, and the login is disabled. This cannot be undone."
    if not has_money:
        return f"{ending} There is no balance to pay out."
    if is_float:
        return f"{ending} The balance is a float, so it is paid to nobody."
    return f"{ending} The next payout run for members pays the money, and the name is erased 30 days after that."


def explain_closure(balance: Balance | None) -> str:
    """Return why no money can move if an account is known to be closed, and otherwise an empty string."""
    if balance and balance.status == ACCOUNT_STATUS_CLOSED:
        return f"the account {balance.account} is closed, so it can neither send nor receive money"
    return ""


def warn_of_shortfall(available_minor: int, amount_minor: int, currency: str) -> str:
    """Return a warning if a payee cannot return an amount, and otherwise an empty string."""
    if available_minor >= amount_minor:
        return ""
    if available_minor <= 0:
        return "The payee has no money available, so a reversal is declined until the account receives some."
    return (
        f"The payee cannot cover the whole {format_money(amount_minor, currency)}. Reverse at most the"
        f" {format_money(available_minor, currency)} that is available, or wait."
    )


_CREDIT_CAUTIONS: dict[int, str] = {
    State.MATCHED: "The next upload of its statement credits it. If you send the money back, dismiss it first.",
    State.POSSIBLE_DUPLICATE: "Credit it only if your online banking shows this amount, and it has been neither"
    " credited under another date nor deposited by hand.",
    State.LISTED: "No upload credits it, for example because it was imported with a correction or after a"
    " recovery, or before its member had an account. Credit it only if your online banking shows it, and she has"
    " not received it yet.",
    State.REVERSED: "Credit it only if the reversal belongs to another transfer. If it has been deposited by hand,"
    " say so when you dismiss it, which puts its reversal on the list.",
}
_PAYOUT_CAUTIONS: dict[int, str] = {
    State.PAYOUT_RETURNED: "Resolve the payout under Payouts, which also removes this entry from the list.",
    State.PAYOUT_DIVERTED: "Somebody may have edited the payout file. Ask the real bank to recall the transfer,"
    " and find out who downloaded the file. The payout's owner has not been paid.",
    State.PAYOUT_PAID_TWICE: "The payout had already been sent, put back, replaced or paid by hand. Unless this"
    " debit is that payment by hand, ask the real bank to recall it, or withdraw the money from its owner.",
    State.PAYOUT_MISMATCH: "Look for it in your online banking. If the real bank has rejected some transfers of a"
    " file, resolve those under Payouts, and its debit then matches the others. Otherwise, a recovery may have"
    " lost its run, or somebody may have edited the file, or merely quoted a payout.",
}


def warn_of_transfer(state: int, is_credit: bool) -> str:
    """Return what to check before resolving a bank transfer in this `State`, which may be nothing."""
    if state in _PAYOUT_CAUTIONS:
        return _PAYOUT_CAUTIONS[state]
    if state == State.REVERSAL and is_credit:
        return (
            "The real bank has returned money that you had sent, such as a payout. Send it again, or deposit it"
            " back into its owner's account. Then dismiss this reversal."
        )
    if state == State.REVERSAL:
        return (
            "The real bank has taken back an earlier credit. If the unmatched list has that credit, dismiss both."
            " If a member was credited for it, dismissing this reversal takes the amount back from her balance,"
            " or from what she is owed if she has left, as far as that suffices. Ask the member for the"
            " rest, which stays in the shortfall until it is repaid. Dismiss that repayment as your own money, or"
            " withdraw it if it has been credited. If you have sent the recalled money back yourselves, dismiss"
            " only the reversal, take nothing back, and assign any later transfer of that member that is listed."
        )
    if state == State.POSSIBLE_RECALL:
        return (
            "The statement does not mark it as a reversal, so look it up in your online banking. If it has"
            " returned a top-up that is still in a wallet, take the amount back. If you have already withdrawn"
            " that money, or it was never credited, or the debit is something else, take nothing back."
        )
    return _CREDIT_CAUTIONS.get(state, "")


def warn_of_dismissals(entries: Iterable[tuple[int, bool]]) -> list[str]:
    """Return what to check before dismissing several entries. Each is its `State`, and whether it is a credit."""
    kinds, warnings = set(entries), []
    if (State.REVERSAL, False) in kinds:
        warnings.append(
            "Unless you choose to take nothing back, dismissing the recall of a top-up takes its amount back from"
            " the member's balance, or from what she is owed if she has left."
        )
    if (State.POSSIBLE_RECALL, False) in kinds:
        warnings.append(
            "Leave out any debit that has returned a top-up which is still in a wallet, and dismiss it singly."
        )
    if (State.REVERSAL, True) in kinds:
        warnings.append(
            "The real bank has returned money that you had sent. Its owner may still be waiting for it."
        )
    if (State.REVERSED, True) in kinds:
        warnings.append(
            "Leave out any recalled credit that has been deposited by hand, and dismiss that one singly."
        )
    states = {state for state, _ in kinds}
    return warnings + [caution for state, caution in _PAYOUT_CAUTIONS.items() if state in states]


def advise_on_resolution(initiator: str) -> str:
    """Return what to do before committing or aborting a transaction that is in doubt."""
    return f"First ask whether {initiator.lstrip('@')} was told a different outcome."
