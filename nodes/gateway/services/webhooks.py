"""The service that ties each webhook endpoint to the credentials with which it was set up.

The HTTP API stores a grant with the endpoint, and asks before each attempt whether it still holds. Nothing has to
reach the API when a password changes or a client is revoked, so the API cannot miss it by being down.

A user who is disabled and enabled again has the same credentials as before. The gateway therefore counts the
changes of each user who has had an endpoint. A backup lacks the counts, which are then taken from the grants.
"""

from collections.abc import Callable, Iterable
from hashlib import sha256

from interbank.names import PeerKind
from interbank.tls import RevocationList
from interbank.v1 import webhook_pb2 as pb
from interbank.v1 import webhook_pb2_grpc
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import Context, current_caller, current_principal, peer_host
from nodes.rpc.interceptors.base import current_call
from nodes.storage.interface import CredentialVersion
from nodes.telemetry.audit_log import AuditLog

_ADOPTED_VERSION_MAX = 2**31
"""Leaves room to count on."""


class WebhookService(webhook_pb2_grpc.WebhookServiceServicer):
    """Implements webhook.proto. Call `note_changes` whenever ``sessions`` has been given other users."""

    def __init__(
        self,
        sessions: SessionManager,
        engine: PaymentEngine,
        audit: AuditLog,
        get_revoked: Callable[[], RevocationList],
        stored: Iterable[CredentialVersion],
    ) -> None:
        self._sessions = sessions
        self._engine = engine
        self._audit = audit
        self._get_revoked = get_revoked
        self._versions = {each.user: each for each in stored}
        self.note_changes()

    def note_changes(self) -> None:
        """End the grants of the users who were removed, disabled or changed, for good."""
        for user in self._versions:
            self._current(user)

    async def AuthorizeEndpointChange(
        self, request: pb.AuthorizeEndpointChangeRequest, context: Context
    ) -> pb.AuthorizeEndpointChangeResponse:
        """Record the change, and make the grant depend on the caller's client as well."""
        caller, user = current_caller(), current_principal().user
        response = pb.AuthorizeEndpointChangeResponse(grant=request.grant)
        grant = response.grant
        if request.confirm:
            grant.ClearField("revocations_digest")
            if self._end_reason(user, grant):
                # Its clients stay, so that only the revocations up to now are forgiven.
                current = self._current(user)
                grant.credential_digest, grant.credential_version = current.digest, current.version
                for client, before in self._revoked_clients():
                    if client in grant.clients:
                        grant.clients[client] = max(grant.clients[client], before)
        client, valid_from = caller.identity.name, int(max(0, current_call.get().peer.valid_from))
        grant.clients[client] = min(valid_from, grant.clients.get(client, valid_from))
        await self._engine.confirm_lease()  # and with it, that the version is durable
        fields = {"endpoint": request.endpoint_id, "change": request.change, "origin": request.origin}
        self._audit.record(caller, "change-webhook-endpoint", **fields, host=peer_host(context))
        return response

    async def CheckEndpoint(self, request: pb.CheckEndpointRequest, context: Context) -> pb.CheckEndpointResponse:
        """Return the grant if it holds, and otherwise record why it does not."""
        user, grant = request.user, request.grant
        if not request.HasField("grant"):
            grant = self._new_grant(user)
            grant.revocations_digest = self._revocations_digest()
        self._current(user, at_least=min(grant.credential_version, _ADOPTED_VERSION_MAX))
        await self._engine.confirm_lease()  # a deposed leader does not know of later passwords
        if reason := self._end_reason(user, grant):
            fields = {"about_user": user, "endpoint": request.endpoint_id, "reason": reason}
            self._audit.record(current_caller(), "suspend-webhook-endpoint", **fields)
            return pb.CheckEndpointResponse()
        return pb.CheckEndpointResponse(grant=grant)

    def _new_grant(self, user: str) -> pb.Grant:
        current = self._current(user)
        return pb.Grant(credential_digest=current.digest, credential_version=current.version)

    def _end_reason(self, user: str, grant: pb.Grant) -> str | None:
        current = self._current(user)
        if not current.digest:
            return "the user is disabled, removed or no longer a customer"
        if (grant.credential_digest, grant.credential_version) != (current.digest, current.version):
            return "the user's password, role or status has changed"
        for client, before in self._revoked_clients():
            if client in grant.clients and grant.clients[client] < before:
                return f"client/{client} was revoked"
        if grant.revocations_digest and grant.revocations_digest != self._revocations_digest():
            return "a client was revoked that may have registered it"
        return None

    def _current(self, user: str, at_least: int = 0) -> CredentialVersion:
        """Return the version of the user's credentials. If it is new, queue its commit."""
        digest, known = self._sessions.customer_digest(user), self._versions.get(user)
        version = known.version + (known.digest != digest) if known else 0
        current = CredentialVersion(user, digest, max(version, at_least))
        if current != known and (known or digest):
            self._versions[user] = current
            self._engine.query(lambda state: state.store.save_credential_version(current))
        return current

    def _revoked_clients(self) -> list[tuple[str, int]]:
        return [
            (each.name, before) for each, before in self._get_revoked().items() if each.kind is PeerKind.CLIENT
        ]

    def _revocations_digest(self) -> str:
        return sha256(str(sorted(self._revoked_clients())).encode()).hexdigest()[:16]
