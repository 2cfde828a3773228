"""The workers that order every kind of transaction, and the model that the responses to them must satisfy.

    ==============  ==============================================================================
    BuyerWorker     pays the shop and authorizes it, sometimes above the limit or for one second
    ShopWorker      refunds, captures and voids; several of them race for each original
    OperatorWorker  funds, freezes and closes accounts, voids, and closes and settles windows
    ==============  ==============================================================================

No other worker uses the accounts in `OPENING_MINOR`, so their balances can be computed from the responses.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from random import Random
from typing import Any
from uuid import UUID

from interbank import Balance, Client, PaymentResult, PaymentView, Unavailable, new_payment_id
from interbank.deadlines import deadlines
from interbank.names import transaction_id_from_key
from interbank.v1 import account_pb2, settlement_pb2
from interbank.v1.payment_pb2 import TransactionKind
from nodes.core.models import BY_OPERATOR, Decision, Kind
from orchestrator.admin.client import AdminClient, connect_gateway
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.workload import COMMITTED, CURRENCY, History, Transaction, Worker

BUYER, SHOP, LEAVER = "buyer", "shop", "leaver"
OPENING_MINOR = {BUYER: 1_000_000_000, SHOP: 1_000_000_000, LEAVER: 0}
LIMIT_MINOR = 900
"""The buyer's limit for one payment."""
BALANCES = {user: f"{minor / 100:.2f}" for user, minor in OPENING_MINOR.items()}
LIMITS = {BUYER: {"per_payment": f"{LIMIT_MINOR / 100:.2f}"}}
"""The opening balances and the limits, in the format that `ClusterSpec` requires."""

_SHOP_WORKERS = 3
_PAUSE_S = 0.05
_REPEAT_PROBABILITY = 0.1
_ENDINGS = "capture", "void"
_IS_IN_WINDOW = {
    **dict.fromkeys((Kind.PAYMENT, Kind.CAPTURE, Kind.REFUND, Kind.CHARGE), True),
    **dict.fromkeys((Kind.AUTHORIZATION, Kind.VOID, Kind.EXPIRY, Kind.SETTLEMENT), False),
    **dict.fromkeys((Kind.OPEN, Kind.DEPOSIT, Kind.WITHDRAWAL, Kind.FREEZE, Kind.UNFREEZE, Kind.CLOSE), False),
    **dict.fromkeys((Kind.REQUEST, Kind.CANCELLATION, Kind.REQUEST_EXPIRY), False),
    **dict.fromkeys((Kind.MANDATE, Kind.REVOCATION, Kind.TERMINATION), False),
}
"""It does not derive from `nodes.core.kinds`, so that the harness detects a mistake in that table."""
_STATUSES = {"freeze": "frozen", "unfreeze": "active", "close": "closed"}
_ALWAYS_JUSTIFIED = {"bank_unavailable", "aborted_by_bank", "account_frozen", "payee_cannot_receive"}
"""Faults and freezes come at any time."""


# -- the workers ----------------------------------------------------------------------


class _KindWorker(Worker):
    def __init__(self, name: str, user: str, cluster: ClusterHandle, history: History, seed: int) -> None:
        # After an attempt without a response, an ended session raises `OutcomeUnknown`, which `call` passes on.
        super().__init__(name, user, partial(cluster.connect, renew=True), history)
        self._config = cluster.config
        self._random = Random(f"{seed}/{name}")

    def _account(self, user: str) -> str:
        return f"{user}@{self._random.choice(list(self._config.banks))}"

    def _order(self, order: Transaction, send: Callable[[], PaymentResult | PaymentView]) -> None:
        """Send a request until it has an outcome, and record that. Sometimes do so twice."""
        for _ in range(1 + (self._random.random() < _REPEAT_PROBABILITY)):
            result = self.retry(send)
            amount_minor = order.amount_minor or result.amount_minor
            told = replace(order, amount_minor=amount_minor, outcome=result.outcome, reason=result.reason)
            self.history.transactions.append(told)

    def _order_as_user(self, order: Transaction, method: Callable[..., Any], *args: str, **options: Any) -> None:
        request = partial(self.call, lambda c: method(c, *args, idempotency_key=order.payment_id, **options))
        self._order(order, request)


