"""Checks the real stores at the end of a schedule: query results, peer checkpoints and hash chains.

It also checks that a stale copy of a disk is detected by any node that has a newer checkpoint of it.
"""

import apsw
from nodes.storage.sqlite.chain_table import ChainTable

from nodes.bank import batch as bank_batch
from nodes.core.hash_chain import PeerCheckpoint, extend_chain, genesis_head
from nodes.core.ledger import Ledger
from nodes.core.models import Decision
from nodes.gateway.banks.handshake import DivergenceCheck, check_gateway_checkpoint
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore
from tests.simulation.simulator.bank import compare
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import BANKS, GATEWAY, NODES, USERS
from tests.simulation.simulator.oracle import (
    committed_transactions,
    posted_transactions,
    read_checkpoints,
    read_decisions,
    read_journal,
    read_ledger,
    require,
)
from tests.simulation.simulator.world import SPARE_DISKS, World

_PAGE = 2
"""The page size for reading histories."""


def check_stores(world: World) -> int:
    """Run all checks; return how many stale copies were detected, of those that any node could know about."""
    assert world.gateway is not None
    decisions = read_decisions(world.disks[GATEWAY])
    for user in USERS if world.copies else [world.rng.choice(USERS)]:
        _check_history(world.gateway.store, decisions, user)
    if world.copies:
        _check_banks(world.gateway.store, decisions)
    for node in NODES:
        chain = _store_of(world, node).chain
        if world.copies:  # Only as often as disks are copied: a bug here shows in most schedules.
            _check_checkpoints(world, node, chain)
            _check_aborted(world, node)
            breaks = chain.check_entries(whole=True)
            require(not breaks, f"I9 the hash chain of {node} is intact", breaks)
    return sum(_check_stale_copy(world, node, image) for node, image in world.copies.items())


def _store_of(world: World, node: str) -> GatewayStore | BankStore:
    process = world.process(node)
    assert process is not None, "all nodes run in the liveness phase"
    return process.store


def _check_history(store: GatewayStore, decisions: list[Decision], user: str) -> None:
    """Check the gateway's count of payments, and that a user's history is complete, newest first."""
    committed = sum(decision.is_committed for decision in decisions)
    counters = store.counters()
    require(counters == (committed, len(decisions) - committed), "I8 the counters match the decisions", counters)
    found = _read_history(store, user, len(decisions))
    expected = [decision.sequence for decision in reversed(decisions) if _concerns(decision, user)]
    require(found == expected, f"I8 the history of {user} is complete and in order", (found, expected))


def _check_banks(store: GatewayStore, decisions: list[Decision]) -> None:
    """Check that the gateway keeps the newest address of each bank, and forgets none that has paid or was paid."""
    for address in ("old", "new"):
        for bank in BANKS:
            store.save_bank(bank, address)
    forgotten = store.forget_banks(())
    known = {bank: "new" for bank in BANKS if committed_transactions(decisions, bank)}
    found = store.banks()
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
        page = [decision.sequence for decision in store.history(user, page[-1], _PAGE)]
        found += page
    return found


def _concerns(decision: Decision, user: str) -> bool:
    return decision.payment.payer == user or (decision.payment.payee == user and decision.is_committed)


def _check_aborted(world: World, node: str) -> None:
    """Check that a bank does not claim to know as committed what it has only aborted."""
    if bank := world.banks.get(node):
        journal = read_journal(world.disks[node])
        posted = {transaction[:2] for transaction in posted_transactions(journal)}
        for entry in journal:
            if entry.payment_id is not None and entry[:2] not in posted:
                is_known = bank_batch.knows_committed(bank.ledger, bank.store, entry[:3])
                require(not is_known, f"I9 {node} does not vouch for a commit that it lacks", entry)


def _check_checkpoints(world: World, node: str, chain: ChainTable) -> None:
    """Check that a node stores its buffered peer checkpoints in a later batch."""
    connection = world.disks[node].connection
    latest = {
        other: checkpoint for (peer, other), checkpoint in world.observer.last_checkpoint.items() if peer == node
    }
    known = [_last_checkpoints(chain, latest)]
    if node == GATEWAY:
        chain.flush_checkpoints()  # as if it were stopped now
    else:
        connection.execute("BEGIN")
        chain.append([], (world.now_ms + 10_000) * 1000)
        connection.execute("COMMIT")
    known += [_last_checkpoints(chain, latest), read_checkpoints(world.disks[node])]
    require(known == [latest] * 3, f"I9 {node} stores the newest checkpoint of each peer", (known, latest))


def _last_checkpoints(
    chain: ChainTable, nodes: dict[str, tuple[int, bytes]]
) -> dict[str, tuple[int, bytes] | None]:
    checkpoint = {node: chain.last_checkpoint(node) for node in nodes}
    return {node: entry and (entry.number, entry.hash) for node, entry in checkpoint.items()}


