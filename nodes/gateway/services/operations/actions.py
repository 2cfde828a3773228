"""The operator's action on a transaction that is in doubt (`nodes.gateway.services.proposals.action`)."""

from interbank.money import format_money
from interbank.names import format_transaction_id
from interbank.v1.operator_pb2 import ResolveInDoubtRequest
from nodes.core.groups import group_of
from nodes.core.ledger import counterparty_bank
from nodes.gateway.services.operations.in_doubt import find_with_siblings, validate_justification
from nodes.gateway.services.payments.codec import keys_from_request
from nodes.gateway.services.proposals.action import Action, Description, Scope
from nodes.presentation import cautions
from nodes.wire.codec import hold_from_proto


async def _describe_resolution(request: ResolveInDoubtRequest, scope: Scope) -> Description:
    [attempt] = keys_from_request([request.transaction])
    validate_justification(request.reason)
    holds = [
        hold_from_proto(record) for _, record in await find_with_siblings(scope.engine, request.bank, attempt)
    ]
    hold = next(hold for hold in holds if hold.attempt == attempt)

    def name_side(account: str) -> str:
        # A bank knows only its own customer. The other side is an account such as @HDFC/INR.
        return counterparty_bank(account) or request.bank if account[:1] == "@" else f"{account}@{request.bank}"

    amount = format_money(hold.amount_minor, hold.currency)
    total, is_group = format_money(sum(leg.amount_minor for leg in holds), hold.currency), len(holds) > 1
    verb, effect = ("Commit", "takes effect") if request.commit else ("Abort", "is declined")
    details = [
        ("Transaction", f"{format_transaction_id(*attempt.key)}, attempted in epoch {attempt.epoch}"),
        ("In doubt at", request.bank),
        ("From", name_side(hold.debit_account)),
        ("To", name_side(hold.credit_account)),
        ("Amount", amount),
        ("Effect", f"The transaction {effect} at every bank that takes part. This cannot be undone."),
        *(
            [("Payment group", f"All {len(holds)} legs, which add up to {total}, have the same outcome.")]
            * is_group
        ),
        (cautions.ADVICE_LABEL, cautions.advise_on_resolution(attempt.key[1])),
        ("Reason", request.reason),
    ]
    return Description(
        f"{verb} an in-doubt {'payment group' if is_group else hold.kind.name.lower()} of {total}", details
    )


def _name_subject(request: ResolveInDoubtRequest) -> str:
    [attempt] = keys_from_request([request.transaction])
    payment_id, initiator = group_of(attempt.key)
    return f"the transaction {payment_id.hex()} of {initiator}"


RESOLVE_IN_DOUBT = Action(
    ResolveInDoubtRequest,
    subject=_name_subject,
    describe=_describe_resolution,
    subject_ids=lambda request: (
        format_transaction_id(*it.key) for it in keys_from_request([request.transaction])
    ),
    effect=lambda request: request.commit,
)
