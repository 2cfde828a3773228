"""The load of ``make torture-recovery``, and what the gateway has acknowledged to it.

Payments, the legs of groups, approvals and charges leave a `Receipt`. Each kind of `Access` is granted and
withdrawn in a stream, in which the first and the newest grant stay in force. So the same probe must accept some
access and reject the rest.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random
from typing import ClassVar, NamedTuple

from interbank import (
    Client,
    ClientError,
    GroupOrder,
    MandateTerms,
    NotFound,
    PaymentOrder,
    PaymentResult,
    PaymentView,
    Unauthenticated,
)
from interbank.deadlines import deadlines
from interbank.session import Session, SessionState
from interbank.v1 import access_pb2, admin_pb2
from nodes.security.passwords import hash_password
from orchestrator.admin.client import AdminClient, connect_gateway
from orchestrator.lab.harness.cluster import ClusterHandle, ClusterSpec

_BANKS = "HDFC", "ICICI"
_PAYER, _CUSTOMER, _MERCHANT = _USERS = "payer", "customer", "merchant"
_CURRENCY = "INR"
_LIMIT_MINOR = 10_000
"""The limit of the payer for one payment, and of a mandate for one charge. The gateway alone enforces both."""
_OPENING_MINOR = 10**11
_BATCH_MAX = 16
_ACTOR_AND_REASON = "torture", "a test of recovery"
LIMIT_DECLINE = "payment declined: user_limit_exceeded"
"""The `Receipt.kind` of a payment that has reached no bank, so that only the commit log can restore it."""


def cluster_spec(*, is_replicated: bool) -> ClusterSpec:
    """Return a cluster for this load, whose supervisor does not restart a killed process during a round."""
    return ClusterSpec(
        _BANKS,
        dict.fromkeys(_USERS, f"{_OPENING_MINOR / 100:.2f}"),
        "liveness: {hung_after: 5m}\nrestart: {backoff: 30m, max_backoff: 30m}",
        "recovery.local",
        replicas=2 if is_replicated else 0,
        lease_duration="10s",
        payment_timeout="10s",
        limits={_PAYER: {"per_payment": f"{_LIMIT_MINOR / 100:.2f}"}},
        merchants=[_MERCHANT],
    )


class _SwitchingClient(Client):
    """A client that can present any token or API key, including one that has been withdrawn."""

    @property
    def session(self) -> Session:
        return self._session.current

    def using(self, session: Session) -> Client:
        self._session.current = session
        return self

    def accepts(self, session: Session) -> bool:
        try:
            self.using(session).history_page(1)
        except Unauthenticated:
            return False
        return True


class Clients(NamedTuple):
    """The connections of one round. The threads of the load share them."""

    users: dict[str, Client]
    operator: AdminClient
    guests: dict[type[Access], _SwitchingClient]
    """One for each stream of access, because a client has one session at a time."""


@contextmanager
def connect(cluster: ClusterHandle) -> Iterator[Clients]:
    """Connect and log in. Raises `ClientError`."""
    users = {user: cluster.connect(user) for user in _USERS}
    guests = {kind: _SwitchingClient(cluster.address, cluster.load_tls(), retry=False) for kind in ACCESS_KINDS}
    with connect_gateway(cluster.config) as operator:
        try:
            yield Clients(users, operator, guests)
        finally:
            for client in (*users.values(), *guests.values()):
                client.close()


# -- outcomes -------------------------------------------------------------------


class Receipt(NamedTuple):
    """An outcome that ``user`` was told. ``kind`` is for people, such as ``charge committed``."""

    kind: str
    user: str
    transaction_id: str
    result: tuple[str, str, int]
    answered_at_us: int
    order: PaymentOrder | None = None
    """What to send in order to repeat a payment."""
    group: GroupOrder | None = None


def _result_of(found: PaymentResult | PaymentView) -> tuple[str, str, int]:
    return found.outcome, found.reason, found.amount_minor


class Load:
    """Makes transactions and users. Each method raises `ClientError`. Only one thread may call `pay`."""

    def __init__(self, password: str, seed: int) -> None:
        self.password = password
        self.receipts: list[Receipt] = []
        self._password_hash = hash_password(password)
        self._random = Random(f"{seed}/payments")
        self._user_numbers = count(1)
        self._unanswered: list[PaymentOrder] = []
        self._unanswered_group: GroupOrder | None = None

    def pay(self, clients: Clients) -> bool:
        """Send a group and a batch, or resend what is unanswered. Return whether a limit has declined any."""
        self._pay_group(clients)
        orders = self._unanswered or [self._new_order() for _ in range(self._random.randint(1, _BATCH_MAX))]
        answers = clients.users[_PAYER].pay_many(orders)
        self._unanswered = [
            order for order, answer in zip(orders, answers, strict=True) if isinstance(answer, ClientError)
        ]
        receipts = [
            self._keep("payment", _PAYER, answer, order)
            for order, answer in zip(orders, answers, strict=True)
            if isinstance(answer, PaymentResult)
        ]
        if errors := [answer for answer in answers if isinstance(answer, ClientError)]:
            raise errors[0]
        return any(receipt.kind == LIMIT_DECLINE for receipt in receipts)

    def _pay_group(self, clients: Clients) -> None:
        random = self._random
        payer, amounts_minor = f"{_PAYER}@{random.choice(_BANKS)}", range(1, _LIMIT_MINOR // 2)
        group = self._unanswered_group = self._unanswered_group or GroupOrder.create(
            PaymentOrder.create(
                payer, f"{_CUSTOMER}@{bank}", currency=_CURRENCY, amount_minor=random.choice(amounts_minor)
            )
            for bank in random.choices(_BANKS, k=random.randint(2, 4))
        )
        answer = clients.users[_PAYER].send_group(group)
        self._unanswered_group = None
        for order, leg in zip(group.legs, answer.legs, strict=True):
            self._keep("leg", _PAYER, leg, order, group)

    def find_wrong_balances(self, clients: Clients) -> list[str]:
        """Resend the unanswered payments, and compare the payer's balance at each bank with the receipts."""
        if self._unanswered or self._unanswered_group:
            self.pay(clients)
        expected = {f"{_PAYER}@{bank}": _OPENING_MINOR for bank in _BANKS}
        for receipt in self.receipts:
            outcome, _, amount_minor = receipt.result
            if receipt.order and outcome == "committed":
                expected[receipt.order.payer_account] -= amount_minor
        found = {balance.account: balance.posted_minor for balance in clients.users[_PAYER].balances().balances}
        return [
            f"{account} has {found.get(account)} minor units instead of {expected_minor}"
            for account, expected_minor in expected.items()
            if found.get(account) != expected_minor
        ]

    def _new_order(self) -> PaymentOrder:
        random = self._random
        payer, payee = (f"{user}@{random.choice(_BANKS)}" for user in (_PAYER, _CUSTOMER))
        amount_minor = random.randint(1, _LIMIT_MINOR * 5 // 4)
        return PaymentOrder.create(payer, payee, currency=_CURRENCY, amount_minor=amount_minor)

    def check_out(self, clients: Clients, mandate: MandateTerms | None = None) -> str:
        """Create a payment request and approve it. Return the id of its mandate, if it asks for one."""
        request = clients.users[_MERCHANT].create_payment_request(
            f"{_MERCHANT}@{_BANKS[1]}", "1.00", _CURRENCY, mandate=mandate
        )
        approval = clients.users[_CUSTOMER].approve(
            request.url, f"{_CUSTOMER}@{_BANKS[0]}", grants_mandate=bool(mandate)
        )
        self._keep("approval", _CUSTOMER, approval)
        return approval.mandate_id

    def charge(self, clients: Clients, mandate_id: str, amount_minor: int) -> None:
        """Charge a mandate."""
        self._keep("charge", _MERCHANT, clients.users[_MERCHANT].charge(mandate_id, amount_minor=amount_minor))

    def add_user(self, clients: Clients) -> str:
        """Add a customer who has ``password`` and no account, and return the name."""
        name = f"user-{next(self._user_numbers):06}"
        request = admin_pb2.AddUserRequest(
            name=name, role=access_pb2.ROLE_CUSTOMER, password_hash=self._password_hash, idempotency_key=name
        )
        request.actor, request.reason = _ACTOR_AND_REASON
        return clients.operator.call(request).user.name

    def _keep(
        self,
        what: str,
        user: str,
        answer: PaymentResult | PaymentView,
        order: PaymentOrder | None = None,
        group: GroupOrder | None = None,
    ) -> Receipt:
        kind = f"{what} {answer.outcome}" + (f": {answer.reason}" if answer.reason else "")
        receipt = Receipt(
            kind, user, answer.transaction_id, _result_of(answer), time.time_ns() // 1000, order, group
        )
        self.receipts.append(receipt)
        return receipt


def find_lost(clients: Clients, receipts: list[Receipt], since: datetime | None) -> Iterator[tuple[Receipt, str]]:
    """Yield each receipt that its user's history lacks or contradicts, with a finding. Raises `ClientError`."""
    recorded = {
        (user, payment.transaction_id): _result_of(payment)
        for user, client in clients.users.items()
        for payment in client.history(decided_from=since)
    }
    for receipt in receipts:
        if (found := recorded.get((receipt.user, receipt.transaction_id))) != receipt.result:
            yield receipt, f"{receipt.transaction_id} ({receipt.kind}) is now {found or 'missing'}"


def find_after(clients: Clients, receipts: list[Receipt], at_us: int) -> list[Receipt]:
    """Return the receipts that their users' histories show as decided after ``at_us``. Raises `ClientError`."""
    since = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=at_us + 1)
    later = {view.transaction_id for user in clients.users.values() for view in user.history(decided_from=since)}
    return [receipt for receipt in receipts if receipt.transaction_id in later]


