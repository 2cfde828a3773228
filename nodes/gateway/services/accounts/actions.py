"""The operator's actions on one account or one payment (`nodes.gateway.services.proposals.action`)."""

from functools import partial
from operator import attrgetter

from interbank.money import fold_currency, format_money
from interbank.names import format_transaction_id, is_payment_id
from interbank.v1 import account_pb2 as pb
from interbank.v1 import proposal_pb2
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, TRANSACTION_KIND_FREEZE
from nodes.common.clock import clock
from nodes.core.funding.batches import is_derived_id
from nodes.core.kinds import FROM_BANK, FUNDING
from nodes.core.models import Kind, Reason, Transaction
from nodes.core.short_references import short_reference
from nodes.gateway.access import Access
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.people import find_user
from nodes.gateway.services.accounts.reversals import (
    explain_reversal,
    find_reversal,
    read_available,
    read_refundable,
)
from nodes.gateway.services.bulk_funding.funder import find_made_by_hand, refuse_made_by_hand
from nodes.gateway.services.payments.balances import refuse_closed
from nodes.gateway.services.payments.committed import find_committed
from nodes.gateway.services.payments.operator_orders import fold_account, judge_order, name_account, parse_change
from nodes.gateway.services.payout_evidence.stops import check_cash_payout
from nodes.gateway.services.proposals.action import DONE, Action, Description, Outcome, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.gateway.services.users.actions import describe_names
from nodes.gateway.services.users.premises import role_premise
from nodes.presentation import cautions
from nodes.rpc.errors import FailedPrecondition, invalid_fields
from nodes.storage.search import terms

_DUPLICATE_AGE_MAX_US = 24 * 3600 * 10**6
_ACCOUNT_CHANGES = {
    Kind.DEPOSIT: ("Deposit {amount} into {account}", "The account's owner can spend the money immediately."),
    Kind.WITHDRAWAL: ("Withdraw {amount} from {account}", "The money is taken from the available balance."),
    Kind.UNFREEZE: ("Unfreeze {account}", "The account can send and receive money again."),
    Kind.CLOSE: ("Close {account}", "The account can never send or receive money again. This cannot be undone."),
}


async def _refuse_derived_id(request: pb.ChangeAccountRequest | pb.ReversePaymentRequest, _: Scope) -> None:
    """Raise `InvalidArgument` if a single change would use an ID that the gateway derives for a row or a task.

    The decision under such an ID says that the row is done, and an approver does not see the ID. The certificate
    is exempt, because its calls have no approver.
    """
    if is_payment_id(request.payment_id) and is_derived_id(request.payment_id):
        raise invalid_fields(("payment_id", "must not be a version 8 UUID, which is reserved for batches"))


async def _is_decided(transaction: Transaction, engine: PaymentEngine) -> bool:
    # A decision is final, so the RPC can only report it, or refuse the reuse of its ID.
    return bool(await engine.query(lambda state: state.store.load_decisions([transaction.key])))


async def _is_change_decided(request: pb.ChangeAccountRequest, scope: Scope) -> bool:
    request.currency = fold_currency(request.currency)  # so that a repeat finds its proposal
    return await _is_decided(parse_change(request), scope.engine)


async def _describe_change(request: pb.ChangeAccountRequest, scope: Scope) -> Description:
    change = parse_change(request)
    await scope.engine.query(partial(check_cash_payout, change))
    is_credit = change.kind in FROM_BANK
    account = f"{change.payee}@{change.payee_bank}" if is_credit else f"{change.payer}@{change.payer_bank}"
    await refuse_closed(scope.engine, account)
    amount = format_money(change.amount_minor, change.currency)
    title, effect = _ACCOUNT_CHANGES[change.kind]
    details = [("Account", account), *([("Amount", amount)] if change.amount_minor else []), ("Effect", effect)]
    details += [("Paid", "In cash")] if change.is_cash else []
    fields = proposal_pb2.Proposal(transaction_id=format_transaction_id(*change.key))
    details += [("Transaction", fields.transaction_id), ("Reason", change.memo)]
    holder = await find_user(account.partition("@")[0], scope.engine) if change.kind in FUNDING else None
    if holder and holder.merchant and holder.merchant.is_cashier:
        details += warn("This account is a cashier's, so anything but her first float counts as a hand-in.")
    # Whether it is safe to unfreeze an account depends on who can log in as its owner.
    owner = await find_user(change.payer, scope.engine) if change.kind is Kind.UNFREEZE else None
    return Description(title.format(amount=amount, account=account), details, owner, fields)


