"""Generates a steady load of small payments among the demo users.

Each worker sends a fixed amount back and forth between two accounts, once a second. No account is therefore
drained, and when a bank fails, the workers that do not use it continue. Times are Unix times in seconds.
"""

import asyncio
import random
import time
from collections import deque
from dataclasses import dataclass
from itertools import permutations

from interbank import ClientError, Rejected, Unauthenticated
from interbank.arguments import new_payment_id
from interbank.deadlines import deadlines
from interbank.v1 import payment_pb2 as pb
from interbank.v1.access_pb2 import ROLE_CUSTOMER
from nodes.http_server.gateway import Gateway
from nodes.web.base.demo_users import working_demo_users
from nodes.web.options import ConsoleOptions

_PAYMENTS_PER_S = 30
_RETRY_INTERVAL_S = 0.25
_DELAYED_AFTER_S = 0.25
_DELAYED_MAX = 100 * _PAYMENTS_PER_S
"""Enough for 100 s of history, even on a machine so busy that every payment is delayed."""


@dataclass(eq=False, slots=True)
class DemoPayment:
    """A payment and its attempts. ``outcome`` is waiting, committed, declined or rejected."""

    request: pb.PayRequest
    started_at: float
    ended_at: float | None = None
    attempts: int = 0
    outcome: str = "waiting"

    @property
    def payer(self) -> str:
        """The user who pays."""
        return self.request.payer_account.partition("@")[0]

    @property
    def banks(self) -> set[str]:
        """The names of the payer's bank and the payee's bank."""
        return {account.partition("@")[2] for account in (self.request.payer_account, self.request.payee_account)}

    @property
    def duration_s(self) -> float:
        """The seconds from the first attempt until the outcome, or until now if there is no outcome yet."""
        return (self.ended_at or time.time()) - self.started_at


class DemoLoad:
    """Makes payments as the demo users, logging in with their demo passwords.

    Call `choose_routes` before switching the load on.
    """

    def __init__(self, config: ConsoleOptions, gateway: Gateway) -> None:
        self.error = ""
        """The reason why the load switched itself off, or "" if it did not."""
        self.delayed: deque[DemoPayment] = deque(maxlen=_DELAYED_MAX)
        """The latest payments that were slow to get their outcome."""
        self._currency, self._gateway = config.currency, gateway
        # A merchant may have no money, and its payments should be those of its own site.
        self._users = [user for user in config.demo_users if user.kind != "merchant"]
        self._routes: list[tuple[str, str]] = []
        self._on = asyncio.Event()
        self._open: set[DemoPayment] = set()
        self._tokens: dict[str, str] = {}
        self._login_lock = asyncio.Lock()

    @property
    def is_on(self) -> bool:
        """Whether new payments are started."""
        return self._on.is_set()

    @property
    def waiting(self) -> list[DemoPayment]:
        """The payments whose outcome is overdue."""
        return [payment for payment in self._open if payment.duration_s > _DELAYED_AFTER_S]

    async def choose_routes(self) -> bool:
        """Choose the pairs of accounts to pay between, among the demo customers who can currently log in.

        Returns whether there is at least one pair. Raises `ClientError`.
        """
        users = await working_demo_users(self._gateway, self._users)
        accounts = [(user.name, bank) for user in users if user.role == ROLE_CUSTOMER for bank in user.banks]
        pairs = list(permutations(accounts, 2))
        across_banks = [(payer, payee) for payer, payee in pairs if payer[0] != payee[0] and payer[1] != payee[1]]
        routes = [("@".join(payer), "@".join(payee)) for payer, payee in across_banks or pairs]
        if routes and set(routes) != set(self._routes):
            self._routes = random.sample(routes, len(routes))
        return bool(routes)

    def switch(self, *, is_on: bool, error: str = "") -> None:
        """Switch the load on or off. Payments that have already started are retried until they have an outcome."""
        self.error = error
        (self._on.set if is_on else self._on.clear)()

    async def run(self) -> None:
        """Run the workers until cancelled."""
        await asyncio.gather(*map(self._work, range(_PAYMENTS_PER_S)))

    async def _work(self, number: int) -> None:
        is_returning = False
        while await self._on.wait():
            await asyncio.sleep((number / _PAYMENTS_PER_S - time.monotonic()) % 1)
            if not self.is_on:
                continue
            route = self._routes[number % len(self._routes)]
            payer, payee = reversed(route) if is_returning else route
            request = pb.PayRequest(
                payment_id=new_payment_id(),
                payer_account=payer,
                payee_account=payee,
                amount_minor=100 + 5 * number,
                currency=self._currency,
                memo="Demo load",
            )
            payment = DemoPayment(request, time.time())
            self._open.add(payment)
            payment.outcome, payment.ended_at = await self._pay(payment), time.time()
            self._open.remove(payment)
            if payment.duration_s > _DELAYED_AFTER_S:
                self.delayed.append(payment)
            if payment.outcome == "committed":
                is_returning = not is_returning

    async def _pay(self, payment: DemoPayment) -> str:
        while True:
            payment.attempts += 1
            token = ""
            try:
                token = await self._log_in(payment.payer)
                response = await self._gateway.call(
                    payment.request, metadata=(("authorization", f"Bearer {token}"),)
                )
            except ClientError as error:
                if isinstance(error, Rejected) or (isinstance(error, Unauthenticated) and not token):
                    self.switch(is_on=False, error=f"{payment.payer} cannot pay: {error.message}")
                    return "rejected"
                if isinstance(error, Unauthenticated) and self._tokens.get(payment.payer) == token:
                    del self._tokens[payment.payer]
                await asyncio.sleep(max(_RETRY_INTERVAL_S, error.retry_after_s or 0))
            else:
                return "committed" if response.outcome == pb.OUTCOME_COMMITTED else "declined"

    async def _log_in(self, user: str) -> str:
        async with self._login_lock:  # one session for each user, not for each worker
            if user not in self._tokens:
                request = pb.LoginRequest(user=user, password=f"{user}123")
                self._tokens[user] = (await self._gateway.call(request, deadlines.call_s)).token
            return self._tokens[user]
