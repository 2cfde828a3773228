"""Finds what the dismissal of recalls takes back from their members' payouts (`nodes.core.closed_loop.recalls`).

    If the member                                                     then the dismissal
    has no unsettled payout since the recalled top-up                 takes nothing
    is owed less than the recall, and has a payout in a run           is refused
    may not have been credited, or has had money withdrawn by staff   is refused
    is owed money                                                     takes the recall, or all that she is owed

Staff overrule this table by stating an amount, or by keeping the payouts as they are.
"""

from collections import Counter
from collections.abc import Sequence
from functools import partial

from interbank.money import format_money
from interbank.names import split_account
from interbank.v1 import bank_statement_pb2 as pb
from nodes.core.closed_loop import recalls as rules
from nodes.core.closed_loop.bank_transfers import BankTransfer
from nodes.core.closed_loop.payout_evidence import may_recall_top_up
from nodes.core.closed_loop.payout_resolutions import to_words
from nodes.core.closed_loop.payouts import UNSETTLED, Payout, PayoutState, state_of
from nodes.core.models import Kind
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.services.bank_statements.payouts import Marks
from nodes.gateway.services.bank_statements.resolutions import Choice, Request
from nodes.gateway.services.bulk_funding.attempts import load_outcomes
from nodes.gateway.services.payout_evidence.stops import describe_entry
from nodes.gateway.services.users.claims import record_claims
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.copy import pages

_PAGE = 100
_HISTORY_PAGE = 200


class TakeBacks:
    """What one request takes back. ``at_us`` must be the time of its dismissals, so that both go back together."""

    def __init__(self, at_us: int, actor: str) -> None:
        self._at_us, self._actor = at_us, actor
        self._payouts: dict[str, dict[str, Payout]] = {}
        """The payouts of each user by ID, with the changes so far."""
        self._stored: dict[str, Payout] = {}
        self._changed: dict[str, Payout] = {}
        self.by_entry: dict[str, tuple[str, int]] = {}
        """The account and the amount in minor units, for each reversal that takes something back."""

    @property
    def marks(self) -> Marks:
        """The records to commit with the dismissals."""
        before = {key: self._stored[key] for key in self._changed if key in self._stored}
        return Marks(payouts=[*self._changed.values()], before=before)

    def sum_by_account(self) -> Counter[str]:
        """Return what is taken back from each account, in minor units."""
        sums = Counter[str]()
        for account, amount_minor in self.by_entry.values():
            sums[account] += amount_minor
        return sums

    async def add_stated(self, choice: Choice, account: str, amount_minor: int, state: GatewayState) -> None:
        """Take back the amount that staff have stated. Raises `FailedPrecondition` unless it is owed."""
        await self._load([account], state)
        payouts, reversal = self._of(account), choice.transfer
        if not choice.item.is_open:
            if rules.sum_taken_back(payouts, reversal.id) != amount_minor:
                raise FailedPrecondition(f"{describe_entry(reversal)} was already resolved in another way")
            return
        owed_minor = sum(payout.amount_minor for payout in payouts if rules.can_take_back(payout))
        if owed_minor < amount_minor:
            raise FailedPrecondition(
                f"{account} is owed only {format_money(owed_minor, reversal.currency)} outside a run: take back"
                " at most that, or first put the payout back under Payouts"
            )
        self._take(reversal, account, amount_minor)

    async def add_recalls(self, choices: Sequence[Choice], state: GatewayState) -> None:
        """Apply the module's table to some open recalls that name accounts."""
        await self._load([choice.item.account for choice in choices], state)
        for choice in choices:
            await self._add_recall(choice, state)

    async def _add_recall(self, choice: Choice, state: GatewayState) -> None:
        reversal, account = choice.transfer, choice.item.account
        unsettled = [payout for payout in self._of(account) if state_of(payout) in UNSETTLED]
        if not unsettled:
            return
        credited = await _find_deposit(reversal, state)
        unsettled = [it for it in unsettled if not 0 < it.withdrawn_sequence < credited]
        owed_minor = sum(payout.amount_minor for payout in unsettled if rules.can_take_back(payout))
        other = next((payout for payout in unsettled if not rules.can_take_back(payout)), None)
        if other and owed_minor < reversal.amount_minor:
            remedy = "resolve that payout under Payouts first"
            if state_of(other) is PayoutState.OPEN:
                remedy = "if the bank does not have its file yet, put that payout back under Payouts first"
            raise _refuse(
                choice,
                f"may be in a payout of {format_money(other.amount_minor, reversal.currency)} that is"
                f" {to_words(state_of(other))}: {remedy}. If it is too late, or you have already withdrawn the"
                " money, choose to keep the payouts as they are",
            )
        if not owed_minor:
            return
        remedy = "state the amount to take back from what that member is owed, or keep the payouts as they are"
        if not credited:
            raise _refuse(choice, f"matches no credited top-up: {remedy}")
        if await self._has_withdrawal(account, credited, state):
            raise _refuse(choice, f"may already have been withdrawn by staff: {remedy}")
        self._take(reversal, account, min(owed_minor, reversal.amount_minor))

    async def _has_withdrawal(self, account: str, after: int, state: GatewayState) -> bool:
        """Return whether staff have withdrawn money since a sequence number, without paying it out."""
        user, _, bank = account.partition("@")
        paid_out = {payout.withdrawn_sequence for payout in self._of(account)}
        while page := await state.store.history_after(user, after, _HISTORY_PAGE):
            for decision in page:
                terms = decision.transaction
                is_own = decision.is_committed and (terms.kind, terms.payer_bank) == (Kind.WITHDRAWAL, bank)
                if is_own and not terms.is_cash and decision.sequence not in paid_out:
                    return True
            after = page[-1].sequence
        return False

    async def _load(self, accounts: Sequence[str], state: GatewayState) -> None:
        names = {account.partition("@")[0] for account in accounts} - self._payouts.keys()
        users = await state.store.registry.load_users(names)
        for name, payouts in (await record_claims(state, users.values())).items():
            self._payouts[name] = {payout.id: payout for payout in payouts}
            self._stored |= self._payouts[name]

    def _of(self, account: str) -> list[Payout]:
        payouts = self._payouts.get(account.partition("@")[0], {})
        return [payout for payout in payouts.values() if payout.account == account]

    def _take(self, reversal: BankTransfer, account: str, amount_minor: int) -> None:
        owed = filter(rules.can_take_back, self._of(account))
        for record in rules.take_back(owed, amount_minor, reversal.id, self._at_us, self._actor):
            self._payouts[record.user][record.id] = self._changed[record.id] = record
        self.by_entry[reversal.id] = account, amount_minor


