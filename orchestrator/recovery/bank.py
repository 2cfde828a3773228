"""Rebuilds a bank's ledger from the gateway's decisions.

If an old copy of the bank's database exists, the new database starts from that copy, and the copy is kept under
another name. Otherwise, accounts that release 1.0 opened without a transaction receive the opening balances that
are stored in the gateway's registry. Nothing is changed until the whole new database has been written and audited.

For a bank with its own ledger, only the net flows are rebuilt, and that ledger is never called. The bank's node
then declines transactions until it has been reconciled (`nodes.bank.reconciliation`).

The new database is swapped in first, and the recovery is then recorded in the gateway's database. If the program
crashes between these two steps, the gateway rejects the bank until the same command is run again.
"""

import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from nodes.audit.checks import audit
from nodes.audit.reconcile import summarize_findings
from nodes.bank.batch import BankState, Received, commit, load_state, open_accounts, process_batch
from nodes.common.progress import Progress
from nodes.core.coordinator import Coordinator
from nodes.core.hash_chain import PeerCheckpoint, check_checkpoint
from nodes.core.kinds import ACCOUNT_OPERATIONS
from nodes.core.ledger import LedgerChanges
from nodes.core.models import Decision, IdempotencyKey, Kind, Outcome, Reason, Transaction
from nodes.core.outbox import detach
from nodes.core.participant import Participant
from nodes.core.records import (
    GATEWAY,
    RECORDS_LOST,
    RECORDS_PAGE,
    GatewayRecords,
    Recovery,
    encode_checkpoints,
    last_gateway_recovery,
)
from nodes.core.registry import check_users, current_users
from nodes.storage.copy import copy_bank, pages
from nodes.storage.errors import DatabaseError, SchemaVersionError
from nodes.storage.interface import BankStore, Database, GatewayStore
from orchestrator.recovery.gateway import record_recovery
from orchestrator.recovery.rules import RecoveryError, replay

_DISCARD_OLD_COPY = (
    "move the bank's database away and retry, which rebuilds its ledger from the gateway's decisions alone"
)


class LostBank(Struct):
    """The bank to recover. Its ``database`` is either missing or an old copy."""

    name: str
    database: Database
    has_own_ledger: bool | None = None
    """Whether the bank has its own ledger.

    If this is None, the answer is inferred from the old copy or, failing that, from the bank's past votes.
    """


class OpeningAccounts(NamedTuple):
    """Maps each user to an opening balance in minor units. All balances are in the same currency."""

    currency: str
    opening_minor: Mapping[str, int]


class BankRecoveryResult(Struct):
    """The result of recovering a bank.

    ``committed``, ``declined`` and ``in_doubt`` count the payments that were posted, were aborted, and remain in
    doubt. ``opened`` counts the accounts whose opening balance is confirmed only by users.json. ``paid_in_minor``
    is the total of all opening balances, in minor units.
    """

    committed: int
    declined: int
    in_doubt: int
    opened: int
    paid_in_minor: int
    currency: str
    previous_file: str | None = None
    has_own_ledger: bool = False


