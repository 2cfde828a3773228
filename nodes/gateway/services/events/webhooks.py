"""The service that stores the webhook endpoints, and ties each to the credentials that were used to set it up.

The HTTP API asks for an endpoint before each delivery attempt. The gateway never has to notify the API when a
password changes or a client or an API key is revoked, so the API cannot miss such a change while it is down.

Each call reads and writes in a single engine query, so concurrent changes cannot overwrite each other.
"""

import re
import secrets
from collections.abc import Callable, Collection, Sequence
from typing import Any

import msgspec
from google.protobuf.message import DecodeError
from msgspec.structs import astuple, replace

from interbank.names import PeerKind, is_user_name
from interbank.tls import RevocationList
from interbank.v1 import webhook_pb2 as pb
from interbank.v1 import webhook_pb2_grpc
from nodes.common.clock import clock
from nodes.core.roles import Role
from nodes.core.users.api_keys import KeyStatus
from nodes.core.users.registry import User
from nodes.core.users.webhooks import ITEMS_PER_CALL, Endpoint, Provisional
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.services.events.feed import cursor_at, locate_cursors
from nodes.rpc.context import Caller, Context, current_caller, current_principal, peer_host
from nodes.rpc.errors import FailedPrecondition, NotFound, invalid_fields
from nodes.rpc.interceptors.base import current_call
from nodes.storage.gateway_tables import save_endpoints
from nodes.telemetry.audit_log import AuditLog

_ENDPOINTS_PER_USER = 10
_ROTATION_S = 24 * 3600
_TEXT_MAX = 2000
_ID = re.compile(r"[0-9A-Za-z_-]{1,64}")
_ORIGIN = re.compile(r"(https?://)(?:[^/?#]*@)?([^/?#]*)", re.IGNORECASE)
_END_OF_IMPORT = Endpoint("imported", "")
"""This deleted endpoint records the end of an import that has left no other row."""


