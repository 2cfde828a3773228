"""The load during crashes: customers who pay continuously and remember everything that they were told."""

import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

from interbank import Client, ClientError, PaymentRequest, PaymentResult, Rejected, Unauthenticated, new_payment_id
from orchestrator.chaos.matrix.ground import BANKS, PAYERS, POOR, Ground
from orchestrator.output.errors import CommandError

_AMOUNT_MINOR = 7
_PAUSE_S = 0.01
_SETTLES_WITHIN_S = 45.0
NOT_VOTED = "bank_unavailable"


@dataclass(frozen=True, slots=True)
class Told:
    """The answer to a payment; ``begun_s`` and ``ended_s`` are seconds since 1970."""

    user: str
    request: PaymentRequest
    result: PaymentResult
    begun_s: float
    ended_s: float


class Load:
    """All payers, paused until `resume`. ``told`` has all their answers, oldest first."""

    def __init__(self, ground: Ground) -> None:
        self.told: list[Told] = []
        self.goes, self.ends = threading.Event(), threading.Event()
        routes = [(user, f"{user}@{BANKS[n % 3]}", BANKS[(n + 1) % 3]) for n, user in enumerate(PAYERS)]
        routes.append((POOR, f"{POOR}@{BANKS[1]}", BANKS[0]))
        self._payers = [_Payer(self, ground, *route) for route in routes]

    @property
    def clients(self) -> dict[str, Client]:
        """The payers' clients, all logged in, for use while they pause."""
        return {payer.user: payer.client for payer in self._payers}

    def resume(self) -> None:
        """Let the payers pay."""
        self.goes.set()

    def pause(self) -> None:
        """Start no more payments, and return once the outcome of every open one is known.

        Raises `CommandError`.
        """
        self.goes.clear()
        for payer in self._payers:
            if not payer.is_idle.wait(_SETTLES_WITHIN_S):
                raise CommandError(f"{payer.user} does not learn the outcome of {payer.payment_id}")
            if payer.failure:
                raise CommandError(payer.failure)

    def wait_paid_since(self, at_s: float, within_s: float) -> float:
        """Wait until votes have decided a payment of each payer begun after ``at_s``; return that moment."""
        ends_s = time.monotonic() + within_s
        while True:
            lately = takewhile(lambda told: told.ended_s >= at_s, reversed(self.told))
            voted = (told for told in lately if told.result.reason != NOT_VOTED)
            first = {told.user: told.ended_s for told in voted if told.begun_s >= at_s}
            if len(first) == len(self._payers):
                return max(first.values())
            if time.monotonic() > ends_s:
                missing = {payer.user for payer in self._payers} - set(first)
                raise CommandError(
                    f"payments of {', '.join(sorted(missing))} do not continue within {within_s:g} s"
                )
            time.sleep(_PAUSE_S)

    def stop(self) -> None:
        """End all payers, whatever they are doing."""
        self.ends.set()
        self.goes.set()
        for payer in self._payers:
            payer.join(10.0)


class _Payer(threading.Thread):
    def __init__(self, load: Load, ground: Ground, user: str, account: str, to_bank: str) -> None:
        super().__init__(daemon=True, name=f"payer-{user}")
        self.user, self._account, self._to_bank = user, account, to_bank
        self.client = ground.connect(user)
        self.payment_id = ""
        self.failure = ""
        self.is_idle = threading.Event()
        self.is_idle.set()
        self._password = ground.password
        self._load = load
        self.start()

    def run(self) -> None:
        number = 0
        load = self._load
        while not load.ends.is_set() and not self.failure:
            load.goes.wait()
            self.is_idle.clear()
            if load.goes.is_set() and not load.ends.is_set():
                number += 1
                self._pay(PAYERS[number % len(PAYERS)])
            self.is_idle.set()
            load.ends.wait(_PAUSE_S)

    def _pay(self, payee: str) -> None:
        account = f"{payee}@{self._to_bank}"
        request = PaymentRequest(new_payment_id(), self._account, account, _AMOUNT_MINOR, "INR", "matrix")
        self.payment_id, begun_s = request.payment_id, time.time()
        while not self._load.ends.is_set():
            try:
                result = self.client.pay(request)
            except Unauthenticated:
                with suppress(ClientError):
                    self.client.log_in(self.user, self._password)
            except Rejected as error:  # a valid payment must never be refused
                self.failure = f"{self.user} is told of {request.payment_id}: {error}"
                return
            except ClientError:
                self._load.ends.wait(_PAUSE_S)
            else:
                self._load.told.append(Told(self.user, request, result, begun_s, time.time()))
                return
