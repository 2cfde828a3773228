"""Rebuild a bank's books from the gateway's decisions: ``python -m nodes.recovery.bank --help``.

For a file that was lost or replaced by an old copy: the gateway has heard of more than it contains, and
refuses the bank. No node may run. An existing file becomes the start of the new one, and is kept under
another name. Without one, accounts are opened as at a bank's first start. Nothing changes until the whole
new file has been written and audited. Other banks' files are not required: where they exist, they only
show whether the gateway's file is the newest.

The new file is put in place first, and then the gateway's file records it. After a crash in between the gateway
refuses the bank, and running the same command again completes the recovery.
"""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from nodes.audit.checks import audit
from nodes.bank.batch import Received, process_batch
from nodes.bank.provisioning import OpeningAccounts, load_accounts
from nodes.core.coordinator import Coordinator
from nodes.core.hash_chain import PeerCheckpoint, check_checkpoint
from nodes.core.ledger import Ledger
from nodes.core.models import Decision, Outcome
from nodes.core.participant import Participant
from nodes.core.records import last_gateway_recovery
from nodes.gateway.batch import restore_resolutions
from nodes.recovery.gateway import parse_act, tell
from nodes.recovery.rebuilding import Unrecoverable
from nodes.recovery.replaying import replay
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.database import DatabaseError
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.reader import open_databases
from nodes.storage.sqlite.swap import open_old, staging_path, swap_in

_DECISIONS_AT_ONCE = 10_000
_SHOWN = 5
_MEND_GATEWAY = "replace it with the newest, or run `cluster recover gateway --reason WHY` first"
_MOVE_AWAY = "move the bank's file away to rebuild its books from the decisions alone"


class Bank(NamedTuple):
    """The bank whose books are rebuilt, its file, and its opening accounts."""

    name: str
    database: Path
    accounts: OpeningAccounts


class Recovered(NamedTuple):
    """The result: how many payments were posted or aborted or are still in doubt, and where the old file is.

    ``opened`` accounts start with the balance in the accounts file; ``paid_in_minor`` is the total
    paid in at the bank.
    """

    committed: int
    declined: int
    in_doubt: int
    opened: int
    paid_in_minor: int
    currency: str
    kept: str | None


def main() -> int:
    """Recover, and print the result as JSON; return the exit code."""
    flags = _parse_flags()
    return tell(lambda: _recover(flags))


def _recover(flags: argparse.Namespace) -> Recovered:
    bank = Bank(flags.name, flags.database, load_accounts(flags.accounts))
    return recover(bank, flags.gateway, dict(flags.other), flags.who, flags.why, is_trial=flags.dry_run)


