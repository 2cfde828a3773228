"""Carries out a user's commands at the gateway, one after another, without any terminal.

Every payment is saved in the outbox before it is sent. While the gateway is unavailable it waits there,
and a courier keeps trying in the background (`courier`). The user gets the payment's id and its state:
never sent, sent without a known answer, or final. An expired login is renewed if the password is known;
else the user is asked for it.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from interbank import (
    Client,
    Outbox,
    OutboxError,
    OutboxItem,
    OutboxState,
    OutcomeUnknown,
    Page,
    PaymentRequest,
    PaymentView,
    Unauthenticated,
    Unavailable,
    new_payment_id,
)
from interbank.money import parse_amount
from nodes.common.failpoints import failpoint
from nodes.core.validation import ValidationError, parse_payment
from orchestrator.output.errors import CommandError
from orchestrator.shell.commands import (
    CancelItem,
    Command,
    LogIn,
    LogOut,
    Pay,
    Plain,
    ShowBalance,
    ShowHistory,
    ShowPayment,
    ShowStatement,
)
from orchestrator.shell.outbox_worker import Courier
from orchestrator.shell.passwords import Passwords
from orchestrator.shell.pending import WaitingPayments
from orchestrator.shell.results import (
    Listed,
    LoggedIn,
    LoggedInAt,
    LoggedOut,
    NamedOnly,
    Outboxed,
    PasswordChanged,
    Result,
    Sent,
    Stated,
)
from orchestrator.shell.statement import Period, make_statements

WATCH_EVERY_S = 1.0
_PAGE_PAYMENTS = 100
_STATEMENT_PAGE_PAYMENTS = 500
_QUIET_TRIES = 50
_LAST_SEND_S = 1.0
_MOMENT_S = 60.0
"""Repeating a payment within this time may be a mistake, so the user is asked."""

T = TypeVar("T")


class ShellSession:
    """A session at the gateway, with one user at a time.

    If there is trouble, `perform` waits ``patience_s`` before it leaves a payment to the courier.
    """

    def __init__(
        self,
        client: Client,
        outbox: Outbox,
        currency: str,
        *,
        passwords: Passwords,
        patience_s: float = 0.0,
    ) -> None:
        self.user = ""
        self.is_logged_in = False
        self.waiting = WaitingPayments(outbox)
        self._client = client
        self._outbox = outbox
        self._currency = currency
        self._passwords = passwords
        self._patience_s = patience_s
        self.sends_at_login = True
        """Whether a login sends what waits; if not, it can be cancelled until the next payment or `finish`."""
        self._is_patience_spent = False  # whether the latest attempt to send ended in trouble
        self._courier: Courier | None = None
        self._kept_password: str | None = None  # typed while the gateway was away; forgotten once it was tried
        self._logging_in = threading.Lock()

    @property
    def trouble(self) -> str:
        """Why payments are waiting; empty if none are, or if they are being sent."""
        return self._courier.trouble if self._courier is not None else ""

    @property
    def is_login_needed(self) -> bool:
        """Whether waiting payments cannot be sent before the user logs in."""
        return self._courier is not None and self._courier.is_login_needed

    def finish(self) -> None:
        """Send waiting payments before a non-interactive shell ends, unless that has just failed."""
        if self._courier is not None and self.waiting.items and not self._is_patience_spent:
            with suppress(OutboxError):  # The next shell sends it.
                self._carry_all(self._courier)

    def close(self) -> None:
        """Stop sending; waiting payments stay in the outbox."""
        if self._courier is not None:
            self._courier.stop(_LAST_SEND_S)
            self._courier = None
            with suppress(OutboxError):  # The next shell will find out what has ended.
                self.waiting.look()

    def perform(self, command: Command) -> Result:  # noqa: PLR0911, PLR0912 - one return a command
        """Carry out a command; raises `CommandError`, or a `ClientError` from the gateway."""
        match command:
            case LogIn(user):
                return self._log_in(user)
            case LogOut(everywhere):
                return self._log_out(everywhere=everywhere)
            case Plain.CHANGE_PASSWORD:
                return self._change_password()
            case Plain.LIST_LOGINS:
                return LoggedInAt(self._ask(self._client.sessions))
            case ShowBalance(bank, user):
                return self._ask(lambda: self._client.balances(bank, user))
            case Pay():
                return self._pay(command)
            case ShowHistory(count, user):
                page = self._ask(lambda: self._client.payments(count, user=user))
                return Listed(user or self.user, page.payments, bool(page.next_page_token))
            case ShowPayment(payment_id, user):
                return Listed(user or self.user, (self._ask(lambda: self._client.payment(payment_id, user)),))
            case ShowStatement(period, user):
                return self._make_statements(period, user)
            case Plain.LIST_OUTBOX:
                return Outboxed(tuple(self._outbox.items(self._require_courier().user)))
            case Plain.SEND_OUTBOX:
                return self._send_all()
            case CancelItem(payment_id):
                self._require_courier()
                return Sent(self.waiting.cancel(payment_id))
            case _:
                raise AssertionError(f"{command} is the terminal's business")

    def watch(self) -> Iterator[Listed]:
        """Yield new payments, each once, until the caller stops."""
        known = self._ask_for_page("").payments
        while True:
            time.sleep(WATCH_EVERY_S)
            new = self._find_new({(view.payment_id, view.payer_account) for view in known})
            known = (new + known)[:_PAGE_PAYMENTS]
            yield Listed(self.user, new)

    def _find_new(self, known: set[tuple[str, str]]) -> tuple[PaymentView, ...]:
        """Return the payments after the known page, latest first, reading as many pages as necessary."""
        found: list[PaymentView] = []
        page = self._ask_for_page("")
        while True:
            new = [view for view in page.payments if (view.payment_id, view.payer_account) not in known]
            found += new
            if len(new) < len(page.payments) or not page.next_page_token:
                return tuple(found)
            page = self._ask_for_page(page.next_page_token)

    def _ask_for_page(self, token: str) -> Page:
        return self._ask(lambda: self._client.payments(_PAGE_PAYMENTS, token))

    def _make_statements(self, period: Period, user: str) -> Stated:
        """Compute statements from balances read while no payment ended; else one might be missing or included."""
        for _ in range(_QUIET_TRIES):
            newest = self._ask(lambda: self._client.payments(1, user=user)).payments
            seen = self._ask(lambda: self._client.balances(user=user))
            if seen.unavailable_banks:
                raise CommandError(f"{', '.join(seen.unavailable_banks)} is away, so its balance is unknown")
            page = self._ask(lambda: self._client.payments(_STATEMENT_PAGE_PAYMENTS, user=user))
            if page.payments[:1] == newest:
                return Stated(period, tuple(make_statements(seen.balances, self._read_on(page, user), period)))
        raise CommandError("payments arrive too fast to read a consistent balance; try again when there are fewer")

    def _read_on(self, page: Page, user: str) -> Iterator[PaymentView]:
        """Yield the payments of a page and of all following pages."""
        yield from page.payments
        while token := page.next_page_token:
            page = self._ask(partial(self._client.payments, _STATEMENT_PAGE_PAYMENTS, token, user))
            yield from page.payments

    # -- logins -----------------------------------------------------------------

    def _log_in(self, user: str) -> Result:
        if self.is_logged_in:
            raise CommandError(f"{self.user} is logged in; run `logout` first")
        password = self._passwords.find_or_ask(user)
        if password is None:
            raise CommandError(
                "there is no terminal to ask for the password: use --password-file, or set CLUSTER_PASSWORD"
            )
        try:
            session = self._client.log_in(user, password)
        except Unauthenticated:
            self._forget_password()
            raise
        except (Unavailable, OutcomeUnknown):
            self._kept_password = password
            self._serve(user).wake()
            return NamedOnly(user)
        self.is_logged_in = True
        courier, waiting = self._serve(session.user), self.waiting.items
        if waiting and self.sends_at_login:
            courier.wake()
        return LoggedIn(session, waiting)

    def _serve(self, user: str) -> Courier:
        self.close()
        self.user = user
        self.waiting.change_user(user)
        self.waiting.look()
        self._courier = Courier(
            self._outbox,
            self._client,
            user,
            is_logged_in=self.is_logged_in,
            log_in_again=partial(self._log_in_again, user),
            on_change=self.waiting.note_change,
        )
        return self._courier

    def _change_password(self) -> PasswordChanged:
        user, passwords = self._require_courier().user, self._passwords
        if passwords.ask is None or passwords.ask_new is None:
            raise CommandError(
                "a password can be changed only in an interactive shell, or with the client library"
            )
        if not self.is_logged_in:
            raise CommandError(f"log in first: login {user}")
        given = passwords.ask(user), passwords.ask_new()
        self._forget_password()
        with self._logging_in:
            try:
                self._client.change_password(*given)
            except Unauthenticated as error:
                raise CommandError(str(error)) from error
            except (Unavailable, OutcomeUnknown) as error:
                said = "your password may be the new one or still the old one: try both"
                raise CommandError(f"{error}; {said}") from error
        return PasswordChanged(user)

    def _forget_password(self) -> None:
        """Forget the known password, which may be outdated, and ask from now on, if anybody can be asked."""
        if self._passwords.ask is not None:
            self._passwords = replace(self._passwords, at_hand=None)

    def _log_out(self, *, everywhere: bool) -> LoggedOut:
        user = self._require_courier().user
        if everywhere and not self.is_logged_in:
            raise CommandError(f"log in first: login {user}")
        self.close()
        waiting = self.waiting.items
        with self._logging_in:  # a login that the courier is just renewing must end as well
            try:
                if everywhere:
                    self._client.log_out(everywhere=True)
                elif self.is_logged_in:
                    # An unreachable gateway lets the login expire within the hour; here it is forgotten at once.
                    with suppress(Unauthenticated, Unavailable, OutcomeUnknown):
                        self._client.log_out()
            finally:
                self.user, self.is_logged_in, self._kept_password = "", False, None
                self.waiting.change_user("")
        return LoggedOut(user, waiting)

    def _log_in_again(self, user: str) -> bool:
        """Log in if the password is known; never ask, since this also runs on the courier's thread."""
        return self._try_password(user, self._kept_password or self._passwords.find(user))

    def _try_password(self, user: str, password: str | None) -> bool:
        with self._logging_in:
            if user != self.user:
                return False  # the user has logged out since, and stays so
            self.is_logged_in = False
            if password is not None:
                try:
                    self._client.log_in(user, password)
                    self.is_logged_in = True
                    failpoint("client.session.renewed")
                except Unauthenticated:
                    self._forget_password()
                self._kept_password = None
            return self.is_logged_in

    def _ask_for_login(self, user: str) -> bool:
        return self._try_password(user, self._passwords.find_or_ask(user))

    def _require_courier(self) -> Courier:
        if self._courier is None:
            raise CommandError("log in first: login alice")
        return self._courier

    def _ask(self, call: Callable[[], T]) -> T:
        """Call the gateway, renewing the login if it has ended."""
        courier = self._require_courier()
        try:
            try:
                return call()
            except Unauthenticated:
                if not (self._log_in_again(self.user) or self._ask_for_login(self.user)):
                    raise
                if courier.is_login_needed:
                    courier.wake()
                return call()
        except Unauthenticated as error:
            raise CommandError(f"{error}; write: login {self.user}") from error
        except (Unavailable, OutcomeUnknown):
            # The courier finds out when the gateway is back.
            courier.wake()
            raise

    # -- payments ---------------------------------------------------------------

    def _pay(self, command: Pay) -> Sent:
        courier = self._require_courier()
        item = self.waiting.save(self._write_request(courier.user, command))
        try:
            self._carry(courier, item.request.payment_id)
            return Sent(self.waiting.find_saved() or item, courier.trouble)
        except OutboxError as error:
            # With only an error the user would pay again, while this payment is sent once the outbox can be read.
            return Sent(replace(item, state=OutboxState.UNKNOWN), str(error))

    def find_same(self, command: Pay) -> OutboxItem | None:
        """Return a payment that differs only in its id, and is still waiting or was made a moment ago.

        The user may be repeating it in the belief that it was lost, even if it has completed in the meantime.
        """
        user = self._require_courier().user
        request = self._write_request(user, command)
        for item in reversed(self._outbox.items(user)):
            is_new = item.state is OutboxState.COMMITTED and time.time() - item.saved_at < _MOMENT_S
            is_same = replace(item.request, payment_id=request.payment_id) == request
            if is_same and (is_new or not item.state.is_final):
                return item
        return None

    def find_interrupted(self) -> Sent | None:
        """Return the state of the last payment after its `perform` was interrupted; None if it was not saved.

        A saved payment will still be sent.
        """
        courier = self._require_courier()
        item = self.waiting.find_saved()
        if item is None:
            return None
        courier.wake()
        return Sent(item, courier.trouble)

    def _write_request(self, user: str, command: Pay) -> PaymentRequest:
        accounts = f"{user}@{command.from_bank}", command.payee_account
        try:
            amount_minor = parse_amount(command.amount, self._currency)
            request = PaymentRequest(new_payment_id(), *accounts, amount_minor, self._currency, command.memo)
            parse_payment(request.payment_id, accounts, amount_minor, self._currency, command.memo)
        except (ValueError, ValidationError) as error:
            raise CommandError(str(error)) from error
        return request

    def _send_all(self) -> Outboxed:
        courier = self._require_courier()
        before = self._find_waiting(courier)
        self._carry_all(courier)
        found = [item for item in self._outbox.all_items() if item.user == courier.user]
        asked_for = tuple(item for item in found if item.request.payment_id in before)
        return Outboxed(asked_for, was_sent=True, trouble=courier.trouble)

    def _carry(self, courier: Courier, payment_id: str = "") -> None:
        """Send what is waiting; if that needs a login, ask for the password."""
        courier.carry(payment_id, within_s=self._patience_s)
        if courier.is_login_needed and self._ask_for_login(courier.user):
            courier.carry(payment_id, within_s=self._patience_s)
        self._is_patience_spent = bool(courier.trouble)

    def _carry_all(self, courier: Courier) -> None:
        """Send everything that waits now, as long as there is progress; not what others save in the meantime."""
        left = self._find_waiting(courier)
        self._carry(courier)
        while not courier.trouble and (now := left & self._find_waiting(courier)) and now != left:
            left = now
            self._carry(courier)

    def _find_waiting(self, courier: Courier) -> set[str]:
        return {item.request.payment_id for item in self._outbox.waiting(courier.user)}
