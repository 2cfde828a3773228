"""Issues activation links (`nodes.core.users.activation`), and serves the users who follow them."""

import secrets
from contextlib import suppress
from functools import partial
from hashlib import sha256

from msgspec.structs import replace

from interbank.v1 import access_pb2, activation_pb2_grpc
from interbank.v1 import activation_pb2 as pb
from nodes.common.clock import clock
from nodes.common.scheduling.rate_limits import source_of
from nodes.core.roles import Role
from nodes.core.users.activation import RANDOM_BYTES, Activation, claimed_user, needs_code, new_link
from nodes.core.users.changes import activate
from nodes.core.users.mail import MailKind, mailed_kind, parse_language
from nodes.core.users.registry import RegistryError, User
from nodes.gateway.access import Access
from nodes.gateway.auth.session_scope import SessionScope
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_field, parse_label
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.credentials.revocations import Revoker
from nodes.gateway.services.mail.link_requests import LinkRequests
from nodes.gateway.services.payments.submitter import Submitter
from nodes.rpc.context import Caller, Context, current_caller, peer_host
from nodes.rpc.errors import FailedPrecondition, NotFound, PermissionDenied, RpcError

_ADDRESS_MAX = 254


def invite(
    user: User, caller: Caller, registry: LiveRegistry, contact: str, *, keeps_mandates: bool = False
) -> tuple[User, pb.ActivationLink]:
    """Return the user's record with a new link, and the link's secrets. The record must then be committed.

    ``contact`` is the user's contact after that commit. If the user gets mailed links, the commit queues an
    invitation, and there are no secrets. Otherwise the link needs a code if a second operator approved the call.
    Raises `RegistryError` for a disabled user.
    """
    if not user.is_enabled:
        raise RegistryError(f"{user.name} is disabled, and cannot use an activation link: enable the user first")
    link = new_link(user.name, secrets.token_bytes(RANDOM_BYTES), clock.now_us(), has_code=bool(caller.approver))
    activation, message = link.activation, pb.ActivationLink(token=link.token, code=link.code)
    if registry.mail_address(user, contact):
        # The expiry tells this invitation from the one that it voids, even if the clock has not advanced.
        expires_at_us = max(activation.expires_at_us, user.activation.expires_at_us + 1 if user.activation else 0)
        activation, message = Activation("", expires_at_us, is_mailed=True), pb.ActivationLink(is_mailed=True)
    message.expires_at.FromMicroseconds(activation.expires_at_us)
    return replace(user, activation=replace(activation, keeps_mandates=keeps_mandates)), message


async def load_contact(name: str, state: GatewayState) -> str:
    """Return a user's stored contact, or an empty string."""
    row = (await state.store.registry.load_display_rows([name])).get(name)
    return row.contact if row else ""


