"""Opens the accounts in the registry at their banks, with one transaction for each account.

An account is *pending* until a decision on its opening transaction confirms that the account exists. The payment
ID of that transaction is derived from the account and its opening balance. If the opening is submitted again after
a crash or a recovery, it therefore finds the recorded outcome. A decline is final, so the next attempt uses the
next ID in the sequence. A bank opens an account only once, regardless of the ID.

When a bank with pending accounts connects, it receives no other transactions until it has been asked to open those
accounts. Otherwise, a payment that had been waiting for the bank would be declined permanently, because its
account did not exist yet.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256

from msgspec.structs import replace

from interbank.deadlines import deadlines
from nodes.common.clock import clock
from nodes.common.waiting import Deadline
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Answer, Decided, Request
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.models import BY_OPERATOR, THE_BANK, Consent, Kind, Reason, Transaction
from nodes.core.users.registry import User, UserAccount
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.live import LiveRegistry
from nodes.presentation.declines import explain_decline
from nodes.security.tokens import TokenIssuer
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites
from nodes.telemetry.warning_codes import NodeWarning, WarningCode

_IN_FLIGHT_MAX = 100
"""Bounds the delay of the payments that share a batch with them."""
_POLL_INTERVAL_S = 0.05
_RETRY_INTERVAL_S = 0.5
_REMEDIES = {
    Reason.CURRENCY_MISMATCH: "",
    Reason.BALANCE_LIMIT_EXCEEDED: "; open it with a lower balance, or raise the ceiling and restart the cluster",
    Reason.OPENING_BALANCE_DIFFERS: "; set that balance in users.json",
    Reason.MANAGED_BY_BANK: "; set the opening balance to 0 in users.json",
}
"""The declines that another attempt would repeat, and what an operator can do about them."""
_WARNINGS_MAX = 5


class AccountOpener:
    """Opens pending accounts. Keep `run` running, and call `count` whenever accounts may have been added."""

    def __init__(self, engine: PaymentEngine, registry: LiveRegistry, issuer: TokenIssuer) -> None:
        self.on_funded: Callable[[], None] = lambda: None
        """Called after opening balances have been paid in, but before those accounts stop being pending."""
        self._engine = engine
        self._registry = registry
        self._issuer = issuer
        self._pending: dict[str, int] = {}
        """The number of pending accounts, for each admitted bank that has any."""
        self._due: set[str] = set()
        """The banks with pending accounts that they have not refused."""
        self._refused: dict[tuple[str, str], tuple[int, Reason]] = {}
        """The opening balance and the reason, by user and bank."""
        self._wakeup = asyncio.Event()
        self._is_running = False

    async def count(self, state: GatewayState, retried: Iterable[tuple[str, str]] = ()) -> None:
        """Count the pending accounts, and wake `run` to open them. Call this in an engine query.

        ``retried`` contains the user and the bank of each refused account that staff have ordered again.
        """
        for key in retried:
            self._refused.pop(key, None)
        counts = await state.store.registry.count_pending()
        self._pending = {bank: count for bank, count in counts.items() if bank in self._registry.banks}
        self._due = set(self._pending)
        users = await state.store.registry.load_users({user for user, _ in self._refused})
        for (user, bank), (opening_minor, _) in list(self._refused.items()):
            account = users[user].account_at(bank)
            if bank not in self._pending or (account and account.opening_minor != opening_minor):
                del self._refused[user, bank]
        self._note_waiting()
        self._wakeup.set()

    @property
    def remaining(self) -> int:
        """The number of accounts that connected banks are expected to open."""
        connected = self._engine.coordinator.connected
        pending = sum(count for bank, count in self._pending.items() if connected.get(bank))
        return max(0, pending - sum(bool(connected.get(bank)) for _, bank in self._refused))

    async def wait(self) -> None:
        """Give the connected banks a moment to open or refuse their pending accounts."""
        deadline = Deadline(deadlines.peer_call_s)
        while self._is_running and self.remaining and not deadline.has_expired():  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each problem that prevents accounts from being opened."""
        for bank, count in sorted(self._pending.items()):
            if not self._engine.coordinator.connected.get(bank):
                text = f"{bank} will open its new accounts ({count:,} pending) once it has connected"
                yield NodeWarning(WarningCode.ACCOUNTS_PENDING, text, bank)
        for (user, bank), (_, reason) in list(self._refused.items())[:_WARNINGS_MAX]:
            text = f"{bank} refuses to open the account of {user}: {explain_decline(reason)}{_REMEDIES[reason]}"
            yield NodeWarning(WarningCode.ACCOUNT_REFUSED, text, bank)

    async def run(self) -> None:
        """Open pending accounts as their banks become available, until cancelled."""
        coordinator, self._is_running = self._engine.coordinator, True
        while True:
            self._wakeup.clear()
            self._note_waiting()
            banks = [bank for bank in self._due if coordinator.is_available(bank)]
            self._due.difference_update(banks)
            for bank in banks:
                if not await self._open_all(bank):
                    self._due.add(bank)
                coordinator.opening.discard(bank)
                self._note_waiting()
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    (_RETRY_INTERVAL_S if banks else _POLL_INTERVAL_S) if self._due else None
                ):
                    await self._wakeup.wait()

    def _note_waiting(self) -> None:
        coordinator = self._engine.coordinator
        waiting = {bank for bank in self._due if not coordinator.is_available(bank)}
        coordinator.opening = coordinator.opening & self._pending.keys() | waiting

    async def _open_all(self, bank: str) -> bool:
        """Return whether the bank has opened or refused all its pending accounts."""
        after, is_complete = "", True
        while users := await self._engine.query(partial(_read_pending, bank, after)):
            if not self._engine.coordinator.is_available(bank):
                return False
            openings = [each for each in map(partial(self._opening_of, bank), users) if each]
            opened, is_page_complete = await self._order(openings)
            if any(opening.amount_minor for opening in opened):
                self.on_funded()
            if opened:
                await self._engine.query(partial(self._record, opened))
            after, is_complete = users[-1].name, is_complete and is_page_complete
        return is_complete

    def _opening_of(self, bank: str, user: User) -> Transaction | None:
        """Return the opening transaction without a payment ID, unless the bank has refused it."""
        if (account := user.account_at(bank)) is None or (user.name, bank) in self._refused:
            return None
        opening = opening_of(user.name, bank, account.opening_minor, self._registry.currency)
        return replace(opening, actor=account.opened_by)

    async def _order(self, openings: Sequence[Transaction]) -> tuple[list[Transaction], bool]:
        """Return the openings whose accounts now exist, and whether all others were refused."""
        opened, is_complete, attempt = [], True, 0
        while openings:
            answers, openings = await self._submit([with_opening_id(each, attempt) for each in openings]), []
            attempt += 1
            for request, answer in answers:
                opening = request.transaction
                reason = answer.decision.reason if isinstance(answer, Decided) else None
                if reason in (Reason.NONE, Reason.ACCOUNT_EXISTS) or (
                    reason is Reason.OPENING_BALANCE_DIFFERS
                    and await self._engine.query(partial(_is_recorded, opening))
                ):
                    opened.append(opening)
                elif isinstance(answer, IdempotencyConflict) or (isinstance(answer, Decided) and answer.replayed):
                    openings.append(opening)
                elif reason is not None and reason in _REMEDIES:
                    self._refused[opening.payee, opening.payee_bank] = opening.amount_minor, reason
                else:
                    is_complete = False
        return opened, is_complete

    async def _submit(self, openings: Sequence[Transaction]) -> list[tuple[Request, Answer]]:
        now = clock.now_s()
        token = self._issuer.operator_bank_token(now)
        return await self._engine.pay_all(
            [(each, Consent(token, fingerprint(each), int(now * 1e6))) for each in openings]
        )

    async def _record(self, opened: Sequence[Transaction], state: GatewayState) -> None:
        """Leave an account pending if its balance was changed meanwhile, so that the bank refuses the new one."""
        users = await state.store.registry.load_users([each.payee for each in opened])
        accounts = [
            (each.payee, each.payee_bank)
            for each in opened
            if (account := users[each.payee].account_at(each.payee_bank))
            and account.opening_minor == each.amount_minor
        ]
        await state.store.commit(GatewayChanges(registry=RegistryWrites(opened=accounts)))
        for _, bank in accounts:
            if remaining := self._pending.pop(bank, 1) - 1:
                self._pending[bank] = remaining


