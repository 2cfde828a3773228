"""The blocking client: one call to the gateway for each method."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from interbank.connection import PAY_TIMEOUT_S, Connection, Response
from interbank.errors import Unauthenticated, invalid_field
from interbank.failpoints import failpoint, has_failpoint_hook
from interbank.models import ActiveSession, Balances, Page, PaymentRequest, PaymentResult, PaymentView, SessionInfo
from interbank.tls import Tls
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc

_TIMEOUT_MAX_S = 1e9
"""gRPC treats an infinite deadline, or one in 300 years, as expired."""


class _Credentials(NamedTuple):
    """The logged-in user and the metadata with the session token. One object, so threads replace both at once."""

    user: str = ""
    metadata: tuple[tuple[str, str], ...] = ()


class Client(Connection):
    """A client of the gateway for one user at a time. All methods raise `interbank.errors.ClientError`."""

    def __init__(self, address: str, tls: Tls, interceptors: Sequence[Any] = ()) -> None:
        super().__init__(address, tls, interceptors)
        self._credentials = _Credentials()

    def _open(self) -> None:
        super()._open()
        self._stub = payment_pb2_grpc.PaymentServiceStub(self._channel)

    def log_in(self, user: str, password: str) -> SessionInfo:
        """Start a session. Its token never leaves this object.

        Raises `Overloaded` after too many wrong passwords with this certificate, for any user.
        """
        self._credentials = _Credentials()  # the previous user is logged out even if this call fails
        return self._log_in(pb.LoginRequest(user=user, password=password))

    def change_password(self, password: str, new_password: str) -> SessionInfo:
        """Change the password of the logged-in user, and end all of the user's other sessions.

        After `OutcomeUnknown` or `Unavailable`, either password may be valid: try both.
        """
        user = self._credentials.user
        if not user:
            raise Unauthenticated("nobody is logged in on this client")
        if not new_password:  # the gateway would treat the request as an ordinary login
            raise invalid_field("new_password", "must not be empty")
        return self._log_in(pb.LoginRequest(user=user, password=password, new_password=new_password))

    def log_out(self, *, everywhere: bool = False) -> None:
        """End this session, or with ``everywhere`` all sessions of the user."""
        metadata = self._credentials.metadata
        self._credentials = _Credentials()  # before the call, during which another thread may log in
        self._call(lambda: self._stub.Logout, pb.LogoutRequest(everywhere=everywhere), metadata=metadata)

    def sessions(self) -> tuple[ActiveSession, ...]:
        """Return the user's active sessions, newest first."""
        response = self._query(lambda: self._stub.ListSessions, pb.ListSessionsRequest())
        return tuple(map(ActiveSession.from_proto, response.sessions))

    def pay(
        self, request: PaymentRequest, timeout_s: float = PAY_TIMEOUT_S, *, as_user: str = ""
    ) -> PaymentResult:
        """Make a payment and wait for its outcome.

        After `OutcomeUnknown` or `Unavailable`, the payment may have happened: retry it with the same id. If
        ``as_user`` is given and is not the logged-in user, nothing is sent and `Unauthenticated` is raised.
        """
        user, metadata = self._credentials
        if as_user not in ("", user):
            raise Unauthenticated(f"{as_user} is not logged in on this client")
        message, timeout_s = request.to_proto(), min(timeout_s, _TIMEOUT_MAX_S)
        response = self._call(self._pay_method, message, at_most_once=True, timeout=timeout_s, metadata=metadata)
        return PaymentResult.from_proto(response)

    def payment(self, payment_id: str, user: str = "", payer: str = "") -> PaymentView:
        """Return one payment. An auditor names the ``user``.

        A payee names the ``payer``, because anyone can pay under the id of an order. It must also check that the
        payment `fulfills` the order: the payer may have paid only 0.01.
        """
        request = pb.GetPaymentRequest(payment_id=payment_id, user=user, payer=payer)
        return PaymentView.from_proto(self._query(lambda: self._stub.GetPayment, request).payment)

    def payments(self, page_size: int = 20, page_token: str = "", user: str = "") -> Page:
        """Return a page of payments, newest first. An auditor names the ``user``."""
        request = pb.ListPaymentsRequest(page_size=page_size, page_token=page_token, user=user)
        return Page.from_proto(self._query(lambda: self._stub.ListPayments, request))

    def balances(self, bank: str = "", user: str = "") -> Balances:
        """Return the balance at one bank, or at all banks. An auditor names the ``user``."""
        request = pb.GetBalanceRequest(bank=bank, user=user)
        return Balances.from_proto(self._query(lambda: self._stub.GetBalance, request))

    def _log_in(self, request: pb.LoginRequest) -> SessionInfo:
        response = self._call(lambda: self._stub.Login, request, at_most_once=bool(request.new_password))
        self._credentials = _Credentials(response.user, (("authorization", f"Bearer {response.token}"),))
        return SessionInfo.from_proto(response)

    def _query(self, get_method: Callable[[], Callable[..., Response]], request: Any) -> Response:
        return self._call(get_method, request, metadata=self._credentials.metadata)

    def _pay_method(self) -> Callable[..., pb.PayResponse]:
        # Futures are for crash tests only: they need a thread, and after Ctrl-C in one, later calls may hang.
        return self._pay_with_failpoint if has_failpoint_hook() else self._stub.Pay

    def _pay_with_failpoint(self, request: pb.PayRequest, **options: Any) -> pb.PayResponse:
        call = self._stub.Pay.future(request, **options)
        failpoint("client.pay.after-send")
        return call.result()
