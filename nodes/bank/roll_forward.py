"""Rolls a copy of a bank's ledger forward with the gateway's later decisions. An empty database is a valid copy.

The gateway commits a transaction only after the bank's hold is durable. So if a ledger contains a checkpoint of an
entry of the gateway's chain, it has posted, or still holds, every commit that the entry covers. This is true of a
copy from any instant, however many decisions were still undelivered, and even if the bank's chain has since been
replaced by another recovery. The copy can therefore lack only:

    - the decisions on its holds, and
    - the decisions after its newest checkpoint that is still part of the gateway's chain (`complete_until`).

Those decisions pass through the bank's own rules again (`nodes.core.history.replay`), with their original
times. An account without a committed OPEN receives its opening balance from the registry only if the bank has
confirmed that the account exists, or has voted for one of its transactions. Any other account is left to the
gateway, which asks the bank for a vote as usual.

For a bank with its own ledger, only the node's net flows are rolled forward. No transfer is ordered, because that
ledger has already applied most of them. The node suspends its transfers until a reconciliation has ordered exactly
the amounts that the ledger lacks (`nodes.bank.reconciliation`).
"""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from nodes.bank.batch import BankState, Received, commit, load_state, open_accounts, process_batch
from nodes.bank_history.reader import BankHistory
from nodes.common.failpoints import failpoint
from nodes.core.history.hash_chain import ChainHead, check_checkpoint
from nodes.core.history.records import CHAIN_PAGE, RECORDS_PAGE, is_rebuild_order
from nodes.core.history.replay import RecoveryError, replay
from nodes.core.kinds import ACCOUNT_OPERATIONS
from nodes.core.ledger import LedgerChanges
from nodes.core.models import Decision, IdempotencyKey, Kind, Outcome, Reason
from nodes.core.own_ledger.outbox import detach
from nodes.core.participant import Participant
from nodes.core.process_names import GATEWAY
from nodes.core.validation import format_payment_id
from nodes.storage.copy import pages
from nodes.storage.interface import BankStore


class OpeningAccounts(NamedTuple):
    """Maps each user to an opening balance in minor units. All balances are in the same currency."""

    currency: str
    opening_minor: Mapping[str, int]


class RolledLedger(Struct):
    """The result of `roll_forward`. ``head`` is the ledger's new chain head.

    ``committed``, ``declined`` and ``in_doubt`` count the transactions that were posted, were aborted, and remain
    in doubt. ``opened`` counts the accounts whose opening balance came from the registry instead of a decision,
    and ``opened_minor`` is the sum of those balances. ``owed_minor`` is the total that counts towards a ceiling.
    """

    head: ChainHead
    committed: int
    declined: int
    in_doubt: int
    opened: int
    opened_minor: int
    owed_minor: int
    currency: str
    has_own_ledger: bool
    unlisted: Sequence[str] = ()
    """The accounts that began empty, because only their transactions show that they existed."""

    def next_steps(self, bank: str) -> list[str]:
        """Return what the operator still has to do for ``bank``, as lines to print."""
        if self.has_own_ledger:
            return [
                f"{bank} has its own ledger, and declines payments until you run `cluster reconcile {bank}"
                " --correct --reason WHY` once the bank is connected. That transfers only what the ledger lacks."
            ]
        return [
            f"Check the balance of {user}@{bank}. The registry does not list this account, so it was rebuilt from"
            " its transactions without an opening balance. `cluster doctor` says how to list it."
            for user in self.unlisted
        ]


# -- what a ledger lacks --------------------------------------------------------


async def complete_until(store: BankStore, history: BankHistory) -> int:
    """Return a sequence number of the gateway up to which the ledger has posted, or holds, every commit."""
    audited = 0
    # An idle bank stores no checkpoints, so an audit can be much more recent.
    if (point := await history.audited_point()) and await store.chain_entry(point.head.number) == point.head:
        # No chain entry covers the holds, so a slightly older copy can have the same head without them.
        audited = 0 if await _lacking(store, point.unposted) else point.sequence
    # The newest checkpoints can refer to entries that an earlier recovery of the gateway could not bring back.
    for until in range((await store.chain_head()).number, 0, -CHAIN_PAGE):
        for _, checkpoint in reversed((await store.read_chain(max(until - CHAIN_PAGE, 0), until)).checkpoints):
            if (sequence := await history.sequence_at(checkpoint)) is not None:
                return max(sequence, audited)
    return audited


async def explain_staleness(store: BankStore, history: BankHistory) -> str:
    """Return why a ledger must be rolled forward, or an empty string if its bank can serve from it."""
    checkpoint = await history.newest_checkpoint()
    if is_rebuild_order(checkpoint):
        return "an earlier recovery has ordered its rebuild"
    if checkpoint and (
        error := check_checkpoint(checkpoint, await store.chain_entry(checkpoint.number), "the gateway")
    ):
        return error
    # The gateway stores a checkpoint only every few seconds, so a ledger that matches it can still lack commits.
    async for page in history.decisions(await complete_until(store, history)):
        if lacking := await _lacking(store, page):
            payment_id, initiator = lacking[0]
            return f"it lacks payment {format_payment_id(payment_id)} of {initiator}, which was committed"
    return ""


