"""A cluster's directory is put back from a copy, and a real restic repository shows what it has lost."""

import asyncio
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from nodes.common.errors import CommandError
from nodes.core.closed_loop.payouts import PayoutState, state_of
from nodes.core.history.witness import STOP_NOTE, Choice
from nodes.gateway.services.payouts.witness import Witness
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.gateway_tables import save_payouts
from orchestrator.backup import marks, ship
from orchestrator.backup.restic import Restic
from tests.support.backups import at_gateway, back_up
from tests.support.backups import folder as folder
from tests.support.gateway.engine import OPERATOR
from tests.support.payout_files import RUN, withdrawn
from tests.support.recovery_site import read_dropped
from tests.support.repositories import DAY_S, configure, live, recover, send
from tests.support.repositories import quick_repositories as quick_repositories
from tests.support.repositories import segmented as segmented

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_repositories")]


class Server:
    """A cluster that has shipped on day 1, and was copied then."""

    def __init__(self, folder, cluster, monkeypatch):
        self.folder, self.cluster, self.monkeypatch = folder, cluster, monkeypatch
        self.copy = folder.root.with_name("snapshot")
        configure(folder)
        live(folder, cluster, 1)
        send(folder, 1)
        shutil.copytree(folder.root, self.copy)

    def pay(self, count):
        with self.cluster.running() as nodes:
            for _ in range(count):
                nodes.pay(1)

    def restore(self):
        shutil.rmtree(self.folder.root)
        shutil.copytree(self.copy, self.folder.root)

    def start_gateway(self):
        """Let the real comparison answer the shipments."""
        self.monkeypatch.setattr(ship, "_ask_gateway", self._answer)

    def _answer(self, _, request):
        async def compare(store):
            coordinator = SimpleNamespace(has_gone_back=bool(await store.registry.note(STOP_NOTE)))
            state = SimpleNamespace(store=store, coordinator=coordinator)
            engine = SimpleNamespace(coordinator=coordinator, query=lambda function: function(state))
            set_caller(OPERATOR)
            return await Witness(engine, Mock(), needs_shipment=True).compare(request)

        try:
            with self.cluster.running() as nodes:
                return asyncio.run(compare(nodes.gateway.store)).commit_digest
        except FailedPrecondition:
            raise ship.GoneBackInTime from None

    @property
    def is_stopped(self):
        return bool(at_gateway(self.folder, lambda store: store.registry.note(STOP_NOTE)))

    def decisions(self):
        return at_gateway(self.folder, lambda store: store.read_decisions(0, 999))

    def truncations(self):
        return at_gateway(self.folder, lambda store: store.tables.truncations())

    def snapshots(self):
        return Restic(self.folder.offsite_keys, self.folder.shipment_cache).list_snapshots()

    def refuses_to_ship(self, day, **options):
        before = self.snapshots()
        with pytest.raises(CommandError):
            send(self.folder, day, **options)
        return self.snapshots() == before

    def lose_two_payments(self):
        self.pay(2)
        send(self.folder, 2)
        lost = self.decisions()
        self.restore()
        self.pay(3)  # The numbers overtake the repository's.
        return lost


@pytest.fixture
def server(folder, segmented, monkeypatch):
    return Server(folder, segmented, monkeypatch)


@pytest.mark.ci
def test_the_repository_brings_the_lost_payments_back_and_the_later_ones_are_listed(server, folder):
    lost = server.lose_two_payments()
    back_up(folder, "after the restore")
    assert server.refuses_to_ship(3)
    server.start_gateway()
    assert server.refuses_to_ship(3, take_over=True)
    assert server.is_stopped
    for options in {}, {"day": 1}:
        with pytest.raises(CommandError, match=r"--from-repository.*--keep-local"):
            recover(folder, **options)

    result = recover(folder, choice=Choice.REPOSITORY)
    assert result.losses
    assert len(read_dropped(result)) == 2 * 3
    assert not recover(folder).recovered  # The local log is longer, but is not the chosen history.
    assert server.decisions() == lost
    assert [truncation.has_lost_log for truncation in server.truncations()] == [True]
    server.pay(1)
    assert server.cluster.nodes.audit().findings == []
    send(folder, 4)
    assert not server.is_stopped


def test_keeping_the_local_history_counts_as_a_loss_since_the_last_agreed_shipment(server, folder):
    server.lose_two_payments()
    repeated = replace(RUN, started_at_us=2 * DAY_S * 10**6, sealed_at_us=2 * DAY_S * 10**6)
    with server.cluster.running() as nodes:
        nodes.now_us = 3 * DAY_S * 10**6
        nodes.pay(1)
        asyncio.run(nodes.gateway.store.commit(save_payouts([payout := withdrawn("bob", 5)], [repeated])))
    kept = server.decisions()
    server.start_gateway()
    assert server.refuses_to_ship(4)

    assert recover(folder, choice=Choice.LOCAL).losses
    assert server.decisions() == kept
    [truncation] = server.truncations()
    assert (truncation.ends_at_us, truncation.has_lost_log) == (DAY_S // 2 * 10**6, True)
    assert state_of(at_gateway(folder, lambda store: store.tables.payouts.load(payout.id))) is PayoutState.IN_DOUBT
    send(folder, 5)
    assert not server.is_stopped

    server.restore()  # The same snapshot again, from before the recovery.
    assert server.refuses_to_ship(6)
    assert server.is_stopped


def test_a_repository_without_marks_is_a_witness_too(folder, segmented, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(marks, "format_tag", lambda _: "unmarked")
        server = Server(folder, segmented, monkeypatch)
        server.start_gateway()
        server.lose_two_payments()
    assert not any(map(marks.parse_tags, server.snapshots()))
    assert server.refuses_to_ship(3)
    assert server.is_stopped


def test_neither_an_interrupted_shipment_nor_a_step_back_nor_a_lost_record_is_evidence(server, folder):
    server.start_gateway()
    live(folder, server.cluster, 2)
    with server.monkeypatch.context() as patch:
        patch.setattr(ship._Shipment, "send_log", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            send(folder, 2)
    folder.shipments.unlink()
    send(folder, 2)
    recover(folder, 1)
    send(folder, 3), send(folder, 4)
    assert not server.is_stopped


def test_a_snapshot_that_is_restored_on_another_machine_stops_when_it_takes_over(server, monkeypatch):
    server.lose_two_payments()
    monkeypatch.setattr(ship, "_identify_directory", lambda _: "cluster-dir-other")
    server.start_gateway()
    assert server.refuses_to_ship(3)
    assert not server.is_stopped
    assert server.refuses_to_ship(3, take_over=True)
    assert server.is_stopped


def test_a_copy_that_has_taken_the_repository_never_stops_the_original(server, folder, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(ship, "_identify_directory", lambda _: "cluster-dir-copy")
        server.pay(1)
        send(folder, 2, take_over=True)
    server.restore()
    server.start_gateway()
    assert server.refuses_to_ship(3)
    assert server.refuses_to_ship(3, take_over=True)
    assert not server.is_stopped
    recover(folder, choice=Choice.LOCAL)
    send(folder, 4, take_over=True)
