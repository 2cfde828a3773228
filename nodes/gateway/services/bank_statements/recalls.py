"""Finds what the dismissal of recalls takes back from their members, and withdraws it.

A leaver gives it back from the payouts that she is owed (`nodes.core.closed_loop.recalls`), and any other member
from her available balance. The first row that applies decides:

    If the member                                                     then the dismissal
    has a withdrawal that waits for approval                          is refused
    has a top-up whose deposit was interrupted                        is refused, unless the recalled one is known
    has less than is to be taken back, and has a payout in a run      is refused
    has nothing, or has certainly not been credited                   takes nothing
    may not have been credited, or has had money withdrawn by staff   is refused
    is anybody else                                                   takes the recall, or all that she has

Staff overrule all but the first two rows by stating an amount, or by taking nothing back. They must do either for
a possible recall. A withdrawal's key comes from its reversal, and it precedes the dismissal, so a repeat takes
nothing twice, and the reversal stops the payouts until the money is back.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from google.protobuf.message import Message

from interbank.money import format_money
from interbank.names import split_account
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_ACTIVE, ACCOUNT_STATUS_CLOSED, Balance
from nodes.core.closed_loop import recalls as rules
from nodes.core.closed_loop.bank_transfers import BankTransfer, Disposition, State, is_worth_repeating
from nodes.core.closed_loop.payout_evidence import may_recall_top_up
from nodes.core.closed_loop.payout_resolutions import to_words
from nodes.core.closed_loop.payouts import UNSETTLED, Payout, PayoutState, state_of
from nodes.core.funding import top_up
from nodes.core.funding.batches import Row, account_of
from nodes.core.models import Decision, Kind
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.services.bank_statements.outcomes import page_open_items, read_recallable
from nodes.gateway.services.bank_statements.payouts import Marks
from nodes.gateway.services.bank_statements.resolutions import Choice, Request
from nodes.gateway.services.bank_statements.waiting import list_withdrawn_accounts
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payments.attempts import load_outcomes
from nodes.gateway.services.payout_evidence.stops import describe_entry
from nodes.gateway.services.users.claims import record_claims
from nodes.presentation.declines import explain_decline
from nodes.rpc.errors import RETRY_AFTER_S, Aborted, FailedPrecondition, Unavailable
from nodes.storage.copy import pages

_PAGE = 100
_HISTORY_PAGE = 200
_DECIDE = "state the amount to take back, or choose to take nothing back"


class Claim(NamedTuple):
    """The most that a reversal takes from a wallet, and what is in the way."""

    reversal: BankTransfer
    account: str
    amount_minor: int
    doubt: str = ""
    """Why staff must decide, unless the wallet is empty."""
    payout: Payout | None = None
    """A payout that may hold whatever the wallet lacks."""


class TakeBacks:
    """What one request takes back. ``is_stored`` says that the request comes from a proposal."""

    def __init__(self, actor: str, *, is_stored: bool) -> None:
        self._actor, self._is_stored = actor, is_stored
        self._payouts: dict[str, dict[str, Payout]] = {}
        """The payouts of each user by ID, with the changes so far."""
        self._stored: dict[str, Payout] = {}
        self._changed: dict[str, Payout] = {}
        self._by_staff: dict[str, tuple[int, list[Decision]]] = {}
        """The sequence number after which each account's history has been read, and staff's withdrawals in it."""
        self.from_payouts: dict[str, tuple[str, int]] = {}
        """The account and the amount in minor units, for each reversal that takes something from a leaver."""
        self.claims: dict[str, Claim] = {}
        """The claim of each reversal that takes something from a wallet, or has done so."""
        self.from_wallets: dict[str, tuple[str, int]] = {}
        """Like ``from_payouts``, for what the ``claims`` come to now."""
        self._withdrawn_ids: set[str] = set()

    @property
    def total_minor(self) -> int:
        """The sum of what is taken from the leavers and from the wallets."""
        return sum(amount_minor for _, amount_minor in (self.from_payouts | self.from_wallets).values())

    def marks(self, at_us: int) -> Marks:
        """Return the records to commit with the dismissals. They get their time, so that both go back together."""
        payouts = {key: payout for key, payout in self._stored.items() if key in self._changed}
        before = dict(payouts)
        for reversal_id, (account, amount_minor) in self.from_payouts.items():
            owed = [it for it in payouts.values() if it.account == account and rules.can_take_back(it)]
            payouts |= {it.id: it for it in rules.take_back(owed, amount_minor, reversal_id, at_us, self._actor)}
        return Marks(payouts=[*payouts.values()], before=before)

    async def add_withdrawn(self, choices: Sequence[Choice], state: GatewayState) -> None:
        """Note the recalls for which an earlier call has withdrawn money."""
        reversals = {rules.take_back_row_id(choice.transfer.id): choice.transfer for choice in choices}
        for row_id, outcome in (await load_outcomes(state.store, reversals)).items():
            if outcome.is_committed:
                reversal, taken = reversals[row_id], outcome.transaction
                self.claims[reversal.id] = Claim(reversal, account_of(taken), taken.amount_minor)
                self.from_wallets[reversal.id] = account_of(taken), taken.amount_minor
                self._withdrawn_ids.add(reversal.id)

    async def add_stated(self, choice: Choice, account: str, amount_minor: int, state: GatewayState) -> None:
        """Take back the amount that staff have stated. Raises `FailedPrecondition` unless that is possible."""
        await self._load([account], state)
        payouts, reversal = self._of(account), choice.transfer
        if earlier := self.claims.get(reversal.id):
            if earlier.account != account or earlier.amount_minor > amount_minor:
                amount = format_money(earlier.amount_minor, reversal.currency)
                raise FailedPrecondition(
                    f"{describe_entry(reversal)} has already taken {amount} from {earlier.account}"
                )
        elif not choice.item.is_open:
            if rules.sum_taken_back(payouts, reversal.id) != amount_minor:
                raise FailedPrecondition(f"{describe_entry(reversal)} was already resolved in another way")
        elif choice.item.recalled_account not in ("", account):
            raise FailedPrecondition(
                f"{describe_entry(reversal)} recalls a top-up of {choice.item.recalled_account}"
            )
        elif not (owed_minor := sum(payout.amount_minor for payout in payouts if rules.can_take_back(payout))):
            self.claims[reversal.id] = Claim(reversal, account, amount_minor, "", await _find_held(payouts, state))
        elif owed_minor < amount_minor:
            raise FailedPrecondition(
                f"{account} is owed only {format_money(owed_minor, reversal.currency)} outside a run: take back"
                " at most that, or first put the payout back under Payouts"
            )
        else:
            self._take(reversal, account, amount_minor)

    async def add_recalls(self, choices: Sequence[Choice], state: GatewayState) -> None:
        """Apply the module's table to some open recalls, as far as it needs no balance."""
        await self._load([choice.item.account for choice in choices if choice.item.account], state)
        for choice in choices:
            if choice.transfer.id not in self._withdrawn_ids:
                await self._add_recall(choice, state)

    async def _add_recall(self, choice: Choice, state: GatewayState) -> None:
        reversal, account = choice.transfer, choice.item.account
        if reversal.may_be_recall:
            raise FailedPrecondition(
                f"only you can say whether {describe_entry(reversal)} takes back a top-up of"
                f" {account or 'a member'}, or is already accounted for: {_DECIDE}",
                reason="RECALL_IN_PAYOUT",
            )
        credit, credited = await _find_deposit(reversal, state)
        may_be_credited = bool(credited) or await _may_be_in_wallet(reversal, credit, state)
        if not account:
            if may_be_credited:
                raise _refuse(reversal, "", f"may be in a wallet: find out in whose, and {_DECIDE}")
            return
        payouts = [it for it in self._of(account) if not 0 < it.withdrawn_sequence < credited]
        owed_minor = sum(payout.amount_minor for payout in payouts if rules.can_take_back(payout))
        other = await _find_held(payouts, state)
        withdrawn_minor = await self._sum_withdrawn(account, credited, state) if credited else 0
        doubt = "may already have been withdrawn by staff" if withdrawn_minor else ""
        claim = Claim(
            reversal, account, reversal.amount_minor, doubt if credited else "matches no credited top-up", other
        )
        if owed_minor:
            _check_claim(claim, owed_minor)
            self._take(reversal, account, min(owed_minor, reversal.amount_minor))
        # A proposal that says that no balance changes can be accepted once staff have withdrawn the whole amount.
        elif may_be_credited and not (self._is_stored and withdrawn_minor >= reversal.amount_minor):
            self.claims[reversal.id] = claim

    async def fit_to_wallets(self, engine: PaymentEngine, *, is_stated: bool) -> None:
        """Limit the claims to the available balances. Raises `RpcError`."""
        left_minor, balances = dict[str, int](), dict[str, Balance | None]()
        for claim in (claim for key, claim in self.claims.items() if key not in self._withdrawn_ids):
            if claim.account not in balances:
                balance = balances[claim.account] = await _read_balance(engine, claim.account)
                left_minor[claim.account] = max(0, balance.available_minor) if balance else 0
            balance = balances[claim.account]
            _check_claim(claim, left_minor[claim.account])
            if is_stated and not balance:
                raise FailedPrecondition(
                    f"{claim.account} is closed or does not exist, and is owed nothing outside a run: first put"
                    " its payout back under Payouts, or take nothing back"
                )
            if balance and (amount_minor := min(claim.amount_minor, left_minor[claim.account])):
                if balance.status != ACCOUNT_STATUS_ACTIVE:
                    raise _refuse(claim.reversal, claim.account, "is in a frozen account: unfreeze it first")
                left_minor[claim.account] -= amount_minor
                self.from_wallets[claim.reversal.id] = claim.account, amount_minor

    async def withdraw(self, funder: Funder) -> None:
        """Take the money from the wallets. Raises `RpcError` unless all of it has been taken."""
        rows = []
        for key, (account, amount_minor) in self.from_wallets.items():
            memo = top_up.RECALL_MEMO.format(self.claims[key].reversal.booking_date)
            rows.append(Row(account, amount_minor, memo, rules.take_back_row_id(key)))
        decisions = await funder.order(Kind.WITHDRAWAL, rows, self._actor) if rows else []
        declines = [decision for decision in decisions if not decision.is_committed]
        if declines and all(map(is_worth_repeating, declines)):
            raise Unavailable("the bank is unavailable: repeat the request", retry_after_s=RETRY_AFTER_S)
        if declines:
            raise (FailedPrecondition if len(declines) == len(decisions) else Aborted)(
                f"the withdrawal from {account_of(declines[0].transaction)} was declined, because"
                f" {explain_decline(declines[0].reason)}: dismiss the recall again, which takes nothing twice"
            )

    async def _sum_withdrawn(self, account: str, after: int, state: GatewayState) -> int:
        """Return what staff have withdrawn since a sequence number, without paying it out or naming a recall."""
        until, found = self._by_staff.get(account, (state.last_sequence, []))
        if after < until:
            paid_out = {payout.withdrawn_sequence for payout in self._of(account)}
            older = [
                it for it in await _read_withdrawals(account, after, until, state) if it.sequence not in paid_out
            ]
            taken_back = await _find_taken_back(account, state) if older else set()
            found = [*found, *(decision for decision in older if decision.sequence not in taken_back)]
            self._by_staff[account] = after, found
        return sum(decision.transaction.amount_minor for decision in found if decision.sequence > after)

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
        for record in rules.take_back(owed, amount_minor, reversal.id, 0, self._actor):
            self._payouts[record.user][record.id] = self._changed[record.id] = record
        self.from_payouts[reversal.id] = account, amount_minor


