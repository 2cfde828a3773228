"""The services that create, list and revoke API keys.

A user's keys are stored in the user's record in the registry, so each change to a key updates that record.
"""

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from interbank.api_key_format import digest_api_key, new_api_key
from interbank.api_keys import SCOPES, SCOPES_RULE
from interbank.money import AMOUNT_MAX
from interbank.names import USER_NAME_RULE, fold_user, is_user_name
from interbank.v1 import access_pb2, api_key_pb2_grpc
from interbank.v1 import api_key_pb2 as pb
from nodes.common.clock import clock
from nodes.core.roles import Scope
from nodes.core.users.api_keys import ACTIVE_KEYS_MAX, LIFETIME_S_MAX, PAIRING_LIFETIME_S_MAX, ApiKey, add_key
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_actor, parse_label, parse_reason
from nodes.gateway.registry.people import require_user
from nodes.gateway.registry.tills import require_own_key, require_stall_name
from nodes.gateway.services.credentials import actions
from nodes.gateway.services.credentials.codec import merchant_to_proto
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.proposals.action import runs
from nodes.rpc.context import Caller, Context, current_caller, current_principal, peer_host
from nodes.rpc.errors import FailedPrecondition, NotFound, PermissionDenied, Unauthenticated
from nodes.rpc.interceptors.access_control import require_scope
from nodes.wire.codec import timestamp_to_proto

_BY_THE_USER = "requested by the user"