def find_decided_again(clients: Clients, receipts: list[Receipt]) -> Iterator[tuple[Receipt, str]]:
    """Resend each payment, and yield its receipt unless the gateway replays that answer. Raises `ClientError`."""
    payments = [(receipt, receipt.order) for receipt in receipts if receipt.order]
    answers = clients.users[_PAYER].pay_many(order for _, order in payments)
    for (receipt, _), answer in zip(payments, answers, strict=True):
        if isinstance(answer, ClientError) or not answer.replayed or _result_of(answer) != receipt.result:
            yield receipt, f"{receipt.transaction_id} ({receipt.kind}) is now answered with {answer!r}"


# -- access ---------------------------------------------------------------------


class Access(ABC):
    """Something that lets somebody act until it is withdrawn. The constructor grants it.

    All methods raise `ClientError`.
    """

    withdrawals: ClassVar[str]
    name: str
    changed_at_us = 0
    """When the grant, or else the withdrawal, was acknowledged."""

    @abstractmethod
    def __init__(self, load: Load, clients: Clients) -> None: ...

    @abstractmethod
    def withdraw(self, clients: Clients) -> None:
        """Return once the gateway has acknowledged the withdrawal."""

    @abstractmethod
    def is_in_force(self, clients: Clients) -> bool:
        """Ask the gateway."""