async def find_take_backs(
    engine: PaymentEngine, request: Request, choices: Sequence[Choice], *, is_stored: bool
) -> TakeBacks:
    """Return what a request takes back, which is nothing unless it dismisses a recall. Raises `RpcError`."""
    found = TakeBacks(request.actor, is_stored=is_stored)
    is_dismissal = not choices[0].account
    check_field("keep_payouts", is_dismissal or not request.keep_payouts, "must be set only for a dismissal")
    await _refuse_interrupted_top_ups(engine, choices)
    if isinstance(request, pb.ResolveTransferRequest) and (request.take_back_account or request.take_back_minor):
        account = _check_stated(request, choices[0])
        await engine.query(partial(found.add_withdrawn, choices))
        await engine.query(partial(found.add_stated, choices[0], account, request.take_back_minor))
        await found.fit_to_wallets(engine, is_stated=True)
    elif not request.keep_payouts:
        for page in pages(_list_open_recalls(choices), _PAGE):
            await engine.query(partial(found.add_withdrawn, page))
            await engine.query(partial(found.add_recalls, page))
        await found.fit_to_wallets(engine, is_stated=False)
    return found


def refuse_waiting_withdrawals(
    choices: Sequence[Choice], found: TakeBacks, proposed: Mapping[str, Message]
) -> None:
    """Raise `FailedPrecondition` if one of the ``proposed`` requests, by ID, may take back the same recall.

    Accepting both would take the money twice. Taking nothing would let a run precede that withdrawal.
    """
    recalls = {}
    for choice in _list_open_recalls(choices):
        claim = found.claims.get(choice.transfer.id)
        recalls[claim.account if claim else choice.item.account] = choice.transfer
    for proposal_id, request in proposed.items() if recalls else ():
        for account in sorted(list_withdrawn_accounts(request) & recalls.keys()):
            problem = f"may be taken by the withdrawal that proposal {proposal_id} asks for"
            raise _refuse(recalls[account], account, f"{problem}: accept or reject that under Proposals first")


