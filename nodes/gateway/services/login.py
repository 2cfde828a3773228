"""The RPCs that start, list and revoke sessions. The rules are implemented in `nodes.gateway.auth.sessions`."""

from interbank.v1 import access_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.common.failpoints import failpoint
from nodes.gateway.auth.session_scope import parse_session_scope
from nodes.gateway.auth.sessions import LoginResult, SessionManager
from nodes.gateway.codecs.checkout import parse_link
from nodes.gateway.codecs.payments import (
    timestamp_to_proto,
)
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.rpc.context import Context, current_caller, current_principal, peer_host
from nodes.rpc.errors import (
    NotFound,
    PermissionDenied,
)


class LoginMethods:
    """The session RPCs of `nodes.gateway.services.payments.PaymentService`, which sets the attributes."""

    _sessions: SessionManager
    _engine: PaymentEngine
    _audit: PaymentAuditLog

    async def Login(self, request: pb.LoginRequest, context: Context) -> pb.LoginResponse:
        """Start a session, and change the password if the request contains a new one."""
        caller, host = current_caller(), peer_host(context)
        link = parse_link(request.payment_link) if request.payment_link else None
        result = await self._sessions.log_in(
            request.user,
            request.password,
            caller,
            request.new_password,
            host=host,
            scope=parse_session_scope(request.scope),
        )
        if link:
            self._sessions.note_purpose(result, link)
        action = "change-password" if request.new_password else "login"
        self._audit.record(caller, action, user=result.user, session=result.token_id)
        failpoint("gateway.login.before-response")
        return login_to_proto(result)

    async def Logout(self, request: pb.LogoutRequest, context: Context) -> pb.LogoutResponse:
        """Revoke the calling session, another session of the same user, or all of the user's sessions."""
        principal, ended = current_principal(), {}
        if principal.is_for_approval and (request.everywhere or request.session_id):
            raise PermissionDenied("a session for the approval page can log out only itself, not other sessions")
        if request.session_id:
            if all(each.token_id != request.session_id for each in self._sessions.list_sessions(principal.user)):
                await self._engine.confirm_lease()  # and with it, that an earlier logout is durable
                raise NotFound(f"{principal.user} has no such session; it may have ended already")
            principal, ended = principal._replace(token_id=request.session_id), {"ended": request.session_id}
        # Recorded first, because the sessions end even if the call is cancelled during the commit.
        self._audit.record(current_caller(), "logout-everywhere" if request.everywhere else "logout", **ended)
        await self._sessions.log_out(principal, everywhere=request.everywhere)
        failpoint("gateway.logout.before-response")
        return pb.LogoutResponse()

    async def ListSessions(self, request: pb.ListSessionsRequest, context: Context) -> pb.ListSessionsResponse:
        """List the user's active sessions. A call with an approval token lists only its own session."""
        await self._engine.confirm_lease()
        principal = current_principal()
        return pb.ListSessionsResponse(
            sessions=[
                pb.Session(
                    created_at=timestamp_to_proto(int(session.created_at * 1_000_000)),
                    expires_at=timestamp_to_proto(int(session.expires_at * 1_000_000)),
                    certificate=session.certificate,
                    is_current=session.token_id == principal.token_id,
                    id=session.token_id,
                )
                for session in self._sessions.list_sessions(principal.user)
                if session.token_id == principal.token_id or not principal.is_for_approval
            ],
            user=principal.user,
            role=access_pb2.Role.ValueType(principal.role),
            provider=self._sessions.provider_of(principal.user),
            merchant_name=self._sessions.merchant_name_of(principal.user),
            has_passkey=principal.needs_passkey,
            must_add_passkey=principal.must_add_passkey,
        )


def login_to_proto(result: LoginResult) -> pb.LoginResponse:
    """Return the `LoginResponse` for a new session."""
    return pb.LoginResponse(
        token=result.token,
        approval_token=result.approval_token,
        expires_at=timestamp_to_proto(int(result.expires_at * 1_000_000)),
        user=result.user,
        role=access_pb2.Role.ValueType(result.role),
        must_add_passkey=result.must_add_passkey,
    )
