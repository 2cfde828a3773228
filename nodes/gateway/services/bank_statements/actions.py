"""The operator's actions on a bank statement and its transfers (`nodes.gateway.services.proposals.action`).

A description is logged, so payers' names and texts appear only in the steps.
"""

from collections.abc import Sequence
from functools import partial

from interbank.money import format_money
from interbank.names import split_account
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import proposal_pb2
from interbank.v1.proposal_pb2 import ProposalStep
from nodes.bank_statements.transfers import (
    DISPOSITIONS,
    closing_part,
    count_and_total,
    describe_payout_faults,
    describe_retries,
    describe_state,
    fingerprint,
)
from nodes.core.closed_loop.bank_transfers import DEBIT_STATES, State
from nodes.core.closed_loop.batches import describe_largest, is_final_decline, limit
from nodes.core.closed_loop.batches import shorten as list_some
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_reason
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.bank_statements.codec import parse_correction, shorten
from nodes.gateway.services.bank_statements.outcomes import (
    MISSING_MAX,
    Assessment,
    Item,
    assess,
    check_resolution,
    find_item,
    match_import,
    predict_declines,
    read_items,
)
from nodes.gateway.services.proposals.action import DONE, Action, Description, Detail, Outcome, Scope, warn
from nodes.presentation.cautions import warn_of_transfer
from nodes.presentation.declines import explain_decline
from nodes.rpc.errors import FailedPrecondition, InvalidArgument


async def _describe_import(request: pb.ImportStatementRequest, scope: Scope) -> Description:
    engine, message = scope.engine, request.statement
    found, due = await match_import(engine, request)
    iban, bank, currency = found.statement.iban, found.statement.bank, found.statement.currency
    items, missing = found.items, found.plan.missing
    for index, (item, entry) in enumerate(zip(items, message.entries, strict=True)):
        # Another import could make such a transfer creditable, after the approver has read that it is not.
        is_shown = not entry.account or (item.is_creditable and entry.account == item.account)
        check_field(f"statement.entries[{index}].account", is_shown, "must be empty: preview the statement again")

    def add_up(group: Sequence[Item]) -> str:
        return count_and_total([item.entry.amount_minor for item in group], currency)

    dates = sorted(day for part in found.statement.parts for day in part.days if day)
    period = " to ".join(dict.fromkeys([dates[0], dates[-1]])) if dates else "no date"
    closing = "The statement reports none."
    if last := closing_part(message):
        closing = format_money(last.closing_balance_minor, last.currency)
        closing += f" on {last.closing_date}" if last.closing_date else ""
    booked = [
        item
        for item in items
        if item.entry.currency == currency and item.state not in (State.PENDING, State.REPEATED)
    ]
    credited = {item.transfer.id for item in due if item.transfer}
    listed = [
        item
        for item in items
        if item.transfer
        and item.transfer.id not in credited
        and not (item.transfer.is_reversal or item.transfer.is_foreign)
        and not item.transfer.payout_state
        and item.state not in (State.CREDITED, State.DISMISSED, State.DEBIT)
    ]
    details = [
        *warn(_describe_correction(request, found)),
        *warn(describe_payout_faults(item.state for item in items)),
        ("Bank account", f"{iban} ({bank})"),
        ("Booking dates", period),
        ("Closing balance", closing),
        ("Fingerprint", fingerprint(message)),
        ("Money in", add_up([item for item in booked if item.entry.is_credit])),
        ("Money out", add_up([item for item in booked if not item.entry.is_credit])),
        ("To be credited now", add_up(due)),
        ("Largest sum", describe_largest(((item.account, item.entry.amount_minor) for item in due), currency)),
        ("Credited earlier", add_up([item for item in items if item.state is State.CREDITED])),
        ("Left for staff to resolve", add_up(listed)),
    ]
    for label, state in ("Payouts sent", State.PAYOUT_SENT), ("Payouts that came back", State.PAYOUT_RETURNED):
        if group := [item for item in items if item.state is state]:
            details.append((label, add_up(group)))
    details += _describe_account(request, found)
    if early := [item for item in booked if item.state is State.BEFORE_START and item.entry.is_credit]:
        details.append(("Before the first statement", f"{add_up(early)}, which the import ignores"))
    if others := sum(item.state in (State.REVERSAL, State.FOREIGN_CURRENCY) for item in items):
        details.append(("Reversals and foreign currencies", f"{others:,}"))
    if retried := [item.entry.amount_minor for item in due if item.state is State.DECLINED]:
        details += warn(describe_retries(retried, currency))
    if declines := await predict_declines(engine, bank, due):
        refused = [item for item in due if item.transfer and item.transfer.id in declines]
        cause = "because an account is frozen or closed, or because of the ceiling"
        details.append(("Likely to be declined", f"{add_up(refused)}, {cause}"))
    if missing:  # A forger who keeps the totals right must replace real transfers.
        total = count_and_total([transfer.amount_minor for transfer in missing], currency)
        accounts = {item.account or "no account" for item in await read_items(engine, missing[:MISSING_MAX])}
        warning = f"This statement lacks entries that earlier ones had for these dates: {total}, for"
        details += warn(f"{warning} {list_some(sorted(accounts))}. One of them may have been altered.")
    effect = (
        "Members can spend the money immediately. Before you accept, download the same days from the real bank"
        " yourself, preview that file under Top-ups, and check that it has the same fingerprint."
    )
    amount = format_money(sum(item.entry.amount_minor for item in due), currency)
    title = f"Credit {'up to ' if declines else ''}{amount} from the bank statement of {period}"
    if found.plan.faults:
        title += f", with a correction of {format_money(request.correction.difference_minor, currency)}"
    return Description(title, [*details, ("Effect", effect)])


