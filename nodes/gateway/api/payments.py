"""What clients call: logins, payments, history, balances.

Authentication and roles are settled before a method here runs (the access rules in
payment.proto). What remains is ownership: customers act only on their own accounts and
payments, and anything of another user's looks as if it did not exist.
"""

import time
from collections.abc import AsyncIterator
from contextlib import suppress

import grpc

from interbank.names import is_bank_name, is_user_name
from interbank.v1 import access_pb2, payment_pb2_grpc
from interbank.v1 import payment_pb2 as pb
from nodes.common.failpoints import failpoint
from nodes.core.coordinator import BankUnknown, Decided, RecordConflict
from nodes.core.models import Decision
from nodes.core.validation import ValidationError, format_payment_id, parse_payment_id
from nodes.gateway.api.errors import RETRY_AFTER_S, explain, note_authority, read_own_payment
from nodes.gateway.api.payment_stream import PaymentStreams
from nodes.gateway.asking import ask_all
from nodes.gateway.audit_log import PaymentAudit
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.codec import read_payment_id, write_decision, write_open_payment, write_time
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import Context, Principal, current_caller, peer_host
from nodes.rpc.errors import RpcError, invalid_fields
from nodes.storage.sqlite.gateway import GatewayStore

_PAGE_SIZE = 20
_PAGE_SIZE_MAX = 500
_NEWEST = 2**63 - 1


