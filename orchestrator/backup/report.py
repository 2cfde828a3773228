"""The sentences with which a recovery shows its plan and its result."""

import time
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import groupby, islice
from operator import attrgetter

from interbank.money import format_money
from nodes.bank_history.dropped import DroppedSummary
from nodes.core.history.step_back import Repair
from nodes.core.history.witness import Choice
from nodes.core.settlement import Debt
from nodes.recovery.gateway import GatewayRecoveryResult, RescuedFunding
from nodes.recovery.manifest import OUTBOX
from nodes.recovery.payouts import Doubt
from nodes.recovery.point_in_time.effects import StepBack
from nodes.recovery.point_in_time.history import format_time
from nodes.recovery.result import RecoveryResult
from nodes.recovery.survey import State
from orchestrator.output.formats import pluralize

_NAMES_SHOWN = 20
_REVOKE_AGAIN = (
    "Any access that was revoked after the last surviving record, such as a password, a passkey or an API key, is"
    " valid again. Revoke it again, and revoke any certificate before the start."
)
_SIGN_AGAIN = "Once the records are complete, compare each with its printed page, and sign it again."
_UPLOAD_AGAIN = (
    "Download the statements {} from the real bank, in the same kind of export as before, and upload them again."
    " No transfer is credited twice."
)
_MARK_AGAIN = (
    "Mark those that were paid in cash under Accounts > Rescued cash in the console, or with"
    " `cluster account rescued` and `mark-cash`."
)
_RENEW = "`cluster user import FILE --renew --links NEW_FILE` for the members in a file"
_REPAIRS = {
    Repair.LOGIN: (
        "These users can no longer log in, because their password or passkey was set or replaced later",
        f"Run `cluster user invite NAME`, or {_RENEW}",
    ),
    Repair.LOGIN_REMOVED: (
        "These users were secured, or lost their login in another way, and still cannot log in",
        "Once you have verified who is asking, run `cluster user invite NAME`",
    ),
    Repair.LEAVER_PAID: (
        "These leavers were recorded as paid later, and their payouts are owed again",
        "Do not pay them twice: check the real bank account and the cash, and record each real payment again",
    ),
    Repair.PAYOUT_DESTINATION: (
        "These users lose the IBAN for their payouts, or their request for one, because it was set later",
        "Members must ask again in their wallets, and staff must set a stall's or a leaver's IBAN again",
    ),
    Repair.PASSKEY: ("These users lose a later passkey", "They can log in with an older one, and add it again"),
    Repair.API_KEY: ("These users lose an API key", "They must create a new one, with `key create` in the shell"),
    Repair.TILL: ("These stalls lose a till", "They must pair it again in the console"),
    Repair.ROLE: (
        "These users keep the lesser of two roles",
        "To change it, run `cluster user set NAME --role ROLE`",
    ),
    Repair.LIMITS: (
        "These users keep the lower of two limits",
        "To raise one, run `cluster user set NAME --per-payment AMOUNT --per-day AMOUNT`",
    ),
    Repair.MERCHANT: (
        "These users keep only the merchant name and origins that they had at both times, if any",
        "To set them, run `cluster user set NAME --merchant TEXT --origin URL`",
    ),
    Repair.ENROLMENT: (
        "These customers were removed, reinstated or relinked by their bank, and are now removed",
        "Their bank can run `cluster customer relink` if the subject has changed, and `cluster customer enrol`",
    ),
    Repair.IBAN: (
        "These users keep only the IBANs that they had at both times",
        "Run `cluster apply` to set them",
    ),
    Repair.DISPLAY_NAME: (
        "These users have no display name, because it was set or erased later",
        "Run `cluster user set NAME --display-name TEXT`",
    ),
    Repair.CONTACT: (
        "These users have no email address or member number, because it was set or erased later",
        "Repeat `cluster user import`, or run `cluster user set NAME --contact TEXT`",
    ),
    Repair.MANDATE: (
        "These mandates were revoked later, and stay revoked",
        "If the payer did not want that, the merchant must ask for a new mandate",
    ),
    Repair.WEBHOOK_DELETED: (
        "These users lose a webhook endpoint that was created or changed later, and are not notified",
        "Tell them when the history ends, and to create it again with `POST /v1/webhook_endpoints`",
    ),
    Repair.WEBHOOK_SUSPENDED: (
        "The webhook endpoints of these users are suspended",
        "They must reactivate them with `PATCH /v1/webhook_endpoints/ID`, or in the console",
    ),
    Repair.ACCOUNT_REMOVED: (
        "These accounts were opened later, and are removed",
        "To open one again, run `cluster user set NAME --account BANK`",
    ),
    Repair.ACCOUNT_FROZEN: (
        "These accounts were frozen at that time or at the end, and are frozen",
        "To release one, run `cluster account unfreeze ACCOUNT`",
    ),
    Repair.ACCOUNT_CLOSED: (
        "These accounts were closed later, and are frozen with their earlier balance",
        "To close one again, run `cluster account unfreeze`, `withdraw` and `close`",
    ),
}
"""What has happened, and how to repair it."""
_UNITS_S = {"day": 86_400, "hour": 3600, "minute": 60}


