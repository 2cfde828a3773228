"""Reads the records of running nodes for an audit or a backup, by taking a snapshot and paging through each node.

Payments continue while the records are read. Records are immutable, so a page that is read later still matches the
snapshot, and records written after the snapshot are never requested. Only one request is in flight at a time, so a
payment waits for at most one page. The pages are spooled to a temporary file, because the audit iterates over them
several times. Once they have been read, a thread leads the gateway through the check of its derived tables, so
that the gateway and the caller work at the same time.

A recovery has no gateway that could order a snapshot, so `download_ledger` has a bank take its own.
"""

import asyncio
import secrets
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from tempfile import TemporaryFile
from typing import IO, Any, Protocol

from msgspec import DecodeError, msgpack
from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.errors import ClientError, FailedPrecondition, Internal, NotFound, SnapshotExpired, Unavailable
from interbank.sanitize import escape_unprintable
from interbank.v1 import audit_pb2 as pb
from interbank.v1 import bank_pb2, operator_pb2
from nodes.audit.record_types import Account, Entry
from nodes.audit.service import StatePage
from nodes.audit.unlisted import UnlistedAccount, find_unlisted
from nodes.common.progress import Progress, show_waiting
from nodes.core.history.hash_chain import ChainHead, ChainPage, genesis_head
from nodes.core.history.records import (
    CHAIN_PAGE,
    RECORDS_PAGE,
    BankRecords,
    Chain,
    GatewayRecords,
    LogPosition,
    PendingErrors,
    RegistryRecords,
    SummaryPage,
)
from nodes.core.models import Decision
from nodes.core.process_names import GATEWAY
from nodes.rpc.calls import UnaryRequest
from nodes.storage.copy import copy_node
from nodes.storage.errors import CorruptDatabase, DamagedPage, NotInChain
from nodes.storage.gateway_changes import RowChange
from nodes.storage.gateway_tables import with_types
from nodes.storage.interface import Database
from nodes.storage.summaries import TurnoverKey, page_summaries

_SNAPSHOT_ATTEMPTS = 5
_PATIENCE_CALLS, _PATIENCE_PER_DECISION_S = 5, 0.002
"""A bank may take as long as this many slow calls, plus a time for each of the gateway's decisions.

The bank itself says how many pages there are, so it could otherwise prolong an audit or a backup for ever.
"""
_PATIENCE_PER_BYTE_S, _EARNED_PATIENCE_MAX_S = 2e-6, 3600.0
"""Without a gateway, nobody can confirm the size of a ledger, so a bank earns its time by sending data."""
_STATE_BYTES_MAX = 128 * 2**20
"""The accounts and holds of a download are kept in memory. This is enough for two million accounts."""
_DEAD_STREAM_S, _DEAD_STREAM_POLL_S = 25.0, 0.5
"""A bank needs up to 20 s to notice that the gateway's host has died (`interbank.tls.PING_OPTIONS`)."""


class DamagedNode(DamagedPage):
    """The running ``node`` has reported that its database is damaged."""

    def __init__(self, node: str, damage: str) -> None:
        super().__init__(f"the database of {node}", escape_unprintable(damage))
        self.node = node


class NodeClient(Protocol):
    """A connection to a running node."""

    def call[Response](self, request: UnaryRequest[Response], timeout_s: float | None = None) -> Response:
        """Call the RPC that takes ``request``. Raises `interbank.ClientError`."""