class WebhookService(webhook_pb2_grpc.WebhookServiceServicer):
    """Implements webhook.proto."""

    def __init__(
        self, access: Access, engine: PaymentEngine, audit: AuditLog, get_revoked: Callable[[], RevocationList]
    ) -> None:
        self._registry = access.registry
        self._access = access
        self._engine = engine
        self._audit = audit
        self._get_revoked = get_revoked
        self._version = secrets.token_hex(8)

    async def AuthorizeEndpointChange(
        self, request: pb.AuthorizeEndpointChangeRequest, context: Context
    ) -> pb.AuthorizeEndpointChangeResponse:
        """Make a change with the caller's authority, and record it in the audit log."""
        # Absent values would read as empty ones, and so as an empty secret or as all event types.
        check_field("values", request.HasField("values"), "is required")
        caller, name, words = current_caller(), current_principal().user, request.change.split()
        valid_from = current_call.get().peer.valid_from

        async def change(state: GatewayState) -> Endpoint:
            user, stored = await self._load_customer(state, name), await _load(state, request.endpoint_id)
            # This ensures that the user's credentials are still those of the session.
            self._access.authenticator.authenticate(caller.token, caller.binding)
            if user and not stored and "create" in words:
                stored = await _new_endpoint(state, request.endpoint_id, user)
            elif not (user and stored and stored.user == name and (stored.url or "delete" in words)):
                raise NotFound("you have no webhook endpoint with this ID")
            if "delete" in words:
                saved = Endpoint(stored.id, name)
            else:
                grant = pb.Grant.FromString(stored.grant)
                if "create" in words or "enable" in words:
                    self._renew(grant, user)
                _add_credentials(grant, caller, valid_from)
                saved = await _apply(state, stored, request)
                if _is_extended(stored, saved):
                    grant.granted_at_us = max(clock.now_us(), grant.granted_at_us)
                saved = replace(saved, grant=grant.SerializeToString())
                _validate(saved, "values")
            await self._end_import(state, has_api_answered=False)
            await self._save(state, [replace(saved, provisional=Provisional.NO)])
            fields = {"endpoint": saved.id, "change": request.change, "origin": _origin(saved.url or stored.url)}
            self._audit.record(caller, "change-webhook-endpoint", **fields)
            return saved

        return pb.AuthorizeEndpointChangeResponse(endpoint=_to_proto(await self._engine.query(change)))

    async def ConfirmEndpointChange(
        self, request: pb.ConfirmEndpointChangeRequest, context: Context
    ) -> pb.ConfirmEndpointChangeResponse:
        """Verify the caller's password, passkey or recent login, because a session alone is not sufficient."""
        await self._access.step_up.authenticate_afresh(
            current_caller(), request, request.password, peer_host(context)
        )
        return pb.ConfirmEndpointChangeResponse()

    async def CheckEndpoint(self, request: pb.CheckEndpointRequest, context: Context) -> pb.CheckEndpointResponse:
        """Return an endpoint, and compare the sender's cursors with the history, which a recovery can change."""
        _require_few(request.cursors, "cursors")
        caller = current_caller()

        async def check(state: GatewayState) -> pb.CheckEndpointResponse:
            if not (stored := await _load(state, request.endpoint_id)) or not stored.url:
                return pb.CheckEndpointResponse()
            stored = await self._suspend_if_ended(state, caller, stored)
            response = pb.CheckEndpointResponse(endpoint=_to_proto(stored))
            if not stored.disabled_reason:
                response.endpoint.secret, response.endpoint.previous_secret = stored.secret, stored.previous_secret
                places = await locate_cursors(state.store, stored.user, *request.cursors)
                response.lost_cursors.extend(each for each in request.cursors if each not in places)
                if request.HasField("position"):
                    response.resume_after = (await _advance(state, stored, request.position)).cursor
                    for truncation in (await state.store.tables.truncations())[stored.known_truncations :]:
                        response.truncations.add(
                            event_id=truncation.event_id(stored.user),
                            recovered_at_us=truncation.recovered_at_us,
                            ends_at_us=truncation.ends_at_us,
                        )
            return response

        return await self._engine.query(check)

    async def ListEndpoints(self, request: pb.ListEndpointsRequest, context: Context) -> pb.ListEndpointsResponse:
        """Return one user's endpoints, or a page of all endpoints."""
        if request.after and not _ID.fullmatch(request.after):
            raise invalid_fields(("after", "must be the ID of a webhook endpoint"))
        caller, version = current_caller(), self._version

        async def read(state: GatewayState) -> list[Endpoint]:
            if not request.user:
                return await state.store.tables.endpoints.after(request.after, ITEMS_PER_CALL)
            own = await state.store.tables.endpoints.of_user(request.user) if is_user_name(request.user) else []
            return [await self._suspend_if_ended(state, caller, each) for each in own]

        found = [] if request.known_version == version else await self._engine.query(read)
        return pb.ListEndpointsResponse(endpoints=map(_to_proto, found), version=version)

    async def RecordProgress(
        self, request: pb.RecordProgressRequest, context: Context
    ) -> pb.RecordProgressResponse:
        """Store what the sender reports. Nothing is written if nothing has changed."""
        _require_few(request.finished, "finished")
        _require_few(request.finished_truncations, "finished_truncations")

        async def record(state: GatewayState) -> None:
            if (gone := await _load(state, request.gone)) and gone.url and not gone.disabled_reason:
                await self._save(state, [replace(gone, disabled_reason="gone")])
            if changed := [
                advanced
                for endpoint_id, position in request.finished.items()
                if (stored := await _load(state, endpoint_id))
                and stored.url
                and (advanced := await _advance(state, stored, position)) != stored
            ]:
                await state.store.commit(save_endpoints(changed))
            if informed := [
                replace(stored, known_truncations=truncation.number)
                for endpoint_id, event_id in request.finished_truncations.items()
                if (stored := await _load(state, endpoint_id)) and stored.url
                for truncation in (await state.store.tables.truncations())[stored.known_truncations :]
                if truncation.event_id(stored.user) == event_id
            ]:
                await state.store.commit(save_endpoints(informed))

        await self._engine.query(record)
        return pb.RecordProgressResponse()

    async def ImportEndpoints(
        self, request: pb.ImportEndpointsRequest, context: Context
    ) -> pb.ImportEndpointsResponse:
        """Store a page of the endpoints of release 2.0, or end the import."""
        _require_few(request.endpoints, "endpoints")
        caller, page = current_caller(), {each.id: each for each in map(_decode_imported, request.endpoints)}

        async def save(state: GatewayState) -> None:
            if not page:
                await self._end_import(state, has_api_answered=True)
            elif await state.store.tables.endpoints.accepts_imports():
                await self._save(state, list(page.values()))
                for each in page.values():
                    fields = {"about_user": each.user, "endpoint": each.id, "origin": _origin(each.url)}
                    self._audit.record(caller, "import-webhook-endpoint", **fields)

        await self._engine.query(save)
        return pb.ImportEndpointsResponse()

    async def _end_import(self, state: GatewayState, *, has_api_answered: bool) -> None:
        """Make the provisional endpoints final. One that only a backup has, and the API lacks, was deleted."""
        if await state.store.tables.endpoints.accepts_imports():
            final = [
                Endpoint(each.id, each.user)
                if has_api_answered and each.provisional is Provisional.FROM_BACKUP
                else replace(each, provisional=Provisional.NO)
                for each in await state.store.tables.endpoints.read_rows()
            ]
            if final or has_api_answered:
                await self._save(state, final or [_END_OF_IMPORT])

    async def _save(self, state: GatewayState, endpoints: Sequence[Endpoint]) -> None:
        await state.store.commit(save_endpoints(endpoints))
        self._version = secrets.token_hex(8)

    async def _suspend_if_ended(self, state: GatewayState, caller: Caller, endpoint: Endpoint) -> Endpoint:
        user = await self._load_customer(state, endpoint.user)
        if not endpoint.disabled_reason and (
            reason := self._end_reason(user, pb.Grant.FromString(endpoint.grant))
        ):
            endpoint = replace(endpoint, disabled_reason="suspended")
            await self._save(state, [endpoint])
            fields = {"about_user": endpoint.user, "endpoint": endpoint.id, "reason": reason}
            self._audit.record(caller, "suspend-webhook-endpoint", **fields)
        return endpoint

    def _renew(self, grant: pb.Grant, user: User) -> None:
        if grant.secured_at_us < user.secured_at_us:
            raise FailedPrecondition(
                "an operator has secured your account since this endpoint was created, so a thief may have set"
                " its URL or may know its secret: delete it, and create a new one if you still need it",
                reason="ENDPOINT_UNTRUSTED",
            )
        grant.credential_digest = user.credential_digest
        grant.api_keys[:] = sorted(_active_api_keys(user).intersection(grant.api_keys))
        # Its clients stay, so that only the revocations up to now are forgiven.
        for client, before in self._revoked_clients():
            if client in grant.clients:
                grant.clients[client] = max(grant.clients[client], before)

    async def _load_customer(self, state: GatewayState, name: str) -> User | None:
        user = await self._registry.load_enabled(name, state)
        return user if user and user.role is Role.CUSTOMER else None

    def _end_reason(self, user: User | None, grant: pb.Grant) -> str | None:
        if reason := explain_ended_grant(user, grant):
            return reason
        for client, before in self._revoked_clients():
            if client in grant.clients and grant.clients[client] < before:
                return f"client/{client} was revoked"
        return None

    def _revoked_clients(self) -> list[tuple[str, int]]:
        return [
            (each.name, before) for each, before in self._get_revoked().items() if each.kind is PeerKind.CLIENT
        ]


