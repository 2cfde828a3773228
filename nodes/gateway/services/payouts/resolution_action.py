"""The operator's action that resolves payouts (`nodes.gateway.services.proposals.action`)."""

from collections import Counter, defaultdict
from functools import partial

from interbank.money import format_money
from interbank.v1.payout_pb2 import ResolvePayoutsRequest
from interbank.v1.proposal_pb2 import STEP_STATE_DONE, STEP_STATE_LEFT, ProposalStep
from nodes.core.closed_loop import payout_resolutions as rules
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, PayoutState, end_to_end_id, state_of
from nodes.core.funding.batches import limit, shorten
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.payout_evidence.returns import check_evidence
from nodes.gateway.services.payouts import wallets
from nodes.gateway.services.payouts.freezes import find_frozen_out
from nodes.gateway.services.payouts.selection import (
    Selection,
    check_loss_is_stated,
    explain_problems,
    select_payouts,
)
from nodes.gateway.services.proposals.action import Action, Description, Detail, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.rpc.errors import FailedPrecondition

_WITHDRAWN_AGAIN = "Money that a recovery has returned to a wallet is withdrawn again."
_PUT_BACK = "The money returns to each wallet. If an account is closed, its owner is owed the money again."
_UNFROZEN = "Accounts that were frozen for these payouts are unfrozen."
_TEXTS = {
    PayoutResolution.PUT_BACK: ("Put back {}", _PUT_BACK),
    PayoutResolution.PAID_BY_HAND: ("Record {} as paid by hand", "The owners are no longer owed this money."),
    PayoutResolution.BANK_PAID: ("Record that the bank has paid {}", f"{_WITHDRAWN_AGAIN} {_UNFROZEN}"),
    PayoutResolution.BANK_DID_NOT_PAY: ("Record that the bank has not paid {}", f"{_PUT_BACK} {_UNFROZEN}"),
}
"""The title and the effect of each resolution."""


async def _describe(request: ResolvePayoutsRequest, scope: Scope) -> Description:
    check_loss_is_stated(request)
    selection = await scope.engine.read(partial(select_payouts, request))
    # Otherwise, an operator could download the file after the approver has read that nobody has.
    undownloaded = {run.id for run in selection.runs.values() if not run.downloads}
    request.undownloaded_run_ids[:] = sorted({*request.undownloaded_run_ids, *undownloaded})
    return await _describe_now(request, scope)


async def _describe_now(request: ResolvePayoutsRequest, scope: Scope) -> Description:
    engine, currency = scope.engine, scope.access.currency
    selection = await engine.read(partial(select_payouts, request))
    selection.require_possible()
    if not (left := selection.left):
        raise FailedPrecondition("there is no payout left to which this resolution applies")
    evidence = await engine.read(partial(check_evidence, request, left))
    forecast = await wallets.forecast(engine, selection, currency)
    forecast.require_loss(request.loss_minor, currency)
    details = await _describe_payouts(request, selection, engine)
    loss_minor = forecast.shortfalls.loss_minor if request.accept_loss else request.loss_minor
    if loss_minor:
        details.append(("Loss", format_money(loss_minor, currency)))
    if deferred := await wallets.read_deferred(engine, selection):
        texts = [f"{format_money(payout.amount_minor, currency)} from {payout.account}" for payout in deferred]
        details.append(("Withdrawn afterwards", f"{shorten(texts)}, for payouts that are recorded as paid"))
    details += [("Effect", _describe_effect(selection)), ("Reason", request.reason)]
    details += warn(
        _warn_of_second_payment(selection),
        *evidence,
        _warn_of_credits(forecast, currency),
        *_warn_of_shortfalls(loss_minor, selection, forecast.shortfalls, currency),
        _warn_of_closed_accounts(selection, forecast),
    )
    owners = f"the payout of {left[0].account}" if len(left) == 1 else f"{len(left):,} payouts"
    total = format_money(sum(payout.amount_minor for payout in left), currency)
    return Description(_TEXTS[selection.resolution][0].format(f"{owners} ({total})"), details)


