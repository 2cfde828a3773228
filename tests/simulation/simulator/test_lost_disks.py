"""After a safety phase a node loses its disk, or gets a stale copy. The real recovery, on files, repairs it."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import closing
from itertools import groupby
from pathlib import Path
from uuid import UUID

import apsw
import pytest

from interbank.blocking import run_without_loop
from nodes.bank.batch import load_state
from nodes.bank.roll_forward import complete_until, explain_staleness, roll_forward
from nodes.bank_history.reader import BankHistory
from nodes.core.groups import group_of
from nodes.core.history.records import ClientReceipt
from nodes.core.models import Decision, IdempotencyKey, Kind, Outcome, Reason
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.batch import Connected, begin_epoch
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.database import open_database
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from nodes.storage.sqlite.schema import Schema
from tests.simulation.simulator import checkout_rules, rules
from tests.simulation.simulator.bank import PROOFS, compare
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import BANKS, GATEWAY, NODES, USERS
from tests.simulation.simulator.observer import Observer
from tests.simulation.simulator.oracle import list_flows, posted_transactions, read_journal
from tests.simulation.simulator.randomness import RandomStreams
from tests.simulation.simulator.schedule import Profile, SafetyPhase
from tests.simulation.simulator.world import OPENING_MINOR, World
from tests.support.in_process_cluster import InProcessCluster
from tests.support.recovery import (
    declare_in_file,
    log_location,
    logging_commits,
    open_store,
    rebuild_bank,
    rebuild_gateway,
)

pytestmark = pytest.mark.slow

_SCHEDULES = 40
_CHECKOUT_SCHEDULES = 10
_LONG_PROFILE = Profile(steps=200, nodes=1, shells=0.5, users=3)
"""Much is paid after the copies of the disks are made."""
_MIXED_PROFILE = Profile(steps=60, nodes=0.5, shells=0, users=0)


def _write_file(path: Path, image: bytes) -> None:
    """Copy a simulated disk to a new file row by row, because its pages have no room for checksums."""
    schema: Schema = "gateway" if path.stem == GATEWAY else "bank"
    with closing(apsw.Connection(":memory:")) as disk, closing(open_database(path, schema)) as file, file:
        disk.deserialize("main", image)
        for (table,) in disk.execute("SELECT name FROM sqlite_schema WHERE type = 'table'"):
            columns = [name for (name,) in disk.execute("SELECT name FROM pragma_table_info(?)", (table,))]
            rows = disk.execute(f"SELECT {', '.join(columns)} FROM {table}")
            file.execute(f"DELETE FROM {table}")
            file.executemany(f"INSERT INTO {table} VALUES ({', '.join('?' * len(columns))})", rows)


def _run_and_crash(
    seed: int, folder: Path | None, *, is_mixed: bool = False, has_checkout: bool = False, has_groups: bool = False
) -> tuple[Observer, dict[str, bytes], dict[str, bytes]]:
    """Run a safety phase, kill all processes, and write their disks to files in ``folder``, if it is given.

    Returns the evidence, and a copy of each disk from the middle of the phase and from its end.
    """
    world = World(
        RandomStreams(seed),
        is_mixed=is_mixed,
        has_opens=is_mixed and seed % 2 == 1,
        has_checkout=has_checkout,
        has_groups=has_groups,
    )
    world.is_copied = True
    try:
        SafetyPhase(world, _MIXED_PROFILE if is_mixed else _LONG_PROFILE).run()
        for node in NODES:
            world.kill(node)
        images = {node: world.disks[node].connection.serialize("main") for node in NODES}
    finally:
        world.end()
    if folder:
        for node, image in images.items():
            _write_file(folder / f"{node}.db", image)
    return world.observer, world.copies, images


def _lose_and_recover(node: str, folder: Path, copy: bytes | None, *, has_log: bool = False) -> bool:
    """Return False if no node can detect the loss, since checkpoints are stored every five seconds."""
    files = {name: folder / f"{name}.db" for name in NODES}
    logs = [log_location(folder)] if has_log and node == GATEWAY else []
    for log in logs:
        with open_store(files[GATEWAY]) as store, logging_commits(store, log):
            pass  # The log catches up with the database.
    files[node].unlink()
    if copy:
        _write_file(files[node], copy)
    if node == GATEWAY:
        return rebuild_gateway(files, *logs) is not None
    return rebuild_bank(files, node, dict.fromkeys(USERS, OPENING_MINOR)) is not None


def _settle(cluster: InProcessCluster, decided: Mapping[IdempotencyKey, Decision]) -> None:
    """Have the banks inquire about their holds, and an operator who knows the truth resolve the rest."""
    for bank, state in cluster.banks.items():
        effects = cluster.process_batch([Connected(bank, state.participant.in_doubt())])
        cluster.send(bank, [], effects.decision_messages[bank])
    unresolved = sorted(
        {attempt.key for attempt in cluster.gateway.coordinator.unresolved}, key=lambda it: it[::-1]
    )
    for (first_id, payer), keys in groupby(unresolved, group_of):
        decision = decided.get((first_id, payer))
        is_committed = decision is not None and decision.is_committed
        assert not cluster.resolve(*(UUID(bytes=key[0]) for key in keys), payer=payer, commit=is_committed)


def _check_rules(cluster: InProcessCluster, observer: Observer) -> None:
    """Check that the recovered log has every commit, and that totals and windows follow from it."""
    state, totals = cluster.gateway, cluster.gateway.coordinator.totals
    log = [
        each.transaction for each in run_without_loop(state.store.read_decisions(0, 2**62)) if each.is_committed
    ]
    # A termination that the banks have posted stands for its revocation.
    kept, terminated = {each.key for each in log}, {each.mandate for each in log if each.kind is Kind.TERMINATION}
    lost = [each for each in observer.list_committed() if each.key not in kept]
    assert [each for each in lost if not (each.kind is Kind.REVOCATION and each.mandate in terminated)] == []
    assert list_flows(totals.flows) == rules.sum_flows(log)
    used = rules.sum_used(log, (), ())
    assert Counter(totals.net_debit) + Counter(totals.reserved) == +used
    # What the unsettled windows will settle must be what the banks still owe each other.
    owed = Counter[str]()
    for window in (*state.windows.closed.values(), state.windows.current(totals)):
        for debt in () if window.settled_at_us else window.debts():
            if debt.reference not in [each.reference for each in log]:
                owed.update({debt.debtor: debt.amount_minor, debt.creditor: -debt.amount_minor})
    assert owed == rules.sum_used([each for each in log if each.kind in rules.MOVE_MONEY], (), ())


def _receipts(observer: Observer) -> Iterator[ClientReceipt]:
    """Yield the reported outcomes, except declines that may have reached no bank: a retry starts anew."""
    vetoed = {attempt.key for _, attempt in observer.no}
    for _, decision in observer.reported_decisions:
        payment = decision.transaction
        if not payment.banks:
            continue
        if decision.is_committed or (decision.reason is not Reason.BANK_UNAVAILABLE and payment.key in vetoed):
            accounts = f"{payment.payer}@{payment.payer_bank}", f"{payment.payee}@{payment.payee_bank}"
            yield ClientReceipt(
                payment.key, *accounts, payment.amount_minor, payment.currency, Outcome(decision.outcome)
            )


def _check_recovered(seed: int, folder: Path, observer: Observer) -> None:
    cluster = InProcessCluster(folder)
    _settle(cluster, observer.decided)
    held = [hold for state in cluster.banks.values() for hold in state.participant.in_doubt()]
    _check_rules(cluster, observer)
    cluster.stop()
    assert (seed, held) == (seed, [])
    assert (seed, cluster.audit(tuple(_receipts(observer))).findings) == (seed, [])


@pytest.mark.parametrize("comes_back", ["nothing", "an old copy"])
@pytest.mark.parametrize("node", [GATEWAY, "ICICI"])
def test_after_a_recovery_every_reported_outcome_holds_and_nothing_is_in_doubt(tmp_path, node, comes_back):
    recovered = opened = 0
    for seed in range(_SCHEDULES):
        folder = tmp_path / str(seed)
        folder.mkdir()
        observer, copies, _ = _run_and_crash(seed, folder, is_mixed=seed % 3 > 0, has_groups=seed % 4 < 2)
        if not _lose_and_recover(node, folder, copies[node] if comes_back == "an old copy" else None):
            continue
        recovered += 1
        opened += any(
            each.is_committed and each.transaction.kind is Kind.OPEN for each in observer.decided.values()
        )
        _check_recovered(seed, folder, observer)
    assert recovered > 3
    assert opened


@pytest.mark.parametrize(
    ("node", "comes_back"), [(GATEWAY, "nothing"), (GATEWAY, "an old copy"), ("ICICI", "nothing")]
)
def test_a_recovery_keeps_every_request_charge_and_revocation(tmp_path, node, comes_back):
    """No bank has a request or a revocation, so the gateway's commit log has to survive."""
    recovered = Counter[Kind]()
    for seed in range(_CHECKOUT_SCHEDULES):
        folder = tmp_path / str(seed)
        folder.mkdir()
        observer, copies, _ = _run_and_crash(seed, folder, is_mixed=True, has_checkout=True)
        if _lose_and_recover(node, folder, copies[node] if comes_back == "an old copy" else None, has_log=True):
            recovered.update(each.kind for each in observer.list_committed())
            _check_recovered(seed, folder, observer)
    assert {*recovered} >= {*checkout_rules.REQUEST_ENDINGS, *checkout_rules.MANDATE_USES}


