"""Asks the banks for their records of an attempt, so that an operator can resolve the attempt."""

from msgspec.structs import replace

from interbank.group_ids import LEGS_MAX, is_last_leg, is_leg_id, sibling_id
from interbank.v1 import bank_pb2
from nodes.core.heuristic import (
    JUSTIFICATION_MAX,
    AttemptState,
    Resolution,
    Ruling,
    heuristic_decision,
    is_valid_justification,
)
from nodes.core.ledger import Hold, counterparty_bank
from nodes.core.models import AttemptKey
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.errors import FailedPrecondition, NotFound, Unavailable, invalid_fields
from nodes.wire.codec import hold_from_proto, key_from_proto

OPERATOR_RETRY_AFTER_S = 1.0


_Found = tuple[str, bank_pb2.BankTransaction]
"""A bank, and its record of an attempt."""


async def prepare_rulings(engine: PaymentEngine, bank: str, resolution: Resolution) -> list[Ruling]:
    """Return what resolves an attempt that is in doubt at ``bank``, or its whole group. Raises `RpcError`."""
    rulings = []
    for found in await find_with_siblings(engine, bank, resolution.attempt):
        _, record = found
        rulings.append(await _rule_on(engine, found, replace(resolution, payment_id=record.key.payment_id)))
    if resolution.commit:
        return rulings
    # An earlier abort has missed the named leg, if the payer's bank never received that leg.
    resolved = await engine.query(_read_resolved)
    return [
        it for it in rulings if it.resolution == resolution or resolved.get(it.resolution.attempt) is not False
    ]


async def _read_resolved(state: GatewayState) -> dict[AttemptKey, bool]:
    return dict(state.coordinator.resolved)


async def find_with_siblings(engine: PaymentEngine, bank: str, key: AttemptKey) -> list[_Found]:
    """Like `find_prepared`. For a leg, also return the other legs that the payer's bank knows, all in order."""
    prepared = await find_prepared(engine, bank, key)
    legs = {key.payment_id: (bank, prepared)}
    payer_bank = counterparty_bank(prepared.debit_account) or bank
    for index in range(LEGS_MAX if is_leg_id(key.payment_id) else 0):
        inner, last = (
            replace(key, payment_id=sibling_id(key.payment_id, index, is_last=it)) for it in (False, True)
        )
        record = await read_bank_record(engine, payer_bank, inner) or await read_bank_record(
            engine, payer_bank, last
        )
        if record:
            legs.setdefault(record.key.payment_id, (payer_bank, record))
        if record is None or is_last_leg(record.key.payment_id):
            break
    return [legs[payment_id] for payment_id in sorted(legs)]


async def _rule_on(engine: PaymentEngine, found: _Found, resolution: Resolution) -> Ruling:
    bank, known = found
    others = filter(None, map(counterparty_bank, (known.debit_account, known.credit_account)))
    records = {bank: known} | {
        other: await read_bank_record(engine, other, resolution.attempt) for other in others
    }
    states = {bank: AttemptState(record.state) if record else None for bank, record in records.items()}
    holds = {
        bank: hold_from_proto(record)
        for bank, record in records.items()
        if record and states[bank] is not AttemptState.ABORTED
    }
    # A decision has one set of terms. A compromised bank must not get its own terms recorded as another bank's
    # debt.
    if resolution.commit and len({_terms(bank, hold) for bank, hold in holds.items()}) > 1:
        raise FailedPrecondition(
            f"{' and '.join(holds)} report different amounts or terms, so the transaction can only be aborted"
        )
    return Ruling(resolution, heuristic_decision(resolution, holds) if holds else None, states)


def _terms(bank: str, hold: Hold) -> tuple[object, ...]:
    """Return what the holds of one attempt have in common at both of its banks."""
    banks = (counterparty_bank(each) or bank for each in (hold.debit_account, hold.credit_account))
    amounts = hold.amount_minor, hold.released_minor, hold.currency
    return *banks, *amounts, hold.kind, hold.reference, hold.expires_at_us, hold.mandate, hold.mandate_terms


async def find_prepared(engine: PaymentEngine, bank: str, key: AttemptKey) -> bank_pb2.BankTransaction:
    """Return a bank's record of an attempt that is in doubt at that bank. Raises `NotFound` or `Unavailable`."""
    if bank not in engine.banks.connections:
        raise NotFound(f"there is no bank {bank[:40]!r}")
    prepared = await read_bank_record(engine, bank, key)
    if prepared is None or prepared.state != bank_pb2.TRANSACTION_STATE_PREPARED:
        raise NotFound(f"this transaction is not in doubt at {bank}")
    return prepared


async def read_bank_record(engine: PaymentEngine, bank: str, key: AttemptKey) -> bank_pb2.BankTransaction | None:
    """Return a bank's record of an attempt, or None if the bank has none. Raises `Unavailable`."""
    try:
        if bank not in engine.banks.connections:
            raise ConnectionError(f"{bank} has never registered")
        response = await engine.banks.connections[bank].get_transactions(key.payment_id)
    except ConnectionError as error:
        message = f"the records of every bank in this payment are required, but {error}"
        raise Unavailable(message, retry_after_s=OPERATOR_RETRY_AFTER_S) from error
    return next((record for record in response.transactions if key_from_proto(record.key) == key), None)


def validate_justification(reason: str) -> None:
    """Raise `InvalidArgument` unless ``reason`` is a valid reason for an action on an in-doubt attempt."""
    if not is_valid_justification(reason):
        raise invalid_fields(("reason", f"must be one line of 1 to {JUSTIFICATION_MAX} characters"))