async def recover_bank(
    bank: LostBank,
    gateway: Database,
    others: Mapping[str, Database],
    actor: str,
    reason: str,
    *,
    dry_run: bool = False,
) -> BankRecoveryResult:
    """Replace the bank's database with a database rebuilt from the decisions in ``gateway``.

    ``others`` contains the databases of the other banks, which need not exist. They are used only to detect that
    the gateway's database is itself an old copy. Raises `RecoveryError` if the ledger cannot be rebuilt, and
    `DatabaseError` if a database cannot be used.
    """
    if not gateway.exists():
        raise RecoveryError(
            f"there is no database {gateway}: a bank's ledger is rebuilt from the gateway's decisions, so it"
            " cannot be recovered while the gateway's database is also missing"
        )
    async with await gateway.open_gateway() as decisions:
        await _require_current_gateway(decisions, {**others, bank.name: bank.database})
        checkpoint = await decisions.newest_checkpoint(bank.name)
    with bank.database.staging() as staged, gateway.read_gateway() as records:
        if records.file_errors:
            raise RecoveryError(f"the gateway's database is damaged: {records.file_errors[0]}")
        async with await staged.open_bank(bank.name) as store:
            with store.bulk_load():
                result = await _rebuild(bank, store, records, checkpoint)
            head = await store.chain_head()
        _audit_result(bank.name, staged, records)
        if dry_run:
            return result
        result.previous_file = bank.database.replace_with(staged)
    async with await gateway.open_gateway() as decisions:
        follows, superseded = (await decisions.chain_head()).number, encode_checkpoints(filter(None, [checkpoint]))
        recovery = Recovery(follows + 1, follows, actor, reason, time.time_ns() // 1000, superseded, bank.name)
        await record_recovery(decisions, recovery, {bank.name: head})
    return result


async def open_all_accounts(state: BankState, accounts: OpeningAccounts, at_us: int) -> None:
    """Open the accounts that do not exist yet, one page at a time, and date them ``at_us``."""
    for page in pages(accounts.opening_minor.items()):
        await open_accounts(state, dict(page), accounts.currency, at_us)


async def _require_current_gateway(gateway: GatewayStore, banks: Mapping[str, Database]) -> None:
    """Reject a gateway database that is older than any bank's checkpoint of it, because it lacks decisions."""
    recovery = last_gateway_recovery(await gateway.recoveries())
    superseded = recovery.superseded() if recovery else {}
    for bank, database in banks.items():
        checkpoint = await _last_checkpoint(bank, database)
        if checkpoint is None or (bank in superseded and checkpoint.number <= superseded[bank].number):
            continue
        if error := check_checkpoint(checkpoint, await gateway.chain_entry(checkpoint.number), bank):
            raise RecoveryError(
                f"the gateway's database is an old copy, or the wrong database: {error}; replace it with the"
                " newest copy, or run `cluster recover gateway --reason WHY` first"
            )


async def _last_checkpoint(bank: str, database: Database) -> PeerCheckpoint | None:
    """Return a bank's last checkpoint of the gateway's chain, or None if its database is unreadable."""
    if database.exists():
        try:
            async with await database.open_bank(bank) as store:
                return await store.newest_checkpoint(GATEWAY)
        except SchemaVersionError:
            raise  # The database is intact, and may contradict the gateway.
        except DatabaseError:
            pass
    return None


async def _rebuild(
    bank: LostBank, store: BankStore, gateway: GatewayRecords, checkpoint: PeerCheckpoint | None
) -> BankRecoveryResult:
    """Write the old copy to ``store``, and then apply all of the gateway's decisions.

    ``checkpoint`` is the gateway's newest checkpoint of this bank's hash chain.
    """
    accounts = _declared_accounts(bank.name, gateway)
    confirmed_sequence = await _copy_old(bank, store, gateway) if bank.database.exists() else 0
    if has_own_ledger := _has_own_ledger(bank, gateway):
        accounts = OpeningAccounts(accounts.currency, {})
    is_stale = checkpoint and check_checkpoint(checkpoint, await store.chain_entry(checkpoint.number), GATEWAY)
    state, now_us = await load_state(bank.name, store), time.time_ns() // 1000
    ledger = state.participant.ledger
    participant = state.participant = Participant(bank.name, ledger, has_own_ledger=has_own_ledger)
    ended, lost = Counter({Outcome.DECLINED: await _abort_undecided(state, gateway, now_us)}), 0
    opens, refused = _find_opens(bank.name, gateway)
    others = {user: minor for user, minor in accounts.opening_minor.items() if user not in opens}
    _require_unrefused(bank.name, others, refused)
    # Dated no later than the first payment, because an audit merges all records by time.
    first_us = next((page[0].created_at_us for page in gateway.decisions()), 0)
    await open_all_accounts(state, OpeningAccounts(accounts.currency, others), first_us)
    opened, paid_in_minor = await _check_openings(bank, accounts, store, confirmed_sequence)
    paid_in_minor += sum(each.transaction.amount_minor for each in opens.values())
    decisions = _decisions_of(bank.name, gateway, f"rebuilding {bank.name}'s ledger")
    for page in pages(_open_before_use(bank.name, decisions, opens)):
        transactions = [decision.transaction for decision in page]
        ledger.cache(await store.load_accounts(participant.missing_accounts(transactions)))
        recorded = await store.load_entries([transaction.key for transaction in transactions])
        for decision in page:
            last_sequence = ledger.last_sequence
            lost += replay(participant, decision, recorded.get(decision.transaction.key))
            ended[decision.outcome] += ledger.last_sequence - last_sequence
        await commit(state, now_us)
    if not is_stale and not lost:
        raise RecoveryError(f"{bank.name}'s database is up to date with the gateway: there is nothing to recover")
    state.chain.add_checkpoint(GATEWAY, gateway.position.head)
    state.chain.flush_checkpoints()
    await store.commit(LedgerChanges(outbox=detach() if has_own_ledger else {}), state.chain.take_changes())
    return BankRecoveryResult(
        committed=ended[Outcome.COMMITTED],
        declined=ended[Outcome.DECLINED],
        in_doubt=len(ledger.holds),
        opened=opened,
        paid_in_minor=paid_in_minor,
        currency=accounts.currency,
        has_own_ledger=has_own_ledger,
    )


def _has_own_ledger(bank: LostBank, gateway: GatewayRecords) -> bool:
    if bank.database.exists():
        with bank.database.read_bank(bank.name) as old:
            if any(each.is_customer for each in old.accounts):
                if bank.has_own_ledger not in (None, old.has_own_ledger):
                    kind = "its own" if old.has_own_ledger else "the built-in"
                    raise RecoveryError(
                        f"{bank.database} shows that {bank.name} has {kind} ledger, which contradicts the ledger"
                        " type given for this recovery"
                    )
                return old.has_own_ledger
            if old.has_own_ledger and bank.has_own_ledger is None:
                return True
    if bank.has_own_ledger is not None:
        return bank.has_own_ledger
    # Such a bank answers that each account exists, and declines all operations on accounts. A bank of release 1.0
    # whose accounts all began empty looks the same, until it commits such an operation.
    has_declined = False
    for decision in _decisions_of(bank.name, gateway, f"checking whether {bank.name} has its own ledger"):
        transaction, exists = decision.transaction, decision.reason is Reason.ACCOUNT_EXISTS
        if (exists and transaction.amount_minor) or (
            decision.is_committed and transaction.kind in ACCOUNT_OPERATIONS
        ):
            return False
        has_declined = has_declined or exists or decision.reason is Reason.MANAGED_BY_BANK
    return has_declined


def _declared_accounts(bank: str, gateway: GatewayRecords) -> OpeningAccounts:
    registry = gateway.registry
    if not (currency := next((each.currency for each in reversed(registry.changes) if each.currency), "")):
        raise RecoveryError(
            "the gateway's database does not list the accounts yet: start the gateway and apply users.json"
            " (`cluster up` does both), then stop the gateway and recover the bank again"
        )
    if error := next(check_users(registry.changes, registry.users), None):
        raise RecoveryError(f"the gateway's database is damaged: {error}")
    accounts = ((user.name, user.account_at(bank)) for user in current_users(registry.users))
    return OpeningAccounts(currency, {name: account.opening_minor for name, account in accounts if account})


def _find_opens(bank: str, gateway: GatewayRecords) -> tuple[dict[str, Decision], list[Transaction]]:
    """Return the committed OPEN of each user, and the OPENs whose opening balance the lost ledger had refused."""
    opens, refused = {}, []
    for decision in _decisions_of(bank, gateway, f"finding {bank}'s accounts"):
        if decision.transaction.kind is Kind.OPEN and decision.is_committed:
            opens[decision.transaction.payee] = decision
        elif decision.reason is Reason.OPENING_BALANCE_DIFFERS:
            refused.append(decision.transaction)
    return opens, refused


def _require_unrefused(bank: str, opening_minor: Mapping[str, int], refused: Iterable[Transaction]) -> None:
    """Reject a declared opening balance that the lost ledger had refused. It would create or destroy money."""
    for transaction in refused:
        if opening_minor.get(user := transaction.payee) == transaction.amount_minor:
            raise RecoveryError(
                f"{bank} originally opened the account of {user} with a different balance from the one in"
                " users.json: correct the opening balance in users.json, apply the file with `cluster up`, then"
                " stop the cluster and recover the bank again"
            )


def _read_decisions(gateway: GatewayRecords, label: str) -> Iterator[Decision]:
    """Yield all decisions, and show the progress under ``label``."""
    with Progress(label, gateway.count) as progress:
        yield from chain.from_iterable(progress.track(gateway.decisions()))


def _decisions_of(bank: str, gateway: GatewayRecords, label: str) -> Iterator[Decision]:
    decisions = chain(_read_decisions(gateway, label), _heuristic_commits(gateway))
    return (decision for decision in decisions if bank in decision.transaction.banks)


def _open_before_use(
    bank: str, decisions: Iterable[Decision], opens: Mapping[str, Decision]
) -> Iterator[Decision]:
    """Yield the decisions, with each user's OPEN in ``opens`` before the first commit that uses its account.

    A recovery of the gateway can put a credit earlier than the payee's bank posted it, and so before the OPEN.
    """
    waiting = dict(opens)
    for decision in decisions:
        transaction = decision.transaction
        for user, at in (transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank):
            if at == bank and user in waiting and decision.is_committed:
                yield waiting.pop(user)
        if decision != opens.get(transaction.payee):
            yield decision


async def _copy_old(bank: LostBank, store: BankStore, gateway: GatewayRecords) -> int:
    """Copy the old database to ``store``. Return the last sequence that a checkpoint at the gateway confirms.

    A database with nothing but unconfirmed opening balances is ignored. The bank created it when it was started
    after the loss, and users.json may have been corrected since.
    """
    confirmed = 0
    async with await bank.database.open_bank(bank.name) as old_store:
        with Progress(f"checking the old copy of {bank.name}", gateway.position.head.number) as progress:
            reached = 0
            for covered_by, checkpoint in gateway.chain.checkpoints():
                entry = await old_store.chain_entry(checkpoint.number) if checkpoint.node == bank.name else None
                if entry and entry.hash == checkpoint.hash:
                    confirmed = entry.last_sequence
                progress.advance(covered_by - reached)
                reached = covered_by
    with bank.database.read_bank(bank.name) as old:
        if old.file_errors:
            raise RecoveryError(f"{bank.database} is damaged: {old.file_errors[0]}; {_DISCARD_OLD_COPY}")
        if confirmed or old.holds or any(entry.payment_id for page in old.entries() for entry in page):
            await copy_bank(old, store)
    return confirmed


async def _check_openings(
    bank: LostBank, accounts: OpeningAccounts, store: BankStore, confirmed_sequence: int
) -> tuple[int, int]:
    """Return the number of opening balances that no checkpoint confirms, and the sum of all opening balances.

    An unconfirmed opening balance must match the registry, because it does not appear in any decision.
    """
    unconfirmed, total_minor, user = 0, 0, ""
    while openings := await store.read_openings(user, RECORDS_PAGE):
        for entry in openings:
            user, total_minor = entry.initiator, total_minor + entry.amount_minor
            if entry.sequence <= confirmed_sequence:
                continue
            if entry.amount_minor != accounts.opening_minor.get(user):
                raise RecoveryError(
                    f"{bank.database} opened the account of {user} with a balance that differs from the declared"
                    " opening balance, and none of the gateway's checkpoints of this bank confirms it:"
                    f" {_DISCARD_OLD_COPY}"
                )
            unconfirmed += 1
    return unconfirmed, total_minor


async def _abort_undecided(state: BankState, gateway: GatewayRecords, now_us: int) -> int:
    """Abort the holds that the gateway would answer with an abort, and return their number."""
    coordinator = Coordinator(epoch=gateway.epoch, last_sequence=0, timeout_ms=0)
    coordinator.resolved |= {each.attempt: each.commit for each in gateway.resolutions}
    coordinator.restore_unresolved(each for each in gateway.contradictions if each.recorded == RECORDS_LOST)
    participant = state.participant
    recorded = _find_decisions(gateway, participant.ledger.holds)
    answers = coordinator.answer_inquiry(participant.bank, participant.in_doubt(), recorded)
    aborts = [each for each in answers if not each.commit]
    await process_batch(state, [Received([], [], aborts, None)], now_us, lambda _: None)
    return len(aborts)


def _heuristic_commits(gateway: GatewayRecords) -> Iterator[Decision]:
    """Yield the heuristic commits that have no decision row, because another attempt of the payment has it."""
    commits = [resolution for resolution in gateway.resolutions if resolution.commit]
    recorded = _find_decisions(gateway, {each.key for each in commits})
    for each in commits:
        decision = recorded.get(each.key)
        if decision and decision.epoch != each.epoch:
            yield replace(decision, epoch=each.epoch, outcome=Outcome.COMMITTED, decided_at_us=each.at_us)


def _find_decisions(gateway: GatewayRecords, keys: Collection[IdempotencyKey]) -> dict[IdempotencyKey, Decision]:
    decisions = _read_decisions(gateway, "finding the payments that were in doubt") if keys else ()
    return {each.transaction.key: each for each in decisions if each.transaction.key in keys}


def _audit_result(bank: str, staged: Database, gateway: GatewayRecords) -> None:
    """Audit the new ledger. Money cannot add up at one bank alone, and its new chain has no checkpoint yet."""
    with staged.read_bank(bank) as ledger:
        findings = [
            finding
            for finding in audit(gateway, [ledger]).findings
            if finding.check != "money" and (finding.check, finding.node) != ("checkpoint", bank)
        ]
    if findings:
        raise RecoveryError(
            f"{bank}'s database contradicts the gateway's decisions: {summarize_findings(findings)}; if you are"
            f" sure that the gateway's database is the newest copy, {_DISCARD_OLD_COPY}"
        )