class PaymentService(payment_pb2_grpc.PaymentServiceServicer):
    """The gateway's interface for clients."""

    def __init__(
        self, logins: SessionManager, loop: PaymentEngine, store: GatewayStore, audit: PaymentAudit
    ) -> None:
        self._logins = logins
        self._loop = loop
        self._store = store
        self._audit = audit
        self.streams = PaymentStreams(
            loop, audit, lambda caller: logins.authenticate(caller.token, caller.thumbprint)
        )

    # -- logins -----------------------------------------------------------------

    async def Login(self, request: pb.LoginRequest, context: Context) -> pb.LoginResponse:
        """Exchange name and password for a token; set a new password if the request has one."""
        caller = current_caller()
        logged_in = await self._logins.log_in(request.user, request.password, caller, request.new_password)
        did, host = "change-password" if request.new_password else "login", peer_host(context)
        self._audit.note(caller, did, user=logged_in.user, login=logged_in.token_id, host=host)
        failpoint("gateway.login.before-response")
        return pb.LoginResponse(
            token=logged_in.token,
            expires_at=write_time(int(logged_in.expires_at * 1_000_000)),
            user=logged_in.user,
            role=logged_in.role,  # type: ignore[arg-type]
        )

    async def Logout(self, request: pb.LogoutRequest, context: Context) -> pb.LogoutResponse:
        """End the login of this call, or all logins of its user."""
        self._logins.log_out(_login(), everywhere=request.everywhere)
        self._audit.note(current_caller(), "logout-everywhere" if request.everywhere else "logout")
        failpoint("gateway.logout.before-response")
        return pb.LogoutResponse()

    async def ListSessions(self, request: pb.ListSessionsRequest, context: Context) -> pb.ListSessionsResponse:
        """List the user's valid logins."""
        own = _login()
        held = self._logins.list_sessions(own.user)
        logins = [
            pb.Session(
                created_at=write_time(int(login.created_at * 1_000_000)),
                expires_at=write_time(int(login.expires_at * 1_000_000)),
                certificate=login.certificate,
                is_current=login.token_id == own.token_id,
            )
            for login in held
        ]
        return pb.ListSessionsResponse(sessions=logins)

    # -- payments ---------------------------------------------------------------

    async def Pay(self, request: pb.PayRequest, context: Context) -> pb.PayResponse:
        """Carry out one payment, and answer when its outcome is durable."""
        payment = read_own_payment(request, _login().user)
        if isinstance(payment, RpcError):
            raise payment
        self._audit.pay(current_caller(), [payment])
        failpoint("gateway.pay.admitted")
        answer = await self._loop.pay(payment, note_authority(current_caller(), payment, time.time_ns() // 1000))
        failpoint("gateway.pay.before-response")
        if not isinstance(answer, Decided):
            raise explain(answer)
        decision = answer.decision
        return pb.PayResponse(
            payment_id=request.payment_id,
            outcome=decision.outcome.value,  # type: ignore[arg-type]
            reason=decision.reason.value,  # type: ignore[arg-type]
            replayed=answer.replayed,
            decided_at=write_time(decision.decided_at_us),
        )

    def PayMany(
        self, request_iterator: AsyncIterator[pb.PayManyRequest], context: Context
    ) -> AsyncIterator[pb.PayManyResponse]:
        """Carry out many payments per message; results are batched and sent as they come."""
        return self.streams.carry(request_iterator)

    async def GetPayment(self, request: pb.GetPaymentRequest, context: Context) -> pb.GetPaymentResponse:
        """Return one payment that concerns the user.

        NOT_FOUND takes all earlier requests into account, and is not said while records may be missing, since a
        client may conclude that its payment never happened.
        """
        user = self._find_subject(request.user)
        payment_id = read_payment_id(request.payment_id)
        shown = self._find_payment(payment_id, user, request.payer)
        if shown is None:
            await self._loop.catch_up()
            shown = self._find_payment(payment_id, user, request.payer)
        if shown is None:
            if bank := self._loop.coordinator.contradicted.get((payment_id, user)):
                raise explain(RecordConflict(bank))
            if self._loop.coordinator.may_lack_records:
                said = "the gateway's records may be incomplete: it has yet to compare them with every bank's"
                raise RpcError(grpc.StatusCode.UNAVAILABLE, said, retry_after_s=RETRY_AFTER_S)
            raise RpcError(grpc.StatusCode.NOT_FOUND, f"{user} has no payment {request.payment_id}")
        return pb.GetPaymentResponse(payment=shown)

    def _find_subject(self, asked: str) -> str:
        """Return the user whose payments or balances are requested: the caller, or the one that an auditor names.

        Looking at another user is written to the audit log.
        """
        login = _login()
        if login.role == access_pb2.ROLE_AUDITOR:
            if not is_user_name(asked):
                raise invalid_fields(("user", "an auditor must name the user whose accounts to show"))
        elif asked not in ("", login.user):
            said = f"{login.user} may not look at anyone else's accounts"
            raise RpcError(grpc.StatusCode.PERMISSION_DENIED, said)
        user = asked or login.user
        if user != login.user:
            self._audit.note(current_caller(), "look", about_user=user)
        return user

    def _find_payment(self, payment_id: bytes, user: str, payer: str) -> pb.Payment | None:
        in_flight = self._loop.coordinator.in_flight.get((payment_id, user))
        if in_flight is not None and payer in ("", user):
            return write_open_payment(in_flight.payment, user, in_flight.created_at_us)
        decisions = self._store.decisions_of(payment_id)
        # The user's own first: a payer may have used the same id.
        for decision in sorted(decisions, key=lambda decision: decision.payment.payer != user):
            if _concerns(decision, user) and payer in ("", decision.payment.payer):
                return write_decision(decision, user)
        return None

    async def ListPayments(self, request: pb.ListPaymentsRequest, context: Context) -> pb.ListPaymentsResponse:
        """Return a page of the user's payments, newest first."""
        user = self._find_subject(request.user)
        size = min(request.page_size, _PAGE_SIZE_MAX) if request.page_size > 0 else _PAGE_SIZE
        before = self._find_place(request.page_token, user) if request.page_token else _NEWEST
        decisions = self._store.history(user, before, size + 1)
        page = pb.ListPaymentsResponse(payments=[write_decision(decision, user) for decision in decisions[:size]])
        if len(decisions) > size:
            page.next_page_token = _write_page_token(decisions[size - 1])
        return page

    def _find_place(self, page_token: str, user: str) -> int:
        """Return the sequence of the payment that the previous page ended with; it must concern the user."""
        payer, _, payment_id = page_token.partition("/")
        with suppress(ValidationError):
            for decision in self._store.decisions_of(parse_payment_id(payment_id)):
                if decision.payment.payer == payer and _concerns(decision, user):
                    return decision.sequence
        raise invalid_fields(("page_token", "must be empty or an unchanged next_page_token"))

    # -- balances ---------------------------------------------------------------

    async def GetBalance(self, request: pb.GetBalanceRequest, context: Context) -> pb.GetBalanceResponse:
        """Ask one bank, or all, for the user's account."""
        user = self._find_subject(request.user)
        links = [self._find_link(user, request.bank)] if request.bank else self._loop.sorted_connections()
        answers, away = await ask_all(links, lambda link: link.balances(user))
        awaited = () if request.bank else self._loop.unregistered_banks()
        balances = [balance for answer in answers.values() for balance in answer.balances]
        response = pb.GetBalanceResponse(balances=balances, unavailable_banks=sorted([*away, *awaited]))
        if request.bank and not response.balances:
            raise _explain_no_balance(user, request.bank, is_away=bool(response.unavailable_banks))
        return response

    def _find_link(self, user: str, bank: str) -> BankConnection:
        if bank in self._loop.unregistered_banks():
            raise _explain_no_balance(user, bank, is_away=True)
        if not is_bank_name(bank) or bank not in self._loop.connections:
            raise explain(BankUnknown(bank, "bank"))
        return self._loop.connections[bank]


def _explain_no_balance(user: str, bank: str, *, is_away: bool) -> RpcError:
    if is_away:
        return RpcError(grpc.StatusCode.UNAVAILABLE, f"{bank} is away; try again", retry_after_s=RETRY_AFTER_S)
    return RpcError(grpc.StatusCode.NOT_FOUND, f"{user} has no account at {bank}")


def _login() -> Principal:
    login = current_caller().principal
    assert login is not None, "the access rule of this RPC asks for a login"
    return login


def _concerns(decision: Decision, user: str) -> bool:
    """Tell whether a user may see a payment: one of their own, or one that they received."""
    payment = decision.payment
    return user == payment.payer or (user == payment.payee and decision.is_committed)


def _write_page_token(last: Decision) -> str:
    """Name the last payment of a page; its sequence would reveal how many payments others make."""
    return f"{last.payment.payer}/{format_payment_id(last.payment.payment_id)}"
