"""Reads the table of the payment recalls (`nodes.core.payment_recalls`)."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from nodes.core.payment_recalls import PaymentRecall, RecallState
from nodes.storage.registry_tables import Query

PAYMENT_RECALL = "payment_recall"
_IS_OPEN = f"state = {RecallState.OPEN:d}"
_IS_ACCEPTED = f"state = {RecallState.ACCEPTED:d}"


class RecallFilter(NamedTuple):
    """Selects recalls. An empty field selects all."""

    bank: str = ""
    """The payer's bank or the payee's bank."""
    transaction_id: str = ""
    waiting_since_us: int | None = None
    """Selects the recalls that are stored as accepted, or as open and requested after this time."""


class RecallReader:
    """Reads the recalls as they are stored, which may lag behind the decisions."""

    def __init__(self, query: Query, select: Callable[..., Awaitable[list[Any]]]) -> None:
        self._query = query
        self._select = partial(select, PAYMENT_RECALL)

    async def load(self, recall_id: str) -> PaymentRecall | None:
        """Return the recall with this ID, or None."""
        return next(iter(await self._select("WHERE id = $1", recall_id)), None)

    async def read_page(
        self, wanted: RecallFilter, before: tuple[int, str] | None, limit: int
    ) -> list[PaymentRecall]:
        """Return up to ``limit`` recalls, newest first. ``before`` is the time and the ID of the previous one."""
        values: list[object] = []

        def mark(value: object) -> str:
            values.append(value)
            return f"${len(values)}"

        conditions = ["true"]
        if wanted.bank:
            conditions.append(f"{mark(wanted.bank)} IN (payer_bank, payee_bank)")
        if wanted.transaction_id:
            conditions.append(f"transaction_id = {mark(wanted.transaction_id)}")
        if wanted.waiting_since_us is not None:
            is_recent = f"requested_at_us > {mark(wanted.waiting_since_us)}"
            conditions.append(f"({_IS_ACCEPTED} OR ({_IS_OPEN} AND {is_recent}))")
        if before:
            conditions.append(f"(requested_at_us, id) < ({mark(before[0])}, {mark(before[1])})")
        order = f"ORDER BY requested_at_us DESC, id DESC LIMIT {limit:d}"
        return await self._select(f"WHERE {' AND '.join(conditions)} {order}", *values)

    async def count_unended(self, payer_bank: str) -> int:
        """Return the length of `read_unended`."""
        sql = f"SELECT count(*) FROM payment_recall WHERE ({_IS_OPEN} OR {_IS_ACCEPTED}) AND payer_bank = $1"  # noqa: S608
        [(count,)] = await self._query(sql, payer_bank)
        return int(count)

    async def read_unended(self, payer_bank: str) -> list[PaymentRecall]:
        """Return the recalls that a bank has requested, and that are stored as open or accepted."""
        return await self._select(f"WHERE ({_IS_OPEN} OR {_IS_ACCEPTED}) AND payer_bank = $1", payer_bank)
