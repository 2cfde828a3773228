"""Typed, blocking calls to the gateway, for one user."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from interbank.connection import Answer, Connection
from interbank.errors import InvalidRequest, Unauthenticated
from interbank.models import (
    ActiveSession,
    Balances,
    Page,
    PaymentRequest,
    PaymentResult,
    PaymentView,
    SessionInfo,
    read_balances,
    read_login,
    read_page,
    read_payment,
    read_result,
    read_session,
    write_payment,
)
from interbank.tls import Tls
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.common.failpoints import failpoint, failpoints_enabled

PAY_TIMEOUT_S = 10.0
_TIMEOUT_MAX_S = 1e9
"""gRPC takes a deadline in 300 years, or an infinite one, for one that has passed."""


class Login(NamedTuple):
    """Who is logged in on a client, and the metadata that proves it in calls; nobody at first."""

    user: str = ""
    metadata: tuple[tuple[str, str], ...] = ()


class Client(Connection):
    """A user's view of the gateway. All methods raise `interbank.errors.ClientError`."""

    def __init__(self, address: str, tls: Tls, interceptors: Sequence[Any] = ()) -> None:
        super().__init__(address, tls, interceptors)
        self._login = Login()

    def _open(self) -> None:
        super()._open()
        self._stub = payment_pb2_grpc.PaymentServiceStub(self._channel)

    def log_in(self, user: str, password: str) -> SessionInfo:
        """Log in; the token never leaves this object.

        Raises `Overloaded` after too many wrong passwords with this certificate, for any user.
        """
        self._login = Login()  # the previous user can pay no more, even if this login fails
        return self._log_in(pb.LoginRequest(user=user, password=password))

    def change_password(self, password: str, new_password: str) -> SessionInfo:
        """Replace the present password. All other logins of the user end.

        After `OutcomeUnknown` or `Unavailable` either password may be valid: try to log in with both.
        """
        if not self._login.user:
            raise Unauthenticated("nobody is logged in on this client")
        if not new_password:  # in the request, it would mean that the present one stays
            raise InvalidRequest("new_password: must not be empty", [("new_password", "must not be empty")])
        return self._log_in(pb.LoginRequest(user=self._login.user, password=password, new_password=new_password))

    def _log_in(self, request: pb.LoginRequest) -> SessionInfo:
        answer = self._call(lambda: self._stub.Login, request, acts_once=bool(request.new_password))
        self._login = Login(answer.user, (("authorization", f"Bearer {answer.token}"),))
        return read_session(answer)

    def log_out(self, *, everywhere: bool = False) -> None:
        """End the login, here and at the gateway, or all logins of the user."""
        login, self._login = self._login, Login()  # first, since another thread may log in somebody else
        self._call(lambda: self._stub.Logout, pb.LogoutRequest(everywhere=everywhere), metadata=login.metadata)

    def logins(self) -> tuple[ActiveSession, ...]:
        """Return the user's valid logins, newest first."""
        answer = self._ask(lambda: self._stub.ListSessions, pb.ListSessionsRequest())
        return tuple(map(read_login, answer.sessions))

    def pay(
        self, request: PaymentRequest, timeout_s: float = PAY_TIMEOUT_S, *, as_user: str = ""
    ) -> PaymentResult:
        """Pay, and wait for the outcome.

        After `OutcomeUnknown` or `Unavailable` the payment may or may not have happened: send the same
        request again, with the same id. If ``as_user`` is given and another user is logged in, nothing
        is sent and `Unauthenticated` is raised.
        """
        login = self._login  # read once, since another thread may log in somebody else
        if as_user not in ("", login.user):
            raise Unauthenticated(f"{as_user} is not logged in on this client")
        message, wait_s = write_payment(request), min(timeout_s, _TIMEOUT_MAX_S)
        answer = self._call(self._find_pay, message, acts_once=True, timeout=wait_s, metadata=login.metadata)
        return read_result(answer)

    def _find_pay(self) -> Callable[..., pb.PayResponse]:
        if not failpoints_enabled():
            return self._stub.Pay

        def pay(request: pb.PayRequest, **options: Any) -> pb.PayResponse:
            # Not the usual way: it takes a thread, and if Ctrl-C interrupts one call, all later ones may hang.
            asked = self._stub.Pay.future(request, **options)
            failpoint("client.pay.after-send")
            return asked.result()

        return pay

    def payment(self, payment_id: str, user: str = "", payer: str = "") -> PaymentView:
        """Return one payment; an auditor names the user.

        A payee names the ``payer``, since anyone can pay under the id of an order, and must check that the payment
        `fulfills` what was agreed: the payer may have paid only 0.01.
        """
        request = pb.GetPaymentRequest(payment_id=payment_id, user=user, payer=payer)
        return read_payment(self._ask(lambda: self._stub.GetPayment, request).payment)

    def payments(self, page_size: int = 20, page_token: str = "", user: str = "") -> Page:
        """Return a page of payments, newest first; an auditor names the user."""
        request = pb.ListPaymentsRequest(page_size=page_size, page_token=page_token, user=user)
        return read_page(self._ask(lambda: self._stub.ListPayments, request))

    def balances(self, bank: str = "", user: str = "") -> Balances:
        """Return the accounts, at one bank or all; an auditor names the user."""
        return read_balances(self._ask(lambda: self._stub.GetBalance, pb.GetBalanceRequest(bank=bank, user=user)))

    def _ask(self, find: Callable[[], Callable[..., Answer]], request: Any) -> Answer:
        return self._call(find, request, metadata=self._login.metadata)
