"""The gRPC service through which an audit or a backup reads a running node's records, one page per call.

Records and chain entries are immutable, so a page that is read after a snapshot still matches the snapshot.
Accounts and holds do change, so a bank retains their state as of its most recent snapshots. Reading a page delays
the node's next batch by about 10 ms.

Records are sent in the same encoding that the hash chain covers, and the side tables are sent as they are
declared. Adding a field or a table therefore requires no change here.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from cachetools import FIFOCache
from msgspec import DecodeError
from msgspec.msgpack import decode, encode
from msgspec.structs import astuple

from interbank.names import PeerKind
from interbank.tls import MESSAGE_BYTES_MAX
from interbank.v1 import audit_pb2 as pb
from interbank.v1 import audit_pb2_grpc
from interbank.v1.bank_pb2 import BankSnapshot
from nodes.core.heuristic import Resolution
from nodes.core.history.records import CHAIN_PAGE, RECORDS_PAGE, Recovery, SummaryPage
from nodes.core.ledger import Account, Hold
from nodes.core.models import Contradiction, Decision, Record
from nodes.core.settlement import Window
from nodes.core.users.registry_log import RegistryChange, UserRow
from nodes.core.validation import EPOCH_MAX
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import Aborted, PermissionDenied, Unimplemented, invalid_fields
from nodes.storage.derived_check import FIRST_PAGE, Cursor, check_derived_page
from nodes.storage.errors import DamagedPage
from nodes.storage.gateway_changes import RowChange
from nodes.storage.gateway_tables import SIDE_TABLES, Key, TableReader, is_key, key_of
from nodes.storage.interface import BankStore, GatewayStore, Store
from nodes.storage.summaries import TurnoverKey
from nodes.telemetry.audit_log import AuditLog

SNAPSHOTS_RETAINED = 3
"""The number of snapshots that a bank retains, and so the number of audits that can read at the same time.

Each snapshot keeps a copy of the accounts that change while its audit runs.
"""

_PAGE_BYTES_MAX = MESSAGE_BYTES_MAX - 1024
"""The maximum size of an encoded page. A full page of decisions with metadata can exceed it."""
_WINDOWS_PAGE = 100
"""The number of windows in a page. It is small, because a window contains a flow for each pair of banks."""


class StatePage(Record, frozen=True):
    """A page of the data that an audit reads, other than decisions, journal entries and the hash chain."""

    accounts: Sequence[Account] = ()
    holds: Sequence[Hold] = ()
    contradictions: Sequence[Contradiction] = ()
    resolutions: Sequence[Resolution] = ()
    recoveries: Sequence[Recovery] = ()
    windows: Sequence[Window] = ()
    registry_changes: Sequence[RegistryChange] = ()
    users: Sequence[UserRow] = ()
    """If a user is changed between two pages, a record may appear twice, but none is skipped."""


class SnapshotExpired(Exception):
    """The bank no longer retains the snapshot."""


class SnapshotState(NamedTuple):
    """The mutable part of a bank's ledger, as of a snapshot."""

    read_accounts: Callable[[int, int], Awaitable[tuple[Sequence[Account], bool]]]
    """Accepts (offset, limit), and returns that page of accounts and whether more accounts follow.

    Raises `SnapshotExpired` if the bank no longer retains the snapshot.
    """
    holds: Sequence[Hold]


class SnapshotCache:
    """Retains a bank's state as of its most recent snapshots."""

    def __init__(self) -> None:
        # Evicted by age, not by number: a restarted gateway numbers its snapshots from 1 again.
        self._states = FIFOCache[int, SnapshotState](SNAPSHOTS_RETAINED)

    def add(self, number: int, state: SnapshotState) -> None:
        """Retain the state of a snapshot, evicting the oldest if necessary."""
        self._states[number] = state

    def get(self, number: int) -> SnapshotState:
        """Return the state as of a snapshot. Raises `SnapshotExpired` if the snapshot is not retained."""
        if number not in self._states:
            raise SnapshotExpired
        return self._states[number]


class _NodeState[StoreT: Store](Protocol):
    @property
    def store(self) -> StoreT: ...


class _Query[StoreT: Store](Protocol):
    """The ``query`` method of a node's engine."""

    def __call__[Result](
        self, function: Callable[[_NodeState[StoreT]], Awaitable[Result]], /
    ) -> Awaitable[Result]: ...


class _AuditService[StoreT: Store](audit_pb2_grpc.AuditServiceServicer):
    def __init__(self, query: _Query[StoreT]) -> None:
        self._query = query

    async def _verify(self, first: int) -> pb.ReadSnapshotResponse:
        async def verify(state: _NodeState[StoreT]) -> pb.ReadSnapshotResponse:
            try:
                return pb.ReadSnapshotResponse(next_verify_from=state.store.check_pages(first))
            except DamagedPage as error:
                return pb.ReadSnapshotResponse(damage=f"{error.damage} ({error.database})")

        return await self._query(verify)

    async def ReadChain(self, request: pb.ReadChainRequest, context: Context) -> pb.ReadChainResponse:
        """Return a page of chain entries, with the peer checkpoints that they cover."""
        page = await self._query(lambda state: state.store.read_chain(*_page_range(request, CHAIN_PAGE)))
        return pb.ReadChainResponse(page=encode(page))