class BuyerWorker(_KindWorker):
    """Pays the shop, and authorizes it to capture."""

    def step(self) -> None:
        """Make one payment and one authorization."""
        expires = self._random.choice([True, False])
        duration = timedelta(seconds=1) if expires else None
        authorize = partial(Client.authorize, duration=duration)
        for kind, method in (("payment", Client.pay), ("authorization", authorize)):
            accounts, amount_minor = (self._account(BUYER), self._account(SHOP)), self._random.randint(2, 950)
            order = Transaction(kind, new_payment_id(), BUYER, *accounts, amount_minor, expires=expires)
            self._order_as_user(order, method, *accounts, amount_minor=amount_minor, currency=CURRENCY)
            self._closed.wait(_PAUSE_S)


class ShopWorker(_KindWorker):
    """Refunds, captures or voids each payment, capture and authorization as soon as it has committed."""

    _seen = 0

    def step(self) -> None:
        """Follow up the next transaction of the history, or wait for one."""
        if self._seen == len(self.history.transactions):
            self._closed.wait(_PAUSE_S / 5)
            return
        original, random = self.history.transactions[self._seen], self._random
        self._seen += 1
        if original.outcome != COMMITTED or original.kind not in ("payment", "capture", "authorization"):
            return
        part_minor = random.choice([0, *(random.randint(1, original.amount_minor + 1) for _ in range(2))])
        if original.kind != "authorization":
            order = original.follow_on("refund", SHOP, part_minor)
        elif kind := random.choice([*_ENDINGS, "", "", ""]):  # Some stay open, or expire.
            order = original.follow_on(kind, SHOP, part_minor if kind == "capture" else 0)
        else:
            return
        amount = {"amount_minor": order.amount_minor} if order.amount_minor else {}
        original_id = transaction_id_from_key(original.payment_id, original.initiator)
        self._order_as_user(order, getattr(Client, order.kind), original_id, **amount)

    def drain(self) -> None:
        """Follow up the rest of the history."""
        while self._seen < len(self.history.transactions):
            self.step()


class OperatorWorker(_KindWorker):
    """Performs the operations that are reserved for the operator, one request at a time."""

    def step(self) -> None:
        """Change one account in every way, void the newest authorization, and close and settle a window."""
        user, amount_minor = self._random.choice(list(OPENING_MINOR)), self._random.randint(1, 500)
        account, closing = self._account(user), ["close"] * (user == LEAVER)
        with connect_gateway(self._config) as gateway:
            for kind in ("deposit", "freeze", "withdrawal", "unfreeze", *closing, "withdrawal", *closing):
                self._change(gateway, kind, account, 0 if kind in _STATUSES else amount_minor)
            for each in self.history.transactions[-10:]:
                if (each.kind, each.outcome) == ("authorization", COMMITTED):
                    order = each.follow_on("void", BY_OPERATOR, 0)
                    void = account_pb2.VoidAuthorizationRequest(original_id=each.payment_id)
                    self._order_as_operator(order, gateway, void)
            number = len(self.history.windows) + 1
            close = settlement_pb2.CloseWindowRequest(number=number, actor=self.name)
            self.history.windows.append(self.retry(lambda: gateway.call(close)).window)
            self.retry(partial(self._settle_window, gateway, number))
        self._closed.wait(10 * _PAUSE_S)

    def _change(self, gateway: AdminClient, kind: str, account: str, amount_minor: int) -> None:
        bank = account[account.index("@") :]
        accounts = (bank, account) if kind == "deposit" else (account, bank)
        request = account_pb2.ChangeAccountRequest(
            kind=TransactionKind.Value(f"TRANSACTION_KIND_{kind.upper()}"),
            account=account,
            amount_minor=amount_minor,
            currency=CURRENCY,
        )
        order = Transaction(kind, new_payment_id(), BY_OPERATOR, *accounts, amount_minor)
        self._order_as_operator(order, gateway, request)

    def _order_as_operator(self, order: Transaction, gateway: AdminClient, request: Any) -> None:
        request.payment_id, request.actor, request.memo = order.payment_id, self.name, "chaos"
        self._order(order, lambda: PaymentView.from_proto(gateway.call(request).payment))

    def _settle_window(self, gateway: AdminClient, number: int) -> None:
        request = settlement_pb2.SettleWindowRequest(number=number, reference="chaos", actor=self.name)
        if remaining := gateway.call(request, deadlines.slow_call_s).remaining:
            raise Unavailable(remaining[0].error)