def recover(
    bank: Bank, gateway: Path, others: Mapping[str, Path], who: str, why: str, *, is_trial: bool = False
) -> Recovered:
    """Replace the bank's file by one rebuilt from the gateway's decisions.

    ``others`` are the files of all other banks, which need not exist. With ``is_trial`` nothing changes.
    Raises `DatabaseError` and `Unrecoverable`.
    """
    if not gateway.exists():
        raise Unrecoverable(f"there is no database {gateway}: the gateway's records are needed, but are also lost")
    with staging_path(bank.database) as made:
        with closing(GatewayStore.open(gateway)) as decided:
            _require_newest(decided, {**others, bank.name: bank.database})
            known = _copy_known(bank, made, decided)
            with closing(BankStore.open(made, bank.name)) as books:
                done = _write(bank, books, decided, known)
                head = books.chain.head
        _audit(bank, made, gateway)
        if is_trial:
            return done
        kept = swap_in(made, bank.database)
    with closing(GatewayStore.open(gateway)) as decided:
        decided.record_bank_recovery(who, why, bank.name, head, time.time_ns() // 1000)
    return done._replace(kept=str(kept) if kept else None)


def _require_newest(decided: GatewayStore, banks: Mapping[str, Path]) -> None:
    """Refuse a gateway file older than what any bank has heard of it: the missing decisions would be lost."""
    recovery = last_gateway_recovery(decided.recoveries())
    given_up = recovery.superseded() if recovery else {}
    for bank, path in banks.items():
        heard = _ask(bank, path)
        if heard and not (bank in given_up and heard.number <= given_up[bank].number):
            said = check_checkpoint(heard, decided.chain.head_at(heard.number), bank)
            if said:
                raise Unrecoverable(
                    f"the gateway's file is an old copy, or the wrong one: {said}; {_MEND_GATEWAY}"
                )


def _ask(bank: str, path: Path) -> PeerCheckpoint | None:
    """Return the newest link of the gateway's chain that a bank has heard of; None if its file is unreadable."""
    if path.exists():
        with suppress(DatabaseError), closing(BankStore.open(path, bank)) as store:
            return store.chain.last_checkpoint("gateway")
    return None


def _copy_known(bank: Bank, made: Path, decided: GatewayStore) -> int:
    """Start from the existing file; return the sequence of its newest record that the gateway has heard of.

    A file that contains only opened accounts is ignored if the gateway knows nothing of it: the bank created it
    when it was started after the loss, and users.json may have been corrected since.
    """
    if not bank.database.exists():
        return 0
    with open_old(), closing(BankStore.open(bank.database, bank.name)) as old:
        links = ((old.chain.head_at(told.number), told) for told in decided.chain.checkpoints_of(bank.name))
        known = next((link.last_sequence for link, told in links if link and link.hash == told.hash), 0)
        if known or old.holds() or len(old.openings(after=0)) < old.chain.head.last_sequence:
            old.copy_to(made)
    return known


def _open_accounts(bank: Bank, books: BankStore, decided: GatewayStore, known: int) -> int:
    """Open missing accounts; return how many have an opening balance that only the accounts file confirms.

    Refuses accounts opened with another balance after the record ``known``. Other records are compared with the
    decisions, but money paid in is recorded nowhere else.
    """
    currency, opening_minor = bank.accounts
    # Dated before everything that follows, since an audit reads all nodes' books side by side, in time order.
    first = next(decided.decisions_since(0), None)
    books.open_accounts(opening_minor, currency, first.created_at_us if first else 0)
    opened = books.openings(after=known)
    for user, opened_minor in opened.items():
        if opened_minor != opening_minor.get(user):
            raise Unrecoverable(
                f"{bank.database} has opened the account of {user} with a different balance than its accounts"
                f" file says, in links that the gateway has not heard of: {_MOVE_AWAY}"
            )
    return len(opened)


def _write(bank: Bank, books: BankStore, decided: GatewayStore, known: int) -> Recovered:
    """Carry out all decisions in a file that may already contain the first part of them."""
    name, currency = bank.name, bank.accounts.currency
    heard = decided.chain.last_checkpoint(name)
    is_older = (
        heard is not None and check_checkpoint(heard, books.chain.head_at(heard.number), "the gateway") is not None
    )
    now_us = time.time_ns() // 1000
    opened = _open_accounts(bank, books, decided, known)
    participant = Participant(name, Ledger(books.load_account, books.holds()))
    aborted = _abort_held(participant, books, decided, now_us)
    lost, ended = _replay(participant, books, decided, now_us)
    if not is_older and not lost:
        raise Unrecoverable(f"{name}'s file is no older than the gateway's records: there is nothing to recover")
    books.chain.add_checkpoint("gateway", decided.chain.head)
    books.chain.append([], now_us)
    counts = ended[Outcome.COMMITTED], ended[Outcome.DECLINED] + aborted, len(participant.ledger.holds)
    clearing = books.clearing().get(currency)
    return Recovered(*counts, opened, clearing.paid_in if clearing else 0, currency, None)


def _replay(
    participant: Participant, books: BankStore, decided: GatewayStore, now_us: int
) -> tuple[int, Counter[Outcome]]:
    """Put all decisions to the bank's rules; return how many payments it had lost, and how many ended now."""
    lost, ended = 0, Counter[Outcome]()
    for decisions in _read_decisions(decided, participant.bank):
        recorded = books.load_entries(decision.payment.key for decision in decisions)
        lost += sum([replay(participant, each, recorded.get(each.payment.key)) for each in decisions])
        changes = participant.ledger.take_changes()
        if changes.entries:
            books.commit(changes, now_us)
            ended.update(entry.outcome for entry in changes.entries)
    return lost, ended


def _abort_held(participant: Participant, books: BankStore, decided: GatewayStore, now_us: int) -> int:
    """Abort what the gateway would have aborted, since the money may have been spent; return how many."""
    coordinator = Coordinator(epoch=decided.epoch(), last_sequence=0, timeout_ms=0)
    restore_resolutions(coordinator, decided)
    held = participant.in_doubt()
    recorded = decided.load_decisions(transaction[:2] for transaction in held)
    answers = coordinator.answer_inquiry(participant.bank, held, recorded)
    aborts = [each for each in answers if not each.commit]
    process_batch(participant, books, [Received([], [], aborts, None)], now_us)
    return len(aborts)


def _read_decisions(decided: GatewayStore, bank: str) -> Iterator[list[Decision]]:
    """Yield the decisions that concern a bank, oldest first, some thousand at a time."""
    all_decided = chain(decided.decisions_since(0), _read_words(decided))
    concerning = (each for each in all_decided if bank in each.payment.banks)
    while decisions := list(islice(concerning, _DECISIONS_AT_ONCE)):
        yield decisions


def _read_words(decided: GatewayStore) -> Iterator[Decision]:
    """Yield, as decisions, the commits by operators of payments that have another decision on record."""
    commits = [word for _, word in decided.resolutions() if word.commit]
    recorded = decided.load_decisions(word.transaction[:2] for word in commits)
    for word in commits:
        decision = recorded.get(word.transaction[:2])
        if decision and decision.epoch != word.epoch:
            yield decision._replace(epoch=word.epoch, outcome=Outcome.COMMITTED, decided_at_us=word.at_us)


def _audit(bank: Bank, made: Path, gateway: Path) -> None:
    """Check the new books, and compare them with all decisions; the gateway has not heard of their chain yet."""
    with open_databases(gateway, {bank.name: made}) as books:
        found = [
            str(each)
            for each in audit(*books).findings
            if (each.check, each.node) != ("heads", bank.name) and each.check != "money"
        ]
    if found:
        raise Unrecoverable(
            f"{bank.name}'s file contradicts the gateway's decisions: {'; '.join(found[:_SHOWN])}; if the"
            f" gateway's is the newest, {_MOVE_AWAY}"
        )


def _parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m nodes.recovery.bank",
        description="Rebuild the books of a bank from the decisions of its gateway. No node may be running.",
        epilog="Without an old copy, accounts start with the balances that the accounts file has now.",
    )
    parser.add_argument("--name", required=True, help="the bank's name")
    parser.add_argument("--database", type=Path, required=True, help="the bank's file: lost, or an old copy")
    parser.add_argument("--accounts", type=Path, required=True, help="the accounts file that the bank starts with")
    parser.add_argument("--gateway", type=Path, required=True, help="the gateway's file: the newest")
    parser.add_argument(
        "--other", nargs=2, action="append", default=[], metavar=("NAME", "DATABASE"),
        help="another bank, whose file need not exist: it may show that the gateway's file is not the newest",
    )  # fmt: skip
    flags = parse_act(parser)
    flags.other = [(name, Path(path)) for name, path in flags.other]
    return flags


if __name__ == "__main__":
    sys.exit(main())
