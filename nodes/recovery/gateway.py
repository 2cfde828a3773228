"""Rebuild the gateway's records from its banks' books: ``python -m nodes.recovery.gateway --help``.

For a file that was lost or replaced by an old copy: banks have heard of more than it contains, and are
refused. No node may run. An existing file becomes the start of the new one, and is kept under another
name. Nothing changes until the whole new file has been written and audited.
"""

import argparse
import json
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import apsw

from interbank.names import is_user_name
from nodes.audit.checks import audit, check_journal
from nodes.audit.external_sort import sorting_in
from nodes.common.errors import ConfigError
from nodes.core.hash_chain import PeerCheckpoint
from nodes.core.heuristic import WHY_MAX, is_valid_justification
from nodes.core.ledger import Entry, Hold
from nodes.core.models import Outcome
from nodes.core.records import BankRecords, RebuiltRecords, Recovery, encode_checkpoints, payment_entries
from nodes.core.validation import ProtocolError, format_payment_id
from nodes.gateway.banks.handshake import check_gateway_checkpoint
from nodes.recovery.rebuilding import Unrecoverable, rebuild
from nodes.storage.sqlite.database import DatabaseError
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.reader import open_bank_databases, open_databases
from nodes.storage.sqlite.swap import open_old, staging_path, swap_in
from nodes.wire.validation import validate_ledger_records

_SHOWN = 5


class Recovered(NamedTuple):
    """The result: rebuilt decisions by outcome, unknown payments, and where the old file is."""

    committed: int
    declined: int
    unknown: list[str]
    epoch: int
    kept: str | None


def main() -> int:
    """Recover, and print the result as JSON; return the exit code."""
    flags = _parse_flags()
    return tell(lambda: recover(flags.database, dict(flags.bank), flags.who, flags.why, is_trial=flags.dry_run))