def make_kind_workers(cluster: ClusterHandle, history: History, seed: int) -> list[Worker]:
    """Return the workers for a new cluster that has `BALANCES` and `LIMITS`."""
    return [
        BuyerWorker(BUYER, BUYER, cluster, history, seed),
        *(ShopWorker(f"{SHOP}-{number}", SHOP, cluster, history, seed) for number in range(_SHOP_WORKERS)),
        OperatorWorker("operator", BY_OPERATOR, cluster, history, seed),
    ]


# -- the model ------------------------------------------------------------------------


class Model:
    """The state that follows from the responses, once all have arrived. Each check yields its violations."""

    def __init__(self, told: Iterable[Transaction]) -> None:
        self.transactions = {each.payment_id: each for each in told}
        self._committed = [each for each in self.transactions.values() if each.outcome == COMMITTED]
        self._follow_ons = defaultdict[str, list[Transaction]](list)
        for each in self._committed:
            self._follow_ons[each.original_id].append(each)

    def paid_in_minor(self) -> int:
        """Return the deposits less the withdrawals."""
        signs = {"deposit": 1, "withdrawal": -1}
        return sum(signs.get(each.kind, 0) * each.amount_minor for each in self._committed)

    def check_rules(self) -> Iterator[str]:
        """Check that the committed transactions obey the rules for refunds, authorizations, limits and freezes."""
        statuses: dict[str, str] = {}
        for each in self._committed:
            follow_ons = self._follow_ons[each.payment_id]
            if (followed_minor := self._followed_minor(each)) > each.amount_minor:
                yield f"{each} has follow-ons of {followed_minor}"
            if each.kind == "authorization" and len(follow_ons) > 1:
                yield f"{each} ended {len(follow_ons)} times"
            if each.initiator == BUYER and each.amount_minor > LIMIT_MINOR:
                yield f"{each} exceeds the limit"
            # Only the operator's requests have a known order.
            if each.initiator == BY_OPERATOR and each.kind != "void":
                account = each.payee_account if each.kind == "deposit" else each.payer_account
                status = statuses.get(account, "active")
                if status == "closed" or (status == "frozen" and each.kind not in ("freeze", "unfreeze")):
                    yield f"{each} although {account} was {status}"
                statuses[account] = _STATUSES.get(each.kind, status)

    def check_declines(self) -> Iterator[str]:
        """Check that the reason of each decline is true."""
        for each in self.transactions.values():
            original = self.transactions.get(each.original_id, each)
            endings = [ending.kind for ending in self._follow_ons[original.payment_id]]
            left_minor = original.amount_minor - self._followed_minor(original)
            is_true = {
                "exceeds_refundable": max(1, each.amount_minor) > left_minor,
                "exceeds_authorized": each.amount_minor > original.amount_minor,
                "already_captured": endings == ["capture"],
                "already_voided": endings == ["void"],
                "authorization_expired": original.expires,
                "user_limit_exceeded": each.amount_minor > LIMIT_MINOR,
            }.get(each.reason, each.payer_account.startswith(f"{LEAVER}@"))
            if each.outcome != COMMITTED and each.reason not in _ALWAYS_JUSTIFIED and not is_true:
                yield str(each)

    def check_balances(self, balances: Iterable[Balance]) -> Iterator[str]:
        """Compare the accounts with the model, in which every short authorization has expired."""
        moved, reserved, statuses = Counter[str](), Counter[str](), dict[str, str]()
        for each in self._committed:
            if each.kind in _STATUSES:
                statuses[each.payer_account] = _STATUSES[each.kind]
            elif each.kind not in ("authorization", "void"):
                moved[each.payer_account] -= each.amount_minor
                moved[each.payee_account] += each.amount_minor
            elif each.kind == "authorization" and not (each.expires or self._follow_ons[each.payment_id]):
                reserved[each.payer_account] += each.amount_minor
        for balance in balances:
            account, found = balance.account, (balance.posted_minor, balance.reserved_minor, balance.status)
            posted_minor = OPENING_MINOR[account.partition("@")[0]] + moved[account]
            expected = posted_minor, reserved[account], statuses.get(account, "active")
            if found != expected or (balance.status == "closed" and balance.posted_minor):
                yield f"{account} has posted, reserved and status {found}; the responses give {expected}"

    def _followed_minor(self, original: Transaction) -> int:
        return sum(each.amount_minor for each in self._follow_ons[original.payment_id])


