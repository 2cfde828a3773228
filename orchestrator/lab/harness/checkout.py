"""The worker that uses payment requests and mandates, as a merchant and its customers do.

Each step runs the two races below. `orchestrator.lab.harness.checkout_model` checks the responses afterwards.

    ============  ================================================================================
    purchase      Several approvals of one request race each other, its cancellation or its expiry.
    subscription  Several charges race for the allowance of one mandate, and with its revocation.
    ============  ================================================================================
"""

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from functools import partial
from random import Random
from typing import Any

from interbank import Client, MandateTerms, PaymentRequestView, PaymentView, Unavailable, new_payment_id
from interbank.v1 import payment_pb2
from interbank.v1.operator_pb2 import SearchPaymentsRequest
from nodes.presentation.mandates import PERIODS
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.payments import search_payments
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.workload import CURRENCY, CheckoutCall, History, Worker

MERCHANT, CUSTOMERS, PENNILESS = "merchant", ("customer-0", "customer-1"), "penniless"
BALANCES = {MERCHANT: "0.00", **dict.fromkeys(CUSTOMERS, "10000000.00"), PENNILESS: "0.00"}
"""The opening balances for `ClusterSpec`, whose ``merchants`` must include `MERCHANT`."""
OPEN, PAID, CANCELLED, EXPIRED, REVOKED = "open", "paid", "cancelled", "expired", "revoked"

_TERMS = MandateTerms(per_charge_minor=100, per_period_minor=250, period="day")
_CHARGES = 5
_SHORT, _LONG = timedelta(seconds=1), timedelta(days=1)
_PAUSE_S = 0.2
_STAGGER_S = 0.02
"""About the time of one transaction, so that any call of a race can come first."""