async def _refuse_interrupted_top_ups(engine: PaymentEngine, choices: Sequence[Choice]) -> None:
    """Raise `FailedPrecondition` if the next upload would credit a top-up that an unpaired recall may concern."""
    recalls = [choice.transfer for choice in _list_open_recalls(choices) if not choice.transfer.credit_id]
    if not recalls:
        return
    chosen_ids = {choice.transfer.id for choice in choices}
    async for page in page_open_items(engine):
        for credit in (it.transfer for it in page if it.transfer and it.state is State.MATCHED):
            for recall in recalls:
                if credit.id not in chosen_ids and rules.may_concern(recall, credit):
                    problem = f"may be {describe_entry(credit)}, whose deposit was interrupted"
                    raise _refuse(recall, credit.account, f"{problem}: credit or dismiss that under Top-ups first")


async def _find_held(payouts: Sequence[Payout], state: GatewayState) -> Payout | None:
    """Return a payout that may hold money from a wallet, and from which nothing can be taken back."""
    # An interrupted run may not have recorded its withdrawals.
    started_ids = {run.id for run in await state.store.tables.payouts.unsealed_runs() if run.started_at_us}
    for payout in payouts:
        is_interrupted = state_of(payout) is PayoutState.PLANNED and payout.run_id in started_ids
        if is_interrupted or (state_of(payout) in UNSETTLED and not rules.can_take_back(payout)):
            return payout
    return None