class GatewayAuditService(_AuditService[GatewayStore]):
    """Implements ``interbank.v1.AuditService`` for the gateway. ``query`` is the engine's ``query`` method."""

    def __init__(self, query: _Query[GatewayStore], audit_log: AuditLog) -> None:
        def query_as_operator[Result](
            function: Callable[[_NodeState[GatewayStore]], Awaitable[Result]],
        ) -> Awaitable[Result]:
            # The access rules admit the gateway's certificate only for the sake of the banks' service.
            if current_caller().identity.kind is not PeerKind.OPERATOR:
                raise PermissionDenied("only the operator may read the gateway's records")
            return query(function)

        super().__init__(query_as_operator)
        self._audit_log = audit_log

    async def ReadSnapshot(self, request: pb.ReadSnapshotRequest, context: Context) -> pb.ReadSnapshotResponse:
        """Return a page of the records other than decisions, in their current state and not as of the snapshot."""
        if request.verify_from:
            return await self._verify(request.verify_from)
        if request.HasField("check_from"):
            return await self._check_derived(request.check_from)
        if request.HasField("summaries_after"):
            return await self._read_summaries(request.summaries_after)
        if request.HasField("tables_from"):
            return await self._read_side_tables(request.tables_from)
        if request.include_passwords:  # Ignoring it would produce a backup without passwords or payouts.
            problem = "was replaced by `tables_from`: take the backup with the gateway's own release"
            raise invalid_fields(("include_passwords", problem))
        start, rows = min(request.start, EPOCH_MAX), slice(request.start, request.start + RECORDS_PAGE)
        first_window = request.start // RECORDS_PAGE * _WINDOWS_PAGE

        async def read(state: _NodeState[GatewayStore]) -> StatePage:
            store, registry = state.store, state.store.registry
            store.discard_cache()
            return StatePage(
                contradictions=(await store.contradictions())[rows],
                resolutions=(await store.resolutions())[rows],
                recoveries=(await store.recoveries())[rows],
                windows=(await store.windows())[first_window : first_window + _WINDOWS_PAGE],
                registry_changes=(await registry.changes(offset=start, limit=RECORDS_PAGE))[0],
                users=await registry.read_rows(start, RECORDS_PAGE),
            )

        page = await self._query(read)
        has_more = RECORDS_PAGE in map(len, astuple(page)) or len(page.windows) == _WINDOWS_PAGE
        return pb.ReadSnapshotResponse(page=encode(page), next_start=rows.stop if has_more else 0)

    async def _read_side_tables(self, encoded: bytes) -> pb.ReadSnapshotResponse:
        last_keys = _decode_last_keys(encoded)

        async def read(state: _NodeState[GatewayStore]) -> pb.ReadSnapshotResponse:
            state.store.discard_cache()
            limit = RECORDS_PAGE
            while True:
                response = await _read_next_rows(state.store.tables, last_keys, limit)
                if response.ByteSize() <= _PAGE_BYTES_MAX or limit == 1:
                    return response
                limit //= 2

        self._audit_log.record(current_caller(), "read-password-hashes")
        return await self._query(read)

    async def _check_derived(self, encoded: bytes) -> pb.ReadSnapshotResponse:
        try:
            cursor: Cursor = decode(encoded, type=Cursor) if encoded else FIRST_PAGE
        except DecodeError, UnicodeDecodeError, RecursionError:
            raise invalid_fields(("check_from", "must be empty, or the previous `next_check_from`")) from None

        async def check(state: _NodeState[GatewayStore]) -> pb.ReadSnapshotResponse:
            state.store.discard_cache()
            errors, following = await check_derived_page(state.store, cursor)
            return pb.ReadSnapshotResponse(
                check_errors=errors, next_check_from=encode(following) if following else b""
            )

        return await self._query(check)

    async def _read_summaries(self, after: pb.TurnoverKey) -> pb.ReadSnapshotResponse:
        if "\0" in after.user + after.bank:  # PostgreSQL would reject the statement.
            raise invalid_fields(("summaries_after", "must be the key of the previous page's last row"))

        async def read(state: _NodeState[GatewayStore]) -> SummaryPage:
            state.store.discard_cache()
            return await state.store.tables.summaries(
                TurnoverKey(after.day, after.user, after.bank, after.is_credit)
            )

        return pb.ReadSnapshotResponse(page=encode(await self._query(read)))

    async def ReadRecords(self, request: pb.ReadRecordsRequest, context: Context) -> pb.ReadRecordsResponse:
        """Return a page of decisions."""
        page = await self._query(lambda state: state.store.read_decisions(*_record_range(request)))
        encoded, count = _encode_start(page)
        shortened_to = page[count - 1].sequence if count < len(page) else 0
        return pb.ReadRecordsResponse(page=encoded, shortened_to=shortened_to)

    async def FindRecords(self, request: pb.FindRecordsRequest, context: Context) -> pb.FindRecordsResponse:
        """Return a page of the decisions that are related to the given payment IDs."""
        if len(payment_ids := list(request.payment_ids)) > RECORDS_PAGE:
            raise invalid_fields(("payment_ids", f"must have at most {RECORDS_PAGE} items"))
        after, until = min(request.after, EPOCH_MAX), min(request.until, EPOCH_MAX)
        page = await self._query(lambda state: state.store.read_related(payment_ids, after, until))
        return pb.FindRecordsResponse(page=_encode_start(page)[0])


