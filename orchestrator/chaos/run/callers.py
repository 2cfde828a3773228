"""Clients that pay and read while everything breaks, each in its own thread, recording every answer.

    =======  =====================================================================
    bank     customers who pay each other at random, between all banks (Jepsen's bank test)
    hot      callers who all spend from one account with little money at the same time
    storm    callers who send the same payment ids, sometimes with a different body
    own      customers whom nobody pays: what they read must follow from earlier answers
    =======  =====================================================================

Every caller resends a payment under the same id until it knows the outcome.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from random import Random
from typing import NamedTuple

from interbank import Client, ClientError, PaymentRequest, Unauthenticated, new_payment_id
from interbank.errors import NotFound, Rejected
from orchestrator.chaos.run.history import (
    COMMITTED,
    DECLINED,
    OUTCOMES,
    REFUSED,
    UNKNOWN,
    Attempt,
    Look,
    Recorder,
)

BANK_CALLERS, HOT_CALLERS, STORM_CALLERS, OWN_CALLERS = 4, 3, 4, 2
HOT = "hot"
STORM = "storm"
OPENING_MINOR = 1_000_000_000
"""So much that no payment fails for lack of funds."""
HOT_OPENING_MINOR = 10_000
"""So little that payments often fail for lack of funds: a chance for several callers to spend it twice."""
_PAUSE_S = 0.05
_MUTATED = 0.01
_OPEN_MAX = 100
"""How many of a caller's payments may wait for an unavailable bank while it makes others."""
_SEND_AGAIN_S = 0.02
_PAUSE_AFTER_UNKNOWN_S = 0.01
_SETTLE_WITHIN_S = 45.0
_CURRENCY = "INR"


class Surroundings(NamedTuple):
    """What every caller needs: access to the gateway, the banks, the clock and the signal to stop."""

    connect: Callable[[], Client]
    password: str
    banks: Sequence[str]
    now_s: Callable[[], float]
    is_over: threading.Event
    recorder: Recorder


def users() -> list[str]:
    """Return all users that the callers log in as."""
    own = [f"own-{number}" for number in range(OWN_CALLERS)]
    return [*(f"bank-{number}" for number in range(BANK_CALLERS)), HOT, STORM, *own]


def opening_minor(user: str) -> int:
    """Return the opening balance of each of a user's accounts."""
    return HOT_OPENING_MINOR if user == HOT else OPENING_MINOR


def make_callers(seed: int, around: Surroundings, user: str) -> list["Caller"]:
    """Return the callers of a campaign, each with its own random generator.

    With ``user``, return only callers that pay between the accounts of that one user, whatever the
    balances and whoever else pays.
    """
    storm = Storm(Random(f"{seed}/storm"), around.banks, user or STORM)
    makers: list[tuple[str, str, Callable[..., Caller]]] = [
        *((f"bank-{n}", f"bank-{n}", BankCaller) for n in range(BANK_CALLERS)),
        *((f"hot-{n}", HOT, HotCaller) for n in range(HOT_CALLERS)),
        *((f"storm-{n}", STORM, partial(StormCaller, storm)) for n in range(STORM_CALLERS)),
        *((f"own-{n}", f"own-{n}", OwnCaller) for n in range(OWN_CALLERS)),
    ]
    if user:
        makers = [(name, user, make) for name, each, make in makers if each in (HOT, STORM)]
    return [make(name, user, Random(f"{seed}/{name}"), around) for name, user, make in makers]