def explain_ended_grant(user: User | None, grant: pb.Grant) -> str | None:
    """Return how a grant's credentials have ended, if they have. ``user`` is None unless an enabled customer."""
    if user is None:
        return "the user is disabled, removed or no longer a customer"
    if grant.credential_digest != user.credential_digest or grant.secured_at_us < user.secured_at_us:
        return "the user's password, role or status has changed"
    if ended := set(grant.api_keys) - _active_api_keys(user):
        return f"the API key {min(ended)} was revoked or has expired"
    return None


def _is_extended(old: Endpoint, new: Endpoint) -> bool:
    """Return whether a change may let somebody receive or forge events who could not do so before."""
    is_enabled_again = bool(old.disabled_reason) and not new.disabled_reason
    return is_enabled_again or (old.url, old.secret, old.event_types) != (new.url, new.secret, new.event_types)


async def _load(state: GatewayState, endpoint_id: str) -> Endpoint | None:
    return await state.store.tables.endpoints.load(endpoint_id) if _ID.fullmatch(endpoint_id) else None


async def _new_endpoint(state: GatewayState, endpoint_id: str, user: User) -> Endpoint:
    if len(await state.store.tables.endpoints.of_user(user.name)) >= _ENDPOINTS_PER_USER:
        raise FailedPrecondition(
            f"you have {_ENDPOINTS_PER_USER} endpoints; delete one first", reason="TOO_MANY_ENDPOINTS"
        )
    grant = pb.Grant(secured_at_us=user.secured_at_us).SerializeToString()
    known = len(await state.store.tables.truncations())
    return Endpoint(endpoint_id, user.name, created_at=clock.now_s(), grant=grant, known_truncations=known)