async def _lacking(store: BankStore, decisions: Sequence[Decision]) -> list[IdempotencyKey]:
    """Return the keys of the commits among ``decisions`` that the ledger has not posted and does not hold."""
    held = {(hold.key, hold.epoch) for hold in await store.holds()}
    commits = [(decision.transaction.key, decision.epoch) for decision in decisions if decision.is_committed]
    keys = [key for key, epoch in commits if (key, epoch) not in held]
    recorded = await store.load_entries(keys)
    return [key for key in keys if key not in recorded or recorded[key].outcome is not Outcome.COMMITTED]


# -- rolling forward ------------------------------------------------------------


async def roll_forward(store: BankStore, history: BankHistory, has_own_ledger: bool | None) -> RolledLedger:
    """Apply the decisions that the staged copy in ``store`` lacks.

    If ``has_own_ledger`` is None, it is inferred from the copy or, failing that, from the bank's past votes. The
    caller must verify the result. The gateway accepts a replaced chain only once it has recorded the recovery.

    Raises `RecoveryError` if the copy contradicts the history. After any error, the copy must be discarded.
    """
    bank, now_us = history.bank, time.time_ns() // 1000
    start = await complete_until(store, history)
    has_own_ledger = await _has_own_ledger(store, history, has_own_ledger)
    state = await load_state(bank, store)
    ledger = state.participant.ledger
    state.participant = Participant(bank, ledger, has_own_ledger=has_own_ledger)
    with store.bulk_load():
        # The aborts come first, because the money that their holds set aside may have been spent since.
        aborts = await history.aborts(state.participant.in_doubt())
        # An audit merges all records by time, so these entries must not be dated after the replayed decisions.
        at_us = await history.time_after(start) or now_us
        await process_batch(state, [Received([], [], aborts, None)], at_us, lambda _: None)
        confirmed, unconfirmed = ({}, {}) if has_own_ledger else await _missing_openings(state, history)
        opened = OpeningAccounts(await history.currency(), confirmed)
        await open_all_accounts(state, opened, at_us)
        ended, unlisted = Counter({Outcome.DECLINED: len(aborts)}), list[str]()
        async for page in history.decisions(start, state.participant.in_doubt()):
            commits = [decision.transaction for decision in page if decision.is_committed] if unconfirmed else []
            if used := sorted(state.participant.missing_accounts(commits) & unconfirmed.keys()):
                confirmed |= (proven := {user: unconfirmed.pop(user) for user in used})
                await open_all_accounts(state, OpeningAccounts(opened.currency, proven), at_us)
            uncached = state.participant.missing_accounts([decision.transaction for decision in page])
            ledger.cache(await store.load_accounts(uncached))
            await _replay(
                state, page if has_own_ledger else await _open_before_use(state, history, page, unlisted)
            )
            ended.update(entry.outcome for entry in ledger.uncommitted_entries)
            await commit(state, now_us)
            failpoint("bank.recover.page-applied")
        state.chain.add_checkpoint(GATEWAY, await history.head())
        state.chain.flush_checkpoints()
        outbox = detach(await store.outbox()) if has_own_ledger else {}
        await store.commit(LedgerChanges(outbox=outbox), state.chain.take_changes())
    return RolledLedger(
        head=state.chain.head,
        committed=ended[Outcome.COMMITTED],
        declined=ended[Outcome.DECLINED],
        in_doubt=len(ledger.holds),
        opened=sum(map(bool, confirmed.values())),
        opened_minor=sum(confirmed.values()),
        owed_minor=ledger.owed_minor,
        currency=opened.currency,
        has_own_ledger=has_own_ledger,
        unlisted=sorted(unlisted),
    )


async def _replay(state: BankState, decisions: Sequence[Decision]) -> None:
    recorded = await state.store.load_entries([decision.transaction.key for decision in decisions])
    for decision in decisions:
        replay(state.participant, decision, recorded.get(decision.transaction.key))
        # A page can contain two decisions on one transaction, and the second must see the result of the first.
        for entry in state.participant.ledger.uncommitted_entries[-1:]:
            recorded[entry.key] = entry