def _describe_correction(request: pb.ImportStatementRequest, found: Assessment) -> str:
    if not (order := parse_correction(request)):
        return ""
    amount = format_money(order.difference_minor, found.statement.currency)
    if not found.plan.faults:
        return (
            f"A correction has already been recorded for this statement, so {amount} ({order.reason}) is ignored."
        )
    return (
        f"This statement was refused, and a correction of {amount} overrides that. The reason given is:"
        f" {order.reason}. {' '.join(limit([fault.message for fault in found.plan.faults]))} Accept only if the"
        " real bank cannot supply a statement that fits."
    )


def _describe_account(request: pb.ImportStatementRequest, found: Assessment) -> list[Detail]:
    money, details = partial(format_money, currency=found.statement.currency), list[Detail]()
    if (account := found.plan.account) and not found.before:
        start = f"{money(account.opening_minor)} on {account.first_date}. Earlier statements will change nothing."
        details.append(("The account starts with", start))
    for label, corrections in (
        ("Corrections that these entries replace", found.plan.replaced),
        ("What remains of those corrections", found.plan.remainders),
    ):
        if texts := [f"{money(it.amount_minor)} of {it.booking_date}" for it in corrections]:
            details.append((label, list_some(texts)))
    if request.HasField("earlier_cash_minor"):
        details.append(("Cash paid in before the first statement", money(request.earlier_cash_minor)))
    return details


async def _describe_resolution(request: pb.ResolveTransferRequest, scope: Scope) -> Description:
    item, account = await check_resolution(scope.engine, request)
    if _is_resolved(item, account, request.disposition):
        raise FailedPrecondition("this transfer has already been resolved in this way")
    is_honest = not request.despite_reversal or item.state is State.REVERSED
    check_field("despite_reversal", is_honest, "must be false, because no reversal has taken the transfer back")
    transfer = item.transfer
    assert transfer is not None
    amount = format_money(transfer.amount_minor, transfer.currency)
    details = [
        ("Bank account", f"{transfer.iban} ({transfer.bank})"),
        ("Booking date", transfer.booking_date),
        ("Amount", amount),
        ("Bank's reference", transfer.bank_reference or "None"),
        ("Unmatched because", _explain(item)),
        ("Reference names", transfer.account or "No account"),
    ]
    subject = (
        f"a {'reversal' if transfer.is_reversal else 'bank transfer'} of {amount} from {transfer.booking_date}"
    )
    if account:
        title = f"Credit {account} with {subject}"
        details += [("Account", account), ("Effect", "The account's owner can spend the money immediately.")]
    else:
        title = f"Dismiss {subject}"
        details.append(("Effect", "No money moves, and the entry can never be credited. This cannot be undone."))
    if request.disposition:
        details.append(("This credit is", DISPOSITIONS[request.disposition]))
    if item.state is State.DISMISSED:
        title = f"Change why {subject} was dismissed"
    details += warn(warn_of_transfer(item.state, item.entry.is_credit))
    return Description(title, [*details, ("Reason", parse_reason(request.reason))])


def _is_resolved(item: Item, account: str, disposition: int) -> bool:
    """Return whether a transfer has been credited to ``account`` or, if that is empty, dismissed as requested."""
    if account:
        return (item.state, item.account) == (State.CREDITED, account)
    return item.state is State.DISMISSED and bool(item.transfer and disposition in (0, item.transfer.disposition))


def _explain(item: Item) -> str:
    return describe_state(item.state, item.outcome.reason if item.outcome else 0)