async def _describe_payouts(
    request: ResolvePayoutsRequest, selection: Selection, engine: PaymentEngine
) -> list[Detail]:
    states = Counter(rules.to_words(state_of(payout)) for payout in selection.left)
    details = [("Payouts", ", ".join(f"{count:,} {state}" for state, count in states.items()))]
    for run in sorted(selection.runs.values(), key=lambda run: run.id):
        download = "has been downloaded" if run.downloads else "has not been downloaded"
        details.append(("File", f"The file of the run {run.id} {download}."))
    accounts = await engine.read(lambda state: state.store.tables.real_accounts.read_rows())
    for bank in sorted({payout.bank for payout in selection.left}):
        day = max((account.imported_through for account in accounts if account.bank == bank), default="")
        details.append(("Statements", f"{bank}: " + (f"imported through {day}" if day else "none is imported")))
    if selection.resolution is PayoutResolution.PAID_BY_HAND:
        details.append(("Paid in cash", "Yes" if request.is_cash else "No"))
    if request.unrelated_debit_ids:
        details.append(("Debits said to be unrelated", f"{len({*request.unrelated_debit_ids}):,}"))
    return details


def _describe_effect(selection: Selection) -> str:
    effect, left = _TEXTS[selection.resolution][1], selection.left
    if selection.resolution is PayoutResolution.BANK_PAID and not any(payout.is_in_doubt for payout in left):
        return "The payouts count as sent, although no statement shows that. Look up their debit at the real bank."
    if selection.resolution is PayoutResolution.PAID_BY_HAND and not all(it.withdrawal_id for it in left):
        effect += f" {_WITHDRAWN_AGAIN} {_UNFROZEN}"
    if any(rules.stays_returned(payout, selection.resolution) for payout in left):
        effect += " A payout that has come back moves no money, and must then be put back or paid by hand."
    return effect


def _warn_of_second_payment(selection: Selection) -> str:
    def may_be_on_its_way(payout: Payout) -> bool:
        if state_of(payout) is PayoutState.IN_DOUBT:
            return not payout.returned_date
        run = selection.runs.get(payout.run_id)
        return bool(state_of(payout) is PayoutState.OPEN and run and (run.downloads or not run.pain_version))

    count = sum(map(may_be_on_its_way, selection.left))
    if not count or selection.resolution is PayoutResolution.BANK_PAID:
        return ""
    return (
        f"The bank may have received the order for {count:,} of these payouts, and no statement shows that it"
        " has returned them. If it has sent them, or still sends them, their owners are PAID TWICE. Accept"
        " this only if you have seen for yourself that the bank has rejected or never received them."
    )


def _warn_of_credits(forecast: wallets.Forecast, currency: str) -> str:
    if not forecast.credits:
        return ""
    texts = [
        f"{format_money(it.amount_minor, currency)} of {it.booking_date} to {it.account}"
        for it in forecast.credits
    ]
    return (
        f"This first credits the bank transfers that were declined while these accounts were frozen:"
        f" {shorten(texts)}. If you have sent one back, or deposited it by hand, dismiss it first."
    )


def _warn_of_shortfalls(
    loss_minor: int, selection: Selection, shortfalls: wallets.Shortfalls, currency: str
) -> list[str]:
    """Describe the shortfalls. Raises `FailedPrecondition` if every payout would stay in doubt."""
    refused = dict(shortfalls.refused)
    if not loss_minor:
        refused |= wallets.explain_losses(shortfalls.losses, shortfalls.loss_minor, currency)
    if len(refused) == len(selection.left) and not any(payout.pending_resolution for payout in refused):
        raise FailedPrecondition(explain_problems(refused))
    warnings = limit([f"The payout of {it.account} stays in doubt, because {why}." for it, why in refused.items()])
    if shortfalls.deferred:
        warnings.append(
            f"The money of {shorten([payout.account for payout in shortfalls.deferred])} is withdrawn only when"
            " another payout of the same account has been put back."
        )
    if loss_minor:
        warnings.append(
            f"{format_money(loss_minor, currency)} is recorded as a LOSS. Do not repeat the discarded"
            " top-ups of these wallets afterwards, because their owners have received that money."
        )
        losses = sorted(((minor, payout.account) for payout, minor in shortfalls.losses.items()), reverse=True)
        warnings += limit(
            [f"The wallet of {name} lacks {format_money(minor, currency)}." for minor, name in losses]
        )
    return warnings