def _list_open_recalls(choices: Iterable[Choice]) -> list[Choice]:
    return [choice for choice in choices if _is_recall(choice) and choice.item.is_open]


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


def _check_claim(claim: Claim, funds_minor: int) -> None:
    """Raise `FailedPrecondition` unless the gateway can decide by itself what to take of a member's funds."""
    if (payout := claim.payout) and funds_minor < claim.amount_minor:
        remedy = "resolve that payout under Payouts first"
        if state_of(payout) is PayoutState.OPEN:
            remedy = "if the bank does not have its file yet, put that payout back under Payouts first"
        elif state_of(payout) is PayoutState.PLANNED:
            remedy = "finish or abandon its run first"
        funds = format_money(funds_minor, claim.reversal.currency)
        decision = f"take back at most the remaining {funds}, or " if funds_minor else ""
        decision += "take nothing back"
        raise _refuse(
            claim.reversal,
            claim.account,
            f"may be in a payout of {format_money(payout.amount_minor, claim.reversal.currency)} that is"
            f" {to_words(state_of(payout))}: {remedy}. If it is too late, or you have already withdrawn the money,"
            f" {decision}",
        )
    if claim.doubt and funds_minor:
        raise _refuse(claim.reversal, claim.account, f"{claim.doubt}: {_DECIDE}")