async def _has_own_ledger(store: BankStore, history: BankHistory, declared: bool | None) -> bool:
    accounts = await store.read_accounts("", len(await store.own_accounts()) + 1)
    if customer := next((account for account in accounts if account.is_customer), None):
        if declared not in (None, customer.is_external):
            kind = "its own" if customer.is_external else "the built-in"
            raise RecoveryError(
                f"the copy shows that {history.bank} has {kind} ledger, which contradicts the ledger type given"
                " for this recovery"
            )
        return customer.is_external
    if declared is not None:
        return declared
    if await store.outbox():
        return True
    # Such a bank answers that each account exists, and declines all operations on accounts. A built-in ledger
    # whose accounts all began empty and without a decision looks the same, until it commits such an operation.
    has_declined = False
    async for page in history.decisions(0):
        for decision in page:
            transaction, exists = decision.transaction, decision.reason is Reason.ACCOUNT_EXISTS
            if (exists and transaction.amount_minor) or (
                decision.is_committed and transaction.kind in ACCOUNT_OPERATIONS
            ):
                return False
            has_declined = has_declined or exists or decision.reason is Reason.MANAGED_BY_BANK
    return has_declined


# -- opening accounts -----------------------------------------------------------


async def open_all_accounts(state: BankState, accounts: OpeningAccounts, at_us: int) -> None:
    """Open the accounts that do not exist yet, one page at a time, and date them ``at_us``."""
    for page in pages(accounts.opening_minor.items()):
        await open_accounts(state, dict(page), accounts.currency, at_us)


async def _open_before_use(
    state: BankState, history: BankHistory, page: Sequence[Decision], unlisted: list[str]
) -> list[Decision]:
    """Return the decisions, with an account's OPEN inserted before any earlier commit that uses the account.

    A recovery of the gateway can put a credit earlier than the payee's bank posted it, and so before the OPEN.
    An account without an OPEN is one that the bank created itself. It is opened empty, and added to ``unlisted``.
    """
    ordered, opened, ledger = list[Decision](), set[str](), state.participant.ledger
    for decision in page:
        if decision.is_committed:
            for user in state.participant.missing_accounts([decision.transaction]) - opened:
                if decision.transaction.kind is not Kind.OPEN:
                    opens = [found for found in (await history.opens_of([user]))[user] if found.is_committed]
                    ordered += opens
                    if not opens and user not in ledger.opening:
                        ledger.open_account(user, decision.transaction.currency, 0, decision.decided_at_us)
                        unlisted.append(user)
                opened.add(user)
        ordered.append(decision)
    return ordered


async def _missing_openings(state: BankState, history: BankHistory) -> tuple[dict[str, int], dict[str, int]]:
    """Return the declared opening balances of the accounts that neither the copy nor a committed OPEN provides.

    The bank has confirmed the accounts in the first mapping, but not those in the second.
    """
    if not await history.currency():
        raise RecoveryError(
            "the gateway's database does not list the accounts yet: start the gateway and apply users.json"
            " with `cluster apply`, then run the recovery again"
        )
    declared, pending = await history.opening_balances()
    confirmed, unconfirmed = dict[str, int](), dict[str, int]()
    await _check_openings(state.store, history, declared)
    for users in pages(declared):
        existing = (account.name for account in await state.store.load_accounts(users))
        lacking = sorted(set(users).difference(existing, state.participant.ledger.opening))
        opens_of = await history.opens_of(lacking)
        for user in lacking:
            opens = opens_of[user]
            if any(decision.is_committed for decision in opens):
                continue
            refusals = {(decision.reason, decision.transaction.amount_minor) for decision in opens}
            if (Reason.OPENING_BALANCE_DIFFERS, declared[user]) in refusals:
                raise RecoveryError(
                    f"{history.bank} originally opened the account of {user} with a different balance from the one"
                    " in users.json: correct the opening balance in users.json, run `cluster apply`,"
                    " then run the recovery again"
                )
            # A copy of the gateway's database marks every account as pending, but keeps the bank's answers.
            is_confirmed = (Reason.ACCOUNT_EXISTS, declared[user]) in refusals or not (opens or user in pending)
            (confirmed if is_confirmed else unconfirmed)[user] = declared[user]
    return confirmed, unconfirmed


async def _check_openings(store: BankStore, history: BankHistory, declared: Mapping[str, int]) -> None:
    """Require the registry, or a checkpoint at the gateway, to confirm each opening balance without a decision.

    No audit can check these entries, so a forged copy could otherwise use them to create money.
    """
    (sequence, user), after = (0, ""), ""
    while openings := await store.read_openings(after, RECORDS_PAGE):
        differing = (entry for entry in openings if entry.amount_minor != declared.get(entry.initiator))
        sequence, user = max([(sequence, user), *((entry.sequence, entry.initiator) for entry in differing)])
        after = openings[-1].initiator
    if not sequence:
        return
    async for checkpoint in history.checkpoints():
        entry = await store.chain_entry(checkpoint.number)
        if entry and entry.hash == checkpoint.hash and entry.last_sequence >= sequence:
            return
    raise RecoveryError(
        f"the copy of {history.bank}'s ledger opened the account of {user} with a balance that differs from the"
        " declared opening balance, and none of the gateway's checkpoints of this bank confirms it"
    )
