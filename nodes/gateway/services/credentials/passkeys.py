"""The service with which users log in with a passkey, and add, rename or remove their own passkeys."""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from interbank.v1 import passkey_pb2 as pb
from interbank.v1 import passkey_pb2_grpc
from nodes.common.clock import clock
from nodes.core.users.passkeys import PASSKEYS_MAX, Passkey
from nodes.core.users.registry import User
from nodes.gateway.access import Access
from nodes.gateway.auth.passkeys import digest_purchase
from nodes.gateway.auth.session_scope import SessionScope, parse_session_scope
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_label
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.credentials.codec import passkey_to_proto
from nodes.rpc.context import Caller, Context, current_caller, current_principal, peer_host
from nodes.rpc.errors import FailedPrecondition, NotFound, Unauthenticated
from nodes.security.webauthn import credential_id

_NAME_RULE = "must describe the device or password manager that stores the passkey"


class PasskeyService(passkey_pb2_grpc.PasskeyServiceServicer):
    """Implements the service that passkey.proto documents."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, access: Access) -> None:
        self._engine = engine
        self._audit = audit
        self._registry = access.registry
        self._access = access
        self._verifier = access.passkeys

    async def BeginPasskeyLogin(
        self, request: pb.BeginPasskeyLoginRequest, context: Context
    ) -> pb.BeginPasskeyLoginResponse:
        """Return a login challenge that the passkey of any user can sign."""
        challenge = self._verifier.begin_login(current_caller(), request.origin, digest_purchase(request.approval))
        return pb.BeginPasskeyLoginResponse(challenge=challenge)

    async def CompletePasskeyLogin(
        self, request: pb.CompletePasskeyLoginRequest, context: Context
    ) -> pb.CompletePasskeyLoginResponse:
        """Verify that the credential was signed by one of its user's passkeys, and start a session."""
        caller, scope = current_caller(), parse_session_scope(request.scope, current_caller())
        self._registry.require_open()
        credential = self._verifier.read_login(caller, request.credential)
        user = await self._engine.query(partial(self._registry.load_enabled, credential.user))
        # A provider must remain able to lock its users out, so their passkeys only confirm calls.
        passkeys = user.passkeys if user and not user.identity and scope.admits(user) else ()
        purchase = digest_purchase(request.approval)
        passkey = self._verifier.verify_login(caller, credential, passkeys, purchase)
        assert user is not None
        result = await self._access.sessions.log_in_verified(user, caller, scope)
        self._audit.record(caller, "login", user=result.user, session=result.token_id, passkey=passkey.id)
        response = pb.CompletePasskeyLoginResponse(login=result.to_proto())
        if purchase:
            self._verifier.expect_purchase(result.token_id, purchase, request.credential, passkey)
            response.accounts.extend(f"{user.name}@{account.bank}" for account in user.accounts)
        return response

    async def ListPasskeys(self, request: pb.ListPasskeysRequest, context: Context) -> pb.ListPasskeysResponse:
        """Return the caller's passkeys."""
        user = await self._engine.query(partial(self._load, current_caller()))
        return pb.ListPasskeysResponse(passkeys=map(passkey_to_proto, user.passkeys))

    async def BeginPasskeyRegistration(
        self, request: pb.BeginPasskeyRegistrationRequest, context: Context
    ) -> pb.BeginPasskeyRegistrationResponse:
        """Verify the password or a passkey, and return the options for a new passkey."""
        caller = current_caller()
        parse_label(request.name, _NAME_RULE)
        _require_room(user := await self._engine.query(partial(self._load, caller)))
        self._verifier.require_origin(caller, request.origin)
        if user.passkeys:
            user = self._access.step_up.confirm_request(caller, request)
        elif user.identity:  # A recent login is not enough, because its cookie may already have been stolen.
            raise FailedPrecondition(
                "your first passkey needs a new login at your provider: start from the console's Security screen",
                reason="FRESH_LOGIN_REQUIRED",
            )
        else:
            user = await self._access.step_up.authenticate_afresh(
                caller, request, request.password, peer_host(context)
            )
        options = self._verifier.begin_registration(caller, user, request.origin)
        return pb.BeginPasskeyRegistrationResponse(options=options)

    async def AddPasskey(self, request: pb.AddPasskeyRequest, context: Context) -> pb.AddPasskeyResponse:
        """Store a new passkey. The first passkey replaces the password, so the caller receives a new session."""
        caller, name = current_caller(), parse_label(request.name, _NAME_RULE)
        passkey = self._verifier.verify_registration(caller, request.credential, name, clock.now_us())

        def add(user: User) -> User:
            _require_room(user)
            if credential_id(passkey.credential) in (credential_id(known.credential) for known in user.passkeys):
                raise FailedPrecondition("you have already added this passkey", reason="PASSKEY_EXISTS")
            # A passkey never predates the user's earlier records, even if the clock was set back.
            added = replace(passkey, created_at_us=max(passkey.created_at_us, user.changed_at_us))
            return replace(user, passkeys=(*user.passkeys, added), password_digest="")

        user = await self._change(caller, add)
        response = pb.AddPasskeyResponse(passkey=passkey_to_proto(user.passkeys[-1]))
        if len(user.passkeys) == 1:
            result = await self._access.sessions.log_in_verified(user, caller, SessionScope.ANY)
            self._audit.record(caller, "login", user=user.name, session=result.token_id, passkey=passkey.id)
            response.login.CopyFrom(result.to_proto())
        return response

    async def RenamePasskey(self, request: pb.RenamePasskeyRequest, context: Context) -> pb.RenamePasskeyResponse:
        """Change the name of one of the caller's passkeys."""
        name = parse_label(request.name, _NAME_RULE)

        def rename(user: User) -> User:
            found = _find(user, request.id)
            renamed = (replace(passkey, name=name) if passkey is found else passkey for passkey in user.passkeys)
            return replace(user, passkeys=tuple(renamed))

        await self._change(current_caller(), rename)
        return pb.RenamePasskeyResponse()

    async def RemovePasskey(self, request: pb.RemovePasskeyRequest, context: Context) -> pb.RemovePasskeyResponse:
        """Remove a passkey, and revoke all of the caller's sessions, because it may have started any of them."""
        caller, name = current_caller(), current_principal().user

        def remove(user: User) -> User:
            found = _find(user, request.id)
            if user.passkeys == (found,):
                raise FailedPrecondition(
                    "this is your only passkey: add another passkey before you remove it", reason="LAST_PASSKEY"
                )
            return replace(user, passkeys=tuple(passkey for passkey in user.passkeys if passkey is not found))

        remove(await self._engine.query(partial(self._load, caller)))  # so that no prompt is shown in vain
        verified = self._access.step_up.confirm_request(caller, request)
        # Before the change, in case of a crash, and again afterwards, in case the passkey has logged in meanwhile.
        await self._access.sessions.end_sessions(name)
        await self._change(caller, remove, verified)
        await self._access.sessions.end_sessions(name)
        return pb.RemovePasskeyResponse()

    async def _load(self, caller: Caller, state: GatewayState, verified: User | None = None) -> User:
        """Return the caller's record. Raises `Unauthenticated` if the caller has lost access meanwhile."""
        assert caller.principal is not None
        user = await self._registry.load_enabled(caller.principal.user, state)
        if verified is None:
            self._access.authenticator.require_current(caller)
        if user is None or (verified and verified.credential_digest != user.credential_digest):
            raise Unauthenticated("this session has ended: log in again")
        return user

    async def _change(self, caller: Caller, change: Callable[[User], User], verified: User | None = None) -> User:
        """Commit a change of the caller's record. With a ``verified`` record, the session may have ended."""

        async def commit(state: GatewayState) -> User:
            old = await self._load(caller, state, verified)
            if (new := change(old)) == old:
                return old
            why = old.name, "requested by the user"
            return (await self._registry.commit_users(state, caller, why, [(old, new)], {}))[0]

        return await self._engine.query(commit)


def _require_room(user: User) -> None:
    if len(user.passkeys) >= PASSKEYS_MAX:
        raise FailedPrecondition(
            f"you have {PASSKEYS_MAX} passkeys, which is the limit: remove one first", reason="TOO_MANY_PASSKEYS"
        )


def _find(user: User, passkey_id: str) -> Passkey:
    for passkey in user.passkeys:
        if passkey.id == passkey_id:
            return passkey
    raise NotFound("you have no such passkey: list your passkeys again")
