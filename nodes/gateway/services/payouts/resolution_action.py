"""The operator's action that resolves payouts (`nodes.gateway.services.proposals.action`)."""

from collections import Counter
from collections.abc import Iterator
from functools import partial

from interbank.money import format_money
from interbank.v1.payout_pb2 import ResolvePayoutsRequest
from interbank.v1.proposal_pb2 import STEP_STATE_DONE, STEP_STATE_LEFT, ProposalStep
from nodes.core.closed_loop import payout_resolutions as rules
from nodes.core.closed_loop.batches import limit
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, PayoutState, end_to_end_id, state_of
from nodes.core.models import Kind
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.people import read_owner_names
from nodes.gateway.services.payouts.resolutions import (
    Selection,
    explain_problems,
    find_frozen_out,
    read_balances,
    read_open_transfers,
    refuse_losses,
    select_payouts,
)
from nodes.gateway.services.payouts.returns import check_returns
from nodes.gateway.services.proposals.action import Action, Description, Scope, warn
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
    engine, money = scope.engine, partial(format_money, currency=scope.access.currency)
    selection = await engine.read(partial(select_payouts, request))
    selection.require_possible()
    if not (left := selection.left):
        raise FailedPrecondition("there is no payout left to which this resolution applies")
    # Otherwise, an operator could download the file after the approver has read that nobody has.
    undownloaded = {run.id for run in selection.runs.values() if not run.downloads}
    request.undownloaded_run_ids[:] = sorted({*request.undownloaded_run_ids, *undownloaded})
    accounts = await engine.read(lambda state: state.store.tables.real_accounts.read_rows())
    known = {
        bank: max((it.imported_through for it in accounts if it.bank == bank), default="")
        for bank in sorted({payout.bank for payout in left})
    }
    states = Counter(rules.to_words(state_of(payout)) for payout in left)
    title, effect = _TEXTS[selection.resolution]
    if selection.resolution is PayoutResolution.PAID_BY_HAND and any(map(rules.needs_freeze, left)):
        effect += f" {_WITHDRAWN_AGAIN} {_UNFROZEN}"
    details = [("Payouts", ", ".join(f"{count:,} {state}" for state, count in states.items()))]
    for run in sorted(selection.runs.values(), key=lambda run: run.id):
        download = "has been downloaded" if run.downloads else "has not been downloaded"
        details.append(("File", f"The file of the run {run.id} {download}."))
    for bank, day in known.items():
        details.append(("Statements", f"{bank}: " + (f"imported through {day}" if day else "none is imported")))
    if selection.resolution is PayoutResolution.PAID_BY_HAND:
        details.append(("Paid in cash", "Yes" if request.is_cash else "No"))
    if request.accept_loss:
        details.append(("Loss", "Whatever a wallet lacks is recorded as a loss."))
    details += [("Effect", effect), ("Reason", request.reason)]
    owners = f"the payout of {left[0].account}" if len(left) == 1 else f"{len(left):,} payouts"
    total = money(sum(payout.amount_minor for payout in left))
    doubts = await engine.read(partial(check_returns, left))
    wallets = await _warn_of_wallets(request, selection, scope)
    warnings = warn(*_warn_of_second_payment(selection), *doubts, *wallets)
    return Description(title.format(f"{owners} ({total})"), details + warnings)


async def _warn_of_wallets(request: ResolvePayoutsRequest, selection: Selection, scope: Scope) -> list[str]:
    """Describe the credits and the shortfalls. Raises `FailedPrecondition` if every payout would stay in doubt."""
    engine, currency, resolution = scope.engine, scope.access.currency, selection.resolution
    doubts, money = [it for it in selection.left if it.is_in_doubt], partial(format_money, currency=currency)
    balances = await read_balances(engine, doubts)
    funds = Counter({account: balance.available_minor for account, balance in balances.items()})
    transfers = await find_frozen_out(engine, await read_open_transfers(engine, doubts))
    for transfer in transfers:
        funds[transfer.account] += transfer.amount_minor
    shortfalls = {}
    for payout in (it for it in doubts if rules.transaction_for(it, resolution) is Kind.WITHDRAWAL):
        if (lack_minor := payout.amount_minor - max(0, funds[payout.account])) > 0:
            shortfalls[payout] = lack_minor
        funds[payout.account] -= payout.amount_minor
    settled = {it.id for it in transfers} | {it.id for it in doubts if not it.returned_date}
    refused = await refuse_losses(engine, request, shortfalls, currency, settled)
    if len(refused) == len(selection.left) and not any(payout.pending_resolution for payout in refused):
        raise FailedPrecondition(explain_problems(refused))
    warnings = limit([f"The payout of {it.account} stays in doubt, because {why}." for it, why in refused.items()])
    if transfers:
        warnings.append(
            f"This first credits the bank transfers that were declined while these accounts were frozen"
            f" ({len(transfers):,}, {money(sum(it.amount_minor for it in transfers))} in total). If you have sent"
            " one back, or deposited it by hand, dismiss it first."
        )
    if losses := sorted(
        ((minor, it.account) for it, minor in shortfalls.items() if it not in refused), reverse=True
    ):
        warnings.append(
            f"{money(sum(minor for minor, _ in losses))} is recorded as a LOSS. Do not repeat the discarded"
            " top-ups of these wallets afterwards, because their owners have received that money."
        )
        warnings += limit([f"The wallet of {account} lacks {money(minor)}." for minor, account in losses])
    closed = sum(bool(it.withdrawal_id) and it.account not in balances for it in doubts)
    if closed and resolution in (PayoutResolution.PUT_BACK, PayoutResolution.BANK_DID_NOT_PAY):
        warnings.append(
            f"The accounts of {closed:,} of these payouts are closed, so a run that a recovery has lost may have"
            " paid them without a trace. Look for later transfers to their owners, who would be PAID TWICE."
        )
    return warnings


def _warn_of_second_payment(selection: Selection) -> Iterator[str]:
    def may_be_on_its_way(payout: Payout) -> bool:
        run = selection.runs.get(payout.run_id)
        is_open = state_of(payout) is PayoutState.OPEN and run and (run.downloads or not run.pain_version)
        return bool(is_open or (state_of(payout) is PayoutState.IN_DOUBT and not payout.returned_date))

    count = sum(map(may_be_on_its_way, selection.left))
    if count and selection.resolution is not PayoutResolution.BANK_PAID:
        yield (
            f"The bank may have received the order for {count:,} of these payouts, and no statement shows that it"
            " has returned them. If it has sent them, or still sends them, their owners are PAID TWICE. Accept"
            " this only if you have seen for yourself that the bank has rejected or never received them."
        )


async def _list_steps(request: ResolvePayoutsRequest, engine: PaymentEngine, _: int) -> list[ProposalStep]:
    selection = await engine.read(partial(select_payouts, request))
    names = await read_owner_names(engine, {payout.account for payout in selection.payouts})

    def to_step(payout: Payout) -> ProposalStep:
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
            name=names.get(payout.account, ""),
            amount_minor=payout.amount_minor,
            note=" · ".join(note for note in notes if note),
            state=STEP_STATE_DONE if is_done else STEP_STATE_LEFT,
        )

    return [to_step(payout) for payout in selection.payouts]


RESOLVE_PAYOUTS = Action(
    ResolvePayoutsRequest,
    subject=lambda _: "",
    describe=_describe,
    effect=lambda request: (request.run_id, sorted(request.payout_ids)),
    list_steps=_list_steps,
)
