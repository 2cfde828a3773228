"""A recovery copies the ledger of a running bank while no gateway runs."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.msgpack import decode, encode

from interbank import errors
from interbank.blocking import run_without_loop
from interbank.deadlines import deadlines
from interbank.v1 import audit_pb2 as pb
from nodes.audit.remote import download_ledger
from nodes.audit.service import BankAuditService, StatePage
from nodes.bank.engine import BankEngine
from nodes.bank.service import BankService
from nodes.core.history.hash_chain import ChainPage
from nodes.rpc.errors import FailedPrecondition
from nodes.storage import database_at
from nodes.storage.errors import NotInChain
from tests.support.fake_admin import FakeAdmin
from tests.support.in_process_cluster import InProcessCluster


class Client(FakeAdmin):
    """Calls the services of HDFC directly."""

    def __init__(self, state):
        engine = BankEngine(state, None, pytest.fail)
        engine.query = lambda function: function(state)
        self.bank = BankService("HDFC", engine, None, None)
        self._audit = BankAuditService(engine.query, engine.snapshots, self.bank.create_snapshot)

    def ReadSnapshot(self, request):
        try:
            return run_without_loop(self._audit.ReadSnapshot(request, None))
        except FailedPrecondition as error:
            raise errors.FailedPrecondition(str(error)) from error

    def ReadRecords(self, request):
        return run_without_loop(self._audit.ReadRecords(request, None))

    def ReadChain(self, request):
        return run_without_loop(self._audit.ReadChain(request, None))


@pytest.fixture
def cluster(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay(3)
    return cluster


@pytest.fixture
def client(cluster):
    return Client(cluster.banks["HDFC"])


def download(client, folder):
    asyncio.run(download_ledger(client, "HDFC", database_at(folder / "copy")))


def contents(store):
    reads = store.read_accounts("", 99), store.holds(), store.read_entries(0, 99), store.read_chain(0, 99)
    return [*map(run_without_loop, reads), run_without_loop(store.gateway_proof())]


def test_a_copy_receives_only_the_later_records_and_all_that_the_next_handshake_will_show(
    cluster, client, tmp_path
):
    download(client, tmp_path)
    bank, client.ReadRecords = cluster.banks["HDFC"], Mock(wraps=client.ReadRecords)
    copied = bank.chain.head.last_sequence
    cluster.pay(5)
    cluster.pay(7, missed_by="HDFC")
    buffered = bank.chain.buffered["gateway"]
    download(client, tmp_path)
    client.ReadRecords.assert_called_once_with(pb.ReadRecordsRequest(after=copied, until=copied + 1))
    copy = run_without_loop(database_at(tmp_path / "copy").open_bank("HDFC"))
    assert contents(copy) == contents(bank.store)
    assert all(contents(copy))
    assert run_without_loop(copy.newest_checkpoint("gateway")) == buffered


def test_a_ledger_that_does_not_continue_the_copy_is_reported(client, tmp_path, tmp_path_factory):
    download(client, tmp_path)
    with pytest.raises(NotInChain):
        download(Client(InProcessCluster(tmp_path_factory.mktemp("other")).banks["HDFC"]), tmp_path)


def test_a_dead_stream_is_outlasted_and_a_living_gateway_is_reported(client, tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.audit.remote._DEAD_STREAM_POLL_S", 0)
    client.bank.is_connected = Mock(side_effect=[True, False, True])
    download(client, tmp_path)
    monkeypatch.setattr("nodes.audit.remote._DEAD_STREAM_S", 0)
    with pytest.raises(errors.FailedPrecondition):
        download(client, tmp_path)


FAULTS = {
    "garbage": ("ReadRecords", lambda _: {"page": b"\xc1"}),
    "duplicate records": ("ReadRecords", lambda page: {"page": encode(decode(page) * 2)}),
    "missing records": ("ReadRecords", lambda page: {"page": encode(decode(page)[1:])}),
    "missing chain": ("ReadChain", lambda _: {"page": encode(ChainPage())}),
    "missing accounts": ("ReadSnapshot", lambda _: {"page": encode(StatePage())}),
    "damage": ("ReadSnapshot", lambda _: {"damage": "page 7"}),
}


@pytest.mark.parametrize(("method", "falsify"), FAULTS.values(), ids=FAULTS)
def test_whatever_a_bank_sends_is_at_worst_a_client_error(client, tmp_path, method, falsify):
    honest = getattr(client, method)

    def respond(*arguments):
        response = honest(*arguments)
        response.MergeFrom(type(response)(**falsify(response.page)))
        return response

    setattr(client, method, respond)
    with pytest.raises(errors.ClientError):
        download(client, tmp_path)


@pytest.mark.parametrize("limit", ["time", "memory"])
def test_endless_pages_are_cut_off(tmp_path, monkeypatch, limit):
    if limit == "time":
        monkeypatch.setattr(deadlines, "slow_call_s", 0)
    else:
        monkeypatch.setattr("nodes.audit.remote._STATE_BYTES_MAX", 9)
    endless = Mock(return_value=pb.ReadSnapshotResponse(page=encode(StatePage()), next_start=1))
    with pytest.raises(errors.Unavailable if limit == "time" else errors.Internal):
        download(FakeAdmin(ReadSnapshot=endless), tmp_path)
