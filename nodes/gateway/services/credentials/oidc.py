"""The service with which the console logs users in through an OpenID Connect provider.

The rules are implemented in `nodes.gateway.auth.oidc`.
"""

from interbank.v1 import oidc_pb2 as pb
from interbank.v1 import oidc_pb2_grpc
from nodes.core.users.providers import is_url
from nodes.gateway.access import Access
from nodes.gateway.auth.session_scope import parse_session_scope
from nodes.gateway.fields import check_field
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.rpc.context import Context, current_caller, peer_host

_CODE_MAX = 12_000
"""Azure AD B2C encrypts the claims into the code. The console accepts 16 KiB for a URL with its headers."""


class OidcService(oidc_pb2_grpc.OidcServiceServicer):
    """Implements oidc.proto."""

    def __init__(self, audit: PaymentAuditLog, access: Access) -> None:
        self._audit = audit
        self._access = access

    async def ListProviders(self, request: pb.ListProvidersRequest, context: Context) -> pb.ListProvidersResponse:
        """Return the names of the providers."""
        self._access.registry.require_open()
        return pb.ListProvidersResponse(providers=self._access.registry.providers)

    async def BeginLogin(self, request: pb.BeginLoginRequest, context: Context) -> pb.BeginLoginResponse:
        """Start a login, and return the provider's authorization URL and the ticket for the browser's cookie."""
        check_field("redirect_uri", is_url(request.redirect_uri), "must be an HTTP URL")
        return await self._access.oidc.begin(request, peer_host(context))

    async def CompleteLogin(self, request: pb.CompleteLoginRequest, context: Context) -> pb.CompleteLoginResponse:
        """Redeem the authorization code, verify the ID token, and start a session for the user it identifies."""
        check_field("code", 0 < len(request.code) <= _CODE_MAX, f"must be 1 to {_CODE_MAX} characters long")
        caller, host = current_caller(), peer_host(context)
        scope = parse_session_scope(request.scope, caller)
        if request.passkey_origin:
            self._access.passkeys.require_origin(caller, request.passkey_origin)
        user = await self._access.oidc.complete(request, host, scope)
        result = await self._access.sessions.log_in_verified(user, caller, scope)
        self._audit.record(caller, "login", user=result.user, session=result.token_id, provider=request.provider)
        response = pb.CompleteLoginResponse(login=result.to_proto())
        if request.passkey_origin and not user.passkeys:
            owner = caller._replace(
                principal=self._access.authenticator.authenticate(result.token, caller.binding)
            )
            response.passkey_options = self._access.passkeys.begin_registration(
                owner, user, request.passkey_origin
            )
        return response