def check_responses(told: Iterable[Transaction], decisions: Iterable[Decision]) -> Iterator[str]:
    """Yield each response that differs from the gateway's decision, and each authorization that ended twice."""
    unmatched, ended = defaultdict[tuple[bytes, str], list[Transaction]](list), set[object]()
    for each in told:
        unmatched[UUID(each.payment_id).bytes, each.initiator].append(each)
    for decision in decisions:
        transaction, outcome = decision.transaction, decision.outcome.name.lower()
        accounts = f"{transaction.payer}@{transaction.payer_bank}", f"{transaction.payee}@{transaction.payee_bank}"
        recorded = transaction.kind.name.lower(), *accounts, transaction.amount_minor, outcome
        for each in unmatched.pop(transaction.key, ()):
            if recorded != (each.kind, each.payer_account, each.payee_account, each.amount_minor, each.outcome):
                yield f"{each}, but the gateway recorded {recorded}"
        # No client is told of an expiry.
        if decision.is_committed and transaction.kind in (Kind.CAPTURE, Kind.VOID, Kind.EXPIRY):
            if transaction.reference in ended:
                yield f"decision {decision.sequence} ends an authorization that had ended"
            ended.add(transaction.reference)
    yield from (f"{each}, but the gateway recorded no decision" for left in unmatched.values() for each in left)


def check_windows(windows: Sequence[settlement_pb2.Window], decisions: Iterable[Decision]) -> Iterator[str]:
    """Compare the reports of settled windows with the decisions in them, and their debts with the settlements."""
    flows = [Counter[tuple[str, str]]() for _ in windows]
    settled, index = defaultdict[int, list[tuple[str, str, int]]](list), 0
    for decision in (each for each in decisions if each.is_committed):
        transaction = decision.transaction
        while index < len(windows) and windows[index].until_sequence < decision.sequence:
            index += 1
        if transaction.kind is Kind.SETTLEMENT and transaction.reference:
            debt = transaction.payee_bank, transaction.payer_bank, transaction.amount_minor
            settled[int.from_bytes(transaction.original_id[:8])].append(debt)
        elif _IS_IN_WINDOW[transaction.kind] and index < len(windows):
            flows[index][transaction.payer_bank, transaction.payee_bank] += transaction.amount_minor
    for window, gross in zip(windows, flows, strict=True):
        debts = sorted((a, b, minor - gross[b, a]) for (a, b), minor in gross.items() if minor > gross[b, a])
        reported = sorted((each.debtor, each.creditor, int(each.amount_minor)) for each in window.debts)
        total_minor = sum(int(each.out_minor) + int(each.within_minor) for each in window.banks)
        if (total_minor, reported) != (gross.total(), debts):
            yield (
                f"window {window.number} reports {total_minor, reported}, but its decisions add up to"
                f" {gross.total(), debts}"
            )
        if sorted(settled[window.number]) != debts:
            yield f"window {window.number} has the debts {debts}, but settled {settled[window.number]}"