class ApiKeyService(api_key_pb2_grpc.ApiKeyServiceServicer, api_key_pb2_grpc.ApiKeyAdminServiceServicer):
    """Implements ApiKeyService and ApiKeyAdminService, which are documented in api_key.proto."""

    def __init__(self, engine: PaymentEngine, access: Access) -> None:
        self._engine = engine
        self._registry = access.registry
        self._access = access
        self._currency = access.currency

    async def CreateApiKey(self, request: pb.CreateApiKeyRequest, context: Context) -> pb.CreateApiKeyResponse:
        """Verify the caller's passkey, password or recent login, and store the hash of a new key."""
        caller, name = current_caller(), current_principal().user
        _validate(request)
        verified = await self._access.step_up.authenticate_afresh(
            caller, request, request.password, peer_host(context)
        )
        secret = new_api_key(name)

        async def create(state: GatewayState) -> pb.ApiKey:
            old, now_us = await self._load(name, state), clock.now_us()
            if old.credential_digest != verified.credential_digest:
                raise Unauthenticated("this session has ended: log in again")
            if access_pb2.SCOPE_PAIRING in request.scopes:
                require_stall_name(old)
            key = ApiKey(
                digest_api_key(secret),
                request.name,
                tuple(sorted({Scope(each) for each in request.scopes})),
                old.credential_digest,
                now_us,
                now_us + request.expires_in.seconds * 1_000_000 if request.HasField("expires_in") else 0,
                request.daily_limit_minor,
            )
            if (keys := add_key(old.api_keys, key)) is None:
                raise FailedPrecondition(
                    f"{name} already has {ACTIVE_KEYS_MAX} active API keys, which is the limit: revoke one first",
                    reason="TOO_MANY_API_KEYS",
                )
            changed = [(old, replace(old, api_keys=keys))]
            [new] = await self._registry.commit_users(state, caller, (name, _BY_THE_USER), changed, {})
            return (await self._describe(new, [key], state))[0]

        return pb.CreateApiKeyResponse(api_key=await self._engine.query(create), secret=secret)

    async def PairTill(self, request: pb.PairTillRequest, context: Context) -> pb.PairTillResponse:
        """Replace the calling pairing code with the key of a till."""
        caller, principal = current_caller(), current_principal()

        async def pair(state: GatewayState) -> pb.PairTillResponse:
            old = await self._load(principal.user, state)
            self._access.authenticator.require_current(caller)  # Another phone may have just used the code.
            code = require_own_key(old, principal, Scope.PAIRING)
            response = pb.PairTillResponse(merchant_name=require_stall_name(old))
            if not request.validate_only:
                response.secret = new_api_key(old.name)
                digest = digest_api_key(response.secret)
                till = ApiKey(digest, code.name, (Scope.TILL,), code.credential_digest, clock.now_us())
                new = replace(old, api_keys=(*(key for key in old.api_keys if key != code), till))
                why = old.name, f"paired a till with the code {code.id}"
                await self._registry.commit_users(state, caller, why, [(old, new)], {})
            return response

        return await self._engine.query(pair)

    async def ListApiKeys(self, request: pb.ListApiKeysRequest, context: Context) -> pb.ListApiKeysResponse:
        """Return the caller's keys."""
        keys = await self._engine.query(partial(self._list, current_principal().user))
        return pb.ListApiKeysResponse(api_keys=keys)

    async def RevokeApiKey(self, request: pb.RevokeApiKeyRequest, context: Context) -> pb.RevokeApiKeyResponse:
        """Revoke one of the caller's keys. A till can revoke only itself."""
        name, till_id = current_principal().user, current_principal().api_key_id
        if till_id and request.id != till_id:
            raise PermissionDenied("a till can revoke only itself")
        why = name, "requested by the till itself" if till_id else _BY_THE_USER
        revoke = partial(self._revoke, name, request.id, current_caller(), why)
        return pb.RevokeApiKeyResponse(api_key=await self._engine.query(revoke))

    async def GetCurrentApiKey(
        self, request: pb.GetCurrentApiKeyRequest, context: Context
    ) -> pb.GetCurrentApiKeyResponse:
        """Return the key that made this call, with its owner's accounts and merchant registration."""
        principal = current_principal()

        async def read(state: GatewayState) -> pb.GetCurrentApiKeyResponse:
            user = await self._load(principal.user, state)
            if not (keys := [key for key in user.api_keys if key.id == principal.api_key_id]):
                raise NotFound("this request was made with a session: send an API key instead")
            return pb.GetCurrentApiKeyResponse(
                api_key=(await self._describe(user, keys, state))[0],
                user=user.name,
                accounts=[f"{user.name}@{account.bank}" for account in user.accounts],
                merchant=merchant_to_proto(user.merchant),
            )

        return await self._engine.query(read)

    async def CheckScope(self, request: pb.CheckScopeRequest, context: Context) -> pb.CheckScopeResponse:
        """Check that the caller has a scope, and return the user name and what remains of a key's daily limit."""
        check_field("scope", request.scope in SCOPES.values(), "must be a value of the enum Scope")
        principal = current_principal()
        require_scope(principal, {request.scope}, "this request")
        await self._engine.confirm_lease()  # a deposed leader may not know of a revocation
        response = pb.CheckScopeResponse(user=principal.user)
        if principal.api_key_id and request.scope == access_pb2.SCOPE_PAY:
            # The batch that confirmed the lease has also moved the totals to the current day.
            left_minor = self._engine.coordinator.limiter.api_key_left_minor(principal.user, principal.api_key_id)
            response.daily_limit_left_minor = max(0, left_minor)
        return response

    async def ListUserApiKeys(
        self, request: pb.ListUserApiKeysRequest, context: Context
    ) -> pb.ListUserApiKeysResponse:
        """Return the keys of any user."""
        keys = await self._engine.query(partial(self._list, _parse_user(request.user)))
        return pb.ListUserApiKeysResponse(api_keys=keys)

    @runs(actions.REVOKE_API_KEY)
    async def RevokeUserApiKey(
        self, request: pb.RevokeUserApiKeyRequest, context: Context
    ) -> pb.RevokeUserApiKeyResponse:
        """Revoke a key of any user."""
        caller = current_caller()
        why = parse_actor(actor_of(caller, request.actor)), parse_reason(request.reason)
        revoke = partial(self._revoke, _parse_user(request.user), request.id, caller, why)
        return pb.RevokeUserApiKeyResponse(api_key=await self._engine.query(revoke))

    async def _load(self, name: str, state: GatewayState) -> User:
        self._registry.require_open()
        return await require_user(name, state)

    async def _list(self, name: str, state: GatewayState) -> list[pb.ApiKey]:
        user = await self._load(name, state)
        return await self._describe(user, sorted(user.api_keys, key=lambda key: -key.created_at_us), state)

    async def _revoke(
        self, name: str, key_id: str, caller: Caller, why: tuple[str, str], state: GatewayState
    ) -> pb.ApiKey:
        user = await self._load(name, state)
        if (key := next((each for each in user.api_keys if each.id == key_id), None)) is None:
            raise NotFound(
                f"{name} has no API key with this ID: list the keys to find the ID, which begins with key_"
            )
        if not key.revoked_at_us:
            key = replace(key, revoked_at_us=clock.now_us())
            new = replace(user, api_keys=tuple(key if each.id == key_id else each for each in user.api_keys))
            await self._registry.commit_users(state, caller, why, [(user, new)], {})
        return (await self._describe(user, [key], state))[0]

    async def _describe(self, user: User, keys: Sequence[ApiKey], state: GatewayState) -> list[pb.ApiKey]:
        uses, now_us = await self._access.api_keys.read_uses(user, state), clock.now_us()
        return [
            pb.ApiKey(
                id=key.id,
                name=key.name,
                scopes=map(access_pb2.Scope.ValueType, key.scopes),
                status=pb.ApiKeyStatus.ValueType(user.status_of(key, now_us)),
                daily_limit_minor=key.daily_limit_minor,
                currency=self._currency,
                created_at=timestamp_to_proto(key.created_at_us),
                expires_at=timestamp_to_proto(key.expires_at_us) if key.expires_at_us else None,
                revoked_at=timestamp_to_proto(key.revoked_at_us) if key.revoked_at_us else None,
                last_used_at=timestamp_to_proto(uses[key.id] * 1_000_000) if key.id in uses else None,
            )
            for key in keys
        ]


def _parse_user(text: str) -> str:
    check_field("user", is_user_name(name := fold_user(text)), f"must be {USER_NAME_RULE}")
    return name


def _validate(request: pb.CreateApiKeyRequest) -> None:
    parse_label(request.name, "must describe what the key is for")
    if set(request.scopes) == {access_pb2.SCOPE_PAIRING}:
        is_short = 0 < request.expires_in.seconds <= PAIRING_LIFETIME_S_MAX
        check_field("expires_in", is_short, f"must be 1 to {PAIRING_LIFETIME_S_MAX} seconds for a pairing code")
    else:
        check_field("scopes", bool(request.scopes) and set(request.scopes) <= set(SCOPES.values()), SCOPES_RULE)
    if access_pb2.SCOPE_PAY in request.scopes:
        is_limit = 0 < request.daily_limit_minor <= AMOUNT_MAX
        check_field(
            "daily_limit_minor",
            is_limit,
            "must be a positive amount, because a key with the scope pay needs a daily limit",
        )
    else:
        check_field("daily_limit_minor", not request.daily_limit_minor, "applies only to a key with the scope pay")
    if request.HasField("expires_in"):
        is_lifetime = 0 < request.expires_in.seconds <= LIFETIME_S_MAX and not request.expires_in.nanos
        check_field("expires_in", is_lifetime, "must be a whole number of seconds, from 1 second to 3,650 days")