class ActivationService(activation_pb2_grpc.ActivationServiceServicer):
    """Implements activation.proto. Keep ``link_requests`` running."""

    def __init__(
        self, engine: PaymentEngine, audit: PaymentAuditLog, access: Access, submitter: Submitter
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._access = access
        self._revoker = Revoker(engine, submitter)
        self.link_requests = LinkRequests(engine, access.registry)

    async def RequestLink(self, request: pb.RequestLinkRequest, context: Context) -> pb.RequestLinkResponse:
        """Mail a link to a member after the call has been answered, if there is such a member."""
        text, language = request.address_or_name, parse_field("language", request.language, parse_language)
        check_field("address_or_name", 0 < len(text) <= _ADDRESS_MAX, "must be an email address or a user name")
        self.link_requests.accept(text, language, source_of(peer_host(context)))
        return pb.RequestLinkResponse()

    async def CheckActivation(
        self, request: pb.CheckActivationRequest, context: Context
    ) -> pb.CheckActivationResponse:
        """Verify a link without using it up."""
        user, options = await self._engine.query(partial(self._verify, request.token, request.code)), ""
        if request.origin:
            self._access.passkeys.require_origin(current_caller(), request.origin)
            # The old passkeys will be removed, so the browser must not exclude the devices that hold them.
            options = self._access.passkeys.begin_registration(
                current_caller(), replace(user, passkeys=()), request.origin, link=request.token
            )
        names = await self._engine.query(lambda state: state.store.registry.load_display_names([user.name]))
        destination = await self._engine.query(
            lambda state: state.store.tables.payouts.load_destination(user.name)
        )
        is_mailed = bool(mailed_kind(request.token))
        return pb.CheckActivationResponse(
            user=user.name,
            role=access_pb2.Role.ValueType(user.role),
            requires_passkey=self._requires_passkey(user),
            passkey_options=options,
            has_provider=bool(user.identity),
            display_name=names.get(user.name) or (user.merchant.name if user.merchant else ""),
            is_reset=bool(user.password_digest or user.passkeys or user.identity or user.secured_at_us),
            holds_payouts=is_mailed,
            voids_payout_request=bool(is_mailed and destination and destination.requested_at_us),
        )

    async def Activate(self, request: pb.ActivateRequest, context: Context) -> pb.ActivateResponse:
        """Replace the user's credentials and use up the link in one commit, and revoke the user's mandates."""
        caller, verify = current_caller(), partial(self._verify, request.token, request.code)
        language = parse_field("language", request.language, parse_language)
        user, passkey, password_hash = await self._engine.query(verify), None, ""
        if user.role != Role.CUSTOMER and caller.identity.is_customer_console:
            raise PermissionDenied("this site is for customers: open the link at the console for staff")
        if request.credential:
            check_field("new_password", not request.new_password, "cannot be combined with a passkey")
            name = parse_label(request.name or "Passkey", "must describe the device that stores the passkey")
            passkey = self._access.passkeys.verify_registration(
                caller, request.credential, name, clock.now_us(), link=request.token
            )
        elif self._requires_passkey(user):
            raise FailedPrecondition(
                "you cannot have a password here: create a passkey instead", reason="PASSWORD_NOT_ALLOWED"
            )
        else:
            password_hash = await self._access.passwords.hash_new(user.name, request.new_password, caller)

        kind = mailed_kind(request.token)
        why = user.name, "used a mailed link" if kind else "used an activation link"

        async def revoke_mandates() -> None:
            # To the staff, a user whose password a thief has changed looks like a user who has forgotten it.
            if kind is MailKind.LINK or not (user.activation and user.activation.keeps_mandates):
                await self._revoker.revoke_granted_mandates(user.name, why)

        async def commit(state: GatewayState) -> User:
            old = await verify(state)  # Another call may have used or voided the link in the meantime.
            new = activate(old, passkey or password_hash)
            if kind:  # Even a first invitation opens a wallet that may already hold money.
                new = replace(new, mail_reset_at_us=max(clock.now_us(), old.mail_reset_at_us + 1))
            hashes, registry = {} if passkey else {old.name: password_hash}, self._access.registry
            languages = {old.name: language} if language and await load_contact(old.name, state) else {}
            return (await registry.commit_users(state, caller, why, [(old, new)], hashes, languages=languages))[0]

        # Before the commit, because a used link cannot be retried after a crash, and again afterwards, because the
        # old credentials may have granted a mandate in the meantime.
        await revoke_mandates()
        activated = await self._engine.query(commit)
        await revoke_mandates()
        response = pb.ActivateResponse(user=user.name, role=access_pb2.Role.ValueType(user.role))
        # Staff must prove their new credential in a login, and a provider must remain able to lock its users out.
        if request.start_session and SessionScope.CUSTOMER.admits(activated) and not activated.identity:
            with suppress(RpcError):  # The link is used up, so the user must learn that the credential works.
                login = await self._access.sessions.log_in_verified(activated, caller, SessionScope.CUSTOMER)
                self._audit.record(caller, "login", user=user.name, session=login.token_id)
                response.login.CopyFrom(login.to_proto())
        return response

    def _requires_passkey(self, user: User) -> bool:
        return bool(user.identity) or (self._access.requires_staff_passkeys and user.role != Role.CUSTOMER)

    async def _verify(self, token: str, code: str, state: GatewayState) -> User:
        """Return the user whose link this is, or raise the same `NotFound` for every kind of bad link."""
        user = await self._access.registry.load_enabled(claimed_user(token), state)
        # Guesses are counted per token, so more addresses give no more guesses, and strangers cannot block a link.
        key = sha256(token.encode()).hexdigest()
        self._access.code_limiter.check(key, key)
        if user and user.activation and user.activation.accepts(token, code, clock.now_us()):
            return user
        if user and mailed_kind(token) and (signer := await self._access.registry.load_link_signer(state)):
            row = (await state.store.registry.load_display_rows([user.name])).get(user.name)
            if row and signer.verify(token, user, row, clock.now_us()):
                return user
        if needs_code(token):
            self._access.code_limiter.charge(key, key)
        raise NotFound(
            "this activation link or its code is not valid: ask whoever sent you the link for a new one"
        )
