"""After a bad day a node loses its disk, or an old copy comes back: the real recovery, on files, repairs it."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from uuid import UUID

import apsw
import pytest

from nodes.bank.provisioning import OpeningAccounts
from nodes.core.coordinator import Coordinator
from nodes.core.ledger import Ledger
from nodes.core.models import Decision, Outcome, PaymentKey, Reason
from nodes.core.records import ClientReceipt
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.batch import Connected
from nodes.recovery import bank as recover_bank
from nodes.recovery.bank import Bank
from nodes.recovery.gateway import recover
from nodes.recovery.rebuilding import Unrecoverable
from nodes.storage.sqlite import bank as bank_store
from nodes.storage.sqlite import gateway as gateway_store
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore
from tests.simulation.simulator.bad_day import BadDay, Theme
from tests.simulation.simulator.bank import compare
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import BANKS, GATEWAY, NODES, USERS
from tests.simulation.simulator.records import find_posted, read_journal
from tests.simulation.simulator.witness import Witness
from tests.simulation.simulator.world import OPENING_MINOR, World
from tests.support.in_process_cluster import InProcessCluster

_DAYS = 40
_LONG_DAY = Theme(steps=200, nodes=1, shells=0.5, users=3)
"""Much is paid after the copies of the disks are made."""


def _spoil_a_day(seed: int, folder: Path) -> tuple[Witness, dict[str, bytes]]:
    """Run a bad day, kill all processes, and write their disks to files.

    Returns the evidence, and a copy of each disk from the middle of the day.
    """
    world = World(seed)
    world.is_copied = True
    BadDay(world, _LONG_DAY).pass_by()
    for node in NODES:
        world.kill(node)
        _write(folder / f"{node}.db", world.disks[node].connection.serialize("main"))
    world.end()
    return world.witness, world.copies


def _write(path: Path, image: bytes) -> None:
    path.write_bytes(image)
    connection = apsw.Connection(str(path))
    store = gateway_store if path.stem == GATEWAY else bank_store
    connection.pragma("user_version", store.SCHEMA_VERSION)
    connection.close()


def _recover(node: str, folder: Path) -> bool:
    """Recover; return False if no node can tell that anything was lost: heads are recorded every five seconds."""
    files = {name: folder / f"{name}.db" for name in BANKS}
    act = "eve", "disk lost"
    try:
        if node == GATEWAY:
            recover(folder / "gateway.db", files, *act)
        else:
            accounts = OpeningAccounts("INR", dict.fromkeys(USERS, OPENING_MINOR))
            recover_bank.recover(Bank(node, files.pop(node), accounts), folder / "gateway.db", files, *act)
    except Unrecoverable as error:
        if "there is nothing to recover" in str(error):
            return False
        raise
    return True


def _settle(cluster: InProcessCluster, decided: Mapping[PaymentKey, Decision]) -> None:
    """Let banks inquire about their holds, and an operator who knows the truth settle the rest."""
    for bank, participant in cluster.participants.items():
        effects = cluster.process_batch([Connected(bank, participant.in_doubt())])
        cluster.send(bank, [], effects.decision_messages[bank])
    for payment_id, payer in sorted({transaction[:2] for transaction in cluster.coordinator.unresolved}):
        decision = decided.get((payment_id, payer))
        is_committed = decision is not None and decision.is_committed
        assert not cluster.settle(UUID(bytes=payment_id), payer=payer, commit=is_committed)


def _list_told(witness: Witness) -> Iterator[ClientReceipt]:
    """Yield what clients were told, except payments that no bank had heard of: repeated, they are tried again."""
    for payment, decision in witness.told_decisions:
        if decision.reason is not Reason.BANK_UNAVAILABLE:
            accounts = f"{payment.payer}@{payment.payer_bank}", f"{payment.payee}@{payment.payee_bank}"
            yield ClientReceipt(
                payment.key, *accounts, payment.amount_minor, payment.currency, Outcome(decision.outcome)
            )


@pytest.mark.parametrize("comes_back", ["nothing", "an old copy"])
@pytest.mark.parametrize("node", [GATEWAY, "ICICI"])
def test_after_a_recovery_every_told_outcome_holds_and_none_is_in_doubt(tmp_path, node, comes_back):
    recovered = 0
    for seed in range(_DAYS):
        folder = tmp_path / str(seed)
        folder.mkdir()
        witness, copies = _spoil_a_day(seed, folder)
        database = folder / f"{node}.db"
        database.unlink()
        if comes_back == "an old copy":
            _write(database, copies[node])
        if not _recover(node, folder):
            continue
        recovered += 1
        cluster = InProcessCluster(folder)
        _settle(cluster, witness.decided)
        held = [hold for participant in cluster.participants.values() for hold in participant.in_doubt()]
        cluster.stop()
        assert (seed, held) == (seed, [])
        assert (seed, cluster.audit(tuple(_list_told(witness))).findings) == (seed, [])
    assert recovered > 3


def test_a_gateway_with_an_old_file_aborts_nowhere_what_a_bank_has_carried_out(tmp_path):
    """The bank that still holds such a payment need not know that the gateway's file is old."""
    spared = 0
    for seed in range(60, 60 + _DAYS):
        _, copies = _spoil_a_day(seed, tmp_path)
        gateway = GatewayStore(Disk(copies[GATEWAY]).connection)
        disks = {name: Disk((tmp_path / f"{name}.db").read_bytes()) for name in BANKS}
        heads, held = DivergenceCheck(gateway), {}
        for name, disk in disks.items():
            store, asked = BankStore(disk.connection), heads.challenge(name)
            ledger = Ledger(store.load_account, store.holds())
            heads.check(name, asked, compare(store, ledger, asked).write())
            held[name] = {hold[:3] for hold in ledger.holds.values()}
        coordinator = Coordinator(epoch=gateway.begin_epoch(), last_sequence=gateway.last_sequence(), timeout_ms=1)
        coordinator.may_lack_records = heads.may_lack_records(BANKS)
        posted = {key for disk in disks.values() for key in find_posted(read_journal(disk))}
        for name, keys in held.items():
            answers = coordinator.answer_inquiry(name, keys, gateway.load_decisions(key[:2] for key in keys))
            assert (seed, [each for each in answers if not each.commit and each[:3] in posted]) == (seed, [])
            spared += len((keys & posted).difference(each[:3] for each in answers))
    assert spared > 3