def test_an_empty_an_old_and_the_newest_ledger_all_roll_forward_to_the_same_accounts(tmp_path):
    """Messages were delayed, repeated and lost, so the copies have undelivered decisions of every kind."""
    shortened, bank = 0, "ICICI"  # The other banks have accounts in a currency that the registry cannot declare.
    for seed in range(2 * _SCHEDULES):
        (folder := tmp_path / str(seed)).mkdir()
        _, copies, images = _run_and_crash(seed, folder, is_mixed=seed % 4 > 0, has_checkout=seed % 4 == 2)
        declare_in_file(folder / "gateway.db", dict.fromkeys(USERS, OPENING_MINOR))
        with open_store(folder / "gateway.db") as gateway:
            history, path, results = BankHistory(gateway, bank), folder / f"{bank}.db", []
            with open_store(path) as newest:
                assert (seed, run_without_loop(explain_staleness(newest, history))) == (seed, "")
            for copy in (images[bank], copies[bank], None):
                path.unlink()
                if copy:
                    _write_file(path, copy)
                with open_store(path) as store:
                    start = run_without_loop(complete_until(store, history))
                    rolled = run_without_loop(roll_forward(store, history, has_own_ledger=False))
                    accounts = run_without_loop(store.read_accounts("", 100))
                shortened += bool(start and rolled.committed)
                results.append([account for account in accounts if account.is_customer or account.posted])
            assert results[0] == results[1] == results[2], seed
    assert shortened > 3