# -- stale copies----------------------------------------------------------------


def _check_stale_copy(world: World, node: str, image: bytes) -> int:
    """Check that an old copy is noticed, even if its node has continued from it and its chain is as long again."""
    copy = SPARE_DISKS[node]
    copy.restore(image)
    store = GatewayStore(copy.connection) if node == GATEWAY else BankStore(copy.connection)
    chain = store.chain
    if node == GATEWAY:
        _check_forgery(chain, copy.connection)
    _check_newest_payments(world, node, store, copy)
    checkpoint = {
        peer: PeerCheckpoint(node, *entry)
        for (peer, of), entry in world.observer.last_checkpoint.items()
        if of == node
    }
    newer = {peer: entry for peer, entry in checkpoint.items() if entry.number > chain.head.number}
    for peer, entry in newer.items():
        require(check_gateway_checkpoint(chain, (), peer, entry), f"I9 a stale copy of {node} is detected", entry)
    if newer:
        newest = max(entry.number for entry in newer.values())
        while chain.head.number < newest:
            chain.append([], 0, actions=["something else"])
        found = [check_gateway_checkpoint(chain, (), peer, entry) for peer, entry in checkpoint.items()]
        require(any(found), f"I9 a stale copy of {node} is detected after its chain has grown again", newest)
    if isinstance(store, BankStore):
        _check_emptied(store, copy)
    return len(newer)


def _check_emptied(store: BankStore, copy: Disk) -> None:
    """Check that an emptied account still counts as open: opened again, it would start with money."""
    copy.connection.execute("UPDATE account SET held = 0, posted = 0")
    unopened = store.missing_accounts(dict.fromkeys(USERS, 1))
    require(not unopened, "I1 an emptied account is not opened again", unopened)


def _check_newest_payments(world: World, node: str, store: GatewayStore | BankStore, copy: Disk) -> None:
    """Check that a stale copy is detected by the newest payment that it lacks, even without a checkpoint."""
    assert world.gateway is not None
    claim = f"I9 a stale copy of {node} is detected exactly if it lacks the newest payment"
    if isinstance(store, BankStore):
        ledger_rows, decisions = read_ledger(copy), read_decisions(world.disks[GATEWAY])
        newest = committed_transactions(decisions, node)[-1:]
        known = {*posted_transactions(ledger_rows.journal), *(hold[:3] for hold in ledger_rows.holds)}
        ledger = Ledger(store.load_account, store.holds())
        difference = _compare_payments(world.gateway.divergence, node, store, ledger)
        require(bool(difference) != known.issuperset(newest), claim, (newest, difference))
        return
    decisions = read_decisions(copy)
    for name, bank in world.banks.items():
        assert bank is not None
        newest = posted_transactions(read_journal(world.disks[name]))[-1:]
        difference = _compare_payments(DivergenceCheck(store), name, bank.store, bank.ledger)
        require(
            bool(difference) != {*committed_transactions(decisions, name)}.issuperset(newest),
            claim,
            (newest, difference),
        )


def _compare_payments(divergence: DivergenceCheck, bank: str, store: BankStore, ledger: Ledger) -> str:
    """Return the divergence between the gateway and a bank that their newest payments alone reveal."""
    asked = divergence.challenge(bank)._replace(checkpoint=None)
    return divergence.check(bank, asked, compare(store, ledger, asked)._replace(checkpoint=None).write())


def _check_forgery(chain: ChainTable, connection: apsw.Connection) -> None:
    """Alter the first decision of a copy. Then recompute its chain entry too, which the next entry reveals."""
    first = chain.head_at(1)
    if first is None:
        return
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    # Alter a checkpoint, an id, a text and a number, since each is hashed in its own way.
    for change in (
        "peer_checkpoint SET number = number + 1 WHERE entry = 1",
        "decision SET payment_id = CAST('sixteen letters!' AS BLOB) WHERE sequence = 1",
        "decision SET payee = 'x' WHERE sequence = 1",
        "decision SET amount_minor = amount_minor + 1 WHERE sequence = 1",
    ):
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        connection.execute(f"BEGIN; UPDATE {change}")
        is_seen = not connection.changes() or chain.check_entries()
        require(is_seen, "I9 an altered record is detected", (change, first))
    checkpoints = [checkpoint for _, checkpoint in chain.checkpoints_between(0, 1)]
    forged = extend_chain(
        genesis_head(GATEWAY),
        connection.execute(chain._select_records, (0, first.last_sequence)).fetchall(),
        checkpoints,
    )
    connection.execute("UPDATE chain_entry SET hash = ? WHERE number = 1", (forged.hash,))
    is_seen = chain.head.number == 1 or chain.check_entries()
    require(is_seen, "I9 a recomputed chain entry is detected", first)
    connection.execute("ROLLBACK")
