"""Checks the real stores at the end of a schedule: query results, peer checkpoints and hash chains.

It also checks that a stale copy of a disk is detected by any node that has a newer checkpoint of it.
"""

from collections.abc import Iterable

import apsw
from msgspec.structs import replace

from nodes.bank import batch as bank_batch
from nodes.bank.batch import BankState
from nodes.core.history.hash_chain import EntryContent, PeerCheckpoint, extend_chain, genesis_head
from nodes.core.ledger import LedgerChanges
from nodes.core.models import Decision, Kind, Outcome, Reason
from nodes.gateway import batch as gateway_batch
from nodes.gateway.banks.handshake import DivergenceCheck, check_gateway_checkpoint
from nodes.gateway.batch import GatewayState
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import Counters, GatewayStore
from nodes.storage.sqlite import history_index
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from tests.simulation.simulator.bank import PROOFS, compare
from tests.simulation.simulator.callers import draw_payment
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import BANKS, GATEWAY, NEW_USER, NODES, USERS
from tests.simulation.simulator.oracle import (
    committed_transactions,
    posted_transactions,
    read_checkpoints,
    read_decisions,
    read_journal,
    read_ledger,
    require,
)
from tests.simulation.simulator.process import finish
from tests.simulation.simulator.rules import list_open
from tests.simulation.simulator.world import SPARE_DISKS, World

_PAGE = 2
"""The page size for reading histories."""


def check_stores(world: World) -> int:
    """Run all checks; return how many stale copies were detected, of those that any node could know about."""
    assert world.gateway is not None
    decisions = read_decisions(world.disks[GATEWAY])
    for user in USERS if world.copies else [world.rngs["store checks"].choice(USERS)]:
        _check_history(world.gateway.store, decisions, user)
    if world.is_mixed:
        _check_due(world.gateway.store, decisions)
    if world.has_opens:
        _check_history(world.gateway.store, decisions, NEW_USER)
    if world.copies or world.has_opens:
        _check_banks(world.gateway.store, decisions)
    if world.copies:  # Only as often as disks are copied: a bug here shows in most schedules.
        for node in NODES:
            process = world.process(node)
            assert process is not None, "all nodes run in the liveness phase"
            _check_checkpoints(world, node, process.state)
            _check_aborted(world, node)
            breaks = finish(process.store.check_tampering())
            require(not breaks, f"I9 the hash chain of {node} is intact", breaks)
    noticed = sum(_check_stale_copy(world, node, image) for node, image in world.copies.items())
    if world.copies and world.rngs["store checks"].random() < 0.25:
        _check_merges(world)
    return noticed


def _check_history(store: GatewayStore, decisions: list[Decision], user: str) -> None:
    """Check the gateway's count of payments, and that a user's history is complete, newest first."""
    committed = sum(decision.is_committed for decision in decisions)
    counters = finish(store.counters())
    require(
        counters == Counters(committed, len(decisions) - committed),
        "I8 the counters match the decisions",
        counters,
    )
    found = _read_history(store, user, len(decisions))
    expected = [decision.sequence for decision in reversed(decisions) if _concerns(decision, user)]
    require(found == expected, f"I8 the history of {user} is complete and in order", (found, expected))
    feed = [0]
    while len(feed) <= len(decisions) + 1 and (page := finish(store.history_after(user, feed[-1], _PAGE))):
        feed += [decision.sequence for decision in page]
    require(feed[:0:-1] == expected, f"I8 the feed of {user} neither loses nor invents", (feed, expected))


def _check_due(store: GatewayStore, decisions: list[Decision]) -> None:
    """Check that only open authorizations can still become due: requests and revocations have been followed up."""
    found = {each.transaction for each in finish(store.due_decisions(2**62, ["", *BANKS], len(decisions)))}
    expected = {*list_open([each.transaction for each in decisions if each.is_committed])}
    require(found == expected, "I10 nothing stays due after it has ended", (found, expected))


def _check_merges(world: World) -> None:
    """Check histories after merges that take several batches, with restarts. A schedule has too few decisions."""
    world.set_constant(history_index, "_MERGE_THRESHOLD", 6)
    world.set_constant(history_index, "_SLICE_MIN", 1)
    copy, rng = SPARE_DISKS[GATEWAY], world.rngs["store checks"]
    copy.restore(world.copies[GATEWAY])
    store, decisions = SqliteGatewayStore(copy.connection), read_decisions(copy)
    for _ in range(16):
        transaction = draw_payment(rng, rng.randbytes(16), len(USERS))
        decisions.append(Decision(len(decisions) + 1, 1, transaction, Outcome.COMMITTED, Reason.NONE, 0, 0))
        finish(store.commit(GatewayChanges(decisions[-1:])))
        if rng.random() < 0.2:
            store = SqliteGatewayStore(copy.connection)
    for user in USERS:
        _check_history(store, decisions, user)


