"""Customers who pay all year, and the credentials that somebody keeps after they were withdrawn."""

import ssl
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from uuid import uuid4

import httpx

import interbank
from tests.support.load import Load

GATEWAY_ADDRESS = "10.0.0.1:50052"
API_ADDRESS = "10.0.0.2:5443"
_PAUSE_S = 0.1
"""Between attempts, which leaves the processor to the operator's commands."""


def password_of(user: str) -> str:
    return f"correct horse {user[::-1]} battery"


def connect(certs: Path, name: str) -> interbank.Client:
    """Return a client that makes one attempt at each call, so that no failure is hidden."""
    return interbank.Client(GATEWAY_ADDRESS, certs=certs, name=name, retry=False)


def connect_api(certs: Path, name: str) -> httpx.Client:
    tls = ssl.create_default_context(cafile=certs / "ca/ca.crt")
    tls.load_cert_chain(certs / f"client/{name}.crt", certs / f"client/{name}.key")
    return httpx.Client(base_url=f"https://{API_ADDRESS}/v1", verify=tls, trust_env=False, timeout=30)


class Customer:
    """Pays from one account to each of ``payees`` in turn, and repeats a payment until it has an outcome."""

    def __init__(self, certs: Path, account: str, payee: str) -> None:
        self.payees = [payee]
        self.acknowledged: list[str] = []
        """The ids of the payments that have committed."""
        self.failures: list[str] = []
        """Every attempt that did not commit."""
        self.not_started = 0
        """The number of attempts that the gateway did not start."""
        self._account, self._client = account, connect(certs, "till")
        user = account.partition("@")[0]
        self._client.login(user, password_of(user))

    def __call__(self, load: Load) -> None:
        key, payee = uuid4(), self.payees[len(self.acknowledged) % len(self.payees)]
        while not load.is_over:
            time.sleep(_PAUSE_S)
            try:
                payment = self._client.pay(self._account, payee, "1.00", "INR", idempotency_key=key)
            except interbank.ClientError as error:
                self.failures.append(f"{type(error).__name__}: {error}")
                self.not_started += isinstance(error, interbank.NotStarted)
                continue
            if payment.outcome == "committed":
                self.acknowledged.append(str(key))
                load.has_paid()
            else:
                self.failures.append(f"declined: {payment.reason}")
            return

    def find_lost(self, payments: Iterable[str]) -> set[str]:
        """Return those of the payments that the gateway does not have as committed."""
        history = self._client.history()
        return set(payments) - {each.payment_id for each in history if each.outcome == "committed"}


Attempt = Callable[[], bool]
"""Uses a credential, and returns whether it was accepted. Anything but a refusal, such as an outage, raises."""


def try_password(certs: Path, user: str, password: str) -> Attempt:
    client = connect(certs, "till")
    return lambda: _is_accepted(lambda: client.login(user, password), interbank.Unauthenticated)


def try_session(certs: Path, user: str) -> Attempt:
    """Log in now, and use only that session later."""
    client = connect(certs, "till")
    client.login(user, password_of(user), renew=False)
    return lambda: _is_accepted(client.balances, interbank.Unauthenticated)


def try_certificate(certs: Path, name: str) -> Attempt:
    return lambda: _is_accepted(
        lambda: connect(certs, name).login("alice", password_of("alice")), interbank.TlsError
    )


def try_certificate_at_api(certs: Path, name: str) -> Attempt:
    def attempt() -> bool:
        with connect_api(certs, name) as api:
            response = api.post("/sessions", json={"user": "alice", "password": password_of("alice")})
        assert response.is_success or response.json()["code"] == "certificate_rejected", response.text
        return response.is_success

    return attempt


def _is_accepted(call: Callable[[], object], refusal: type[interbank.ClientError]) -> bool:
    try:
        call()
    except refusal:
        return False
    return True