async def _find_deposit(reversal: BankTransfer, state: GatewayState) -> tuple[BankTransfer | None, int]:
    """Return the credit that a reversal recalls, if it is known, and the sequence number of its deposit, or 0."""
    credit = await state.store.tables.bank_transfers.load(reversal.credit_id)
    if credit is None:
        return None, 0
    deposit = (await load_outcomes(state.store, [credit.row_id])).get(credit.row_id)
    return credit, deposit.sequence if deposit and deposit.is_committed else 0


async def _may_be_in_wallet(reversal: BankTransfer, credit: BankTransfer | None, state: GatewayState) -> bool:
    """Return whether a reversal may recall a member's money, although no deposit of its ``credit`` is known."""
    is_suspect = credit.disposition is Disposition.DEPOSITED_BY_HAND if credit else bool(reversal.account)
    return is_suspect or bool(await read_recallable(reversal, state))


async def _read_withdrawals(account: str, after: int, until: int, state: GatewayState) -> list[Decision]:
    """Return an account's committed withdrawals that were not cash, in the range of sequences (after, until]."""
    (user, _, bank), found = account.partition("@"), []
    while after < until and (page := await state.store.history_after(user, after, _HISTORY_PAGE)):
        for decision in page:
            terms = decision.transaction
            is_own = decision.is_committed and (terms.kind, terms.payer_bank) == (Kind.WITHDRAWAL, bank)
            if is_own and not terms.is_cash and decision.sequence <= until:
                found.append(decision)
        after = page[-1].sequence
    return found


async def _find_taken_back(account: str, state: GatewayState) -> set[int]:
    """Return the sequence numbers of the withdrawals with which recalls of an account were dismissed."""
    entries = await state.store.tables.bank_transfers.with_references([top_up.reference_of(account)])
    row_ids = [rules.take_back_row_id(entry.id) for entry in entries if may_recall_top_up(entry)]
    return {
        it.sequence for page in pages(row_ids, _PAGE) for it in (await load_outcomes(state.store, page)).values()
    }


async def _read_balance(engine: PaymentEngine, account: str) -> Balance | None:
    """Return an account's balance, unless it is closed or missing. Raises `Unavailable`."""
    user, _, bank = account.partition("@")
    try:
        balances = (await engine.banks.connections[bank].get_balances(user)).balances
    except KeyError, ConnectionError:  # A bank has no connection until it has registered.
        raise Unavailable(f"{bank} is unavailable; retry when it is back", retry_after_s=RETRY_AFTER_S) from None
    return next((balance for balance in balances if balance.status != ACCOUNT_STATUS_CLOSED), None)


def _refuse(reversal: BankTransfer, account: str, problem: str) -> FailedPrecondition:
    owner = f" of {account}" if account else ""
    return FailedPrecondition(
        f"the money{owner} that {describe_entry(reversal)} recalls {problem}", reason="RECALL_IN_PAYOUT"
    )
