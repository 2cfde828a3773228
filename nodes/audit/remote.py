"""Reads the records of running nodes for an audit: first a consistent cut, then each node's records page by page.

Payments are not held up. Records are written once, so pages read later still match the cut, and
records written after the cut are not read. Each page is requested only once, however often the
audit iterates over it, because a node under load answers slowly. Several nodes are read in
parallel, but never dozens at once: on a shared machine they would all compete with the gateway for
CPU, and payments would wait for seconds.
"""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

from interbank.errors import InternalError, NotFound, SnapshotExpired
from interbank.sanitize import escape_unprintable
from interbank.v1 import audit_pb2 as pb
from interbank.v1 import bank_pb2, operator_pb2
from nodes.audit.admin_client import BankInspector, NodeInspector, OperatorClient
from nodes.audit.spool import Spool
from nodes.core.hash_chain import Head, Heard
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Account
from nodes.core.models import Contradiction
from nodes.core.records import BankRecords, Chain, GatewayRecords, Page
from nodes.core.recovery import Recovery
from nodes.rpc.codec import read_hold, read_key
from nodes.rpc.columns import read_columns

_CUTS_TRIED = 5
_READ_AT_ONCE = 4
_MEMORY_BYTES_MAX = 256 * 1024 * 1024
"""How much of the nodes' records is kept in memory: the disk of a cluster under load is busy."""


class _Read(NamedTuple):
    """Everything that a node returned."""

    standing: list[pb.ReadSnapshotResponse]
    records: Spool[pb.ReadRecordsResponse]
    links: Spool[pb.ReadChainResponse]

    def chain(self) -> Chain:
        return Chain(
            links=lambda: (_read_head(link) for page in self.links.pages() for link in page.entries),
            heard=lambda: (
                (told.chain_entry, Heard(told.node, told.number, told.hash))
                for page in self.links.pages()
                for told in page.peer_checkpoints
            ),
        )


@contextmanager
def read_books(
    gateway: OperatorClient, banks: Mapping[str, BankInspector]
) -> Iterator[tuple[GatewayRecords, list[BankRecords]]]:
    """Take a cut and return all records of that moment, valid until the end of the block.

    Raises `interbank.ClientError`; `NotFound` if the cut has a bank that is not in ``banks``.
    """
    with ExitStack() as spools:
        cut, (decided, *journals) = _read_cut(spools, gateway, banks, _CUTS_TRIED)
        names = [each.bank for each in cut.banks]
        yield _open_gateway(cut.epoch, cut.head.number, decided), [*map(_open_bank, names, journals)]


def _read_cut(
    spools: ExitStack, gateway: OperatorClient, banks: Mapping[str, BankInspector], tries: int
) -> tuple[operator_pb2.CreateSnapshotResponse, list[_Read]]:
    cut = gateway.take_cut(retain_state=True)
    try:
        return cut, _read_all(spools, cut, gateway, banks)
    except SnapshotExpired:
        # Others have taken several cuts in the meantime.
        if tries == 1:
            raise
    return _read_cut(spools, gateway, banks, tries - 1)


def _read_all(
    spools: ExitStack,
    cut: operator_pb2.CreateSnapshotResponse,
    gateway: NodeInspector,
    banks: Mapping[str, BankInspector],
) -> list[_Read]:
    unknown = [each.bank for each in cut.banks if each.bank not in banks]
    if unknown:
        raise NotFound(f"the gateway has banks that are not known here: {', '.join(unknown)}")
    heads: list[tuple[NodeInspector, bank_pb2.ChainHead]] = [(gateway, cut.head)]
    heads += [(banks[each.bank], each.head) for each in cut.banks]
    with ThreadPoolExecutor(_READ_AT_ONCE) as threads:
        # First what nodes keep only for the newest cuts.
        standing = [
            *threads.map(lambda line: list(line.standing(cut.snapshot_number)), [line for line, _ in heads])
        ]
        reading = partial(_read, spools, _MEMORY_BYTES_MAX // len(heads) // 2)
        return [*threads.map(reading, heads, standing)]


def _read(
    spools: ExitStack,
    memory_bytes: int,
    head: tuple[NodeInspector, bank_pb2.ChainHead],
    standing: list[pb.ReadSnapshotResponse],
) -> _Read:
    """Read a node's append-only records."""
    line, newest = head
    records = spools.enter_context(Spool(pb.ReadRecordsResponse, line.records(newest.last_sequence), memory_bytes))
    recoveries = [] if isinstance(line, BankInspector) else [it for page in standing for it in page.recoveries]
    pages = _read_links(line, newest.number, recoveries)
    return _Read(standing, records, spools.enter_context(Spool(pb.ReadChainResponse, pages, memory_bytes)))


def _read_links(
    line: NodeInspector, until: int, recoveries: Sequence[pb.RecoveryRecord]
) -> Iterator[pb.ReadChainResponse]:
    """Yield the pages of a chain, without the numbers that recoveries skipped: a bad bank chooses how many."""
    after = 0
    for recovery in recoveries:
        yield from line.links(min(recovery.previous_entry, until), after)
        after = recovery.chain_entry - 1
    yield from line.links(until, after)


def _open_gateway(epoch: int, until: int, read: _Read) -> GatewayRecords:
    """Return the books up to the link ``until``, which is where the cut was."""

    def decisions() -> Iterator[Page]:
        pages = (read_columns(page.decisions) for page in read.records.pages())
        return (columns for columns in pages if columns[0])

    contradictions = [
        Contradiction(
            *read_key(found.transaction), escape_unprintable(found.received), escape_unprintable(found.recorded)
        )
        for page in read.standing
        for found in page.contradictions
    ]
    resolutions = [
        (each.chain_entry, Resolution(*read_key(each.key), each.commit, each.actor, each.reason, each.at_us))
        for page in read.standing
        for each in page.resolutions
        if each.chain_entry <= until
    ]
    recoveries = [
        Recovery(
            each.chain_entry,
            each.previous_entry,
            each.actor,
            each.reason,
            each.at_us,
            each.peer_checkpoints,
            each.node,
        )
        for page in read.standing
        for each in page.recoveries
    ]
    resolved = [resolution for _, resolution in resolutions]
    chain = read.chain().with_acts(resolutions, recoveries)
    return GatewayRecords(epoch, decisions, contradictions, resolved, chain, recoveries)


def _open_bank(name: str, read: _Read) -> BankRecords:
    def entries() -> Iterator[Page]:
        for page in read.records.pages():
            try:
                sequences, payment_ids, *others = read_columns(page.entries)
            except ValueError as error:
                raise InternalError(f"{name} sent unreadable records: {error}") from error
            if sequences:
                # An opening has no payment; on disk it is NULL, too.
                yield sequences, [payment_id or None for payment_id in payment_ids], *others

    return BankRecords(
        name=name,
        accounts=[_read_account(account) for page in read.standing for account in page.accounts],
        holds=[read_hold(hold) for page in read.standing for hold in page.holds],
        entries=entries,
        chain=read.chain(),
    )


def _read_head(head: bank_pb2.ChainHead) -> Head:
    return Head(head.number, head.last_sequence, head.hash)


def _read_account(account: pb.AccountRecord) -> Account:
    sums = account.posted_minor, account.held_minor, account.incoming_minor
    return Account(account.name, account.currency, *sums)
