"""Finds out which rows of a payment file have been paid, and whether an account covers the others."""

from collections.abc import Iterable

from interbank.file_registration import FileIds
from interbank.v1 import file_pb2 as pb
from nodes.core.models import IdempotencyKey
from nodes.core.validation import parse_payment_id
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.balances import read_accounts
from nodes.rpc.errors import NotFound, Unavailable
from nodes.storage.copy import pages


def ids_of(user: str, request: pb.RegisterFileRequest) -> FileIds:
    """Return the payment IDs of the file that a request registers."""
    return FileIds(user, request.name, request.count if request.all_or_nothing else 0)


def row_key(ids: FileIds, position: int) -> IdempotencyKey:
    """Return the key of the payment at ``position`` in a file."""
    return parse_payment_id(ids.of(position)), ids.user


async def find_decided(engine: PaymentEngine, ids: FileIds, positions: Iterable[int]) -> list[int]:
    """Return those of a page of positions whose rows have an outcome."""
    keys = {row_key(ids, position): position for position in positions}
    return [keys[key] for key in await engine.read(lambda state: state.store.load_decisions(set(keys)))]


async def has_unpaid(engine: PaymentEngine, ids: FileIds, positions: Iterable[int]) -> bool:
    """Return whether any of these rows of a file has no outcome. The last rows are paid last."""
    for page in pages(sorted(positions, reverse=True)):
        if len(await find_decided(engine, ids, page)) < len(page):
            return True
    return False


async def check_funds(
    engine: PaymentEngine, user: str, bank: str, request: pb.CheckFundsRequest, remaining_s: float | None
) -> pb.CheckFundsResponse:
    """Compare the user's available balance at ``bank`` with the rows that have not been started."""
    response, available_minor = pb.CheckFundsResponse(), 0
    try:
        [accounts], _ = await read_accounts(engine, user, bank, remaining_s)
        available_minor = accounts.balances[0].available_minor
    except NotFound:
        pass  # The bank has not opened the account yet.
    except Unavailable:
        response.is_bank_unavailable = True
    # The balance is read first, so a row that another run starts meanwhile is never counted against it twice.
    started = await _find_started(engine, FileIds(user, request.name, request.legs), list(request.rows))
    response.unpaid_minor = request.unpaid_minor - sum(request.rows[position] for position in started)
    response.is_covered = response.unpaid_minor <= max(0, available_minor)
    response.available_minor = available_minor
    return response


async def _find_started(engine: PaymentEngine, ids: FileIds, positions: list[int]) -> set[int]:
    async def list_in_flight(state: GatewayState) -> set[IdempotencyKey]:
        return set(state.coordinator.in_flight)

    in_flight, started = await engine.query(list_in_flight), set[int]()
    for page in pages(positions):
        started.update(position for position in page if in_flight and row_key(ids, position) in in_flight)
        started.update(await find_decided(engine, ids, page))
    return started
