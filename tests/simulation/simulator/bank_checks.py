"""Checks each batch of a bank: what it does and sends, and that it omits nothing."""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from nodes.bank import batch as bank_batch
from nodes.core import consent
from nodes.core.ledger import Account, Hold, clearing_account
from nodes.core.models import (
    AttemptKey,
    DecisionMessage,
    IdempotencyKey,
    Kind,
    Prepare,
    Reason,
    Transaction,
    Vote,
    VoteKind,
)
from tests.simulation.simulator import rules
from tests.simulation.simulator.bank import TOKEN_EXPIRES_US, Bank
from tests.simulation.simulator.network import CURRENCIES, NEW_USER
from tests.simulation.simulator.oracle import (
    is_inflow,
    read_accounts,
    read_head,
    read_holds,
    read_owed,
    require,
    sum_incoming,
)
from tests.simulation.simulator.rule_checks import BankRuleChecks
lazy from tests.simulation.simulator.world import World


class BankBatchChecks(NamedTuple):
    """The checks of a committed batch, or of its part up to a barrier, before anything is sent.

    ``held`` has the holds from before, and ``now_us`` is the time at which the batch began.
    """

    bank: Bank
    held: Mapping[IdempotencyKey, Hold]
    events: list[bank_batch.Received | bank_batch.StreamOpened]
    answers: list[bank_batch.Response]
    now_us: int
    world: World

    @property
    def prepares(self) -> list[Prepare]:
        """All transactions that the bank was asked to vote on."""
        return _list_prepares(self.events)

    @property
    def decisions(self) -> list[DecisionMessage]:
        """All decisions that it has received."""
        return [
            message
            for event in self.events
            if isinstance(event, bank_batch.Received)
            for message in event.decisions
        ]

    def check(self) -> None:
        """Run all checks, and record the bank's votes and the aborts that it knows of."""
        name, observer = self.bank.name, self.world.observer
        ruled = None
        if self.world.is_mixed and self.prepares:
            ruled = BankRuleChecks(name, self.held, observer.checked_entries.get(name, 0), self.world)
            ruled.check_holds(self.bank.ledger.holds.values())
        self._check_durable()
        for response in self.answers:
            require(not response.contradictions, f"I2 {name} finds no contradiction", response.contradictions)
            for vote in response.votes:
                if vote.kind is VoteKind.YES:
                    self._check_yes(vote)
                    if ruled:
                        ruled.check_yes(self._find_prepare(vote))
                    observer.yes.add((name, vote.attempt))
                elif vote.kind is not VoteKind.COMMITTED:
                    require(self._is_justified(vote, ruled), f"I10 {name} votes no only with a true reason", vote)
                    hold = self.bank.ledger.holds.get(vote.key)
                    is_released = hold is None or hold.epoch > vote.epoch
                    require(
                        is_released, f"I11 {name} keeps no hold for a transaction that it declines", (vote, hold)
                    )
                    observer.no.setdefault((name, vote.attempt), vote.reason or Reason.ABORTED_BY_BANK)
        self._check_completeness()
        self._check_holds()
        self._check_cache()
        self._check_ceiling()
        observer.aborted.update((name, message.attempt) for message in self.decisions if not message.commit)

    def _check_durable(self) -> None:
        """Check that the disk has everything that the responses may rest on."""
        bank, disk = self.bank, self.world.disks[self.bank.name]
        head, kept = read_head(disk, bank.name), read_holds(disk)
        is_durable = head == bank.state.chain.head and head.last_sequence == bank.ledger.last_sequence
        require(is_durable, f"I17 {bank.name} responds only when its journal is durable", head)
        is_durable = len(kept) == len(bank.ledger.holds) and {*kept} == {*bank.ledger.holds.values()}
        require(is_durable, f"I17 {bank.name} responds only when its holds are durable", (kept, bank.ledger.holds))
        self.world.observer.checked_entries[bank.name] = head.last_sequence

    def _check_cache(self) -> None:
        """Check that a full cache has only the accounts that must stay: the bank's own, and those of holds."""
        accounts, holds = self.bank.ledger.accounts, self.bank.ledger.holds.values()
        incoming = self.bank.ledger.incoming
        require(
            Counter(incoming) == sum_incoming(holds),
            f"I5 {self.bank.name} counts the incoming money of its holds",
            incoming,
        )
        if len(accounts) > self.world.cached_accounts + 2 * len(holds):
            held = {name for hold in holds for name in (hold.debit_account, hold.credit_account)}
            idle = [name for name, account in accounts.items() if account.is_customer and name not in held]
            require(not idle, f"I10 the account cache of {self.bank.name} is bounded", idle)

    def _check_ceiling(self) -> None:
        name, ledger = self.bank.name, self.bank.ledger
        if (ceiling_minor := self.world.ceilings_minor.get(name)) is None:
            return
        owed_minor = read_owed(self.world.disks[name])
        new = [hold for key, hold in ledger.holds.items() if is_inflow(hold) and hold != self.held.get(key)]
        require(not new or owed_minor <= ceiling_minor, f"I37 {name} accepts no inflow above its ceiling", new)
        require(ledger.owed_minor == owed_minor, f"I37 {name} knows what it owes", (ledger.owed_minor, owed_minor))

    # -- votes ------------------------------------------------------------------

    def _check_yes(self, vote: Vote) -> None:
        name, attempt = self.bank.name, vote.attempt
        require(self._is_ordered(vote), f"I14 {name} votes yes only on authorized payments", vote)
        is_late = (name, attempt) in self.world.observer.aborted
        require(not is_late, f"I4 {name} never votes yes after an abort", vote)
        has_declined = (name, attempt) in self.world.observer.no
        require(not has_declined, f"I4 {name} never votes yes after voting no", vote)
        # A transaction that it has posted does not count: a yes would move money again if the gateway had lost the
        # decision.
        hold = self.bank.ledger.holds.get(vote.key)
        is_held = hold is not None and hold.attempt == vote.attempt
        require(is_held or self._may_end(vote), f"I4 {name} has a hold for each yes vote", vote)
        if hold is not None:
            # Check this now: the other bank usually declines an excessive amount too, and then no trace of it is
            # left.
            names = [hold.debit_account] if hold.kind is Kind.OPEN else [hold.debit_account, hold.credit_account]
            accounts = map(self.bank.ledger.accounts.get, names)
            require(
                all(map(self._is_within_limits, accounts)), f"I5 {name} places holds only within the limits", hold
            )

    def _is_within_limits(self, account: Account | None) -> bool:
        assert account is not None, "the accounts of a hold stay cached"
        balance_max = self.world.balance_max
        floor = 0 if account.is_customer and not account.is_external else -balance_max
        incoming = self.bank.ledger.incoming.get(account.name, 0)
        return (
            floor <= account.posted - account.held - account.reserved and account.posted + incoming <= balance_max
        )

    def _is_ordered(self, vote: Vote) -> bool:
        """Return whether the payer has ordered this transaction."""
        asked = [
            prepare for prepare in self.prepares if _transaction_of(prepare) == vote.attempt and prepare.consent
        ]
        return vote.attempt not in self.world.observer.unauthorized and all(map(_is_ordered, asked))

    def _is_justified(self, vote: Vote, ruled: BankRuleChecks | None) -> bool:
        """Return whether a no vote is justified by an earlier outcome, or else by the ledger."""
        name = self.bank.name
        if vote.kind is VoteKind.ABORTED:
            ended = [message.attempt for message in self.decisions if not message.commit]
            ended += [attempt for bank, attempt in self.world.observer.aborted if bank == name]
        else:
            ended = [attempt for bank, attempt in self.world.observer.no if bank == name]
        if any(each.key == vote.key and each.epoch >= vote.epoch for each in ended):
            return True
        if vote.kind is VoteKind.ABORTED:
            return False
        if vote.attempt in self.world.observer.unauthorized:
            return vote.reason is Reason.NOT_AUTHORIZED  # Any other reason would leak account data.
        prepare = self._find_prepare(vote)
        return self._is_reason_true(vote, prepare.transaction) or bool(
            ruled and ruled.is_reason_true(vote, prepare, self.prepares)
        )

    def _find_prepare(self, vote: Vote) -> Prepare:
        return next(prepare for prepare in self.prepares if _transaction_of(prepare) == vote.attempt)

    def _is_reason_true(self, vote: Vote, transaction: Transaction) -> bool:
        """Return whether the bank gives a true reason that concerns the accounts or their money."""
        bank = self.bank
        match vote.reason:
            case Reason.PAYER_ACCOUNT_NOT_FOUND | Reason.PAYEE_ACCOUNT_NOT_FOUND:
                payer, payee = (
                    (transaction.payer_bank, transaction.payer),
                    (transaction.payee_bank, transaction.payee),
                )
                name, user = payer if vote.reason is Reason.PAYER_ACCOUNT_NOT_FOUND else payee
                # `BankRuleChecks` knows whether the new user's account exists.
                return (
                    name == bank.name
                    and user != NEW_USER
                    and not any(user in users and name in banks for users, banks in CURRENCIES.values())
                )
            case Reason.CURRENCY_MISMATCH if transaction.kind is not Kind.OPEN:
                sides = (transaction.payer_bank, transaction.payer), (transaction.payee_bank, transaction.payee)
                users, _ = CURRENCIES[transaction.currency]
                users += (NEW_USER,) * (transaction.currency == "INR")
                return any(name == bank.name and user not in users for name, user in sides)
            case Reason.INSUFFICIENT_FUNDS if (
                transaction.payer_bank == bank.name and transaction.kind not in rules.ENDED
            ):
                debit = self._stored_account(transaction.payer)
                return debit is not None and (self._has_moved_more() or debit.available < transaction.amount_minor)
            case Reason.BALANCE_LIMIT_EXCEEDED:
                return self._is_past_ceiling(transaction) or (
                    not self.world.is_mixed and (self._has_moved_more() or self._is_past_limit(transaction))
                )
        return False

    def _is_past_ceiling(self, transaction: Transaction) -> bool:
        """Return whether a transaction brings money to a customer here, and may not have fitted at the vote."""
        name, amount_minor = self.bank.name, transaction.amount_minor
        if name not in self.world.ceilings_minor or transaction.kind not in rules.MOVE_MONEY or not amount_minor:
            return False
        is_from_customer = transaction.payer_bank == name and transaction.payer
        if is_from_customer or transaction.payee_bank != name or not transaction.payee:
            return False
        room_minor = self.world.ceilings_minor[name] - read_owed(self.world.disks[name])
        return self._has_moved_more() or amount_minor > room_minor

    def _has_moved_more(self) -> bool:
        """Return whether balances may have changed since the vote. Earlier decisions are already included."""
        return not len(self.prepares) == 1 == len(_list_prepares(self.events[-1:]))

    def _is_past_limit(self, transaction: Transaction) -> bool:
        """Return whether a payment would take an account here beyond the largest balance, held or owed."""
        balance_max = self.world.balance_max
        is_payer, is_payee = (name == self.bank.name for name in (transaction.payer_bank, transaction.payee_bank))
        currency = transaction.currency
        debit = self._stored_account(
            transaction.payer if is_payer else clearing_account(transaction.payer_bank, currency)
        )
        credit = self._stored_account(
            transaction.payee if is_payee else clearing_account(transaction.payee_bank, currency)
        )
        lowest = (debit.posted - debit.held if debit else 0) - transaction.amount_minor
        incoming = sum_incoming(read_holds(self.world.disks[self.bank.name]))
        highest = (credit.posted + incoming[credit.name] if credit else 0) + transaction.amount_minor
        return highest > balance_max or (lowest < -balance_max and not is_payer)

    def _stored_account(self, name: str) -> Account | None:
        return read_accounts(self.world.disks[self.bank.name]).get(name)

    # -- what must not be omitted -----------------------------------------------

    def _check_completeness(self) -> None:
        """Check that the bank answers each message, votes on everything, and reports all holds in doubt."""
        name, held, holds = self.bank.name, self.held, self.bank.ledger.holds
        barrier = [event.snapshot_number if isinstance(event, bank_batch.Received) else 0 for event in self.events]
        answered = [response.snapshot.number if response.snapshot else 0 for response in self.answers]
        require(answered == barrier, f"I10 {name} responds once to each message and barrier", (barrier, answered))
        prepares, voted = self.prepares, {vote.attempt for response in self.answers for vote in response.votes}
        for prepare in prepares:
            if _transaction_of(prepare) not in voted:
                attempts = (*held.values(), *holds.values(), *map(_transaction_of, prepares))
                is_over = any(
                    each.key == prepare.transaction.key and each.epoch > prepare.epoch for each in attempts
                )
                require(is_over, f"I10 {name} votes on each prepare that no newer epoch supersedes", prepare)
        for response in self.answers:
            if response.stream is not None and response.number == 0:
                kept = {hold.attempt: hold.at_us for key, hold in held.items() if holds.get(key) == hold}
                require(
                    kept.keys() <= {*response.in_doubt}, f"I4 {name} lists all its in-doubt transactions", kept
                )
                since = [kept[attempt] for attempt in response.in_doubt if attempt in kept]
                require(since == sorted(since), f"I11 {name} lists its oldest holds first", since)

    # -- holds ------------------------------------------------------------------

    def _check_holds(self) -> None:
        name, held, holds = self.bank.name, self.held, self.bank.ledger.holds
        wrong = [hold for key, hold in holds.items() if hold.at_us != self.now_us and hold != held.get(key)]
        require(not wrong, f"I11 {name} dates its holds, to inquire about the old ones", wrong)
        for hold in holds.values():
            self.world.observer.held_at_us[name, hold.attempt] = hold.at_us
        for key, hold in held.items():
            now = holds.get(key)
            if now is None or now.epoch != hold.epoch:
                require(self._may_end(hold), f"I4 {name} keeps each hold until its decision arrives", hold)

    def _may_end(self, hold: Hold | Vote) -> bool:
        """Return whether the bank has received the decision on a hold, or a prepare of a later epoch."""
        is_decided = any(
            message.key == hold.key
            and (message.epoch == hold.epoch or (message.epoch > hold.epoch and not message.commit))
            for message in self.decisions
        )
        return is_decided or any(
            prepare.transaction.key == hold.key and prepare.epoch > hold.epoch for prepare in self.prepares
        )


def _list_prepares(events: list[bank_batch.Received | bank_batch.StreamOpened]) -> list[Prepare]:
    return [prepare for event in events if isinstance(event, bank_batch.Received) for prepare in event.prepares]


def _is_ordered(prepare: Prepare) -> bool:
    """Return whether a prepare carries an order by somebody who may give it, for exactly this payment."""
    assert prepare.consent is not None
    order, transaction = prepare.consent, prepare.transaction
    is_same = order.fingerprint == consent.fingerprint(transaction)
    is_entitled = transaction.initiator in rules.list_authorities(transaction) and transaction.initiator in (
        order.token,
        "@gateway",
    )
    return is_entitled and is_same and 0 <= order.accepted_at_us <= TOKEN_EXPIRES_US


def _transaction_of(prepare: Prepare) -> AttemptKey:
    return AttemptKey(*prepare.transaction.key, prepare.epoch)