async def _apply(state: GatewayState, stored: Endpoint, request: pb.AuthorizeEndpointChangeRequest) -> Endpoint:
    """Return the changed endpoint. A replica may repeat the request, which must not rotate the secret twice."""
    values, words, is_new = request.values, request.change.split(), not stored.url
    settings = {"url": values.url, "description": values.description, "event_types": " ".join(values.event_types)}
    changes: dict[str, Any] = {name: value for name, value in settings.items() if is_new or name in words}
    if is_new:
        changes["secret"] = values.secret
    elif "rotate_secret" in words and values.secret != stored.secret:
        changes |= {"secret": values.secret, "previous_secret": stored.secret}
        changes["previous_secret_expires_at"] = clock.real_s() + _ROTATION_S
    if "enable" in words or "disable" in words:
        changes["disabled_reason"] = "" if "enable" in words else "requested"
    if is_new or "replay" in words:
        if not (place := (await locate_cursors(state.store, stored.user, request.cursor)).get(request.cursor)):
            raise invalid_fields(("cursor", "is not a cursor of your feed"))
        changes |= {"cursor": request.cursor, "cursor_at_us": place.decided_at_us}
        changes["replay_id"] = secrets.token_hex(8)
    return replace(stored, **changes)


async def _advance(state: GatewayState, stored: Endpoint, position: pb.EndpointPosition) -> Endpoint:
    """Return the endpoint with a checkpoint that is in the feed: ``position``, if that is valid and later."""
    cursor, places = stored.cursor, await locate_cursors(state.store, stored.user, stored.cursor, position.cursor)
    if cursor not in places:
        # Whatever has happened since the recovery is later than the dropped event, unless a clock was wrong.
        at_us = stored.cursor_at_us if stored.cursor_at_us <= clock.now_us() else 0
        cursor = await cursor_at(state, stored.user, at_us)
        places |= await locate_cursors(state.store, stored.user, cursor)
    if position.replay_id == stored.replay_id and position.cursor in places:
        cursor = max(cursor, position.cursor, key=places.__getitem__)
    return replace(stored, cursor=cursor, cursor_at_us=places[cursor].decided_at_us)


def _add_credentials(grant: pb.Grant, caller: Caller, valid_from: float) -> None:
    if caller.identity.kind is PeerKind.CLIENT:
        client, since = caller.identity.name, int(max(0, valid_from))
        grant.clients[client] = min(since, grant.clients.get(client, since))
    if caller.principal and (key_id := caller.principal.api_key_id) and key_id not in grant.api_keys:
        grant.api_keys.append(key_id)


def _decode_imported(encoded: bytes) -> Endpoint:
    try:
        endpoint = msgspec.json.decode(encoded, type=Endpoint)
        pb.Grant.FromString(endpoint.grant)
    except msgspec.DecodeError, DecodeError, UnicodeError, RecursionError:
        raise invalid_fields(("endpoints", "must contain encoded webhook endpoints")) from None
    _validate(endpoint, "endpoints")
    return replace(endpoint, provisional=Provisional.FROM_API, known_truncations=0)


def _validate(endpoint: Endpoint, field: str) -> None:
    """Reject what a database would refuse, because a failed write stops the gateway."""
    texts = [each for each in astuple(endpoint) if isinstance(each, str)]
    is_storable = all(len(each) <= _TEXT_MAX and "\0" not in each for each in texts)
    is_storable &= 0 <= endpoint.cursor_at_us < 2**63
    if not (is_storable and _ID.fullmatch(endpoint.id) and is_user_name(endpoint.user) and endpoint.url):
        raise invalid_fields((field, "must describe a valid webhook endpoint"))


def _require_few(items: Collection[object], field: str) -> None:
    if len(items) > ITEMS_PER_CALL:
        raise invalid_fields((field, f"must have at most {ITEMS_PER_CALL} items"))


def _origin(url: str) -> str:
    """Return the scheme, host and port for the audit log. The rest of a URL may contain secrets."""
    return "".join(match.groups()) if (match := _ORIGIN.match(url)) else ""


def _to_proto(endpoint: Endpoint) -> pb.Endpoint:
    """Encode an endpoint without its secrets."""
    return pb.Endpoint(
        id=endpoint.id,
        user=endpoint.user,
        url=endpoint.url,
        description=endpoint.description,
        event_types=endpoint.event_types.split(),
        created_at=endpoint.created_at,
        disabled_reason=endpoint.disabled_reason,
        previous_secret_expires_at=endpoint.previous_secret_expires_at,
        replay_id=endpoint.replay_id,
    )


def _active_api_keys(user: User) -> set[str]:
    now_us = clock.now_us()
    return {key.id for key in user.api_keys if user.status_of(key, now_us) is KeyStatus.ACTIVE}