async def _list_import_steps(
    request: pb.ImportStatementRequest, engine: PaymentEngine, proposed_after: int
) -> list[ProposalStep]:
    """Return one step for each entry. Progress is polled, so this does not search the accounts."""
    try:
        found = await assess(engine, request.statement, parse_correction(request), is_stored=True)
    except InvalidArgument:  # The bank's IBAN has changed since the proposal was made.
        return []
    steps = [
        _step_of(item, entry.account, found.statement.currency, proposed_after)
        for item, entry in zip(found.items, request.statement.entries, strict=True)
    ]
    return await _add_names(engine, steps)


def _step_of(item: Item, named: str, currency: str, proposed_after: int) -> ProposalStep:
    step = ProposalStep(action="Deposit", account=item.account, note=_describe_payer(item))
    step.amount_minor = _signed_minor(item, currency)
    if item.state is State.CREDITED:
        step.state = proposal_pb2.STEP_STATE_DONE
    elif item.state is State.DECLINED and _is_retried(item, named, proposed_after):
        step.state, step.note = proposal_pb2.STEP_STATE_LEFT, f"Declined earlier · {step.note}"
    elif item.state is State.DECLINED:
        step.state, step.note = proposal_pb2.STEP_STATE_DECLINED, f"{_explain(item)} · {step.note}"
    elif named and item.state in (State.MATCHED, State.UNMATCHED):
        step.state, step.account = proposal_pb2.STEP_STATE_LEFT, named
    elif item.transfer and item.state not in (State.DISMISSED, *DEBIT_STATES):
        step.action, step.note = "List as unmatched", f"{_explain(item)} · {step.note}"
        if item.transfer.is_reversal:
            step.action = "List as a reversal"
        step.state = proposal_pb2.STEP_STATE_DONE if item.stored else proposal_pb2.STEP_STATE_LEFT
    else:
        step.action, step.state = _explain(item), proposal_pb2.STEP_STATE_SKIPPED
    return step


def _is_retried(item: Item, named: str, proposed_after: int) -> bool:
    assert item.outcome is not None
    return item.is_creditable and named == item.account and not is_final_decline(item.outcome, proposed_after)


async def _list_resolution_steps(
    request: pb.ResolveTransferRequest, engine: PaymentEngine, _: int
) -> list[ProposalStep]:
    """Return the one step, which shows the payer's name and text beside the name of the member."""
    if (item := await find_item(engine, request.id)) is None:
        return []
    account = "@".join(split_account(request.account) or ())
    step = ProposalStep(
        action="Deposit" if account else "Dismiss",
        account=account,
        amount_minor=0 if item.transfer and item.transfer.is_foreign else _signed_minor(item, item.entry.currency),
        note=_describe_payer(item),
        state=proposal_pb2.STEP_STATE_LEFT,
    )
    if _is_resolved(item, account, request.disposition):
        step.state = proposal_pb2.STEP_STATE_DONE
    return await _add_names(engine, [step])


def _signed_minor(item: Item, currency: str) -> int:
    if item.entry.currency != currency:
        return 0
    return item.entry.amount_minor if item.entry.is_credit else -item.entry.amount_minor


def _describe_payer(item: Item) -> str:
    entry = item.entry
    return " · ".join(filter(None, [entry.booking_date, shorten(entry.counterparty), shorten(entry.text)]))


async def _add_names(engine: PaymentEngine, steps: list[ProposalStep]) -> list[ProposalStep]:
    names = await read_owner_names(engine, {step.account for step in steps})
    for step in steps:
        step.name = names[step.account]
    return steps


def _summarize_import(request: pb.ImportStatementRequest) -> object:
    entries = request.statement.entries
    dates = sorted(entry.booking_date for entry in entries if entry.is_booked)
    return sum(entry.amount_minor for entry in entries if entry.account), dates[:1], dates[-1:]


def _judge_resolution(response: pb.ResolveTransferResponse) -> Outcome:
    if not response.transfer.reason:
        return DONE
    reason = explain_decline(response.transfer.reason)
    return proposal_pb2.PROPOSAL_STATE_REFUSED, f"the deposit was declined ({reason})"


IMPORT_STATEMENT = Action(
    pb.ImportStatementRequest,
    subject=lambda _: "",
    describe=_describe_import,
    effect=_summarize_import,
    list_steps=_list_import_steps,
)
RESOLVE_TRANSFER = Action(
    pb.ResolveTransferRequest,
    subject=lambda request: f"the bank transfer {request.id}",
    describe=_describe_resolution,
    effect=lambda request: split_account(request.account),
    judge=_judge_resolution,
    list_steps=_list_resolution_steps,
)
