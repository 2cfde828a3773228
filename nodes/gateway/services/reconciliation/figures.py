"""Turns the present records up to a cut into the figures of a reconciliation, and finds what prevents signing."""

from collections.abc import Mapping
from contextlib import aclosing
from functools import partial
from hashlib import sha256

from msgspec import msgpack

from interbank.v1 import reconciliation_pb2 as pb
from nodes.gateway.batch import GatewayState
from nodes.gateway.services.bank_statements.outcomes import page_open_items
from nodes.gateway.services.reconciliation.books import Books, Cut
from nodes.gateway.services.reconciliation.signatures import had_iban, precedes_signature
from nodes.gateway.services.reconciliation.unmarked import count_unmarked_settlements
from nodes.rpc.errors import FailedPrecondition

Figures = pb.GetReconciliationResponse

_INT64_MAX = 2**63 - 1


async def add_up_figures(books: Books, initial_minor: Mapping[str, int], currency: str) -> Figures:
    """Return the figures, regardless of any signature. See `Books.add_up` for ``initial_minor``."""
    found = await books.add_up(initial_minor, await books.read_merchants(initial_minor))
    cut, sections, account = books.cut, found.sections(), books.real.account
    if max(map(abs, (*found.lines.values(), *sections, sections.surplus_minor))) > _INT64_MAX:
        raise FailedPrecondition("the sums are too large: look for an absurd amount in the imported statements")
    figures = Figures(
        bank=cut.bank,
        banks=cut.banks,
        iban=account.iban if account else cut.iban,
        currency=currency,
        window=cut.window.number if cut.window.closed_at_us else 0,
        last_date=cut.last_day.isoformat(),
        first_date=account.first_date if account else "",
        imported_through=account.imported_through if account else "",
        lines=[
            Figures.Line(code=pb.ReconciliationLine.ValueType(line), amount_minor=amount_minor)
            for line, amount_minor in found.lines.items()
        ],
        owed_minor=sections.owed_minor,
        held_minor=sections.held_minor,
        surplus_minor=sections.surplus_minor,
        explained_minor=sections.explained_minor,
    )
    if figures.window:
        figures.fingerprint = _fingerprint(figures)
    return figures


def amounts_of(figures: Figures) -> dict[int, int]:
    """Return the amounts by the lines' codes. Zeros are left out, so that releases with other lines compare."""
    return {line.code: line.amount_minor for line in figures.lines if line.amount_minor}


def _fingerprint(figures: Figures) -> str:
    """Leave out ``imported_through``, so that the upload of a later day does not cancel a proposal."""
    period = figures.bank, figures.window, figures.iban, figures.first_date, figures.last_date
    amounts = figures.currency, sorted(amounts_of(figures).items()), figures.owed_minor, figures.held_minor
    return sha256(msgpack.encode([period, amounts])).hexdigest()[:32]


async def find_obstacles(books: Books, figures: Figures) -> list[pb.SigningObstacle]:
    """Return what is still missing before the ``figures`` of a closed window are signed."""
    if await books.engine.query(partial(precedes_signature, figures.bank, figures.window)):
        return [pb.SigningObstacle(kind=pb.SIGNING_OBSTACLE_KIND_LATER_WINDOW_SIGNED)]
    obstacles = []
    if figures.surplus_minor != figures.explained_minor:
        obstacles.append(pb.SigningObstacle(kind=pb.SIGNING_OBSTACLE_KIND_DISAGREEMENT))
    if await books.engine.query(partial(_lacks_statements, books.cut)):
        obstacles.append(pb.SigningObstacle(kind=pb.SIGNING_OBSTACLE_KIND_MISSING_STATEMENTS))
    if count := len(books.real.corrections):
        obstacles.append(pb.SigningObstacle(kind=pb.SIGNING_OBSTACLE_KIND_UNRESOLVED_GAPS, count=count))
    if count := await _count_unresolved_transfers(books):
        obstacles.append(pb.SigningObstacle(kind=pb.SIGNING_OBSTACLE_KIND_UNRESOLVED_TRANSFERS, count=count))
    if count := await count_unmarked_settlements(books):
        obstacles.append(pb.SigningObstacle(kind=pb.SIGNING_OBSTACLE_KIND_UNMARKED_SETTLEMENTS, count=count))
    return obstacles


async def _lacks_statements(cut: Cut, state: GatewayState) -> bool:
    """Await only what can be uploaded, which excludes a former IBAN, and the days before the first statement."""
    if account := await state.store.tables.real_accounts.load(cut.iban):
        return account.imported_through < cut.last_booking_date
    return await had_iban(state.store, cut.iban, cut.entry)


async def _count_unresolved_transfers(books: Books) -> int:
    count = 0
    async with aclosing(page_open_items(books.engine)) as pages:
        async for page in pages:
            for item in page:
                if item.entry.booking_date > books.cut.last_booking_date:
                    return count
                if item.is_open and item.transfer and item.transfer.bank == books.cut.bank:
                    count += 1
    return count