def _check_banks(store: GatewayStore, decisions: list[Decision]) -> None:
    """Check that the gateway keeps the newest address of each bank, and forgets none that has paid or was paid."""
    for address in ("old", "new"):
        for bank in BANKS:
            finish(store.save_bank(bank, address))
    forgotten = finish(store.forget_banks(()))
    payments = [each for each in decisions if each.transaction.kind is not Kind.OPEN]
    known = {bank: "new" for bank in BANKS if committed_transactions(payments, bank)}
    found = finish(store.banks())
    require(
        found == known and {*forgotten}.isdisjoint(known),
        "I8 no bank with a committed payment is forgotten",
        found,
    )


def _read_history(store: GatewayStore, user: str, most: int) -> list[int]:
    """Return the sequence numbers in a user's history, page by page."""
    found: list[int] = []
    page = [2**62]
    while page and len(found) <= most:
        page = [decision.sequence for decision in finish(store.history(user, page[-1], _PAGE))]
        found += page
    return found


def _concerns(decision: Decision, user: str) -> bool:
    transaction = decision.transaction
    is_party = decision.is_committed and user in (transaction.payer, transaction.payee)
    return (is_party and transaction.kind is not Kind.OPEN) or user == (
        transaction.other_initiator or transaction.payer
    )


def _check_aborted(world: World, node: str) -> None:
    """Check that a bank does not claim to know as committed what it has only aborted."""
    if bank := world.banks.get(node):
        journal = read_journal(world.disks[node])
        posted = {attempt.key for attempt in posted_transactions(journal)}
        for entry in journal:
            if entry.payment_id and entry.key not in posted:
                is_known = finish(bank_batch.knows_committed(bank.state, entry.attempt))
                require(not is_known, f"I9 {node} does not vouch for a commit that it lacks", entry)


def _check_checkpoints(world: World, node: str, state: GatewayState | BankState) -> None:
    """Check that a node stores its buffered peer checkpoints in a later batch."""
    latest = {
        other: checkpoint for (peer, other), checkpoint in world.observer.last_checkpoint.items() if peer == node
    }
    known: list[object] = [_last_checkpoints(state, latest)]
    if node == GATEWAY:
        state.chain.flush_checkpoints()  # as if it were stopped now
    else:
        state.chain.append([], (world.now_ms + 10_000) * 1000)
    _commit_chain(state)
    known += [_last_checkpoints(state, latest), read_checkpoints(world.disks[node])]
    require(known == [latest] * 3, f"I9 {node} stores the newest checkpoint of each peer", (known, latest))


def _last_checkpoints(state: GatewayState | BankState, nodes: Iterable[str]) -> dict[str, object]:
    found = {node: state.chain.buffered.get(node) or finish(state.store.newest_checkpoint(node)) for node in nodes}
    return {node: checkpoint and (checkpoint.number, checkpoint.hash) for node, checkpoint in found.items()}


def _commit_chain(state: GatewayState | BankState) -> None:
    page = state.chain.take_changes()
    if isinstance(state, GatewayState):
        finish(state.store.commit(GatewayChanges(chain=page)))
    else:
        finish(state.store.commit(LedgerChanges(), page))


# -- stale copies----------------------------------------------------------------


def _check_stale_copy(world: World, node: str, image: bytes) -> int:
    """Check that an old copy is noticed, even if its node has continued from it and its chain is as long again."""
    copy = SPARE_DISKS[node]
    copy.restore(image)
    state: GatewayState | BankState
    if node == GATEWAY:
        store = SqliteGatewayStore(copy.connection)
        _check_forgery(store, copy.connection)
        state = finish(gateway_batch.begin_epoch(store, timeout_ms=1))
    else:
        state = finish(bank_batch.load_state(node, SqliteBankStore(copy.connection)))
    _check_newest_payments(world, node, state, copy)
    checkpoints = {
        peer: PeerCheckpoint(node, *entry)
        for (peer, of), entry in world.observer.last_checkpoint.items()
        if of == node
    }

    def is_detected(peer: str) -> str:
        return finish(check_gateway_checkpoint(state.store, (), peer, checkpoints[peer]))  # type: ignore[arg-type]

    newer = {peer: each.number for peer, each in checkpoints.items() if each.number > state.chain.head.number}
    require(all(map(is_detected, newer)), f"I9 a stale copy of {node} is detected", newer)
    if newer:
        while state.chain.head.number < max(newer.values()):
            state.chain.append([], 0, actions=["something else"])
        _commit_chain(state)
        claim = f"I9 a stale copy of {node} is detected after its chain has grown again"
        require(any(map(is_detected, checkpoints)), claim, newer)
    if isinstance(state, BankState):
        _check_emptied(state, copy)
    return len(newer)


