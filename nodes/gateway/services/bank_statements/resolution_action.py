"""The actions that credit or dismiss listed entries (`nodes.gateway.services.proposals.action`)."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

from interbank.money import format_money
from interbank.names import split_account
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import proposal_pb2
from interbank.v1.proposal_pb2 import ProposalStep
from nodes.bank_statements.transfers import DISPOSITIONS, count_and_total
from nodes.core.closed_loop.bank_transfers import Disposition, State
from nodes.core.funding.batches import describe_largest, is_final_decline, shorten
from nodes.gateway.access import Access
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_reason
from nodes.gateway.services.bank_statements.outcomes import find_answered_debits
from nodes.gateway.services.bank_statements.recalls import TakeBacks, find_take_backs, refuse_waiting_withdrawals
from nodes.gateway.services.bank_statements.resolutions import (
    Choice,
    Request,
    check_resolution,
    read_choices,
    refuse_unexplained,
)
from nodes.gateway.services.bank_statements.steps import add_names, explain, start_step
from nodes.gateway.services.payments.balances import refuse_closed
from nodes.gateway.services.payments.operator_orders import fold_account
from nodes.gateway.services.proposals.action import DONE, Action, Description, Detail, Outcome, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.presentation.cautions import CHECK_LISTED_CREDITS, warn_of_dismissals, warn_of_transfer
from nodes.presentation.declines import explain_decline
from nodes.rpc.errors import FailedPrecondition

_MAY_BE_GONE = "A later debit may have taken this money back. Check that in your online banking."
_WITHDRAWS = "The recalled money is withdrawn once, as far as it is available. This cannot be undone."


async def _propose_one(request: pb.ResolveTransferRequest, scope: Scope) -> Description:
    refuse_unexplained(await read_choices(scope.engine, request))
    await _check_new(request, scope)
    await refuse_closed(scope.engine, request.account)
    return await _describe_one(request, scope)


async def _propose_several(request: pb.ResolveTransfersRequest, scope: Scope) -> Description:
    await _check_new(request, scope)
    return await _describe_several(request, scope)


async def _check_new(request: Request, scope: Scope) -> None:
    choices = await check_resolution(scope.engine, request)
    taken = await find_take_backs(scope.engine, request, choices, is_stored=False)
    refuse_waiting_withdrawals(choices, taken, await scope.list_proposed())


async def _describe_one(request: pb.ResolveTransferRequest, scope: Scope) -> Description:
    choice = await _check_one(request, scope.engine)
    taken = await find_take_backs(scope.engine, request, [choice], is_stored=True)
    details = [
        *_describe_entry(choice),
        *_describe_effect(choice, taken),
        *_describe_take_backs(request, [choice], taken),
        *warn(warn_of_transfer(choice.item.state, choice.transfer.is_credit)),
        *warn(_MAY_BE_GONE if request.despite_reversal and choice.item.state is not State.REVERSED else ""),
        ("Reason", parse_reason(request.reason)),
    ]
    return Description(_name_decision(choice), details)


async def _check_one(request: pb.ResolveTransferRequest, engine: PaymentEngine) -> Choice:
    [choice] = await check_resolution(engine, request)
    if choice.is_done:
        raise FailedPrecondition("this transfer has already been resolved in this way")
    is_recalled = choice.item.state is State.REVERSED or bool(
        await find_answered_debits(engine, [choice.transfer])
    )
    is_honest = is_recalled or not request.despite_reversal
    check_field("despite_reversal", is_honest, "must be false, because no reversal has taken the transfer back")
    return choice


def _name_decision(choice: Choice) -> str:
    transfer = choice.transfer
    noun = "reversal" if transfer.is_reversal else "possible recall" if transfer.may_be_recall else "bank transfer"
    subject = f"a {noun} of {format_money(transfer.amount_minor, transfer.currency)} from {transfer.booking_date}"
    if choice.disposition is Disposition.SETTLEMENT:
        return f"Mark {subject} as a settlement between banks"
    if choice.marks_debit:
        return f"Mark {subject} as no settlement"
    if choice.item.state is State.DISMISSED:
        return f"Change why {subject} was dismissed"
    return f"Credit {choice.account} with {subject}" if choice.account else f"Dismiss {subject}"


def _describe_entry(choice: Choice) -> list[Detail]:
    item, transfer = choice.item, choice.transfer
    details = [
        ("Bank account", f"{transfer.iban} ({transfer.bank})"),
        ("Booking date", transfer.booking_date),
        ("Amount", format_money(transfer.amount_minor, transfer.currency)),
        ("Bank's reference", transfer.bank_reference or "None"),
    ]
    if choice.marks_debit:
        return details
    if item.state is State.DISMISSED:
        return [*details, ("Dismissed as", DISPOSITIONS.get(transfer.disposition, "No answer was recorded"))]
    details += [("Unmatched because", explain(item)), ("Reference names", transfer.account or "No account")]
    if item.recalled_account:
        details.append(("Its credit went to", item.recalled_account))
    return details


def _describe_effect(choice: Choice, taken: TakeBacks) -> list[Detail]:
    if choice.account:
        return [("Account", choice.account), ("Effect", "The account's owner can spend the money immediately.")]
    if choice.marks_debit:
        counts = "counts" if choice.disposition is Disposition.SETTLEMENT else "no longer counts"
        effect = f"No money moves. The debit {counts} as a payment of the debts to other banks."
        return [("Effect", effect), *warn("Check in your online banking whom this debit has paid.")]
    effect = (
        _WITHDRAWS
        if taken.claims
        else "No balance changes, and the entry can never be credited. This cannot be undone."
    )
    if choice.item.state is State.DISMISSED:
        effect = "No money moves. The answer decides in which line of the reconciliation this credit appears."
    details = [("Effect", effect)]
    if choice.disposition:
        details.append(("This credit is", DISPOSITIONS[choice.disposition]))
    return details


def _describe_take_backs(request: Request, choices: Sequence[Choice], taken: TakeBacks) -> list[Detail]:
    def list_sums(parts: Iterable[tuple[str, int]]) -> str:
        currency, sums = next(it.transfer.currency for it in choices if not it.transfer.is_foreign), Counter[str]()
        for account, amount_minor in parts:
            sums[account] += amount_minor
        return shorten(
            [f"{format_money(minor, currency)} from {account}" for account, minor in sums.most_common()]
        )

    if request.keep_payouts:
        return [("Taken back", "Nothing, so any recalled money in a wallet or in a payout can be paid out.")]
    details = []
    if taken.from_payouts:
        details.append(
            ("Taken back", f"{list_sums(taken.from_payouts.values())}, out of what is owed since leaving")
        )
    if taken.claims:
        details.append(
            ("Withdrawn at most", list_sums((it.account, it.amount_minor) for it in taken.claims.values()))
        )
        details.append(("Available for that now", list_sums(taken.from_wallets.values()) or "Nothing"))
    return details


async def _describe_several(request: pb.ResolveTransfersRequest, scope: Scope) -> Description:
    choices = await check_resolution(scope.engine, request)
    if not (left := [choice for choice in choices if not choice.is_done]):
        raise FailedPrecondition("these entries have already been resolved in this way")
    taken = await find_take_backs(scope.engine, request, left, is_stored=True)
    title, details = _describe_credits(left) if left[0].account else _describe_dismissals(left, taken)
    details += _describe_take_backs(request, left, taken)
    if len(left) < len(choices):
        details.append(("Resolved earlier", f"{len(choices) - len(left):,} of the {len(choices):,} entries"))
    return Description(title, [*details, ("Reason", parse_reason(request.reason))])


def _describe_credits(choices: Sequence[Choice]) -> tuple[str, list[Detail]]:
    amounts = [(choice.account, choice.transfer.amount_minor) for choice in choices]
    currency = choices[0].transfer.currency
    details = [
        *_add_up_by_state(choices),
        ("Largest sum", describe_largest(amounts, currency)),
        ("Effect", "Members can spend the money immediately."),
        *warn(CHECK_LISTED_CREDITS),
    ]
    total = count_and_total((amount_minor for _, amount_minor in amounts), currency)
    return f"Credit {total} from the unmatched list", details


def _describe_dismissals(choices: Sequence[Choice], taken: TakeBacks) -> tuple[str, list[Detail]]:
    details = _add_up_by_state(choices)
    if disposition := max(choice.disposition for choice in choices):
        details.append(("The credits are", DISPOSITIONS[disposition]))
    recalled = defaultdict[str, list[tuple[str, int]]](list)
    for item in (choice.item for choice in choices):
        if item.state is State.REVERSAL and not item.entry.is_credit:
            recalled[item.entry.currency].append((item.account or "no known account", item.entry.amount_minor))
    for currency, amounts in recalled.items():
        details.append(("Largest recall", describe_largest(amounts, currency)))
    effect = "No balance changes, and the entries can never be credited. This cannot be undone."
    details.append(("Effect", _WITHDRAWS if taken.claims else effect))
    details += warn(*warn_of_dismissals((choice.item.state, choice.transfer.is_credit) for choice in choices))
    return f"Dismiss {len(choices):,} {'entry' if len(choices) == 1 else 'entries'} of the unmatched list", details


def _add_up_by_state(choices: Sequence[Choice]) -> list[Detail]:
    amounts = defaultdict[tuple[str, bool, str], list[int]](list)
    for choice in choices:
        transfer = choice.transfer
        amounts[explain(choice.item), transfer.is_credit, transfer.currency].append(transfer.signed_minor)
    return [
        ("Listed as", f"{why}: {count_and_total(group, currency)}")
        for (why, _, currency), group in amounts.items()
    ]


async def _read_premises(request: Request, engine: PaymentEngine, _: Access) -> Premises:
    """Return why each entry that is still to be dismissed is listed. `check_resolution` covers the credits."""
    premises: dict[str, object] = {}
    choices = await check_resolution(engine, request)
    taken = await find_take_backs(engine, request, choices, is_stored=True)
    for choice in choices:
        if not (choice.account or choice.is_done):
            item, transfer = choice.item, choice.transfer
            name = f"the entry {transfer.id} of {transfer.booking_date}"
            listed = int(item.state), int(transfer.disposition), item.recalled_account
            # A balance is no premise, or a member could hold up everybody's payouts by spending.
            wallet = [claim.account] if (claim := taken.claims.get(transfer.id)) else []
            premises[name] = (*listed, *taken.from_payouts.get(transfer.id, ()), *wallet)
    return premises


async def _list_steps(request: Request, engine: PaymentEngine, proposed_after: int) -> list[ProposalStep]:
    """Return one step for each entry, which shows the payer's name and text beside the name of the member."""
    steps = []
    for choice in await read_choices(engine, request):
        item, transfer = choice.item, choice.transfer
        action = "Deposit" if choice.account else "Mark" if choice.marks_debit else "Dismiss"
        step = start_step(
            item, action, choice.account or item.account, "" if transfer.is_foreign else transfer.currency
        )
        if choice.is_done:
            step.state = proposal_pb2.STEP_STATE_DONE
        elif (
            choice.account == item.account != ""
            and item.outcome
            and is_final_decline(item.outcome, proposed_after)
        ):
            step.state, step.note = proposal_pb2.STEP_STATE_DECLINED, f"{explain(item)} · {step.note}"
        else:
            step.state = proposal_pb2.STEP_STATE_LEFT
        steps.append(step)
    return await add_names(engine, steps)


def _judge_one(response: pb.ResolveTransferResponse) -> Outcome:
    if not response.transfer.reason:
        return DONE
    reason = explain_decline(response.transfer.reason)
    return proposal_pb2.PROPOSAL_STATE_REFUSED, f"the deposit was declined ({reason})"


RESOLVE_TRANSFER = Action(
    pb.ResolveTransferRequest,
    subject=lambda request: f"the bank transfer {request.id}",
    describe=_propose_one,
    restate=_describe_one,
    subject_ids=lambda request: [request.id, fold_account(request.account)],
    effect=lambda request: (split_account(request.account), request.disposition),
    premises=_read_premises,
    judge=_judge_one,
    list_steps=_list_steps,
)
RESOLVE_TRANSFERS = Action(
    pb.ResolveTransfersRequest,
    subject=lambda _: "",
    describe=_propose_several,
    restate=_describe_several,
    subject_ids=lambda request: (transfer.id for transfer in request.transfers),
    effect=lambda request: sorted((transfer.id, transfer.account) for transfer in request.transfers),
    premises=_read_premises,
    list_steps=_list_steps,
)
