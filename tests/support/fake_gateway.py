"""A fake client for the shell's tests. It keeps balances in memory, and its gateway can be unavailable."""

import threading
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from interbank import (
    ActiveSession,
    Balance,
    Balances,
    GroupResult,
    InvalidArgument,
    NotFound,
    Page,
    Payee,
    PaymentResult,
    PaymentView,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from interbank.api_key_format import api_key_id, user_of_api_key
from interbank.models import SessionInfo
from interbank.names import split_transaction_id, transaction_id_from_key

OPENING = {"alice@HDFC": 500_000, "alice@ICICI": 1_000_000, "bob@HDFC": 300_000}


class FakeGateway:
    """Stands in for `interbank.Client`. ``sent`` has the id of every send, in order."""

    def __init__(self):
        self.balances_minor = dict(OPENING)
        self.views = {}
        self.groups = {}
        self.sent = []
        self.passwords = {}
        self.ended = []
        self.login_count = 0
        self.is_down = False
        self.hold = threading.Event()
        self.hold.set()
        self.api_keys = set()
        self.api_key_id = ""
        self._api_key = None
        self._user = ""

    def use_api_key(self, api_key):
        self._api_key, self.api_key_id = api_key, api_key_id(api_key) if api_key else ""
        self._user = user_of_api_key(api_key) if api_key else ""

    def daily_limit_left_minor(self):
        self._require_session()
        return 10**9

    def login(self, user, password, *, renew=True):
        if self._api_key:
            self.use_api_key(None)
        self._require_up()
        if password != self.passwords.get(user, f"{user}123"):
            raise Unauthenticated("user or password is wrong")
        self._user = user
        self.login_count += 1
        return SessionInfo(user, "customer", datetime.now(UTC) + timedelta(hours=1))

    def change_password(self, password, new_password):
        session = self.login(self._user, password)
        self.passwords[self._user] = new_password
        return session

    def look_up_payee(self, account):
        self._require_session()
        return Payee(account, "person", "Bob K.")

    def mandates(self):
        return []

    def sessions(self):
        self._require_session()
        now = datetime.now(UTC)
        return (ActiveSession(now, now + timedelta(hours=1), "client/shell", is_current=True),)

    def logout(self, *, everywhere=False):
        self._require_session()
        self.ended.append("all" if everywhere else "one")
        self._user = ""

    def expire(self):
        self._user = ""

    def send(self, request, *, as_user=""):
        self._require_session()
        if as_user not in ("", self._user):
            raise Unauthenticated(f"{as_user} is not logged in")
        if not request.payer_account.startswith(f"{self._user}@"):
            raise PermissionDenied(f"{self._user} may not pay from {request.payer_account}")
        self.sent.append(request.payment_id)
        self.hold.wait(10)
        if request.payment_id not in self.views:
            self._decide(request)
        view = self.views[request.payment_id]
        return PaymentResult(view.payment_id, view.outcome, view.reason, replayed=False)

    def send_group(self, order, *, as_user=""):
        self._require_session()
        self.sent.append(order.payment_id)
        if order.group_id not in self.groups:
            self.groups[order.group_id] = self.groups[order.idempotency_key] = self._decide_group(order)
        return self.groups[order.group_id]

    def get_payment_group(self, name, user=""):
        self._require_session()
        if name not in self.groups:
            raise NotFound(f"{self._user} has sent no such payment group")
        return self.groups[name]

    def payment(self, name, user="", payer=""):
        self._require_session()
        if name in self.groups and self.groups[name].idempotency_key == name:
            raise InvalidArgument("this is the key of a payment group")
        payment_id, _ = split_transaction_id(name)
        if payment_id not in self.views:
            raise NotFound(f"{self._user} has no payment {payment_id}")
        return self.views[payment_id]

    def history_page(self, page_size=20, page_token="", user=""):
        self._require_session()
        newest_first = list(self.views.values())[::-1]
        begin = len(self.views) - int(page_token) if page_token else 0
        left = len(newest_first) - begin - page_size
        return Page(tuple(newest_first[begin : begin + page_size]), str(left) if left > 0 else "")

    def balances(self, bank="", user=""):
        self._require_session()
        return Balances(
            tuple(
                Balance(account, minor, 0, minor, "INR")
                for account, minor in self.balances_minor.items()
                if account.startswith(f"{user or self._user}@{bank}")
            ),
            (),
        )

    def _decide(self, request):
        is_covered = self.balances_minor[request.payer_account] >= request.amount_minor
        if is_covered:
            self.balances_minor[request.payer_account] -= request.amount_minor
            self.balances_minor[request.payee_account] += request.amount_minor
        self.views[request.payment_id] = PaymentView(
            payment_id=request.payment_id,
            payer_account=request.payer_account,
            payee_account=request.payee_account,
            amount_minor=request.amount_minor,
            currency=request.currency,
            memo=request.memo,
            outcome="committed" if is_covered else "declined",
            reason="" if is_covered else "insufficient_funds",
            direction="outgoing",
            created_at=datetime.now(UTC),
            decided_at=datetime.now(UTC),
            transaction_id=transaction_id_from_key(request.payment_id, self._user),
        )

    def _decide_group(self, order):
        before = dict(self.balances_minor)
        for leg in order.legs:
            self._decide(leg)
        legs = [self.views[leg.payment_id] for leg in order.legs]
        failed = next((index for index, leg in enumerate(legs) if leg.reason), None)
        outcome, reason = ("committed", "") if failed is None else ("declined", "insufficient_funds")
        if reason:
            self.balances_minor = before
        names = {"group_id": order.group_id, "group_key": order.to_proto().idempotency_key}
        legs = [replace(leg, outcome=outcome, leg_index=index, **names) for index, leg in enumerate(legs)]
        self.views |= {leg.payment_id: leg for leg in legs}
        return GroupResult(
            *names.values(), outcome, reason, failed, tuple(legs), order.amount_minor, order.currency
        )

    def _require_up(self):
        if self.is_down:
            raise Unavailable("the gateway is unavailable")

    def _require_session(self):
        self._require_up()
        if not self._user:
            raise Unauthenticated("the session has expired")
        if self._api_key and self._api_key not in self.api_keys:
            raise Unauthenticated("the API key was revoked")