@contextmanager
def read_snapshot(
    gateway: NodeClient,
    banks: Mapping[str, NodeClient],
    after: Mapping[str, ChainHead] | None = None,
    *,
    for_backup: bool = False,
    skipped: Mapping[str, str] = {},
) -> Iterator[tuple[GatewayRecords, list[BankRecords]]]:
    """Take a snapshot, and yield the records of all nodes as of that snapshot.

    The records can be read until the ``with`` block ends. If ``after`` contains a chain entry for a node, that
    node's records start after the entry, and `NotInChain` is raised if the node's chain does not contain it.

    A bank that is unavailable, fails midway or sends unreadable records is left out, and is listed in
    `GatewayRecords.absent`. So are the banks in ``skipped``, which maps their names to the reasons.
    `GatewayRecords.side_tables` is read only ``for_backup``.

    Raises `interbank.ClientError` if the gateway fails in one of these ways, and `NotFound` if it has a bank that
    is not in ``banks``. A node whose whole history is read first verifies its file, which can raise `DamagedNode`.
    """
    with TemporaryFile() as spool, ExitStack() as stack:
        # The sums keep growing, so they are read first. The snapshot then has every decision that they include.
        summaries = _spool(spool, () if after and GATEWAY in after else _fetch_summaries(gateway), SummaryPage)
        snapshot, nodes, absent = _read_states(gateway, banks, skipped)
        # These tables keep changing, so they are read as soon after the snapshot as possible.
        side_tables = _fetch_side_tables(gateway) if for_backup else {}
        for name, node in nodes.items():
            with _noting_absence(name, absent):
                if start := after and after.get(name):
                    node.start_after(start)
                else:
                    node.verify_file()
        with Progress("reading the nodes' records", sum(node.work for node in nodes.values())) as progress:
            records, ledgers = nodes[GATEWAY].gateway_records(spool, progress, snapshot.epoch), []
            for bank in (bank for bank in snapshot.banks if bank.bank not in absent):
                with _noting_absence(bank.bank, absent):
                    ledgers.append(nodes[bank.bank].bank_records(spool, progress, has_outbox=bank.has_own_ledger))
        if not (after and GATEWAY in after):
            records = replace(records, file_errors=stack.enter_context(_checking_derived_tables(gateway)))
        records = replace(records, position=LogPosition(snapshot.timeline), side_tables=side_tables)
        yield replace(records, absent=dict(sorted(absent.items())), summaries=summaries), ledgers


def read_unlisted(gateway: NodeClient, banks: Mapping[str, NodeClient]) -> list[UnlistedAccount]:
    """Return the unlisted accounts of the banks that respond, without reading any history. See `read_snapshot`."""
    _, nodes, _ = _read_states(gateway, banks, {})
    users = [row for page in nodes.pop(GATEWAY).state for row in page.users]
    return find_unlisted(users, {bank: node.accounts for bank, node in nodes.items()})


async def download_ledger(client: NodeClient, bank: str, target: Database) -> None:
    """Make ``target`` a copy of the ledger of a running bank to which no gateway is connected.

    ``target`` is missing or contains an earlier copy, in which case only the later records are fetched. The result
    has passed the checks of a bank's start, but no audit. The calls of ``client`` block the event loop.

    Raises `NotInChain` if the ledger does not continue the copy, and `FailedPrecondition` if a gateway stays
    connected to the bank. Any other failure raises another `ClientError`, and ``target`` must then be discarded.
    """
    async with await target.open_bank(bank) as store:
        start = await store.chain_head()
    try:
        number = 2**62 + secrets.randbits(62)  # A gateway counts its snapshots from 1.
        first = await _create_snapshot(client, number)
        head = first.created.head
        node = _LedgerReader(bank, client, operator_pb2.CreateSnapshotResponse(snapshot_number=number), head)
        if start.number:
            node.start_after(start)
        else:
            node.verify_file()
        with TemporaryFile() as spool:
            with Progress(f"reading the ledger of {bank}", node.work) as progress:
                records = node.bank_records(spool, progress, has_outbox=first.created.has_own_ledger)
            await copy_node(replace(records, proof=first.proof), target)
        async with await target.open_bank(bank) as store:
            if (await store.chain_head()).hash != head.hash:
                raise Internal(f"{bank} sent only a part of its ledger")
    except ClientError, NotInChain:
        raise
    except Exception as error:  # Each kind of store rejects forged records in its own ways.
        cause = error.problem if isinstance(error, CorruptDatabase) else error
        raise Internal(escape_unprintable(f"the ledger of {bank} cannot be copied: {cause}")) from error


def _fetch[Response](client: NodeClient, request: UnaryRequest[Response]) -> Response:
    return client.call(request, deadlines.slow_call_s)


