"""Checks what a bank does and sends in a turn, and that it omits nothing (`simulator.gateway_checks`)."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from nodes.bank import batch as bank_turn
from nodes.core import authorization as authority
from nodes.core.ledger import Account, Hold, clearing_account
from nodes.core.models import DecisionMessage, PaymentKey, Prepare, Reason, Vote, VoteKind
from tests.simulation.simulator.bank import LOGIN_ENDS_US, Bank
from tests.simulation.simulator.network import CURRENCIES
from tests.simulation.simulator.violation import demand

if TYPE_CHECKING:
    from tests.simulation.simulator.world import World


class BankTurn(NamedTuple):
    """A finished turn of a bank, before it sends anything. ``held`` are its holds from before the turn."""

    bank: Bank
    held: Mapping[PaymentKey, Hold]
    events: list[bank_turn.Event]
    answers: list[bank_turn.Response]
    world: "World"

    @property
    def prepares(self) -> list[Prepare]:
        """All transactions that the bank was asked to vote on."""
        return _list_prepares(self.events)

    @property
    def decides(self) -> list[DecisionMessage]:
        """All decisions that it has received."""
        return [
            decide for event in self.events if isinstance(event, bank_turn.Received) for decide in event.decisions
        ]

    def check(self) -> None:
        """Run all checks, and record the bank's votes and the aborts that it knows of."""
        name, witness = self.bank.name, self.world.witness
        for said in self.answers:
            demand(not said.contradictions, f"I2 {name} meets no contradiction", said.contradictions)
            for vote in said.votes:
                if vote.kind is VoteKind.YES:
                    self._check_yes(vote)
                    witness.yes.add((name, vote[:3]))
                elif vote.kind is not VoteKind.COMMITTED:
                    demand(self._has_ground(vote), f"I10 {name} refuses nothing without a ground", vote)
                    hold = self.bank.ledger.holds.get(vote[:2])
                    is_released = hold is None or hold.epoch > vote.epoch
                    demand(is_released, f"I11 {name} holds nothing for what it refuses", (vote, hold))
                    witness.no.setdefault((name, vote[:3]), vote.reason or Reason.ABORTED_BY_BANK)
        self._check_silence()
        self._check_holds()
        witness.aborted.update((name, decide[:3]) for decide in self.decides if not decide.commit)

    # -- votes ------------------------------------------------------------------

    def _check_yes(self, vote: Vote) -> None:
        name, transaction = self.bank.name, vote[:3]
        demand(self._is_ordered(vote), f"I14 {name} votes yes on what its payer ordered alone", vote)
        is_late = (name, transaction) in self.world.witness.aborted
        demand(not is_late, f"I4 {name} votes yes on nothing that it knows is aborted", vote)
        has_refused = (name, transaction) in self.world.witness.no
        demand(not has_refused, f"I4 {name} votes yes on nothing that it has refused", vote)
        # A transaction that it has posted does not count: a yes would move money again if the gateway had lost the
        # decision.
        hold = self.bank.ledger.holds.get(vote[:2])
        is_held = hold is not None and hold[:3] == vote[:3]
        demand(is_held or self._may_end(vote), f"I4 {name} holds what it votes yes on", vote)
        if hold is not None:
            # Check this now: the other bank usually refuses an excessive amount too, and then no trace of it is
            # left.
            accounts = map(self.bank.ledger.account, (hold.debit_account, hold.credit_account))
            demand(all(map(self._is_within_limits, accounts)), f"I5 {name} promises no more than it may", hold)

    def _is_within_limits(self, account: Account | None) -> bool:
        assert account is not None
        balance_max = self.world.balance_max
        floor = 0 if account.is_customer else -balance_max
        return floor <= account.posted - account.held and account.posted + account.incoming <= balance_max

    def _is_ordered(self, vote: Vote) -> bool:
        """Return whether the payer has ordered this transaction."""
        asked = [prepare for prepare in self.prepares if prepare[:3] == vote[:3] and prepare.authorization]
        return vote[:3] not in self.world.witness.not_ordered and all(map(_is_ordered, asked))

    def _has_ground(self, vote: Vote) -> bool:
        """Return whether a refusal is justified by what was heard, or, if it is new, by the books."""
        name = self.bank.name
        if vote.kind is VoteKind.ABORTED:
            ended = [decide[:3] for decide in self.decides if not decide.commit]
            ended += [transaction for bank, transaction in self.world.witness.aborted if bank == name]
        else:
            ended = [transaction for bank, transaction in self.world.witness.no if bank == name]
        if any(each[:2] == vote[:2] and each[2] >= vote.epoch for each in ended):
            return True
        return vote.kind is not VoteKind.ABORTED and self._is_refused_rightly(vote)

    def _is_refused_rightly(self, vote: Vote) -> bool:
        """Return whether the reason that the bank gives is true."""
        bank, prepare = self.bank, next(prepare for prepare in self.prepares if prepare[:3] == vote[:3])
        if vote[:3] in self.world.witness.not_ordered:
            return vote.reason is Reason.NOT_AUTHORIZED  # Any other reason would tell something of the accounts.
        match vote.reason:
            case Reason.PAYER_ACCOUNT_NOT_FOUND | Reason.PAYEE_ACCOUNT_NOT_FOUND:
                payer, payee = (prepare.payer_bank, prepare.payer), (prepare.payee_bank, prepare.payee)
                name, user = payer if vote.reason is Reason.PAYER_ACCOUNT_NOT_FOUND else payee
                return name == bank.name and not any(
                    user in users and name in banks for users, banks in CURRENCIES.values()
                )
            case Reason.CURRENCY_MISMATCH:
                sides = (prepare.payer_bank, prepare.payer), (prepare.payee_bank, prepare.payee)
                users, _ = CURRENCIES[prepare.currency]
                return any(name == bank.name and user not in users for name, user in sides)
            case Reason.INSUFFICIENT_FUNDS if prepare.payer_bank == bank.name:
                payer = bank.ledger.account(prepare.payer)
                return payer is not None and (
                    self._has_moved_more() or payer.posted - payer.held < prepare.amount_minor
                )
            case Reason.BALANCE_LIMIT_EXCEEDED:
                return self._has_moved_more() or self._is_past_limit(prepare)
        return False

    def _has_moved_more(self) -> bool:
        """Return whether balances may have changed since the vote. Decisions heard before it already counted."""
        return not len(self.prepares) == 1 == len(_list_prepares(self.events[-1:]))

    def _is_past_limit(self, prepare: Prepare) -> bool:
        """Return whether a payment would take an account here beyond the largest balance, held or owed."""
        ledger, balance_max = self.bank.ledger, self.world.balance_max
        is_payer, is_payee = (name == self.bank.name for name in (prepare.payer_bank, prepare.payee_bank))
        currency = prepare.currency
        debit = ledger.account(prepare.payer if is_payer else clearing_account(prepare.payer_bank, currency))
        credit = ledger.account(prepare.payee if is_payee else clearing_account(prepare.payee_bank, currency))
        lowest = (debit.posted - debit.held if debit else 0) - prepare.amount_minor
        highest = (credit.posted + credit.incoming if credit else 0) + prepare.amount_minor
        return highest > balance_max or (lowest < -balance_max and not is_payer)

    # -- what must not be omitted -----------------------------------------------

    def _check_silence(self) -> None:
        """Check that the bank answers each message, votes on everything, and reports all holds in doubt."""
        name, held, holds = self.bank.name, self.held, self.bank.ledger.holds
        markers = [event.snapshot_number if isinstance(event, bank_turn.Received) else 0 for event in self.events]
        answered = [said.snapshot.number if said.snapshot else 0 for said in self.answers]
        demand(answered == markers, f"I10 {name} answers each message once, and each marker", (markers, answered))
        prepares, voted = self.prepares, {vote[:3] for said in self.answers for vote in said.votes}
        for prepare in prepares:
            if prepare[:3] not in voted:
                tries = (*held.values(), *holds.values(), *prepares)
                is_over = any(each[:2] == prepare[:2] and each.epoch > prepare.epoch for each in tries)
                demand(is_over, f"I10 {name} answers each prepare, but for those of a try that is over", prepare)
        for said in self.answers:
            if said.stream is not None and said.number == 0:
                kept = {hold[:3]: hold.at_us for key, hold in held.items() if holds.get(key) == hold}
                demand(kept.keys() <= {*said.in_doubt}, f"I4 {name} tells all that it has in doubt", kept)
                since = [kept[transaction] for transaction in said.in_doubt if transaction in kept]
                demand(since == sorted(since), f"I11 {name} tells first what it has held longest", since)

    # -- holds ------------------------------------------------------------------

    def _check_holds(self) -> None:
        name, held, holds = self.bank.name, self.held, self.bank.ledger.holds
        [(kept,)] = self.world.disks[name].rows("SELECT count(*) FROM hold")
        demand(kept == len(holds), f"I4 {name} has on its disk what it has promised", (kept, holds))
        now_us = self.world.now_ms * 1000
        wrong = [hold for key, hold in holds.items() if hold.at_us != now_us and hold != held.get(key)]
        demand(not wrong, f"I11 {name} knows how old its holds are: it asks about the old ones", wrong)
        for key, hold in held.items():
            now = holds.get(key)
            if now is None or now.epoch != hold.epoch:
                demand(self._may_end(hold), f"I4 {name} keeps what it promised until it is told", hold)

    def _may_end(self, hold: Hold | Vote) -> bool:
        """Return whether the bank has heard the outcome of a hold, or of a new attempt in a later epoch."""
        is_decided = any(
            decide[:2] == hold[:2]
            and (decide.epoch == hold.epoch or (decide.epoch > hold.epoch and not decide.commit))
            for decide in self.decides
        )
        return is_decided or any(
            prepare[:2] == hold[:2] and prepare.epoch > hold.epoch for prepare in self.prepares
        )


def _list_prepares(events: list[bank_turn.Event]) -> list[Prepare]:
    return [prepare for event in events if isinstance(event, bank_turn.Received) for prepare in event.prepares]


def _is_ordered(prepare: Prepare) -> bool:
    """Return whether a prepare carries an order by its payer for exactly this payment."""
    assert prepare.authorization is not None
    login, ordered, accepted_at_us = prepare.authorization
    is_same = ordered == authority.fingerprint((*prepare[:2], *prepare[3:8]))
    return login == prepare.payer and is_same and 0 <= accepted_at_us <= LOGIN_ENDS_US
