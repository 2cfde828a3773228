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
from nodes.gateway.services.payouts.resolutions import Selection, read_balances, select_payouts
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
    details += [("Effect", effect), ("Reason", request.reason)]
    owners = f"the payout of {left[0].account}" if len(left) == 1 else f"{len(left):,} payouts"
    total = money(sum(payout.amount_minor for payout in left))
    withdrawals = [it for it in left if rules.transaction_for(it, selection.resolution) is Kind.WITHDRAWAL]
    funds = {account: it.available_minor for account, it in (await read_balances(engine, withdrawals)).items()}
    shortfalls = []
    for payout in withdrawals:
        available_minor = max(0, funds.get(payout.account, 0))
        funds[payout.account] = available_minor - payout.amount_minor
        if available_minor < payout.amount_minor:
            shortfalls.append(
                f"{payout.account} lacks {money(payout.amount_minor - available_minor)} of its payout, which is"
                " recorded as a loss. If the recovery has discarded a top-up of this account, unfreeze the account"
                " and repeat that top-up first."
            )
    doubts = await engine.read(partial(check_returns, left))
    warnings = warn(*_warn_of_second_payment(selection), *doubts, *limit(shortfalls))
    return Description(title.format(f"{owners} ({total})"), details + warnings)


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