async def _create_snapshot(client: NodeClient, number: int) -> pb.ReadSnapshotResponse:
    deadline_s = time.monotonic() + _DEAD_STREAM_S
    while True:
        try:
            return _fetch(client, pb.ReadSnapshotRequest(snapshot_number=number, create=True))
        except FailedPrecondition:
            if time.monotonic() >= deadline_s:
                raise
        await asyncio.sleep(_DEAD_STREAM_POLL_S)


def _read_states(
    gateway: NodeClient, banks: Mapping[str, NodeClient], skipped: Mapping[str, str]
) -> tuple[operator_pb2.CreateSnapshotResponse, dict[str, _RemoteReader], dict[str, str]]:
    """Take a snapshot, and read the mutable state at once: nodes retain it only for the newest snapshots."""
    for _ in range(_SNAPSHOT_ATTEMPTS):
        snapshot = _fetch(gateway, operator_pb2.CreateSnapshotRequest(retain_state=True, allow_absent=True))
        if unknown := [bank.bank for bank in snapshot.banks if bank.bank not in banks]:
            raise NotFound(f"the gateway has banks that are not configured here: {', '.join(unknown)}")
        nodes = {GATEWAY: _RemoteReader(GATEWAY, gateway, snapshot, snapshot.head)}
        absent, has_expired = {**snapshot.absent_banks, **skipped}, False
        for bank in (bank for bank in snapshot.banks if bank.bank not in absent):
            try:
                nodes[bank.bank] = _RemoteReader(bank.bank, banks[bank.bank], snapshot, bank.head)
            except ClientError as error:
                absent[bank.bank] = str(error)
                has_expired |= isinstance(error, SnapshotExpired)
        if not has_expired:
            break
    return snapshot, nodes, absent


def _fetch_side_tables(gateway: NodeClient) -> dict[str, list[Any]]:
    tables: dict[str, list[Any]] = {}
    cursor = b""
    while True:
        response = _fetch(gateway, pb.ReadSnapshotRequest(tables_from=cursor))
        try:
            page = with_types(msgpack.decode(response.page, type=list[RowChange]))
        except DecodeError as error:
            advice = "if it runs another release than this command, take the backup with that release"
            raise Internal(escape_unprintable(f"{GATEWAY} sent unreadable tables ({error}): {advice}")) from error
        for change in page:
            tables.setdefault(change.table, []).extend(change.rows)
        if not (cursor := response.next_tables_from):
            return tables


def _fetch_summaries(gateway: NodeClient) -> Iterator[bytes]:
    def fetch(after: TurnoverKey) -> SummaryPage:
        response = _fetch(gateway, pb.ReadSnapshotRequest(summaries_after=pb.TurnoverKey(**after._asdict())))
        return _decode(GATEWAY, response.page, SummaryPage)

    with Progress("reading the gateway's sums") as progress:
        for page in page_summaries(fetch):
            yield msgpack.encode(page)
            progress.advance()


@contextmanager
def _checking_derived_tables(gateway: NodeClient) -> Iterator[PendingErrors]:
    """Have the gateway check its derived tables, and yield the errors in the first page that has any."""
    is_abandoned = threading.Event()

    def check() -> list[str]:
        cursor = b""
        while not is_abandoned.is_set():
            response = _fetch(gateway, pb.ReadSnapshotRequest(check_from=cursor))
            if response.check_errors or not response.next_check_from:
                return list(map(escape_unprintable, response.check_errors))
            cursor = response.next_check_from
        raise CancelledError

    def await_check() -> list[str]:
        with show_waiting("checking the gateway's indexes"):
            return checked.result()

    with ThreadPoolExecutor(1) as thread:
        try:
            checked = thread.submit(check)
            yield PendingErrors(await_check)
        finally:
            is_abandoned.set()


def _spool[Page](file: IO[bytes], pages: Iterable[bytes], kind: type[Page]) -> Callable[[], Iterator[Page]]:
    """Append ``pages``, which must be readable, to ``file``. Return a function that yields them, decoded."""
    extents = [(file.tell(), file.write(page)) for page in pages]

    def read() -> Iterator[Page]:
        for offset, length in extents:
            file.seek(offset)  # Several iterations may be active at once.
            yield msgpack.decode(file.read(length), type=kind)

    return read


