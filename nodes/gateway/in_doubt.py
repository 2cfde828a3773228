"""Operators' questions about transactions that banks hold in doubt, and their resolutions."""

import time
from collections.abc import Iterable, Mapping

import grpc

from interbank.names import is_user_name
from interbank.v1 import bank_pb2
from interbank.v1 import operator_pb2 as pb
from nodes.core.coordinator import Coordinator
from nodes.core.heuristic import (
    WHY_MAX,
    Resolution,
    ResolutionError,
    TransactionState,
    heuristic_decision,
    is_valid_justification,
)
from nodes.core.ledger import counterparty_bank
from nodes.core.models import TransactionKey
from nodes.core.validation import ProtocolError
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.errors import RpcError
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.wire.codec import hold_from_proto, key_from_proto, keys_from_proto

_Record = bank_pb2.BankTransaction | None
"""A bank's record of a transaction, if it has one."""


def judge_in_doubt(
    coordinator: Coordinator, store: GatewayStore, asked: Iterable[bank_pb2.TransactionKey]
) -> list[str]:
    """Return what the gateway answers for each transaction, and on what grounds."""
    keys = _read_sound_keys(asked)
    recorded = store.load_decisions([key[:2] for key in keys])
    return [coordinator.in_doubt_status(key, recorded.get(key[:2])).explanation for key in keys]


async def resolve_in_doubt(loop: PaymentEngine, request: pb.ResolveInDoubtRequest) -> None:
    """Settle a transaction by hand, durably; raises `RpcError` with the objection, if there is one.

    Objections come from the records of the gateway and of every bank involved.
    """
    [key] = _read_sound_keys([request.transaction])
    if not is_user_name(request.actor):
        raise RpcError(grpc.StatusCode.INVALID_ARGUMENT, "who: must be a name")
    if not is_valid_justification(request.reason):
        said = f"why: must be one line of 1 to {WHY_MAX} characters"
        raise RpcError(grpc.StatusCode.INVALID_ARGUMENT, said)
    try:
        found = await _gather_records(loop.connections, request.bank, key)
    except ConnectionError as error:
        said = f"a bank of this payment cannot be asked for its record, which is needed: {error}"
        raise RpcError(grpc.StatusCode.UNAVAILABLE, said, retry_after_s=1.0) from error
    resolution = Resolution(*key, request.commit, request.actor, request.reason, time.time_ns() // 1000)
    banks = {bank: TransactionState(known.state) if known else None for bank, known in found.items()}
    held = {
        bank: hold_from_proto(known)
        for bank, known in found.items()
        if known and banks[bank] is not TransactionState.ABORTED
    }
    if request.commit and len({(hold.amount_minor, hold.currency) for hold in held.values()}) > 1:
        # The decision has one amount, and a compromised bank could have its own recorded as what another owes it.
        said = f"{' and '.join(held)} name different amounts: it can only be aborted"
        raise RpcError(grpc.StatusCode.FAILED_PRECONDITION, said)
    try:
        await loop.resolve(resolution, heuristic_decision(resolution, held), banks)
    except ResolutionError as error:
        raise RpcError(grpc.StatusCode.FAILED_PRECONDITION, str(error)) from error


async def _gather_records(
    links: Mapping[str, BankConnection], bank: str, key: TransactionKey
) -> dict[str, _Record]:
    """Return what each bank involved in a held transaction has on record of exactly this attempt."""
    if bank not in links:
        raise RpcError(grpc.StatusCode.NOT_FOUND, f"there is no bank {bank[:40]!r}")
    held = await _find_record(links, bank, key)
    if held is None or TransactionState(held.state) is not TransactionState.PREPARED:
        raise RpcError(grpc.StatusCode.NOT_FOUND, f"{bank} does not hold this transaction in doubt")
    found: dict[str, _Record] = {bank: held}
    for account in (held.debit_account, held.credit_account):
        if other := counterparty_bank(account):
            found[other] = await _find_record(links, other, key)
    return found


async def _find_record(links: Mapping[str, BankConnection], bank: str, key: TransactionKey) -> _Record:
    if bank not in links:
        raise ConnectionError(f"{bank} has never registered")
    answer = await links[bank].transactions(key[0])
    return next((known for known in answer.transactions if key_from_proto(known.key) == key), None)


def _read_sound_keys(asked: Iterable[bank_pb2.TransactionKey]) -> list[TransactionKey]:
    try:
        return keys_from_proto(asked)
    except ProtocolError as error:
        raise RpcError(grpc.StatusCode.INVALID_ARGUMENT, str(error)) from error
