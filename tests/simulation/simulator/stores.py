"""Checks, at the end of a schedule, what the real stores return and what they know of each other's chains.

Also checks that an old copy of a disk is noticed by any node that has heard of more than the copy contains.
"""

import apsw

from nodes.bank import batch as bank_turn
from nodes.core.hash_chain import PeerCheckpoint, extend_chain, genesis_head
from nodes.core.ledger import Ledger
from nodes.core.models import Decision
from nodes.gateway.banks.handshake import DivergenceCheck, check_gateway_checkpoint
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.chain_table import ChainTable
from nodes.storage.sqlite.gateway import GatewayStore
from tests.simulation.simulator.bank import compare
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import BANKS, GATEWAY, NODES, USERS
from tests.simulation.simulator.records import (
    find_committed,
    find_posted,
    read_books,
    read_decisions,
    read_heard,
    read_journal,
)
from tests.simulation.simulator.violation import demand
from tests.simulation.simulator.world import SPARE_DISKS, World

_PAGE = 2
"""The page size for reading histories."""


def check_stores(world: World) -> int:
    """Run all checks; return how many old copies were noticed, of those that any node could know about."""
    assert world.gateway is not None
    decisions = read_decisions(world.disks[GATEWAY])
    for user in USERS if world.copies else [world.dice.choice(USERS)]:
        _check_history(world.gateway.store, decisions, user)
    if world.copies:
        _check_banks(world.gateway.store, decisions)
    for node in NODES:
        chain = _find_store(world, node).chain
        if world.copies:  # as rarely as disks are copied: a bug here shows on most days
            _check_heard(world, node, chain)
            _check_aborted(world, node)
            breaks = chain.check_links(whole=True)
            demand(not breaks, f"I9 the chain of {node}'s records is whole", breaks)
    return sum(_check_old_copy(world, node, image) for node, image in world.copies.items())


def _find_store(world: World, node: str) -> GatewayStore | BankStore:
    process = world.process(node)
    assert process is not None, "in calm all run"
    return process.store


def _check_history(store: GatewayStore, decisions: list[Decision], user: str) -> None:
    """Check the gateway's count of payments, and that a user's history is complete, newest first."""
    committed = sum(made.is_committed for made in decisions)
    tally = store.counters()
    demand(tally == (committed, len(decisions) - committed), "I8 as many have ended so as are counted", tally)
    found = _read_history(store, user, len(decisions))
    wanted = [made.sequence for made in reversed(decisions) if _concerns(made, user)]
    demand(found == wanted, f"I8 {user} finds in the history what concerns them", (found, wanted))


def _check_banks(store: GatewayStore, decisions: list[Decision]) -> None:
    """Check that the gateway keeps the newest address of each bank, and forgets none that has paid or was paid."""
    for address in ("old", "new"):
        for bank in BANKS:
            store.save_bank(bank, address)
    forgotten = store.forget_banks(())
    known = {bank: "new" for bank in BANKS if find_committed(decisions, bank)}
    found = store.banks()
    demand(found == known and {*forgotten}.isdisjoint(known), "I8 no bank is forgotten that has paid", found)


def _read_history(store: GatewayStore, user: str, most: int) -> list[int]:
    """Return the sequence numbers in a user's history, page by page."""
    found: list[int] = []
    page = [2**62]
    while page and len(found) <= most:
        page = [decision.sequence for decision in store.history(user, page[-1], _PAGE)]
        found += page
    return found


def _concerns(made: Decision, user: str) -> bool:
    return made.payment.payer == user or (made.payment.payee == user and made.is_committed)


def _check_aborted(world: World, node: str) -> None:
    """Check that a bank does not claim to know as committed what it has only aborted."""
    if bank := world.banks.get(node):
        journal = read_journal(world.disks[node])
        posted = {transaction[:2] for transaction in find_posted(journal)}
        for entry in journal:
            if entry.payment_id is not None and entry[:2] not in posted:
                is_known = bank_turn.knows_committed(bank.ledger, bank.store, entry[:3])
                demand(not is_known, f"I9 {node} does not vouch for a commit that it lacks", entry)


def _check_heard(world: World, node: str, chain: ChainTable) -> None:
    """Check that a node records what it has heard of other nodes' chains in a later turn."""
    connection = world.disks[node].connection
    heard = {other: told for (listener, other), told in world.witness.last_checkpoint.items() if listener == node}
    known = [_recall_heard(chain, heard)]
    if node == GATEWAY:
        chain.flush_checkpoints()  # as if it were stopped now
    else:
        connection.execute("BEGIN")
        chain.append([], (world.now_ms + 10_000) * 1000)
        connection.execute("COMMIT")
    known += [_recall_heard(chain, heard), read_heard(world.disks[node])]
    demand(known == [heard] * 3, f"I9 {node} has on record what it heard last of others' chains", (known, heard))


