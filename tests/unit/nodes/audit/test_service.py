"""A node serves its state page by page, as of its newest snapshots only."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from msgspec import msgpack
from msgspec.structs import replace

from interbank.names import PeerKind
from interbank.v1 import audit_pb2 as pb
from nodes.audit.service import (
    SNAPSHOTS_RETAINED,
    BankAuditService,
    GatewayAuditService,
    SnapshotCache,
    SnapshotExpired,
    SnapshotState,
    StatePage,
)
from nodes.core.closed_loop.payouts import Payout
from nodes.core.history.hash_chain import ChainHead, ChainPage, PeerCheckpoint
from nodes.core.history.records import RECORDS_PAGE
from nodes.core.ledger import Hold
from nodes.core.settlement import Window
from nodes.core.users.registry import StoredPassword
from nodes.core.users.webhooks import Endpoint
from nodes.rpc.errors import RpcError
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import delete_payouts, save_endpoints, save_payouts, with_types
from nodes.storage.registry_tables import RegistryWrites
from nodes.storage.sqlite.tables import DECISION
from tests.support.databases import make_gateway_store
from tests.support.decision_logs import random_log


@pytest.fixture(autouse=True)
def caller(monkeypatch):
    caller = Mock(identity=Mock(kind=PeerKind.OPERATOR))
    monkeypatch.setattr("nodes.audit.service.current_caller", lambda: caller)
    return caller


def query_of(**results):
    """Return an engine's ``query``, on a store whose methods have these results, and whose tables are empty."""
    store = Mock(**{name: AsyncMock(return_value=result) for name, result in results.items()})
    real = make_gateway_store()
    store.registry, store.tables = real.registry, real.tables
    return lambda function: function(SimpleNamespace(store=store))


async def read_pages(service, **fields):
    request, pages = pb.ReadSnapshotRequest(**fields), []
    while request.start or not pages:
        response = await service.ReadSnapshot(request, None)
        pages.append(msgpack.decode(response.page, type=StatePage))
        request.start = response.next_start
    return pages


@pytest.mark.parametrize("sequence", [0, -5])
async def test_an_audit_is_sent_a_forged_record_from_before_the_first_sequence(sequence):
    store = make_gateway_store()
    forged = replace(random_log(0, 1)[0], sequence=sequence)
    DECISION.insert(store._connection, [forged])
    service = GatewayAuditService(lambda function: function(SimpleNamespace(store=store)), Mock())
    response = await service.ReadRecords(pb.ReadRecordsRequest(after=0, until=1), None)
    assert response.page == msgpack.encode([forged])


def cache_of(*numbers):
    cache = SnapshotCache()
    for age, number in enumerate(numbers):
        cache.add(number, SnapshotState(None, holds=[age]))
    return cache


def test_only_the_newest_snapshots_are_retained():
    cache = cache_of(*range(SNAPSHOTS_RETAINED + 1))
    assert cache.get(1).holds == [1]
    with pytest.raises(SnapshotExpired):
        cache.get(0)


def test_a_number_that_a_restarted_gateway_reuses_counts_as_the_newest_snapshot():
    cache = cache_of(1, 2, 3, 1, 9)
    assert cache.get(1).holds == [3]
    with pytest.raises(SnapshotExpired):
        cache.get(2)


async def test_an_expired_snapshot_is_answered_with_aborted():
    service = BankAuditService(query_of(), SnapshotCache(), None)
    with pytest.raises(RpcError, match="snapshot 7 has expired") as raised:
        await service.ReadSnapshot(pb.ReadSnapshotRequest(snapshot_number=7), None)
    assert raised.value.code is grpc.StatusCode.ABORTED


async def test_holds_are_paged():
    hold = Hold(bytes(16), "alice", 1, "alice", "bob", 5, "INR", 7)
    cache = SnapshotCache()
    cache.add(0, SnapshotState(AsyncMock(return_value=([], False)), [hold] * (RECORDS_PAGE + 1)))
    pages = await read_pages(BankAuditService(query_of(), cache, None))
    assert [page.holds for page in pages] == [[hold] * RECORDS_PAGE, [hold]]


def service_of(store, log=None):
    return GatewayAuditService(lambda read: read(SimpleNamespace(store=store)), log or Mock())


async def read_table(service, table, cursor=b""):
    """Return the next rows of one side table, and the response."""
    response = await service.ReadSnapshot(pb.ReadSnapshotRequest(tables_from=cursor), None)
    [change] = [change for change in msgpack.decode(response.page, type=list[RowChange]) if change.table == table]
    return with_types([change])[0].rows, response