def _decode[Page](node: str, page: bytes, kind: type[Page]) -> Page:
    try:
        return msgpack.decode(page, type=kind)
    except (DecodeError, UnicodeDecodeError, RecursionError, MemoryError) as error:
        raise Internal(escape_unprintable(f"{node} sent unreadable records: {error}")) from error


@contextmanager
def _noting_absence(node: str, absent: dict[str, str]) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        if node == GATEWAY:
            raise
        absent[node] = str(error)


class _RemoteReader:
    """Reads one node as of a snapshot, at which its chain ended in ``head``. It fetches the state at once."""

    def __init__(
        self,
        name: str,
        client: NodeClient,
        snapshot: operator_pb2.CreateSnapshotResponse,
        head: bank_pb2.ChainHead,
    ) -> None:
        self.name = name
        self._client = client
        self._head = head
        self._start: ChainHead | None = None
        self.state: list[StatePage] = []
        self._patience_s = _PATIENCE_CALLS * deadlines.slow_call_s
        self._patience_s += _PATIENCE_PER_DECISION_S * snapshot.head.last_sequence
        request = pb.ReadSnapshotRequest(snapshot_number=snapshot.snapshot_number)
        while request.start or not self.state:
            response = self._call(request)
            self.state.append(self._decode(response.page, StatePage))
            request.start = response.next_start

    def verify_file(self) -> None:
        """Have the node verify all pages of its database, including the indexes, which an audit does not read."""
        with Progress(f"verifying the database of {self.name}") as progress:
            previous, first = 0, 1
            while first > previous:
                response = self._call(pb.ReadSnapshotRequest(verify_from=first))
                if response.damage:
                    raise DamagedNode(self.name, response.damage)
                previous, first = first, response.next_verify_from
                progress.advance()

    def start_after(self, start: ChainHead) -> None:
        """Skip the history up to a chain entry. Raises `NotInChain`."""
        found: Sequence[ChainHead] = [genesis_head(self.name)]
        if 0 < start.number <= self._head.number:
            request = pb.ReadChainRequest(after=start.number - 1, until=start.number)
            found = self._decode(_fetch(self._client, request).page, ChainPage).entries
        if start not in found:
            raise NotInChain(self.name, start)
        self._start = start

    @property
    def count(self) -> int:
        """The number of records to fetch."""
        return self._head.last_sequence - (self._start.last_sequence if self._start else 0)

    @property
    def work(self) -> int:
        """The number of records and chain entries to fetch, which take about equally long."""
        return self.count + sum(max(until - after, 0) for after, until in self._list_chain_spans())

    def _list_chain_spans(self) -> list[tuple[int, int]]:
        """Leave out the entry numbers that recoveries have skipped, of which there can be billions."""
        recoveries = [each for page in self.state for each in page.recoveries] if self.name == GATEWAY else []
        first = self._start.number if self._start else 0
        starts = [first, *(max(each.entry - 1, first) for each in recoveries)]
        ends = [*(min(each.follows, self._head.number) for each in recoveries), self._head.number]
        return list(zip(starts, ends, strict=True))

    @property
    def accounts(self) -> list[Account]:
        """A bank's accounts."""
        return [account for page in self.state for account in page.accounts]

    def gateway_records(self, spool: IO[bytes], progress: Progress, epoch: int) -> GatewayRecords:
        """Fetch the gateway's decisions and hash chain into ``spool``, and return all of its records."""
        state = self.state
        # The gateway also returns the operator actions that were recorded after the snapshot.
        resolutions = [each for page in state for each in page.resolutions if each.entry <= self._head.number]
        windows = [each for page in state for each in page.windows if each.entry <= self._head.number]
        recoveries = [each for page in state for each in page.recoveries]
        changes = [each for page in state for each in page.registry_changes if each.entry <= self._head.number]
        users = dict.fromkeys(each for page in state for each in page.users if each.entry <= self._head.number)
        return GatewayRecords(
            epoch=epoch,
            decisions=self._spool(spool, self._fetch_records(progress), list[Decision]),
            contradictions=[each for page in state for each in page.contradictions],
            resolutions=resolutions,
            chain=self._hash_chain(spool, progress).with_actions(recoveries, resolutions, windows, changes),
            recoveries=recoveries,
            registry=RegistryRecords(changes, list(users)),
            windows=windows,
            count=self.count,
            find_earlier=self._find_earlier,
        )

    def bank_records(self, spool: IO[bytes], progress: Progress, *, has_outbox: bool) -> BankRecords:
        """Fetch a bank's journal and hash chain into ``spool``, and return all of its records."""
        return BankRecords(
            name=self.name,
            accounts=self.accounts,
            holds=[each for page in self.state for each in page.holds],
            entries=self._spool(spool, self._fetch_records(progress), list[Entry]),
            chain=self._hash_chain(spool, progress),
            has_outbox=has_outbox,
            count=self.count,
        )

    def _hash_chain(self, spool: IO[bytes], progress: Progress) -> Chain:
        pages = self._spool(spool, self._fetch_chain(progress), ChainPage)
        return Chain(
            lambda: (each for page in pages() for each in page.entries),
            lambda: (each for page in pages() for each in page.checkpoints),
            start=self._start,
        )

    def _fetch_records(self, progress: Progress) -> Iterator[bytes]:
        after, until = self._start.last_sequence if self._start else 0, self._head.last_sequence
        while after < until:
            response = self._call(pb.ReadRecordsRequest(after=after, until=until))
            yield response.page
            end = response.shortened_to if response.shortened_to > after else min(after + RECORDS_PAGE, until)
            progress.advance(end - after)
            after = end

    def _find_earlier(self, payment_ids: Collection[bytes]) -> Iterator[Decision]:
        until = self._start.last_sequence if self._start else 0
        request = pb.FindRecordsRequest(payment_ids=payment_ids, until=until)
        while page := self._decode(_fetch(self._client, request).page, list[Decision]):
            if not request.after < page[-1].sequence <= until:
                raise Internal(f"{self.name} sent records that were not requested")
            yield from page
            request.after = page[-1].sequence

    def _fetch_chain(self, progress: Progress) -> Iterator[bytes]:
        for start, until in self._list_chain_spans():
            for after in range(start, until, CHAIN_PAGE):
                yield self._call(pb.ReadChainRequest(after=after, until=until)).page
                progress.advance(min(CHAIN_PAGE, until - after))

    def _spool[Page](
        self, file: IO[bytes], pages: Iterable[bytes], kind: type[Page]
    ) -> Callable[[], Iterator[Page]]:
        """Append ``pages`` to ``file``. Return a function that yields those that are not empty, decoded."""
        # Decoding each page now reveals an unreadable bank while it can still be left out.
        return _spool(file, (page for page in pages if self._decode(page, kind)), kind)

    def _call[Response](self, request: UnaryRequest[Response]) -> Response:
        if self._patience_s < 0 and self.name != GATEWAY:
            raise Unavailable(f"{self.name} took too long to send its records")
        started_s = time.monotonic()
        response = _fetch(self._client, request)
        self._patience_s -= time.monotonic() - started_s
        return response

    def _decode[Page](self, page: bytes, kind: type[Page]) -> Page:
        return _decode(self.name, page, kind)


class _LedgerReader(_RemoteReader):
    """Limits the time and the memory that a bank can take up when no gateway knows the size of its ledger."""

    _earned_s, _state_bytes = 0.0, 0

    def _decode[Page](self, page: bytes, kind: type[Page]) -> Page:
        if self._earned_s < _EARNED_PATIENCE_MAX_S:
            self._earned_s += _PATIENCE_PER_BYTE_S * len(page)
            self._patience_s += _PATIENCE_PER_BYTE_S * len(page)
        self._state_bytes += len(page) if kind is StatePage else 0
        if self._state_bytes > _STATE_BYTES_MAX:
            raise Internal(f"{self.name} sent too many accounts and holds")
        return super()._decode(page, kind)