def test_a_gateway_with_a_stale_database_aborts_nothing_that_a_bank_has_posted():
    """The bank that still holds such a payment need not know that the gateway's file is old."""
    spared = 0
    # Few schedules leave such a payment, so continue until some have.
    for seed in range(10 * _SCHEDULES):
        if seed >= _SCHEDULES and spared > 3:
            break
        _, copies, images = _run_and_crash(seed, None)
        gateway = run_without_loop(begin_epoch(SqliteGatewayStore(Disk(copies[GATEWAY]).connection), timeout_ms=1))
        disks = {name: Disk(images[name]) for name in BANKS}
        divergence, held = DivergenceCheck(proofs=PROOFS), {}
        for name, disk in disks.items():
            bank = run_without_loop(load_state(name, SqliteBankStore(disk.connection)))
            asked = run_without_loop(divergence.challenge(gateway, name))
            run_without_loop(divergence.check(gateway, name, asked, run_without_loop(compare(bank, asked))))
            held[name] = set(bank.participant.in_doubt())
        gateway.coordinator.may_lack_records = divergence.may_lack_records(BANKS)
        posted = {key for disk in disks.values() for key in posted_transactions(read_journal(disk))}
        for name, transactions in held.items():
            recorded = run_without_loop(gateway.store.load_decisions([each.key for each in transactions]))
            answers = gateway.coordinator.answer_inquiry(name, transactions, recorded)
            assert (seed, [each for each in answers if not each.commit and each.attempt in posted]) == (
                seed,
                [],
            )
            spared += len((transactions & posted).difference(each.attempt for each in answers))
    assert spared > 3