class CheckoutWorker(Worker):
    """A worker that acts as `MERCHANT` and as its customers. Its methods may be called from several threads.

    Each call is retried until it receives a response, which is added to the history and returned.
    """

    def __init__(self, name: str, cluster: ClusterHandle, history: History, seed: int) -> None:
        super().__init__(name, MERCHANT, cluster.connect, history)
        self._cluster = cluster
        self._random = Random(f"{seed}/{name}")
        self._clients: dict[str, Client] = {}
        self._login_lock = threading.Lock()
        self._expiring: list[CheckoutCall] = []
        self._unterminated: set[str] = set()

    # -- the races ------------------------------------------------------------------

    def step(self) -> None:
        """Run one purchase and one subscription."""
        self._purchase()
        self._subscribe()
        self._closed.wait(_PAUSE_S)

    def _purchase(self) -> None:
        random = self._random
        is_short, capture = random.random() < 0.3, "manual" if random.random() < 0.25 else "automatic"
        account, expires_in = self._account(MERCHANT), _SHORT if is_short else _LONG
        request = self.create(account, random.randint(1, 500), expires_in=expires_in, capture=capture)
        if is_short:
            self._expiring.append(request)
            if random.random() < 0.5:  # Nobody comes.
                return
            self._closed.wait(_SHORT.total_seconds() - 2 * _STAGGER_S)
        calls = self._approvals(request, [*CUSTOMERS, CUSTOMERS[0], PENNILESS])
        self._race([*calls, *[partial(self.cancel, request)] * random.randint(0, 2), partial(self.read, request)])
        self.read(request)

    def _subscribe(self) -> None:
        random = self._random
        terms = replace(_TERMS, period=random.choice(PERIODS))
        request = self.create(self._account(MERCHANT), random.choice([0, 50]), terms, expires_in=_LONG)
        while (granted := self.read(request)).outcome == OPEN:  # A fault can decline all approvals.
            self._race(self._approvals(request, CUSTOMERS))
        self.cancel(request)
        payer, _, _ = granted.payer_account.partition("@")
        amounts_minor = [random.randint(40, _TERMS.per_charge_minor + 10) for _ in range(_CHARGES)]
        revoke = [partial(self.revoke, granted, user) for user in random.sample([MERCHANT, payer], 2)]
        self._race(
            [*(partial(self.charge, granted, each) for each in amounts_minor), *revoke[: random.randint(0, 2)]]
        )
        revoke[0]()
        self.charge(granted, 1)

    def _account(self, user: str) -> str:
        return f"{user}@{self._random.choice(list(self._cluster.config.banks))}"

    def _approvals(self, request: CheckoutCall, users: Iterable[str]) -> list[Callable[[], object]]:
        return [partial(self.approve, request, self._account(user)) for user in users]

    def _race(self, calls: list[Callable[[], object]]) -> None:
        def call_after(call: Callable[[], object], delay_s: float) -> None:
            self._closed.wait(delay_s)
            call()

        with ThreadPoolExecutor(len(calls)) as threads:
            list(threads.map(call_after, calls, [self._random.uniform(0, _STAGGER_S) for _ in calls]))

    def drain(self) -> None:
        """Wait until the gateway has expired the short-lived requests and notified the banks of revocations."""
        while self._expiring:
            if self.read(self._expiring[-1]).outcome == OPEN:
                self._closed.wait(_PAUSE_S)
            else:
                self._expiring.pop()
        self.retry(self._require_terminations)

    def _require_terminations(self) -> None:
        request = SearchPaymentsRequest(
            kind=payment_pb2.TRANSACTION_KIND_TERMINATION, outcome=payment_pb2.OUTCOME_COMMITTED
        )
        with connect_gateway(self._cluster.config) as gateway:
            self._unterminated -= {each.payment.mandate_id for each in search_payments(gateway, request)}
        if self._unterminated:
            raise Unavailable(f"{len(self._unterminated)} revocations have not reached their banks")

    # -- the calls ------------------------------------------------------------------

    def create(
        self, payee_account: str, amount_minor: int, mandate: MandateTerms | None = None, **terms: Any
    ) -> CheckoutCall:
        """Create a request. ``terms`` are more arguments of `Client.create_payment_request`."""
        limits_minor = (mandate.per_charge_minor, mandate.per_period_minor) if mandate else (0, 0)
        call = CheckoutCall("create", MERCHANT, new_payment_id(), payee_account, amount_minor, limits_minor)
        call = replace(call, is_manual=terms.get("capture") == "manual")
        terms |= {"amount_minor": amount_minor or None, "currency": CURRENCY, "idempotency_key": call.request_id}
        return self._ask(call, lambda c: c.create_payment_request(payee_account, mandate=mandate, **terms))

    def read(self, request: CheckoutCall) -> CheckoutCall:
        """Read a request as its merchant."""
        return self._ask(replace(request, action="read"), lambda c: c.payment_request(request.request_id))

    def cancel(self, request: CheckoutCall) -> CheckoutCall:
        """Cancel a request."""
        return self._ask(replace(request, action="cancel"), lambda c: c.cancel_payment_request(request.request_id))

    def approve(self, request: CheckoutCall, account: str) -> CheckoutCall:
        """Approve a payment request as the owner of ``account``, with a new payment ID."""
        (user, _, _), key, grants = account.partition("@"), new_payment_id(), any(request.limits_minor)
        call = replace(request, action="approve", user=user, payer_account=account, payment_id=key)
        return self._order(
            call, lambda c: c.approve(call.link, account, grants_mandate=grants, idempotency_key=key)
        )

    def charge(self, granted: CheckoutCall, amount_minor: int) -> CheckoutCall:
        """Charge the mandate that ``granted`` refers to, with a new payment ID."""
        key = new_payment_id()
        call = replace(granted, action="charge", user=MERCHANT, payment_id=key, amount_minor=amount_minor)
        return self._order(
            call, lambda c: c.charge(call.mandate_id, amount_minor=amount_minor, idempotency_key=key)
        )

    def revoke(self, granted: CheckoutCall, user: str) -> CheckoutCall:
        """Revoke the mandate that ``granted`` refers to, acting as ``user``."""
        call = replace(granted, action="revoke", user=user)
        call, told = self._send(call, lambda c: c.revoke_mandate(granted.mandate_id))
        self._unterminated.add(call.mandate_id)
        return self._record(call, outcome=told.status)

    def _ask(self, call: CheckoutCall, send: Callable[[Client], PaymentRequestView]) -> CheckoutCall:
        call, told = self._send(call, send)
        approval = {name: getattr(told, name) for name in ("payer_account", "payment_id", "mandate_id")}
        return self._record(call, outcome=told.status, link=told.url, **approval)

    def _order(self, call: CheckoutCall, send: Callable[[Client], PaymentView]) -> CheckoutCall:
        call, told = self._send(call, send)
        return self._record(call, outcome=told.outcome, reason=told.reason, mandate_id=told.mandate_id)

    def _send[T](self, call: CheckoutCall, send: Callable[[Client], T]) -> tuple[CheckoutCall, T]:
        sent_s = self.history.now_s()
        response = self.retry(lambda: send(self._client_of(call.user)))
        return replace(call, sent_s=sent_s, ended_s=self.history.now_s(), reason=""), response

    def _record(self, call: CheckoutCall, **told: Any) -> CheckoutCall:
        self.history.checkout.append(call := replace(call, **told))
        return call

    def _client_of(self, user: str) -> Client:
        with self._login_lock:
            if user not in self._clients:
                self._clients[user] = self._cluster.connect(user, renew=True)
            return self._clients[user]

    def disconnect(self) -> None:
        """Close the connections of all users."""
        while self._clients:
            _, client = self._clients.popitem()
            client.close()