async def _read_pending(bank: str, after: str, state: GatewayState) -> list[User]:
    names = await state.store.registry.read_pending(bank, after, _IN_FLIGHT_MAX)
    users = await state.store.registry.load_users(names)
    return [users[name] for name in names if name in users]


async def _is_recorded(opening: Transaction, state: GatewayState) -> bool:
    """Look under any payment ID. A recovery may have lost the declines that led to the one that committed."""
    recorded = (each.transaction for each in await state.store.opens_of(opening.payee) if each.is_committed)
    return any(
        (each.payee_bank, each.amount_minor) == (opening.payee_bank, opening.amount_minor) for each in recorded
    )


async def find_refusal(name: str, account: UserAccount, state: GatewayState, after: int = 0) -> Reason | None:
    """Return why a bank has refused the latest attempt to open an account with its balance, if it has.

    Only the declines whose sequence numbers exceed ``after`` count.
    """
    terms, reason = (account.bank, account.opening_minor), None
    for decision in await state.store.opens_of(name):
        if (decision.transaction.payee_bank, decision.transaction.amount_minor) == terms:
            if decision.is_committed:
                return None
            reason = decision.reason if decision.sequence > after else None
    return reason if reason in _REMEDIES else None


def opening_of(user: str, bank: str, opening_minor: int, currency: str) -> Transaction:
    """Return the transaction that opens an account. Its payment ID is not set yet."""
    opening = Transaction(b"", THE_BANK, bank, user, bank, opening_minor, currency, "opening balance", Kind.OPEN)
    return replace(opening, other_initiator=BY_OPERATOR)


def with_opening_id(opening: Transaction, attempt: int) -> Transaction:
    """Return ``opening`` with the payment ID for the given attempt. Attempts are numbered from 0.

    The ID is a version 8 UUID that sorts below the version 7 UUIDs of ordinary payments. An ID that sorted above
    them would cost every later payment a database lookup.
    """
    terms = f"{opening.payee}@{opening.payee_bank} {opening.amount_minor} {opening.currency} {attempt}"
    number = int.from_bytes(sha256(terms.encode()).digest()[:15]) & ~(0xF << 76 | 0x3 << 62)
    return replace(opening, payment_id=(number | 0x8 << 76 | 0x2 << 62).to_bytes(16))