def _recall_heard(chain: ChainTable, nodes: dict[str, tuple[int, bytes]]) -> dict[str, tuple[int, bytes] | None]:
    told = {node: chain.last_checkpoint(node) for node in nodes}
    return {node: link and (link.number, link.hash) for node, link in told.items()}


# -- old copies -----------------------------------------------------------------


def _check_old_copy(world: World, node: str, image: bytes) -> int:
    """Check that an old copy is noticed, even if its node has continued from it and its chain is as long again."""
    copy = SPARE_DISKS[node]
    copy.restore(image)
    store = GatewayStore(copy.connection) if node == GATEWAY else BankStore(copy.connection)
    chain = store.chain
    if node == GATEWAY:
        _check_forgery(chain, copy.connection)
    _check_newest_payments(world, node, store, copy)
    told = {
        listener: PeerCheckpoint(node, *link)
        for (listener, of), link in world.witness.last_checkpoint.items()
        if of == node
    }
    newer = {listener: link for listener, link in told.items() if link.number > chain.head.number}
    for listener, link in newer.items():
        demand(check_gateway_checkpoint(chain, (), listener, link), f"I9 an old copy of {node} is noticed", link)
    if newer:
        newest = max(link.number for link in newer.values())
        while chain.head.number < newest:
            chain.append([], 0, actions=["something else"])
        found = [check_gateway_checkpoint(chain, (), listener, link) for listener, link in told.items()]
        demand(any(found), f"I9 an old copy of {node} that went on is noticed", newest)
    if isinstance(store, BankStore):
        _check_emptied(store, copy)
    return len(newer)


def _check_emptied(store: BankStore, copy: Disk) -> None:
    """Check that an emptied account still counts as open: opened again, it would start with money."""
    copy.connection.execute("UPDATE account SET held = 0, posted = 0")
    unopened = store.missing_accounts(dict.fromkeys(USERS, 1))
    demand(not unopened, "I1 no account is opened again that was emptied", unopened)


def _check_newest_payments(world: World, node: str, store: GatewayStore | BankStore, copy: Disk) -> None:
    """Check that an old copy is noticed because it lacks the newest payment, even if no link reveals it."""
    assert world.gateway is not None
    said = f"I9 an old copy of {node} is noticed by the payment that it lacks, and only then"
    if isinstance(store, BankStore):
        books, decisions = read_books(copy), read_decisions(world.disks[GATEWAY])
        newest = find_committed(decisions, node)[-1:]
        known = {*find_posted(books.journal), *(hold[:3] for hold in books.holds)}
        ledger = Ledger(store.load_account, store.holds())
        difference = _compare_payments(world.gateway.heads, node, store, ledger)
        demand(bool(difference) != known.issuperset(newest), said, (newest, difference))
        return
    decisions = read_decisions(copy)
    for name, bank in world.banks.items():
        assert bank is not None
        newest = find_posted(read_journal(world.disks[name]))[-1:]
        difference = _compare_payments(DivergenceCheck(store), name, bank.store, bank.ledger)
        demand(
            bool(difference) != {*find_committed(decisions, name)}.issuperset(newest), said, (newest, difference)
        )


def _compare_payments(heads: DivergenceCheck, bank: str, store: BankStore, ledger: Ledger) -> str:
    """Return how gateway and bank differ, judged only by the newest payment that each has recorded."""
    asked = heads.challenge(bank)._replace(checkpoint=None)
    return heads.check(bank, asked, compare(store, ledger, asked)._replace(heard=None).write())


def _check_forgery(chain: ChainTable, connection: apsw.Connection) -> None:
    """Alter the first decision of a copy, then recompute its link as well, which the next link reveals."""
    first = chain.head_at(1)
    if first is None:
        return
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    # Alter an id, a text and a number, since each is hashed in its own way, and what was heard, if anything.
    for change in (
        "peer_checkpoint SET number = number + 1 WHERE link = 1",
        "decision SET payment_id = CAST('sixteen letters!' AS BLOB) WHERE sequence = 1",
        "decision SET payee = 'x' WHERE sequence = 1",
        "decision SET amount_minor = amount_minor + 1 WHERE sequence = 1",
    ):
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        connection.execute(f"BEGIN; UPDATE {change}")
        is_seen = not connection.changes() or chain.check_links()
        demand(is_seen, "I9 a record that was changed is noticed", (change, first))
    heard = [told for _, told in chain.checkpoints_between(0, 1)]
    forged = extend_chain(
        genesis_head(GATEWAY),
        connection.execute(chain._select_records, (0, first.last_sequence)).fetchall(),
        heard,
    )
    connection.execute("UPDATE chain_link SET hash = ? WHERE number = 1", (forged.hash,))
    is_seen = chain.head.number == 1 or chain.check_links()
    demand(is_seen, "I9 a link that was made anew is noticed", first)
    connection.execute("ROLLBACK")