def tell(do: Callable[[], Any]) -> int:
    """Run ``do`` and print its result, a named tuple, as JSON, or its error on one line; return the exit code."""
    try:
        done = do()
    except (DatabaseError, Unrecoverable, ConfigError, apsw.Error, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    sys.stdout.write(json.dumps(done._asdict()) + "\n")
    return 0


def recover(database: Path, banks: Mapping[str, Path], who: str, why: str, *, is_trial: bool = False) -> Recovered:
    """Replace ``database`` by a file rebuilt from the banks' books.

    With ``is_trial`` nothing changes. Raises `DatabaseError` and `Unrecoverable`.
    """
    with staging_path(database) as made:
        with open_bank_databases(banks) as books:
            _require_sound(books)
            if database.exists():
                with open_old(), closing(GatewayStore.open(database)) as old:
                    old.copy_to(made)
            rebuilt = _write(made, books, who, why)
        _audit(made, banks)
        kept = None if is_trial else swap_in(made, database)
    ended = rebuilt.ended[Outcome.COMMITTED], rebuilt.ended[Outcome.DECLINED]
    unknown = [
        f"payment {format_payment_id(each.payment_id)} of {each.payer}: {each.received}"
        for each in rebuilt.unknown
    ]
    return Recovered(*ended, unknown, rebuilt.epoch, str(kept) if kept else None)


def _require_sound(books: list[BankRecords]) -> None:
    found = [str(finding) for bank in books for finding in check_journal(bank)]
    if found:
        more = f" (and {len(found) - _SHOWN} more)" if len(found) > _SHOWN else ""
        raise Unrecoverable(f"the banks' books are damaged: {'; '.join(found[:_SHOWN])}{more}")
    # A bad bank can chain whatever it likes, and its records are about to become the gateway's own.
    for bank in books:
        _require_possible(bank.name, bank.holds)
        for page in bank.entries():
            _require_possible(bank.name, payment_entries(page))


def _require_possible(bank: str, records: Sequence[Entry | Hold]) -> None:
    try:
        validate_ledger_records(records)
    except ProtocolError as error:
        raise Unrecoverable(
            f"{bank}'s books have a record that no bank writes ({error}): they were altered"
        ) from error
    _require_countable(bank, "epoch", max((record.epoch for record in records), default=0))


def _require_countable(bank: str, what: str, number: int) -> None:
    """Refuse an epoch or a link of the gateway that is higher than the microseconds since 1970.

    A bad bank could name exactly a fixed limit, and the next recovery would blame the banks that passed it.
    """
    if number > time.time_ns() // 1000:
        raise Unrecoverable(
            f"{bank}'s books name {what} {number} of the gateway, which is impossibly high: they were altered"
        )


def _write(made: Path, books: list[BankRecords], who: str, why: str) -> RebuiltRecords:
    """Rebuild the records in a file that may already contain the first part of them."""
    with closing(GatewayStore.open(made)) as store, sorting_in(made.parent) as sort:
        rebuilt = rebuild(store.decided_keys(), store.last_sequence(), books, sort)
        heads = [told for bank in books if (told := _last_told(bank))]
        for head in heads:
            _require_countable(head.node, "link", head.number)
        _require_need(store, heads, rebuilt)
        follows = store.chain.head.number
        link = 1 + max([follows, *(head.number for head in heads)])
        recovery = Recovery(link, follows, who, why, time.time_ns() // 1000, encode_checkpoints(heads))
        for bank in books:
            if newest := bank.chain.newest():
                store.chain.add_checkpoint(bank.name, newest)
        store.recover(recovery, rebuilt)
    return rebuilt


def _last_told(bank: BankRecords) -> PeerCheckpoint | None:
    """Return the newest link of the gateway's chain that a bank has on record, under the bank's name.

    It need not be the last one recorded: when a connection is renewed, messages on the old
    stream may arrive late.
    """
    newest = max((heard for _, heard in bank.chain.checkpoints() if heard.node == "gateway"), default=None)
    return newest._replace(node=bank.name) if newest else None


def _require_need(store: GatewayStore, heads: list[PeerCheckpoint], rebuilt: RebuiltRecords) -> None:
    """Refuse a file that is up to date: it already has the answer to what banks hold in doubt."""
    recoveries, epoch = store.recoveries(), store.epoch()
    is_new = not epoch  # The old one was lost, even if no bank can tell because nobody had paid.
    differs = any(check_gateway_checkpoint(store.chain, recoveries, head.node, head) for head in heads)
    if not (is_new or differs or rebuilt.ended[Outcome.COMMITTED] or rebuilt.epoch > epoch):
        raise Unrecoverable("the gateway's file is no older than its banks' books: there is nothing to recover")


def _audit(made: Path, banks: Mapping[str, Path]) -> None:
    with open_databases(made, dict(banks)) as books:
        found = audit(*books).findings
    if found:
        said = f"the books contradict each other: {'; '.join(map(str, found[:_SHOWN]))}"
        if found[0].check == "heads":
            said += "; if its books were rebuilt since this copy, move the copy away: the books are enough"
        raise Unrecoverable(said)


def _parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m nodes.recovery.gateway",
        description="Rebuild the records of a gateway from the books of its banks. No node may be running.",
        epilog="Memos are lost, and so are payments that were declined before any bank heard of them.",
    )
    parser.add_argument("--database", type=Path, required=True, help="the gateway's file: lost, or an old copy")
    parser.add_argument(
        "--bank", nargs=2, action="append", required=True, metavar=("NAME", "DATABASE"), help="once for each bank"
    )
    flags = parse_act(parser)
    flags.bank = [(name, Path(path)) for name, path in flags.bank]
    return flags


def parse_act(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """Parse the command line, adding what every recovery needs: who, why, and whether it is a dry run."""
    parser.add_argument("--who", required=True, help="who decides this; kept for ever")
    parser.add_argument("--why", required=True, help="why; kept for ever, and shown by every audit")
    parser.add_argument("--dry-run", action="store_true", help="only show what would change")
    flags = parser.parse_args()
    if not is_user_name(flags.who):
        parser.error("--who: must be a name")
    if not is_valid_justification(flags.why):
        parser.error(f"--why: must be one line of 1 to {WHY_MAX} characters")
    return flags


if __name__ == "__main__":
    sys.exit(main())