def describe_end(result: RecoveryResult) -> Iterator[str]:
    """Yield the time and the age of the last record, if the gateway's history was recovered."""
    if result.choice is Choice.LOCAL:
        since = f" after {format_time(result.ends_at_us)}" if result.ends_at_us else ""
        yield f"The history lacks the records that were made{since} and before the restore."
    elif result.ends_at_us:
        age_s = max(0, int(time.time()) - result.ends_at_us // 1_000_000)
        unit = next((unit for unit, unit_s in _UNITS_S.items() if age_s >= 2 * unit_s), "second")
        age = pluralize(age_s // _UNITS_S.get(unit, 1), unit)
        yield f"The history ends at {format_time(result.ends_at_us)}, {age} ago."
    elif result.gateway:
        yield "None of the gateway's own records has survived."


def describe_plan(plan: RecoveryResult) -> Iterator[str]:
    """Yield the part of the plan that follows the databases. It ends with the age, which nobody may overlook."""
    if history := plan.gateway:
        for bank in sorted({*history.rescued, *history.dropped}):
            rescued, dropped = pluralize(history.rescued.get(bank, 0), "transaction"), history.dropped.get(bank, 0)
            yield f"The ledger of {bank} adds {rescued}, and contains {dropped:,} that cannot be completed."
    yield from _describe_consequences(plan)
    yield from (f"warning: {loss}" for loss in plan.losses)
    yield from describe_end(plan)


def summarize(result: RecoveryResult, *, dry_run: bool, is_rehearsal: bool) -> Iterator[str]:
    """Yield what was recovered."""
    names = ", ".join(dict.fromkeys([*result.resumed, *result.recovered])) if result.recovered else ""
    history = pluralize(result.decisions, "transaction")
    audit = "a full audit" if result.is_full_audit else "an audit of the records after the backup"
    if is_rehearsal:
        yield f"The rehearsal recovered {history} and passed {audit} in {result.duration_s:,.1f} s."
        if not result.backup:
            yield "warning: no backup was tested: take one, or pass the directory of your backups with --backup"
    elif not names:
        yield f"There is nothing to recover here: the databases are current, and passed {audit}."
    else:
        verb = "Nothing was changed. This command would recover" if dry_run else "Recovered"
        yield f"{verb} {names}: the history contains {history}, and passed {audit}."
    yield from describe_end(result)


def describe_next_steps(result: RecoveryResult, *, is_deployed: bool) -> Iterator[str]:
    """Yield what the operator must know and do after a recovery."""
    steps = result.databases
    yield from _describe_consequences(result)
    if result.dropped_file:
        yield f"{result.dropped_file} lists the {pluralize(result.dropped.postings, 'dropped posting')}."
    yield from (
        f"The previous data of {name} is in {step.previous}." for name, step in steps.items() if step.previous
    )
    if result.step_back:
        command = "repeat this job without --to" if is_deployed else "run `cluster recover`"
        yield f"To undo this step, {command} before the gateway starts."
    if result.recovered or result.remote_rebuilds or result.resumed:
        yield "Next: start the gateway." if is_deployed else "Next: `cluster up`."
    rebuild = "its recovery job" if is_deployed else "`./start --recover` on its host"
    for bank, step in steps.items():
        if bank in result.remote_rebuilds:
            yield f"Then stop {bank}, run {rebuild}, and start the bank again. It is refused until then."
        elif step.state is State.UNREACHABLE:
            yield f"{bank} was not examined. If the gateway refuses that bank, `cluster status` says what to do."


def _describe_consequences(result: RecoveryResult) -> Iterator[str]:
    """Yield every warning. The plan and the report both use this function, so neither can say more."""
    if result.step_back or result.dropped.postings:
        yield from _describe_dropped(result.dropped)
    if result.gateway or result.step_back:
        yield "All users must log in again, and every unused activation link is void."
        yield "  If the cluster sends mail, it mails the unused invitations again when it starts."
        yield f"  To replace any other link, run `cluster user invite NAME`, or {_RENEW}."
    if result.step_back:
        yield from _describe_step_back(result.step_back)
    if result.gateway:
        yield from _describe_history(result.gateway)
    for bank, rolled in result.banks.items():
        yield from rolled.next_steps(bank)
    if OUTBOX in result.recovered:
        yield "The shell's outbox comes from the backup, without the payments that were still waiting in it."
    if result.operators:
        yield f"Check that each of these operators should still have access: {', '.join(result.operators)}."


def _describe_dropped(dropped: DroppedSummary) -> Iterator[str]:
    money = partial(_format_any_money, currency=dropped.currency)
    yield "These committed transactions are discarded:" if dropped.kinds else "No money has moved since that time."
    for name, kind in dropped.kinds.items():
        noun = "account opening" if name == "open" else name
        yield f"  {pluralize(kind.count, noun)}" + (
            f", {money(kind.total_minor)} in total" if kind.total_minor else ""
        )
    if dropped.payouts:
        yield (
            "warning: these withdrawals are discarded, although their money may already have been handed over. Do"
            " not pay them a second time:"
        )
        for payout in dropped.payouts:
            line = f"  {money(payout.amount_minor)} to {payout.payee}, at {format_time(payout.at_us)}"
            balance_minor = dropped.balances.get(payout.payee)
            yield line if balance_minor is None else f"{line} (the account will contain {money(balance_minor)})"
        yield (
            "  Record each again with `cluster account withdraw`, after `cluster account unfreeze` if the account"
            " is frozen. If it contains less, withdraw what it contains: its owner has been paid the rest for"
            " payments or deposits that are discarded too."
        )
    if dropped.settlements:
        yield "warning: these settlements are discarded. If the banks have paid them, they must not pay again:"
    for paid in dropped.settlements:
        yield f"  {money(paid.amount_minor)} from {paid.payer} to {paid.payee}, at {format_time(paid.at_us)}"


def _describe_open_debts(back: StepBack) -> Iterator[str]:
    def describe(debt: Debt) -> str:
        amount = format_money(debt.amount_minor, debt.currency)
        return f"  window {debt.window}: {amount} from {debt.debtor} to {debt.creditor}"

    for number in back.unsettled_windows:
        yield f"Window {number} is no longer settled."
    if back.unsettled_debts:
        yield "warning: these debts were settled later, and are open again:"
        yield from map(describe, back.unsettled_debts)
        yield "  If a debt has been paid, transfer nothing, and run `cluster settlement confirm` for it."
    if back.reopened_debts:
        yield "warning: these debts belong to windows that were closed later, and that are open again:"
        yield from map(describe, back.reopened_debts)
        yield (
            "  The next `cluster settlement close` asks for the remaining debts again. The banks must deduct what"
            " they have already transferred from those debts."
        )


def _describe_step_back(back: StepBack) -> Iterator[str]:
    yield from _describe_open_debts(back)
    if gone := sorted({*back.removed} - {*back.reserved}):
        yield f"These users were added later, and are removed: {', '.join(gone)}."
        yield "  Add those whom you know with `cluster user add`, or `cluster user import` and a new --links file."
    if back.reserved:
        yield f"These users were added later, and keep only their names: {', '.join(back.reserved)}."
        yield "  For those whom you know, run `cluster apply` and `cluster user invite NAME`."
    if back.reopened:
        accounts = ", ".join(
            f"{name} with {format_money(minor, back.currency)}" for name, minor in back.reopened.items()
        )
        yield f"The next start asks the banks to open these later accounts again: {accounts}."
        yield "  Remove any that you do not want from users.json first."
    if back.locked:
        users = ", ".join(f"{user} ({cause})" for user, cause in back.locked.items())
        yield f"These users are locked or disabled: {users}."
        yield "  To let one in, run `cluster user enable NAME`. `cluster apply` undoes a mere removal."
    for repair, names in back.repairs.items():
        problem, remedy = _REPAIRS[repair]
        yield f"{problem}: {', '.join(names)}."
        yield f"  {remedy}."
    yield from _describe_transfers(back)
    if back.lost_signatures:
        yield "warning: these reconciliations were signed later, and are no longer signed:"
        yield from (f"  {signature}" for signature in back.lost_signatures)
        yield f"  {_SIGN_AGAIN}"
    yield from _describe_unsigned(back.unsigned)
    yield from _describe_cash_marks(back)
    yield from _describe_recalls(back)
    yield from _describe_payouts(back)
    if back.unretired:
        yield f"warning: these banks were retired later, but return as members: {', '.join(back.unretired)}."
        yield "  If `cluster retire` has revoked a bank's certificate, run `cluster certs rotate BANK` first."
        yield "  To keep one retired, list it under `retired_banks` in cluster.yaml, and repeat this command."
    if back.known_until_us is not None:
        yield f"warning: the surviving records end at {format_time(back.known_until_us)}. {_REVOKE_AGAIN}"
    if back.has_other_settings:
        yield "The banks, caps, login providers or second approver changed later, and the stricter ones remain."
        yield "  `cluster up` or `cluster apply --add-only` puts cluster.yaml into force, so check that file."


def _describe_transfers(back: StepBack) -> Iterator[str]:
    if (known_us := back.transfers_known_until_us) is not None:
        since = f" since {format_time(known_us)}" if known_us else ""
        yield f"The bank transfers that were recorded{since} are forgotten, unless they stay credited or listed."
        days = f"from {back.first_forgotten_date} on" if back.first_forgotten_date else "of the latest imports"
        yield f"  {_UPLOAD_AGAIN.format(days)}"
    if back.undismissed:
        yield f"These bank transfers are no longer dismissed: {_first_names(back.undismissed)}."
        yield "  If staff have already sent one back or booked it by hand, it must not move money a second time."


def _describe_unsigned(periods: Sequence[str]) -> Iterator[str]:
    if periods:
        yield "warning: these reconciliations are not signed. If staff had signed one, that signature is lost:"
        yield f"  {'; '.join(periods)}"
        yield f"  {_SIGN_AGAIN}"


def _describe_cash_marks(back: StepBack) -> Iterator[str]:
    if back.undone_cash_marks:
        yield f"The later cash marks of {pluralize(back.undone_cash_marks, 'rescued transaction')} are undone."
        yield f"  {_MARK_AGAIN}"


def _describe_recalls(back: StepBack) -> Iterator[str]:
    if back.undone_recalls:
        recalls = pluralize(back.undone_recalls, "payment recall")
        yield f"The later requests, acceptances and confirmations of {recalls} are undone."
        yield "  Ask the banks to check `cluster bank recall ls`, and to repeat what is missing."


def _describe_payouts(back: StepBack) -> Iterator[str]:
    if back.dropped_payout_runs:
        yield f"These payout runs were never downloaded, and are dropped: {', '.join(back.dropped_payout_runs)}."
        yield "  Their money is owed again, and the next run pays it. Make no transfer from their spreadsheets."
    if back.unfinished_payout_runs:
        yield f"These payout runs are not finished: {', '.join(back.unfinished_payout_runs)}."
        yield "  Finish them under Payouts in the console, or with `cluster payout run`."
    yield from _describe_doubts(back.payouts_in_doubt, are_frozen=True)


def _describe_doubts(doubts: Sequence[Doubt], *, are_frozen: bool) -> Iterator[str]:
    if not doubts:
        return
    yield "warning: these payouts are in doubt, because they may have been paid. No run pays their accounts:"
    for run_id, group in groupby(doubts, attrgetter("run_id")):
        found = list(group)
        total = _format_any_money(sum(doubt.amount_minor for doubt in found), found[0].currency)
        origin = f"in the run {run_id}, whose file is now refused" if run_id else "without a run"
        yield f"  {total} {origin}: {_first_names([doubt.account for doubt in found])}"
    if are_frozen:
        yield "  An account is frozen if the money of such a payout is back in it. Do not withdraw it by hand."
    yield (
        "  Upload the latest bank statements, and check the bank's waiting orders. Then say whether the bank has"
        " paid, under Payouts in the console or with `cluster payout resolve`."
    )


def _format_any_money(minor: int, currency: str) -> str:
    try:
        return format_money(minor, currency)
    except ValueError:  # The currency can come from the ledger of a compromised bank.
        return f"{minor:,} minor units"


def _describe_history(history: GatewayRecoveryResult) -> Iterator[str]:
    yield _REVOKE_AGAIN
    if history.losses:
        yield "Tell the banks and merchants when the history ends. A payment that left no record is not listed."
        yield "  A settlement window that was closed later is open again. No bank must pay its debt twice."
    if history.is_new_timeline:
        yield "If members top up by bank transfer, the latest imports and dismissals may be lost."
        yield f"  {_UPLOAD_AGAIN.format('of those imports')}"
        yield "  Ask staff which payouts they have made since. `cluster payout check` lists what a run needs."
    yield from _describe_doubts(history.payouts_in_doubt, are_frozen=False)
    yield from _describe_unsigned(history.unsigned)
    if history.committed:
        yield f"The banks' ledgers have added {pluralize(history.committed, 'later transaction')}."
    yield from _describe_rescued_funding(history.rescued_funding)
    if names := history.without_password:
        yield f"The current passwords of {_first_names(names)} are lost: send links from `cluster user invite`."
    yield from (f"cancelled, although it may have been acknowledged: {payment}" for payment in history.cancelled)
    yield from (f"unknown: {payment}" for payment in history.unknown)
    if history.unknown:
        yield "Unknown payments stay in doubt: start the cluster, then run `cluster indoubt ls` and `resolve`."
    for number, is_settled in history.windows.items():
        yield (
            f"Window {number} now replaces the lost windows that had been settled."
            if is_settled
            else f"Window {number} has a settlement in doubt: resolve it, and then settle the window again."
        )
    if history.billed_debts:
        yield "warning: the lost windows had also billed these debts, which nobody had confirmed:"
    for debt in history.billed_debts:
        yield f"  {_format_any_money(debt.amount_minor, debt.currency)} from {debt.debtor} to {debt.creditor}"
    if history.billed_debts:
        yield (
            "  The amounts include any payments between the close and its first confirmation. The next `cluster"
            " settlement close` asks for them again, so the banks must deduct what they have already transferred."
        )


def _describe_rescued_funding(rescued: Sequence[RescuedFunding]) -> Iterator[str]:
    if not rescued:
        return
    yield "These deposits and withdrawals are rescued, but no ledger records whether they were paid in cash:"
    for funding in rescued[:_NAMES_SHOWN]:
        amount = _format_any_money(abs(funding.amount_minor), funding.currency)
        moved = f"deposit of {amount} into" if funding.amount_minor > 0 else f"withdrawal of {amount} from"
        yield f"  {moved} {funding.account}, at {format_time(funding.at_us)}: {funding.transaction_id}"
    if len(rescued) > _NAMES_SHOWN:
        yield f"  and {len(rescued) - _NAMES_SHOWN:,} more"
    yield f"  {_MARK_AGAIN}"


def _first_names(names: Collection[str]) -> str:
    more = f" and {len(names) - _NAMES_SHOWN:,} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(islice(names, _NAMES_SHOWN)) + more