class Caller:
    """One client: logs in and takes turns until the end; `settle` resends a payment until its outcome is known."""

    def __init__(self, name: str, user: str, dice: Random, around: Surroundings) -> None:
        self.name, self.user = name, user
        self.dice = dice
        self.around = around
        self._client: Client | None = None
        self._open: deque[PaymentRequest] = deque()
        self._again_s = 0.0

    def run(self) -> None:
        """Take turns until the campaign is over, then settle the open payments."""
        while not self.around.is_over.is_set():
            self.turn()
        for request in self._open:
            self.settle(request)
        if self._client is not None:
            self._client.close()

    def draw_request(self) -> PaymentRequest:
        """Return the next payment, for callers that only pay."""
        raise NotImplementedError

    def turn(self) -> None:
        """Resend an open payment if it is due, else send a new one; a payment without an answer stays open.

        So an unavailable bank never keeps the caller from paying elsewhere.
        """
        request = self._open.popleft() if self._is_time_to_send_again() else None
        if request is None and len(self._open) == _OPEN_MAX:
            time.sleep(_PAUSE_S)
            return
        request = request or self.draw_request()
        attempt = self._try(request, is_mutated=False)
        self.around.recorder.write(attempt)
        if attempt.outcome == UNKNOWN:
            self._open.append(request)
            time.sleep(_PAUSE_AFTER_UNKNOWN_S)

    def _is_time_to_send_again(self) -> bool:
        now_s = time.monotonic()
        if not self._open or now_s < self._again_s:
            return False
        self._again_s = now_s + _SEND_AGAIN_S
        return True

    def settle(self, request: PaymentRequest, *, is_mutated: bool = False) -> str:
        """Send a payment until its outcome is known and return that; give up long after everything is healed."""
        gives_up_s = inf
        while True:
            attempt = self._try(request, is_mutated)
            self.around.recorder.write(attempt)
            if attempt.outcome != UNKNOWN or time.monotonic() > gives_up_s:
                return attempt.outcome
            if self.around.is_over.is_set():
                gives_up_s = min(gives_up_s, time.monotonic() + _SETTLE_WITHIN_S)
            time.sleep(_PAUSE_S)

    def ask(self, question: Callable[[Client], int | None]) -> int | None:
        """Return the gateway's answer; None if there is none or it cannot tell."""
        try:
            return question(self._log_in())
        except ClientError as error:
            self._forget_login(error)
            return None

    def look(self, what: str, found: int, at_least: int, at_most: int) -> None:
        """Record a value that was read, and the range that it must be in."""
        self.around.recorder.write(Look(self.name, what, self.around.now_s(), found, at_least, at_most))

    def _try(self, request: PaymentRequest, is_mutated: bool) -> Attempt:
        sent_s = self.around.now_s()
        outcome, detail = UNKNOWN, ""
        try:
            result = self._log_in().pay(request)
            outcome, detail = result.outcome if result.outcome in OUTCOMES else UNKNOWN, result.reason
        except Rejected as error:
            outcome, detail = REFUSED, str(error)
        except ClientError as error:
            detail = f"{type(error).__name__}: {error}"
            self._forget_login(error)
        return Attempt(self.name, request, sent_s, self.around.now_s(), outcome, detail, is_mutated)

    def _log_in(self) -> Client:
        if self._client is None:
            client = self.around.connect()
            try:
                client.log_in(self.user, self.around.password)
            except BaseException:
                client.close()
                raise
            self._client = client
        return self._client

    def _forget_login(self, error: ClientError) -> None:
        if isinstance(error, Unauthenticated) and self._client is not None:
            self._client.close()
            self._client = None


class BankCaller(Caller):
    """Pays another customer at random."""

    def draw_request(self) -> PaymentRequest:
        """Pay from a random account of its own to any other account."""
        payee = f"bank-{self.dice.randrange(BANK_CALLERS)}@{self.dice.choice(self.around.banks)}"
        payer = self.dice.choice(
            [f"{self.user}@{bank}" for bank in self.around.banks if f"{self.user}@{bank}" != payee]
        )
        return PaymentRequest(new_payment_id(), payer, payee, self.dice.randint(1, 500), _CURRENCY)