def _check_emptied(state: BankState, copy: Disk) -> None:
    """Check that an emptied account still counts as open: opened again, it would start with money."""
    copy.connection.execute("UPDATE account SET held = 0, reserved = 0, posted = 0")
    opened = finish(bank_batch.open_accounts(state, dict.fromkeys(USERS, 0), "INR", 0))
    require(not opened, "I1 an emptied account is not opened again", opened)


def _check_newest_payments(world: World, node: str, state: GatewayState | BankState, copy: Disk) -> None:
    """Check that a stale copy is detected by the newest payment that it lacks, even without a checkpoint."""
    assert world.gateway is not None
    claim = f"I9 a stale copy of {node} is detected exactly if it lacks a payment"
    if isinstance(state, BankState):
        ledger_rows, decisions = read_ledger(copy), read_decisions(world.disks[GATEWAY])
        known = {*posted_transactions(ledger_rows.journal), *(hold.attempt for hold in ledger_rows.holds)}
        difference = finish(_compare_payments(world.gateway.state, state))
        # A copy that holds the newest payment can lack another, which was prepared later but committed earlier.
        missing = [attempt for attempt in committed_transactions(decisions, node) if attempt not in known]
        require(bool(difference) == bool(missing), claim, (missing, difference))
        return
    decisions = read_decisions(copy)
    for name, bank in world.banks.items():
        assert bank is not None
        newest = posted_transactions(read_journal(world.disks[name]))[-1:]
        difference = finish(_compare_payments(state, bank.state))
        is_known = {*committed_transactions(decisions, name)}.issuperset(newest)
        require(bool(difference) != is_known, claim, (newest, difference))
        if not is_known:
            _check_proof(world, state, name)


def _check_proof(world: World, stale: GatewayState, name: str) -> None:
    """Check that one bank can stop a stale gateway, with only the proof that is on its disk."""
    bank = finish(bank_batch.load_state(name, SqliteBankStore(world.disks[name].connection)))
    divergence = DivergenceCheck(proofs=PROOFS)
    asked = finish(divergence.challenge(stale, name))
    finish(divergence.check(stale, name, asked, finish(compare(bank, asked))))
    is_stopped = divergence.gateway_error and divergence.may_lack_records([name])
    require(is_stopped, "I36 a gateway that lacks a posted payment is stopped", name)


async def _compare_payments(gateway: GatewayState, bank: BankState) -> str:
    """Return the divergence between the gateway and a bank that their newest payments alone reveal."""
    divergence, name = DivergenceCheck(), bank.participant.bank
    asked = replace(await divergence.challenge(gateway, name), checkpoint=None)
    response = await compare(bank, asked)
    response.ClearField("peer_checkpoint")
    return await divergence.check(gateway, name, asked, response)


def _check_forgery(store: SqliteGatewayStore, connection: apsw.Connection) -> None:
    """Alter the first decision of a copy. Then recompute its chain entry too, which the next entry reveals."""
    first = finish(store.chain_entry(1))
    if first is None:
        return
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    # Alter a checkpoint, an id, a text and a number.
    for change in (
        "peer_checkpoint SET number = number + 1 WHERE entry = 1",
        "decision SET payment_id = CAST('sixteen letters!' AS BLOB) WHERE sequence = 1",
        "decision SET payee = 'x' WHERE sequence = 1",
        "decision SET amount_minor = amount_minor + 1 WHERE sequence = 1",
    ):
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        connection.execute(f"BEGIN; UPDATE {change}")
        is_seen = not connection.changes() or finish(store.check_tampering())
        require(is_seen, "I9 an altered record is detected", (change, first))
    checkpoints = [checkpoint for _, checkpoint in finish(store.read_chain(0, 1)).checkpoints]
    altered = finish(store.read_decisions(0, first.last_sequence))
    forged = extend_chain(genesis_head(GATEWAY), EntryContent(altered, checkpoints))
    connection.execute("UPDATE chain_entry SET hash = ? WHERE number = 1", (forged.hash,))
    is_seen = finish(store.chain_head()).number == 1 or finish(store.check_tampering())
    require(is_seen, "I9 a recomputed chain entry is detected", first)
    connection.execute("ROLLBACK")
