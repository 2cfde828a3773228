"""Rebuilds a bank's ledger from the gateway's decisions.

An old copy, if there is one, becomes the start of the new database, and is kept under another name. Without one,
the accounts are opened as at the bank's first start. Nothing changes until the whole new database has been written
and audited.

The new database is swapped in first, and then the gateway's database records the recovery. After a crash in
between, the gateway rejects the bank until the same command is run again.
"""

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from nodes.audit.checks import audit
from nodes.audit.reconcile import summarize_findings
from nodes.bank.batch import Received, process_batch
from nodes.bank.provisioning import OpeningAccounts
from nodes.core.coordinator import Coordinator
from nodes.core.hash_chain import PeerCheckpoint, check_checkpoint
from nodes.core.ledger import Ledger
from nodes.core.models import Decision, Outcome
from nodes.core.participant import Participant
from nodes.core.records import GATEWAY, last_gateway_recovery
from nodes.gateway.batch import restore_resolutions
from nodes.recovery.rules import RecoveryError, replay
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.database import DatabaseError
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.reader import open_databases
from nodes.storage.sqlite.swap import staging_path, swap_in

_REPLAY_BATCH = 10_000
_DISCARD_OLD_COPY = "move the bank's database away to rebuild its ledger from the decisions alone"


class LostBank(NamedTuple):
    """The bank to recover. Its ``database`` is missing or an old copy."""

    name: str
    database: Path
    accounts: OpeningAccounts


class BankRecoveryResult(NamedTuple):
    """The number of payments that were posted, were aborted, and stay in doubt.

    ``opened`` counts the accounts whose opening balance only the accounts file confirms. ``paid_in_minor`` is the
    total of all opening balances.
    """

    committed: int
    declined: int
    in_doubt: int
    opened: int
    paid_in_minor: int
    currency: str
    previous_file: str | None = None