class HotCaller(Caller):
    """Spends from the one hot account faster than it fills."""

    def draw_request(self) -> PaymentRequest:
        """Spend from the hot account, or move money back into it from another account of the same user."""
        hot, *others = (f"{self.user}@{bank}" for bank in self.around.banks)
        other = self.dice.choice(others)
        payer, payee = (hot, other) if self.dice.random() < 0.6 else (other, hot)
        return PaymentRequest(new_payment_id(), payer, payee, self.dice.randint(500, 2500), _CURRENCY)


class Storm:
    """The payments that all storm callers send: the same ones, each at its own pace."""

    def __init__(self, dice: Random, banks: Sequence[str], user: str) -> None:
        self._dice = dice
        self._banks = banks
        self._user = user
        self._requests: list[PaymentRequest] = []
        self._lock = threading.Lock()

    def request(self, number: int) -> PaymentRequest:
        """Return a payment of the storm, created on first use."""
        user = self._user
        with self._lock:
            while len(self._requests) <= number:
                payer, payee = self._dice.sample(self._banks, 2)
                amount_minor = self._dice.randint(1, 99)
                self._requests.append(
                    PaymentRequest(new_payment_id(), f"{user}@{payer}", f"{user}@{payee}", amount_minor, _CURRENCY)
                )
            return self._requests[number]


class StormCaller(Caller):
    """Sends every payment of the storm in turn."""

    def __init__(self, storm: Storm, name: str, user: str, dice: Random, around: Surroundings) -> None:
        super().__init__(name, user, dice, around)
        self._storm = storm
        self._number = 0

    def turn(self) -> None:
        """Settle the next payment; sometimes resend its id with a different body, which must be refused."""
        request = self._storm.request(self._number)
        self._number += 1
        # Always for the first payment, so that even the shortest campaign tries it.
        is_to_be_mutated = self._number == 1 or self.dice.random() < _MUTATED
        if self.settle(request) in OUTCOMES and is_to_be_mutated:
            self.settle(replace(request, amount_minor=request.amount_minor + 1), is_mutated=True)


class OwnCaller(Caller):
    """Pays from an account that nobody else uses and reads it back: its own writes must be visible."""

    def __init__(self, name: str, user: str, dice: Random, around: Surroundings) -> None:
        super().__init__(name, user, dice, around)
        self._account = f"{user}@{around.banks[0]}"
        self._spent_minor = self._declined_minor = 0

    def turn(self) -> None:
        """Pay, then read the payment and the account."""
        payee = f"bank-0@{self.dice.choice(self.around.banks)}"
        amount_minor = self.dice.randint(1, 99)
        request = PaymentRequest(new_payment_id(), self._account, payee, amount_minor, _CURRENCY)
        outcome = self.settle(request)
        if outcome not in OUTCOMES:
            # The outcome stays unknown, so the balance may or may not include this payment.
            self._declined_minor += request.amount_minor
            return
        self._spent_minor += request.amount_minor if outcome == COMMITTED else 0
        self._declined_minor += request.amount_minor if outcome == DECLINED else 0
        self._look_at_payment(request, outcome)
        self._look_at_account()

    def _look_at_payment(self, request: PaymentRequest, outcome: str) -> None:
        def is_still(client: Client) -> int:
            try:
                return int(client.payment(request.payment_id).outcome == outcome)
            except NotFound:
                return 0

        found = self.ask(is_still)
        if found is not None:
            self.look(f"payment {request.payment_id} was {outcome} and is still", found, 1, 1)

    def _look_at_account(self) -> None:
        def read_available(client: Client) -> int | None:
            read = client.balances(self._account.partition("@")[2])
            return None if read.unavailable_banks else sum(balance.available_minor for balance in read.balances)

        found = self.ask(read_available)
        if found is not None:
            # The money of a declined payment may be held for a moment; that of a committed one is gone at once.
            at_most = opening_minor(self.user) - self._spent_minor
            self.look(f"available in {self._account}", found, at_most - self._declined_minor, at_most)