def _warn_of_closed_accounts(selection: Selection, forecast: wallets.Forecast) -> str:
    closed = [
        it for it in selection.left if it.is_in_doubt and it.withdrawal_id and it.account not in forecast.balances
    ]
    if not closed or selection.resolution not in rules.UNPAID:
        return ""
    return (
        f"The accounts of {len(closed):,} of these payouts are closed, so a run that a recovery has lost may have"
        " paid them without a trace. Look for later transfers to their owners, who would be PAID TWICE."
    )


async def _read_premises(request: ResolvePayoutsRequest, engine: PaymentEngine, access: Access) -> Premises:
    selection = await engine.read(partial(select_payouts, request))
    forecast = await wallets.forecast(engine, selection, access.currency)
    resolution, shortfalls = selection.resolution, forecast.shortfalls
    left = {payout.id for payout in selection.left if payout.pending_resolution is not resolution}
    # The request's own steps change the accounts with which it has begun.
    begun = {payout.account for payout in selection.payouts if payout.id not in left}
    credited = defaultdict[str, list[str]](list)
    for transfer in forecast.credits:
        credited[transfer.account].append(transfer.id)
    premises: dict[str, object] = {"the list of the payouts": sorted(payout.id for payout in selection.payouts)}
    for payout in selection.left:
        if payout.id in left:
            premises[f"the payout {payout.id}"] = (
                state_of(payout),
                payout.return_entry_id,
                bool(payout.withdrawal_id),
            )
        if payout.is_in_doubt and payout.account not in begun:
            premises[f"the list of the transfers to credit to {payout.account}"] = sorted(credited[payout.account])
            is_covered = payout not in shortfalls.refused and payout not in shortfalls.deferred
            premises[f"the wallet for the payout {payout.id}"] = is_covered, shortfalls.losses.get(payout, 0)
    if begun and request.run_id:  # A payout that the first attempt gave up may have left the run's selection.
        del premises["the list of the payouts"]
    return premises


async def _list_steps(request: ResolvePayoutsRequest, engine: PaymentEngine, _: int) -> list[ProposalStep]:
    selection = await engine.read(partial(select_payouts, request))
    names = await read_owner_names(engine, {payout.account for payout in selection.payouts})
    transfers = await find_frozen_out(engine, await wallets.read_open_transfers(engine, selection.left))
    steps = [
        ProposalStep(
            action="Credit a declined transfer",
            account=transfer.account,
            amount_minor=transfer.amount_minor,
            note=" · ".join(filter(None, [transfer.booking_date, transfer.counterparty, transfer.text])),
            state=STEP_STATE_LEFT,
        )
        for transfer in transfers
    ]
    steps += [_to_step(payout, selection) for payout in selection.payouts]
    for step in steps:
        step.name = names.get(step.account, "")
    return steps


def _to_step(payout: Payout, selection: Selection) -> ProposalStep:
    run, is_done = selection.runs.get(payout.run_id), rules.is_resolved(payout, selection.resolution)
    notes = (
        rules.to_words(state_of(payout)).capitalize(),
        payout.sent_date and f"sent on {payout.sent_date}",
        payout.returned_date and f"returned on {payout.returned_date}",
        run and ("file downloaded" if run.downloads else "file not downloaded"),
        end_to_end_id(payout.id),
    )
    return ProposalStep(
        action=rules.to_words(selection.resolution).capitalize(),
        account=payout.account,
        amount_minor=payout.amount_minor,
        note=" · ".join(note for note in notes if note),
        state=STEP_STATE_DONE if is_done else STEP_STATE_LEFT,
    )


RESOLVE_PAYOUTS = Action(
    ResolvePayoutsRequest,
    subject=lambda _: "",
    describe=_describe,
    effect=lambda request: (request.run_id, sorted(request.payout_ids)),
    restate=_describe_now,
    subject_ids=lambda request: [request.run_id],
    premises=_read_premises,
    list_steps=_list_steps,
)