class _ApiKey(Access):
    withdrawals = "API key revocations"

    def __init__(self, load: Load, clients: Clients) -> None:
        guest = clients.guests[_ApiKey]
        guest.login(load.add_user(clients), load.password, renew=False)
        created = guest.create_api_key("torture", "read", password=load.password)
        self.name, self._id = f"the API key of {guest.session.user}", created.key.id
        self._login, self._key = (guest.session.user, load.password), SessionState(created.secret).current

    def withdraw(self, clients: Clients) -> None:
        guest = clients.guests[_ApiKey]
        guest.login(*self._login, renew=False)  # A recovery may have ended the first session.
        guest.revoke_api_key(self._id)

    def is_in_force(self, clients: Clients) -> bool:
        return clients.guests[_ApiKey].accepts(self._key)


class _Mandate(Access):
    withdrawals = "mandate revocations"

    def __init__(self, load: Load, clients: Clients) -> None:
        terms = MandateTerms(per_charge_minor=_LIMIT_MINOR, per_period_minor=_LIMIT_MINOR, period="month")
        self._id = load.check_out(clients, terms)
        self.name = f"the mandate {self._id}"
        for amount_minor in (_LIMIT_MINOR, _LIMIT_MINOR + 1):
            load.charge(clients, self._id, amount_minor)

    def withdraw(self, clients: Clients) -> None:
        clients.users[_CUSTOMER].revoke_mandate(self._id)

    def is_in_force(self, clients: Clients) -> bool:
        return clients.users[_MERCHANT].mandate(self._id).status != "revoked"


