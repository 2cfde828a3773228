"""A creditor's confirmation that its claim has been paid."""

from functools import partial

from interbank.v1 import member_bank_pb2 as pb
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.codec import memo_of
from nodes.gateway.services.settlement.codec import validate_bank, validate_number, validate_reference
from nodes.gateway.services.settlement.debts import Settler, read_settlements
from nodes.rpc.errors import FailedPrecondition
from nodes.wire.codec import timestamp_to_proto


async def confirm_claim(
    engine: PaymentEngine, settler: Settler, bank: str, request: pb.ConfirmClaimRequest
) -> pb.ConfirmClaimResponse:
    """Settle a debt that is owed to ``bank``. Raises `RpcError`.

    The caller is always the creditor, so it can give up only a claim of its own.
    """
    validate_number("window", request.window)
    validate_bank("debtor", request.debtor)
    validate_reference(request.reference)
    if request.debtor == bank:
        raise FailedPrecondition(f"{bank} cannot confirm its own debt; only the creditor or an operator can")
    debt, replayed = await settler.settle_debt(request.window, request.debtor, bank)
    response = pb.ConfirmClaimResponse(
        creditor=bank, amount_minor=str(debt.amount_minor), currency=debt.currency, replayed=replayed
    )
    if decision := (await engine.query(partial(read_settlements, debts=[debt]))).get(debt):
        response.reference = memo_of(decision.transaction)
        response.settled_at.CopyFrom(timestamp_to_proto(decision.decided_at_us))
    return response