class BankAuditService(_AuditService[BankStore]):
    """Implements ``interbank.v1.AuditService`` for a bank. ``query`` is the engine's ``query`` method.

    ``create`` adds a snapshot with a given number to ``snapshots``, and returns it with the gateway's proof.
    """

    def __init__(
        self,
        query: _Query[BankStore],
        snapshots: SnapshotCache,
        create: Callable[[int], Awaitable[tuple[BankSnapshot, bytes]]],
    ) -> None:
        super().__init__(query)
        self._snapshots = snapshots
        self._create = create

    async def ReadSnapshot(self, request: pb.ReadSnapshotRequest, context: Context) -> pb.ReadSnapshotResponse:
        """Return a page of accounts and holds as of a snapshot."""
        if request.verify_from:
            return await self._verify(request.verify_from)
        start, end = request.start, request.start + RECORDS_PAGE
        created, proof = await self._create(request.snapshot_number) if request.create else (None, b"")
        try:
            snapshot = self._snapshots.get(request.snapshot_number)
            accounts, has_more = await self._query(lambda _: snapshot.read_accounts(start, RECORDS_PAGE))
        except SnapshotExpired:
            raise Aborted(f"snapshot {request.snapshot_number} has expired; take a new snapshot") from None
        return pb.ReadSnapshotResponse(
            page=encode(StatePage(accounts, snapshot.holds[start:end])),
            next_start=end if has_more or len(snapshot.holds) > end else 0,
            created=created,
            proof=proof,
        )

    async def ReadRecords(self, request: pb.ReadRecordsRequest, context: Context) -> pb.ReadRecordsResponse:
        """Return a page of journal entries."""
        page = await self._query(lambda state: state.store.read_entries(*_record_range(request)))
        return pb.ReadRecordsResponse(page=encode(page))

    async def FindRecords(self, request: pb.FindRecordsRequest, context: Context) -> pb.FindRecordsResponse:
        """Reject the call, because an audit never needs to look up a bank's older records."""
        raise Unimplemented("only the gateway looks up records for an audit")


def _encode_start(page: Sequence[Decision]) -> tuple[bytes, int]:
    """Encode as many of the first decisions as fit into a message, and also return their number."""
    while len(encoded := encode(page)) > _PAGE_BYTES_MAX and len(page) > 1:
        page = page[: len(page) // 2]
    return encoded, len(page)


def _record_range(request: pb.ReadRecordsRequest) -> tuple[int, int]:
    """Extend the first page downwards, because a lookup would serve a forged record with a sequence below 1."""
    after, until = _page_range(request)
    return after or -(2**63), until


def _page_range(request: pb.ReadRecordsRequest | pb.ReadChainRequest, size: int = RECORDS_PAGE) -> tuple[int, int]:
    """Clamp a requested range (after, until] to one page, and to signed 64-bit integers."""
    after = min(request.after, EPOCH_MAX)
    return after, min(request.until, after + size, EPOCH_MAX)


def _decode_last_keys(encoded: bytes) -> Mapping[str, Key]:
    """Decode ``tables_from``, which maps each table that may have more rows to the key of the last row sent."""
    if not encoded:
        return dict.fromkeys(SIDE_TABLES, ())
    with suppress(DecodeError, UnicodeDecodeError, RecursionError):
        last_keys = decode(encoded, type=dict[str, Key])
        if all(table in SIDE_TABLES and is_key(table, key) for table, key in last_keys.items()):
            return last_keys
    raise invalid_fields(("tables_from", "must be empty, or the previous `next_tables_from`"))


async def _read_next_rows(
    reader: TableReader, last_keys: Mapping[str, Key], limit: int
) -> pb.ReadSnapshotResponse:
    """Read all unfinished tables at one moment, so that small tables that refer to each other agree.

    Rows can be deleted between two pages, so an offset in place of the keys could skip some.
    """
    page, unfinished = [], {}
    for table, after in last_keys.items():
        rows = await reader.read_page(table, after, limit)
        page.append(RowChange(table, rows))
        if len(rows) == limit:
            unfinished[table] = key_of(table, rows[-1])
    return pb.ReadSnapshotResponse(page=encode(page), next_tables_from=encode(unfinished) if unfinished else b"")
