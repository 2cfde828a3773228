"""The operator's action that lets runs pass an open correction (`nodes.gateway.services.proposals.action`)."""

import re
from functools import partial

from msgspec.structs import replace

from interbank.money import format_money
from interbank.v1.payout_pb2 import ConfirmCorrectionRequest
from nodes.core.closed_loop.real_account import Correction
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_reason
from nodes.gateway.services.bank_statements.outcomes import ID_PATTERN
from nodes.gateway.services.payout_evidence.stops import name_gap
from nodes.gateway.services.proposals.action import Action, Description, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.presentation.payout_evidence import CHECK_CORRECTION
from nodes.rpc.errors import FailedPrecondition, NotFound
from nodes.storage.gateway_tables import save_bank_transfers


async def _require_correction(correction_id: str, state: ReadState) -> Correction:
    reader = state.store.tables.real_accounts
    if not (re.fullmatch(ID_PATTERN, correction_id) and (found := await reader.load_correction(correction_id))):
        raise NotFound("there is no such correction: `cluster payout check` lists the open ones")
    if found.is_filled:
        raise FailedPrecondition("a statement has filled this correction, wholly or in part: see what is left")
    return found


async def confirm_correction(correction_id: str, actor: str, state: GatewayState) -> None:
    """Record that a correction hides no recall and no payout. Raises `RpcError`."""
    if not (correction := await _require_correction(correction_id, state)).confirmed_by:
        await state.store.commit(save_bank_transfers((), (), [replace(correction, confirmed_by=actor)]))


async def _describe(request: ConfirmCorrectionRequest, scope: Scope) -> Description:
    reason = parse_reason(request.reason)
    correction = await scope.engine.read(partial(_require_correction, request.id))
    if correction.confirmed_by:
        raise FailedPrecondition(f"{correction.confirmed_by} has already confirmed this correction")
    details = [
        ("Bank account", correction.iban),
        ("Days", name_gap(correction)),
        ("Corrected by", f"{correction.actor}: {correction.reason}"),
        (
            "Effect",
            "Nothing is booked. The correction stays in the reconciliation, and no longer stops the payouts.",
        ),
        *warn(CHECK_CORRECTION),
        ("Reason", reason),
    ]
    amount = format_money(correction.amount_minor, scope.access.currency)
    return Description(f"Confirm that a correction of {amount} hides no recall and no payout", details)


async def _read_premises(request: ConfirmCorrectionRequest, engine: PaymentEngine, _: Access) -> Premises:
    """Cancel the proposal once the correction is filled. What remains of a correction has another ID."""
    await engine.read(partial(_require_correction, request.id))
    return {}


CONFIRM_CORRECTION = Action(
    ConfirmCorrectionRequest,
    subject=lambda request: f"the correction {request.id}",
    describe=_describe,
    premises=_read_premises,
)