async def _read_change_premises(request: pb.ChangeAccountRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Return the owner's role, because money that moves in a cashier's account counts as a hand-in."""
    change = parse_change(request)
    owner = await find_user(change.payee if change.kind in FROM_BANK else change.payer, engine)
    if owner is None or await _is_decided(change, engine):
        return {}
    return role_premise(owner)


async def _find_duplicates(request: pb.ChangeAccountRequest, engine: PaymentEngine) -> set[str]:
    """Return the IDs of the recent transactions that had the same effect as a proposed deposit or withdrawal.

    Unlike the list of proposals, the history survives a failover, and includes changes made with the certificate.
    """
    if (change := parse_change(request)).kind not in FUNDING:
        return set()
    owner = change.payee if change.kind in FROM_BANK else change.payer
    effect_of = attrgetter("payer_bank", "amount_minor", "currency")

    async def read(state: ReadState) -> set[str]:
        found, newest_first = set(), range(state.last_sequence, 0, -1)
        term = terms.by_user(owner, change.payer_bank)
        async for decision in find_committed(state.store, term, {change.kind}, newest_first):
            if clock.now_us() - decision.decided_at_us >= _DUPLICATE_AGE_MAX_US:
                break
            made = decision.transaction
            if owner in (made.payer, made.payee) and effect_of(made) == effect_of(change):
                found.add(format_transaction_id(*made.key))
        return found

    return await engine.read(read)


async def _refuse_if_made_by_hand(request: pb.ChangeAccountRequest, engine: PaymentEngine) -> None:
    if (change := parse_change(request)).kind in FUNDING:
        by_hand = await find_made_by_hand(engine, change.kind)
        if by_hand and not await _is_decided(change, engine):
            refuse_made_by_hand(change, by_hand)


CHANGE_ACCOUNT = Action(
    pb.ChangeAccountRequest,
    subject=lambda request: name_account(request.account),
    describe=_describe_change,
    subject_ids=lambda request: [fold_account(request.account)],
    premises=_read_change_premises,
    effect=attrgetter("kind", "amount_minor"),
    outdates_proposals=lambda request: int(request.kind) not in FUNDING,
    admit=_refuse_derived_id,
    is_protective=lambda request: request.kind == TRANSACTION_KIND_FREEZE,
    is_repeat=_is_change_decided,
    repeat_outdates_proposals=True,
    recheck=_refuse_if_made_by_hand,
    judge=judge_order,
    find_duplicates=_find_duplicates,
)


async def _is_reversal_decided(request: pb.ReversePaymentRequest, scope: Scope) -> bool:
    refund, _ = await find_reversal(scope.engine, request)
    return await _is_decided(refund, scope.engine)


async def _read_reversal_premises(request: pb.ReversePaymentRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Return what is left to refund, because the payee may meanwhile return the same money."""
    refund, original = await find_reversal(engine, request)
    if await _is_decided(refund, engine):
        return {}
    return {"the refunded part of the payment": await read_refundable(engine, original)}


async def _describe_reversal(request: pb.ReversePaymentRequest, scope: Scope) -> Description:
    refund, original = await find_reversal(scope.engine, request)
    rest_minor = await read_refundable(scope.engine, original)
    if not rest_minor or refund.amount_minor > rest_minor:
        raise FailedPrecondition(await explain_reversal(scope.engine, original, Reason.EXCEEDS_REFUNDABLE))
    money = partial(format_money, currency=original.currency)
    amount = money(amount_minor := rest_minor if refund.is_remainder else refund.amount_minor)
    source, target = f"{refund.payer}@{refund.payer_bank}", f"{refund.payee}@{refund.payee_bank}"
    await refuse_closed(scope.engine, source, target)
    available_minor = await read_available(scope.engine, original)
    fields = proposal_pb2.Proposal(transaction_id=format_transaction_id(*refund.key))
    details = [
        ("Taken from", source),
        *await scope.engine.query(partial(describe_names, refund.payer)),
        ("Returned to", target),
        *await scope.engine.query(partial(describe_names, refund.payee)),
        ("Amount", amount),
        ("Payment", format_transaction_id(*original.key)),
        ("Reference", short_reference(format_transaction_id(*original.key))),
        ("Paid", money(original.amount_minor)),
        ("Already refunded", money(original.amount_minor - rest_minor)),
        ("Payee has", "An unknown balance" if available_minor is None else f"{money(available_minor)} available"),
        (
            "Effect",
            "The payee is not asked, and this cannot be undone. Both parties see the proposer and the reason.",
        ),
        ("Transaction", fields.transaction_id),
        ("Reason", refund.memo),
    ]
    if available_minor is not None:
        details += warn(cautions.warn_of_shortfall(available_minor, amount_minor, original.currency))
    return Description(f"Reverse a payment: return {amount} from {source} to {target}", details, None, fields)


def _judge_reversal(response: pb.ReversePaymentResponse) -> Outcome:
    is_committed = response.payment.outcome == OUTCOME_COMMITTED
    return DONE if is_committed else (proposal_pb2.PROPOSAL_STATE_REFUSED, response.explanation)


REVERSE_PAYMENT = Action(
    pb.ReversePaymentRequest,
    subject=lambda request: f"the payment {request.original_id}",
    describe=_describe_reversal,
    subject_ids=lambda request: [request.original_id],
    premises=_read_reversal_premises,
    effect=attrgetter("amount_minor"),
    admit=_refuse_derived_id,
    is_repeat=_is_reversal_decided,
    repeat_outdates_proposals=True,
    judge=_judge_reversal,
)