async def find_take_backs(
    engine: PaymentEngine, request: Request, choices: Sequence[Choice], at_us: int
) -> TakeBacks:
    """Return what a request takes back, which is nothing unless it dismisses a recall. Raises `RpcError`."""
    found = TakeBacks(at_us, request.actor)
    is_dismissal = not choices[0].account
    check_field("keep_payouts", is_dismissal or not request.keep_payouts, "must be set only for a dismissal")
    if isinstance(request, pb.ResolveTransferRequest) and (request.take_back_account or request.take_back_minor):
        account = _check_stated(request, choices[0])
        await engine.query(partial(found.add_stated, choices[0], account, request.take_back_minor))
    elif not request.keep_payouts:
        recalls = [it for it in choices if _is_recall(it) and it.item.is_open and it.item.account]
        for page in pages(recalls, _PAGE):
            await engine.query(partial(found.add_recalls, page))
    return found


def _is_recall(choice: Choice) -> bool:
    return not choice.account and may_recall_top_up(choice.transfer) and not choice.transfer.is_foreign


def _check_stated(request: pb.ResolveTransferRequest, choice: Choice) -> str:
    """Return the canonical account from which a request takes a stated amount back."""
    reversal = choice.transfer
    check_field("take_back_minor", _is_recall(choice), "must be set only to dismiss the recall of a top-up")
    check_field("keep_payouts", not request.keep_payouts, "must not be chosen together with an amount")
    limit = format_money(reversal.amount_minor, reversal.currency)
    is_within = 0 < request.take_back_minor <= reversal.amount_minor
    check_field("take_back_minor", is_within, f"must be more than 0, and at most the recalled {limit}")
    user, bank = split_account(request.take_back_account) or ("", "")
    check_field("take_back_account", bank == reversal.bank, f"must be written user@{reversal.bank}")
    return f"{user}@{bank}"


async def _find_deposit(reversal: BankTransfer, state: GatewayState) -> int:
    """Return the sequence number of the deposit that a reversal recalls, or 0 if none is known."""
    credit = await state.store.tables.bank_transfers.load(reversal.credit_id)
    if credit is None:
        return 0
    deposit = (await load_outcomes(state.store, [credit.row_id])).get(credit.row_id)
    return deposit.sequence if deposit and deposit.is_committed else 0


def _refuse(choice: Choice, problem: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"the money of {choice.item.account} that {describe_entry(choice.transfer)} recalls {problem}",
        reason="RECALL_IN_PAYOUT",
    )
