"""The action that imports a bank statement (`nodes.gateway.services.proposals.action`).

The request names each account to credit. Other imports and staff can therefore only reduce what a waiting proposal
credits, and the proposal is then described again.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from interbank.money import format_money
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import proposal_pb2
from interbank.v1.proposal_pb2 import ProposalStep
from nodes.bank_statements.transfers import (
    closing_part,
    count_and_total,
    describe_payout_faults,
    describe_skipped,
    fingerprint,
)
from nodes.common.scheduling.pacing import paced
from nodes.core.closed_loop.bank_transfers import State
from nodes.core.funding.batches import describe_largest, limit
from nodes.core.funding.batches import shorten as list_some
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.services.bank_statements.codec import parse_correction
from nodes.gateway.services.bank_statements.outcomes import (
    MISSING_MAX,
    Assessment,
    Item,
    assess,
    match_import,
    predict_declines,
    read_items,
)
from nodes.gateway.services.bank_statements.steps import add_names, explain, start_step
from nodes.gateway.services.proposals.action import Action, Description, Detail, Scope, warn
from nodes.rpc.errors import InvalidArgument

_CHECK = (
    "Before you accept, download the same days from the real bank yourself, preview that file under Top-ups, and"
    " check that it has the same fingerprint."
)


class _Groups(NamedTuple):
    """The items that the approver reads a sum of. An item can be in several groups."""

    booked: list[Item]
    """The entries that change the balance."""
    due: list[Item]
    likely_declined: list[Item]
    listed: list[Item]
    """The credits that staff must assign or dismiss."""
    missing: list[Item]
    """The first of the recorded entries that the statement lacks."""


async def _describe_new(request: pb.ImportStatementRequest, scope: Scope) -> Description:
    found, due = await match_import(scope.engine, request, await scope.list_proposed(), is_stored=False)
    async for index, (item, entry) in paced(enumerate(zip(found.items, request.statement.entries, strict=True))):
        # Another import could make such a transfer creditable, after the approver has read that it is not.
        is_shown = not entry.account or (item.state is State.MATCHED and entry.account == item.account)
        check_field(f"statement.entries[{index}].account", is_shown, "must be empty: preview the statement again")
    return await asyncio.to_thread(_describe, request, found, await _group(scope.engine, found, due))


async def _describe_rest(request: pb.ImportStatementRequest, scope: Scope) -> Description:
    found, due = await match_import(scope.engine, request, {}, is_stored=True)
    return await asyncio.to_thread(_describe, request, found, await _group(scope.engine, found, due))


async def _group(engine: PaymentEngine, found: Assessment, due: list[Item]) -> _Groups:
    declines = await predict_declines(engine, found.statement.bank, due)
    due_ids = {item.transfer.id for item in due if item.transfer}
    groups = _Groups([], due, [], [], await read_items(engine, found.plan.missing[:MISSING_MAX]))
    async for item in paced(found.items):
        if item.entry.currency == found.statement.currency and item.state not in (State.PENDING, State.REPEATED):
            groups.booked.append(item)
        if (transfer := item.transfer) is None:
            continue
        if transfer.id in declines:
            groups.likely_declined.append(item)
        is_ordinary = transfer.is_credit and not (
            transfer.is_reversal or transfer.is_foreign or transfer.payout_state
        )
        if item.is_open and is_ordinary and transfer.id not in due_ids:
            groups.listed.append(item)
    return groups


def _describe(request: pb.ImportStatementRequest, found: Assessment, groups: _Groups) -> Description:
    statement, currency = found.statement, found.statement.currency
    dates = sorted(day for part in statement.parts for day in part.days if day)
    period = " to ".join(dict.fromkeys([dates[0], dates[-1]])) if dates else "no date"
    details = [
        *warn(_describe_correction(request, found)),
        *warn(describe_payout_faults(item.state for item in found.items)),
        ("Bank account", f"{statement.iban} ({statement.bank})"),
        ("Booking dates", period),
        ("Closing balance", _describe_closing(request.statement)),
        ("Fingerprint", fingerprint(request.statement)),
        *_describe_sums(found, groups),
        *_describe_account(request, found),
        *warn(_describe_missing(found, groups)),
        *warn(describe_skipped(found.plan.skipped)),
    ]
    if not (found.has_news or request.HasField("earlier_cash_minor")):
        effect = "None, because every entry has already been imported."
        return Description(f"Nothing is left of the bank statement of {period}", [*details, ("Effect", effect)])
    title, effect = f"Import the bank statement of {period}", "Its entries are recorded, and nobody is credited."
    if groups.due:
        amount = format_money(sum(item.entry.amount_minor for item in groups.due), currency)
        title = f"Credit {'up to ' if groups.likely_declined else ''}{amount} from the bank statement of {period}"
        effect = "Members can spend the money immediately."
    if found.plan.faults:
        title += f", with a correction of {format_money(request.correction.difference_minor, currency)}"
    return Description(title, [*details, ("Effect", f"{effect} {_CHECK}")])


def _describe_closing(statement: pb.BankStatement) -> str:
    if not (last := closing_part(statement)):
        return "The statement reports none."
    amount = format_money(last.closing_balance_minor, last.currency)
    return f"{amount} on {last.closing_date}" if last.closing_date else amount


def _describe_sums(found: Assessment, groups: _Groups) -> list[Detail]:
    items, currency = found.items, found.statement.currency

    def add_up(group: Sequence[Item]) -> str:
        return count_and_total([item.entry.amount_minor for item in group], currency)

    declined = {item.transfer for item in groups.likely_declined}
    details = [
        ("Money in", add_up([item for item in groups.booked if item.entry.is_credit])),
        ("Money out", add_up([item for item in groups.booked if not item.entry.is_credit])),
        ("To be credited now", add_up([item for item in groups.due if item.transfer not in declined])),
        ("Largest sum", describe_largest(((it.account, it.entry.amount_minor) for it in groups.due), currency)),
        ("Credited earlier", add_up([item for item in items if item.state is State.CREDITED])),
        ("Left for staff to resolve", add_up(groups.listed)),
    ]
    for label, state in ("Payouts sent", State.PAYOUT_SENT), ("Payouts that came back", State.PAYOUT_RETURNED):
        if group := [item for item in items if item.state is state]:
            details.append((label, add_up(group)))
    if early := [item for item in groups.booked if item.state is State.BEFORE_START and item.entry.is_credit]:
        details.append(("Before the first statement", f"{add_up(early)}, which the import ignores"))
    if others := sum(
        item.state in (State.REVERSAL, State.POSSIBLE_RECALL, State.FOREIGN_CURRENCY) for item in items
    ):
        details.append(("Reversals and foreign currencies", f"{others:,}"))
    if groups.likely_declined:
        cause = "because an account is frozen or closed, or because of the ceiling"
        details.append(("Likely to be declined", f"{add_up(groups.likely_declined)}, {cause}"))
    return details


def _describe_missing(found: Assessment, groups: _Groups) -> str:
    """Return the warning that reveals a forger who keeps the totals right, and so must replace real transfers."""
    if not groups.missing:
        return ""
    total = count_and_total([transfer.amount_minor for transfer in found.plan.missing], found.statement.currency)
    accounts = list_some(sorted({item.account or "no account" for item in groups.missing}))
    return (
        f"This statement lacks entries that earlier ones had for these dates: {total}, for {accounts}."
        " One of them may have been altered."
    )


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
        " real bank cannot supply a statement that fits. The import lists its new credits, and credits nobody."
        " The correction stops the payouts until it is filled or confirmed."
    )


def _describe_account(request: pb.ImportStatementRequest, found: Assessment) -> list[Detail]:
    money, details = partial(format_money, currency=found.statement.currency), list[Detail]()
    if (account := found.plan.account) and not found.before:
        start = f"{money(account.opening_minor)} on {account.first_date}. Earlier top-ups will only be listed."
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


async def _list_steps(request: pb.ImportStatementRequest, engine: PaymentEngine, _: int) -> list[ProposalStep]:
    """Return one step for each entry. Progress is polled, so this does not search the accounts."""
    try:
        found = await assess(engine, request.statement, parse_correction(request), is_stored=True)
    except InvalidArgument:  # The bank's IBAN has changed since the proposal was made.
        return []
    steps = [
        _step_of(item, entry.account, found.statement.currency)
        async for item, entry in paced(zip(found.items, request.statement.entries, strict=True))
    ]
    return await add_names(engine, steps)


def _step_of(item: Item, named: str, currency: str) -> ProposalStep:
    step = start_step(item, "Deposit", item.account, currency)
    # A new transfer is unmatched only because the accounts have not been searched.
    is_due = item.state is State.MATCHED or (item.state is State.UNMATCHED and not item.stored)
    if item.state is State.CREDITED:
        step.state = proposal_pb2.STEP_STATE_DONE
    elif named and item.transfer and item.state is State.DECLINED:
        step.transfer_id = item.transfer.id
        step.state, step.note = proposal_pb2.STEP_STATE_DECLINED, f"{explain(item)} · {step.note}"
    elif named and is_due:
        step.state, step.account = proposal_pb2.STEP_STATE_LEFT, named
    elif item.transfer and item.is_open:
        step.action = "List as a reversal" if item.transfer.is_reversal else "List as unmatched"
        step.note = f"{explain(item)} · {step.note}"
        step.state = proposal_pb2.STEP_STATE_DONE if item.stored else proposal_pb2.STEP_STATE_LEFT
    else:
        step.action, step.state = explain(item), proposal_pb2.STEP_STATE_SKIPPED
    return step


def _summarize_import(request: pb.ImportStatementRequest) -> object:
    entries = request.statement.entries
    dates = sorted(entry.booking_date for entry in entries if entry.is_booked)
    return sum(entry.amount_minor for entry in entries if entry.account), dates[:1], dates[-1:]


IMPORT_STATEMENT = Action(
    pb.ImportStatementRequest,
    subject=lambda _: "",
    describe=_describe_new,
    restate=_describe_rest,
    effect=_summarize_import,
    list_steps=_list_steps,
)