async def test_password_hashes_are_returned_only_for_a_backup_which_is_logged(caller):
    store, log = make_gateway_store(), Mock()
    await store.commit(GatewayChanges(registry=RegistryWrites(passwords={"alice": StoredPassword("secret")})))
    assert b"secret" not in (await service_of(store, log).ReadSnapshot(pb.ReadSnapshotRequest(), None)).page
    log.record.assert_not_called()
    [row], _ = await read_table(service_of(store, log), "password")
    assert row.password == StoredPassword("secret")
    log.record.assert_called_once_with(caller, "read-password-hashes")


async def test_no_row_is_skipped_when_an_earlier_one_is_deleted_between_two_pages(monkeypatch):
    monkeypatch.setattr("nodes.audit.service.RECORDS_PAGE", 2)
    service = service_of(store := make_gateway_store())
    await store.commit(save_payouts(Payout(key, "run", "alice", "SBI", 5, 1) for key in "abc"))
    first, response = await read_table(service, "payout")
    await store.commit(delete_payouts(["a"]))
    second, response = await read_table(service, "payout", response.next_tables_from)
    assert ([payout.id for payout in (*first, *second)], response.next_tables_from) == (["a", "b", "c"], b"")


async def test_long_rows_are_sent_in_pages_that_fit_in_a_message(monkeypatch):
    monkeypatch.setattr("nodes.audit.service._PAGE_BYTES_MAX", 5000)
    service = service_of(store := make_gateway_store())
    await store.commit(save_endpoints(saved := [Endpoint(key, "alice", "x" * 1000) for key in "abcdefghi"]))
    found, cursor = [], b""
    while cursor or not found:
        rows, response = await read_table(service, "webhook_endpoint", cursor)
        assert response.ByteSize() <= 5000
        found, cursor = found + rows, response.next_tables_from
    assert found == saved


@pytest.mark.parametrize(
    "fields",
    [
        {"include_passwords": True},
        {"tables_from": b"\xc1"},
        {"tables_from": msgpack.encode({"session": ["a"]})},
        *({"tables_from": msgpack.encode({"payout": key})} for key in (["\0"], [5], [b"a"], [None], ["a", "b"])),
        *({"tables_from": msgpack.encode({"truncation": key})} for key in (["5"], [2**63], [True], [[5]])),
    ],
    ids=str,
)
async def test_a_bad_request_for_the_side_tables_never_reaches_the_database(fields):
    with pytest.raises(RpcError, match="tables_from") as raised:
        await GatewayAuditService(pytest.fail, Mock()).ReadSnapshot(pb.ReadSnapshotRequest(**fields), None)
    assert raised.value.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_windows_are_paged():
    windows = [Window(number, 0, 0, {}, 0) for number in range(250)]
    query = query_of(contradictions=[], resolutions=[], recoveries=[], windows=windows)
    pages = await read_pages(GatewayAuditService(query, Mock()))
    assert (len(pages), [each for page in pages for each in page.windows]) == (3, windows)


async def test_one_call_reads_at_most_one_page():
    store = Mock(read_entries=AsyncMock(return_value=[]))
    service = BankAuditService(lambda function: function(SimpleNamespace(store=store)), SnapshotCache(), None)
    await service.ReadRecords(pb.ReadRecordsRequest(after=5, until=2**64 - 1), None)
    store.read_entries.assert_awaited_once_with(5, 5 + RECORDS_PAGE)


async def test_a_page_of_the_chain_fits_in_a_message_even_with_a_checkpoint_of_99_banks_in_each_entry():
    async def read_chain(after, until):
        numbers = range(after + 1, until + 1)
        peers = [PeerCheckpoint(f"A-LONG-NAME-{bank:04}", 2**40, bytes(32)) for bank in range(99)]
        entries = [ChainHead(number, number, bytes(32)) for number in numbers]
        return ChainPage(entries, [(number, peer) for number in numbers for peer in peers])

    state = SimpleNamespace(store=Mock(read_chain=read_chain))
    service = GatewayAuditService(lambda function: function(state), Mock())
    response = await service.ReadChain(pb.ReadChainRequest(after=2**40, until=2**64 - 1), None)
    assert 0 < response.ByteSize() < 16 * 1024**2


@pytest.mark.parametrize("method", ["ReadSnapshot", "ReadRecords", "ReadChain"])
async def test_the_gateways_certificate_cannot_read_the_gateways_records(caller, method):
    caller.identity.kind = PeerKind.GATEWAY
    with pytest.raises(RpcError) as raised:
        await getattr(GatewayAuditService(query_of(), Mock()), method)(getattr(pb, f"{method}Request")(), None)
    assert raised.value.code is grpc.StatusCode.PERMISSION_DENIED