class _Request(Access):
    withdrawals = "request cancellations"

    def __init__(self, load: Load, clients: Clients) -> None:
        load.check_out(clients)  # Other requests are paid.
        request = clients.users[_MERCHANT].create_payment_request(f"{_MERCHANT}@{_BANKS[0]}", "1.00", _CURRENCY)
        self.name, self._id = f"the payment request {request.transaction_id}", request.request_id

    def withdraw(self, clients: Clients) -> None:
        clients.users[_MERCHANT].cancel_payment_request(self._id)

    def is_in_force(self, clients: Clients) -> bool:
        return clients.users[_MERCHANT].payment_request(self._id).status != "cancelled"


class _Password(Access):
    withdrawals = "password changes"

    def __init__(self, load: Load, clients: Clients) -> None:
        self._user, self._old, self._new = load.add_user(clients), load.password, load.password[::-1]
        self.name = f"the first password of {self._user}"

    def withdraw(self, clients: Clients) -> None:
        clients.guests[_Password].using(Session(self._user)).change_password(self._old, self._new)

    def is_in_force(self, clients: Clients) -> bool:
        # A user has one password. Trying the old one first would soon reach the limit on failed logins.
        try:
            clients.guests[_Password].login(self._user, self._new, renew=False)
        except Unauthenticated:
            clients.guests[_Password].login(self._user, self._old, renew=False)
            return True
        return False


class Login(Access):
    """A session. A recovery of the gateway ends all sessions."""

    withdrawals = "logouts"

    def __init__(self, load: Load, clients: Clients) -> None:
        guest = clients.guests[Login]
        guest.login(load.add_user(clients), load.password, renew=False)
        self.name, self._session = f"the session of {guest.session.user}", guest.session

    def withdraw(self, clients: Clients) -> None:
        clients.guests[Login].using(self._session).logout()

    def is_in_force(self, clients: Clients) -> bool:
        return clients.guests[Login].accepts(self._session)


class _EnabledUser(Access):
    withdrawals = "user disables"

    def __init__(self, load: Load, clients: Clients) -> None:
        self.name = load.add_user(clients)

    def withdraw(self, clients: Clients) -> None:
        request = admin_pb2.ChangeUserRequest(
            name=self.name, is_disabled=True, idempotency_key=f"disable {self.name}"
        )
        request.actor, request.reason = _ACTOR_AND_REASON
        clients.operator.call(request, deadlines.slow_call_s)

    def is_in_force(self, clients: Clients) -> bool:
        if not (users := clients.operator.call(admin_pb2.ListUsersRequest(prefix=self.name)).users):
            raise NotFound("there is no such user")
        return not users[0].is_disabled


ACCESS_KINDS: tuple[type[Access], ...] = _ApiKey, _Mandate, _Request, _Password, Login, _EnabledUser


class AccessStream:
    """The acknowledged grants and withdrawals of one kind. A withdrawal without an answer is in neither list."""

    def __init__(self, kind: type[Access], load: Load) -> None:
        self.kind = kind
        self.granted: list[Access] = []
        self.withdrawn: list[Access] = []
        self._load = load

    def advance(self, clients: Clients) -> bool:
        """Grant new access, and withdraw the previous grant unless it is the first. Return whether it did."""
        access = self.kind(self._load, clients)
        access.changed_at_us = time.time_ns() // 1000
        self.granted.append(access)
        if len(self.granted) < 3:
            return False
        self.withdraw(clients, 1)
        return True

    def forget_after(self, at_us: int) -> None:
        """Forget the access whose last change was acknowledged after this time, and may therefore be lost."""
        for accesses in (self.granted, self.withdrawn):
            accesses[:] = [access for access in accesses if access.changed_at_us <= at_us]

    def withdraw(self, clients: Clients, index: int) -> None:
        """Withdraw one of the grants that are in force."""
        access = self.granted.pop(index)
        access.withdraw(clients)
        access.changed_at_us = time.time_ns() // 1000
        self.withdrawn.append(access)
