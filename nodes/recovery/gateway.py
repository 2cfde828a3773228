"""Rebuilds the gateway's database from the banks' ledgers.

An old copy, if there is one, becomes the start of the new database, and is kept under another name. Nothing
changes until the whole new database has been written and audited.
"""

import pickle
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from heapq import merge
from itertools import chain, islice
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, NamedTuple

from nodes.audit.checks import audit, check_journal
from nodes.audit.reconcile import summarize_findings
from nodes.core.hash_chain import PeerCheckpoint
from nodes.core.ledger import Entry, Hold
from nodes.core.models import Outcome
from nodes.core.records import GATEWAY, BankRecords, RebuiltRecords, Recovery, encode_checkpoints, payment_entries
from nodes.core.validation import ProtocolError, format_payment_id
from nodes.gateway.banks.handshake import check_gateway_checkpoint
from nodes.recovery.rules import RecoveryError, Sort, rebuild_decisions
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.reader import open_bank_databases, open_databases
from nodes.storage.sqlite.swap import staging_path, swap_in
from nodes.wire.validation import validate_ledger_records

_SORT_RUN_LENGTH = 200_000
"""The number of items that a sort keeps in memory: about 100 MB."""
_SORT_PAGE_LENGTH = 1000


class GatewayRecoveryResult(NamedTuple):
    """The number of rebuilt decisions by outcome, and a line for each hold whose outcome is ``unknown``."""

    committed: int
    declined: int
    unknown: list[str]
    epoch: int
    previous_file: str | None


def recover_gateway(
    database: Path, banks: Mapping[str, Path], actor: str, reason: str, *, dry_run: bool = False
) -> GatewayRecoveryResult:
    """Replace ``database`` with one rebuilt from the databases of all ``banks``.

    Raises `RecoveryError` and `nodes.storage.sqlite.database.DatabaseError`.
    """
    with staging_path(database) as staging:
        with open_bank_databases(banks) as ledgers:
            _validate_ledgers(ledgers)
            if database.exists():
                with closing(GatewayStore.open(database)) as old:
                    old.copy_to(staging)
            with closing(GatewayStore.open(staging)) as store, external_sort(staging.parent) as sort:
                rebuilt = _rebuild(store, ledgers, sort, actor, reason)
        _audit_result(staging, banks)
        previous = None if dry_run else swap_in(staging, database)
    return GatewayRecoveryResult(
        committed=rebuilt.ended[Outcome.COMMITTED],
        declined=rebuilt.ended[Outcome.DECLINED],
        unknown=[
            f"payment {format_payment_id(each.payment_id)} of {each.payer}: {each.received}"
            for each in rebuilt.unknown
        ],
        epoch=rebuilt.epoch,
        previous_file=str(previous) if previous else None,
    )


def _validate_ledgers(ledgers: Sequence[BankRecords]) -> None:
    """Trust no ledger: a compromised bank can hash anything, and its records are about to become decisions."""
    if findings := [finding for ledger in ledgers for finding in check_journal(ledger)]:
        raise RecoveryError(f"the banks' ledgers are damaged: {summarize_findings(findings)}")
    for ledger in ledgers:
        pages: Iterable[Sequence[Entry | Hold]] = chain([ledger.holds], map(payment_entries, ledger.entries()))
        for records in pages:
            try:
                validate_ledger_records(records)
            except ProtocolError as error:
                message = f"{ledger.name}'s ledger has a record that no bank writes ({error}): it was altered"
                raise RecoveryError(message) from error
            _require_plausible(ledger.name, "epoch", max((record.epoch for record in records), default=0))


def _require_plausible(bank: str, what: str, number: int) -> None:
    """Reject a counter of the gateway that exceeds the microseconds since 1970.

    A compromised bank could claim exactly a fixed limit, and the next recovery would blame the honest banks.
    """
    if number > time.time_ns() // 1000:
        raise RecoveryError(
            f"{bank}'s ledger refers to {what} {number} of the gateway, which is impossibly high: it was altered"
        )


def _rebuild(
    store: GatewayStore, ledgers: Sequence[BankRecords], sort: Sort, actor: str, reason: str
) -> RebuiltRecords:
    """Add the missing decisions to ``store``, which is empty or an old copy."""
    rebuilt = rebuild_decisions(store.decided_keys(), store.last_sequence(), ledgers, sort)
    checkpoints = [checkpoint for ledger in ledgers if (checkpoint := _newest_checkpoint(ledger))]
    for checkpoint in checkpoints:
        _require_plausible(checkpoint.node, "chain entry", checkpoint.number)
    if not _is_stale(store, checkpoints, rebuilt):
        raise RecoveryError("the gateway's database is up to date with the banks: there is nothing to recover")
    follows = store.chain.head.number
    entry = 1 + max([follows, *(checkpoint.number for checkpoint in checkpoints)])
    for ledger in ledgers:
        if head := ledger.chain.newest():
            store.chain.add_checkpoint(ledger.name, head)
    store.recover(
        Recovery(entry, follows, actor, reason, time.time_ns() // 1000, encode_checkpoints(checkpoints)), rebuilt
    )
    return rebuilt


def _newest_checkpoint(ledger: BankRecords) -> PeerCheckpoint | None:
    """Return a bank's highest checkpoint of the gateway's chain, under the bank's name.

    It need not be the last one stored, because messages of an old stream can arrive late during a reconnect.
    """
    newest = max((each for _, each in ledger.chain.checkpoints() if each.node == GATEWAY), default=None)
    return newest._replace(node=ledger.name) if newest else None


def _is_stale(store: GatewayStore, checkpoints: Sequence[PeerCheckpoint], rebuilt: RebuiltRecords) -> bool:
    """Return whether the store has lost anything. If not, presumed abort already answers every hold."""
    epoch, recoveries = store.epoch(), store.recoveries()
    return (
        epoch == 0  # The database was lost, even if no bank can tell because there were no payments.
        or rebuilt.epoch > epoch
        or rebuilt.ended[Outcome.COMMITTED] > 0
        or any(check_gateway_checkpoint(store.chain, recoveries, each.node, each) for each in checkpoints)
    )


def _audit_result(staging: Path, banks: Mapping[str, Path]) -> None:
    with open_databases(staging, banks) as records:
        findings = audit(*records).findings
    if findings:
        message = f"the databases contradict each other: {summarize_findings(findings)}"
        if findings[0].check == "checkpoint":
            message += "; if that ledger was recovered after this copy was made, move the copy away and retry"
        raise RecoveryError(message)


@contextmanager
def external_sort(folder: Path) -> Iterator[Sort]:
    """Yield a stable merge sort that keeps its sorted runs on disk. Its results are readable until the block ends.

    The files in ``folder`` have no names, so not even a crash leaves them behind.
    """
    with ExitStack() as files:

        def sort(items: Iterable[Any], *, key: Callable[[Any], Any]) -> Iterator[Any]:
            remaining, runs = iter(items), []
            while run := sorted(islice(remaining, _SORT_RUN_LENGTH), key=key):
                file = files.enter_context(TemporaryFile(dir=folder))
                for start in range(0, len(run), _SORT_PAGE_LENGTH):
                    pickle.dump(run[start : start + _SORT_PAGE_LENGTH], file)
                runs.append(_read_run(file))
            return merge(*runs, key=key)

        yield sort


def _read_run(file: IO[bytes]) -> Iterator[Any]:
    end = file.tell()
    file.seek(0)
    while file.tell() < end:
        yield from pickle.load(file)  # noqa: S301 - this process wrote it, and no other can open it