def recover_bank(
    bank: LostBank, gateway: Path, others: Mapping[str, Path], actor: str, reason: str, *, dry_run: bool = False
) -> BankRecoveryResult:
    """Replace the bank's database with one rebuilt from the ``gateway``'s database.

    The databases of the ``others`` need not exist; they only reveal a gateway database that is itself an old copy.
    Raises `RecoveryError` and `DatabaseError`.
    """
    if not gateway.exists():
        raise RecoveryError(
            f"there is no database {gateway}: the gateway's decisions are needed, but are lost too"
        )
    with staging_path(bank.database) as staging:
        with closing(GatewayStore.open(gateway)) as decisions:
            _require_current_gateway(decisions, {**others, bank.name: bank.database})
            confirmed_sequence = _copy_old(bank, staging, decisions)
            with closing(BankStore.open(staging, bank.name)) as store:
                result = _rebuild(bank, store, decisions, confirmed_sequence)
                head = store.chain.head
        _audit_result(bank.name, staging, gateway)
        if dry_run:
            return result
        previous = swap_in(staging, bank.database)
    with closing(GatewayStore.open(gateway)) as decisions:
        decisions.record_bank_recovery(actor, reason, bank.name, head, time.time_ns() // 1000)
    return result._replace(previous_file=str(previous) if previous else None)


def _require_current_gateway(gateway: GatewayStore, banks: Mapping[str, Path]) -> None:
    """Reject a gateway database that is older than any bank's checkpoint of it, because it lacks decisions."""
    recovery = last_gateway_recovery(gateway.recoveries())
    superseded = recovery.superseded() if recovery else {}
    for bank, path in banks.items():
        checkpoint = _last_checkpoint(bank, path)
        if checkpoint is None or (bank in superseded and checkpoint.number <= superseded[bank].number):
            continue
        if error := check_checkpoint(checkpoint, gateway.chain.head_at(checkpoint.number), bank):
            raise RecoveryError(
                f"the gateway's database is an old copy, or the wrong one: {error}; replace it with the newest, or"
                " run `cluster recover gateway --reason WHY` first"
            )


def _last_checkpoint(bank: str, path: Path) -> PeerCheckpoint | None:
    """Return a bank's last checkpoint of the gateway's chain, or None if its database is unreadable."""
    if path.exists():
        with suppress(DatabaseError), closing(BankStore.open(path, bank)) as store:
            return store.chain.last_checkpoint(GATEWAY)
    return None


def _copy_old(bank: LostBank, staging: Path, gateway: GatewayStore) -> int:
    """Copy the old database to ``staging``. Return the last sequence that a checkpoint at the gateway confirms.

    A database with nothing but unconfirmed opening balances is ignored. The bank created it when it was started
    after the loss, and users.json may have been corrected since.
    """
    if not bank.database.exists():
        return 0
    with closing(BankStore.open(bank.database, bank.name)) as old:
        entries = ((old.chain.head_at(each.number), each) for each in gateway.chain.checkpoints_of(bank.name))
        confirmed = next((entry.last_sequence for entry, each in entries if entry and entry.hash == each.hash), 0)
        if confirmed or old.holds() or len(old.openings(after=0)) < old.chain.head.last_sequence:
            old.copy_to(staging)
    return confirmed


def _rebuild(
    bank: LostBank, store: BankStore, gateway: GatewayStore, confirmed_sequence: int
) -> BankRecoveryResult:
    """Apply all decisions to ``store``, which is empty or an old copy."""
    checkpoint = gateway.chain.last_checkpoint(bank.name)
    is_stale = checkpoint and check_checkpoint(checkpoint, store.chain.head_at(checkpoint.number), GATEWAY)
    now_us = time.time_ns() // 1000
    opened = _open_accounts(bank, store, gateway, confirmed_sequence)
    participant = Participant(bank.name, Ledger(store.load_account, store.holds()))
    ended = Counter({Outcome.DECLINED: _abort_undecided(participant, store, gateway, now_us)})
    lost = 0
    for batch in _decision_batches(gateway, bank.name):
        recorded = store.load_entries(decision.payment.key for decision in batch)
        lost += sum(replay(participant, decision, recorded.get(decision.payment.key)) for decision in batch)
        changes = participant.ledger.take_changes()
        if changes.entries:
            store.commit(changes, now_us)
            ended.update(entry.outcome for entry in changes.entries)
    if not is_stale and not lost:
        raise RecoveryError(f"{bank.name}'s database is up to date with the gateway: there is nothing to recover")
    store.chain.add_checkpoint(GATEWAY, gateway.chain.head)
    store.chain.append([], now_us)
    clearing = store.clearing().get(bank.accounts.currency)
    return BankRecoveryResult(
        committed=ended[Outcome.COMMITTED],
        declined=ended[Outcome.DECLINED],
        in_doubt=len(participant.ledger.holds),
        opened=opened,
        paid_in_minor=clearing.paid_in if clearing else 0,
        currency=bank.accounts.currency,
    )


def _open_accounts(bank: LostBank, store: BankStore, gateway: GatewayStore, confirmed_sequence: int) -> int:
    """Open the missing accounts, and return how many opening balances no checkpoint confirms.

    Those must match the accounts file, because no other node has a record of money paid in.
    """
    opening_minor = bank.accounts.opening_minor
    # Dated no later than the first payment, because an audit merges all records by time.
    first = next(gateway.decisions_since(0), None)
    store.open_accounts(opening_minor, bank.accounts.currency, first.created_at_us if first else 0)
    unconfirmed = store.openings(after=confirmed_sequence)
    for user, amount_minor in unconfirmed.items():
        if amount_minor != opening_minor.get(user):
            raise RecoveryError(
                f"{bank.database} opened the account of {user} with a balance that differs from the accounts file,"
                f" and no checkpoint at the gateway confirms it: {_DISCARD_OLD_COPY}"
            )
    return len(unconfirmed)


def _abort_undecided(participant: Participant, store: BankStore, gateway: GatewayStore, now_us: int) -> int:
    """Abort the holds that the gateway would answer with an abort, and return their number."""
    coordinator = Coordinator(epoch=gateway.epoch(), last_sequence=0, timeout_ms=0)
    restore_resolutions(coordinator, gateway)
    in_doubt = participant.in_doubt()
    recorded = gateway.load_decisions((payment_id, payer) for payment_id, payer, _ in in_doubt)
    aborts = [each for each in coordinator.answer_inquiry(participant.bank, in_doubt, recorded) if not each.commit]
    process_batch(participant, store, [Received([], [], aborts, None)], now_us)
    return len(aborts)


def _decision_batches(gateway: GatewayStore, bank: str) -> Iterator[list[Decision]]:
    """Yield the decisions that involve a bank, oldest first."""
    decisions = chain(gateway.decisions_since(0), _heuristic_commits(gateway))
    of_bank = (decision for decision in decisions if bank in decision.payment.banks)
    while batch := list(islice(of_bank, _REPLAY_BATCH)):
        yield batch


def _heuristic_commits(gateway: GatewayStore) -> Iterator[Decision]:
    """Yield the heuristic commits that have no decision row, because another attempt of the payment has it."""
    commits = [resolution for _, resolution in gateway.resolutions() if resolution.commit]
    recorded = gateway.load_decisions((each.payment_id, each.payer) for each in commits)
    for commit in commits:
        decision = recorded.get((commit.payment_id, commit.payer))
        if decision and decision.epoch != commit.epoch:
            yield decision._replace(epoch=commit.epoch, outcome=Outcome.COMMITTED, decided_at_us=commit.at_us)


def _audit_result(bank: str, staging: Path, gateway: Path) -> None:
    """Audit the new ledger. Money cannot add up at one bank alone, and its new chain has no checkpoint yet."""
    with open_databases(gateway, {bank: staging}) as records:
        findings = [
            finding
            for finding in audit(*records).findings
            if finding.check != "money" and (finding.check, finding.node) != ("checkpoint", bank)
        ]
    if findings:
        raise RecoveryError(
            f"{bank}'s database contradicts the gateway's decisions: {summarize_findings(findings)}; if the"
            f" gateway's is the newest, {_DISCARD_OLD_COPY}"
        )
