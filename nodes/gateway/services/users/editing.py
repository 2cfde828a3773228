"""Adds, changes or secures a single user, at an operator's request."""

import secrets

from msgspec.structs import replace

from interbank.v1 import admin_pb2 as pb
from interbank.v1.activation_pb2 import ActivationLink
from nodes.common.clock import clock
from nodes.core.closed_loop import payout_destinations
from nodes.core.closed_loop.payouts import DestinationSource
from nodes.core.roles import Role
from nodes.core.users import changes as rules
from nodes.core.users.api_keys import KeyStatus
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.merchants import keep_float
from nodes.core.users.providers import STAFF
from nodes.core.users.registry import RegistryError, User, digest_password, identity_at, is_same_login
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_name
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.idempotency import KeyUse, check_key
from nodes.gateway.registry.people import require_user
from nodes.gateway.registry.queries import query_registry
from nodes.gateway.services.credentials.activation import invite, load_contact
from nodes.gateway.services.credentials.revocations import Revoker
from nodes.gateway.services.proposals.action import after_first_commit
from nodes.gateway.services.users import actions, codec, openings
from nodes.gateway.services.users.codec import parse_why
from nodes.gateway.services.users.listing import UserLister
from nodes.gateway.services.users.new_accounts import NewAccounts
from nodes.gateway.services.users.task_progress import require_own_login, require_resumable
from nodes.gateway.services.users.tasks import UserTasks
from nodes.rpc.context import Caller, Context, current_caller, peer_host
from nodes.storage.gateway_tables import save_payouts
from nodes.storage.registry_change import changed_display_names


class UserEditor:
    """Carries out the RPCs of admin.proto that change one user's record."""

    def __init__(
        self, engine: PaymentEngine, audit: PaymentAuditLog, access: Access, revoker: Revoker, tasks: UserTasks
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._access = access
        self._registry = access.registry
        self._revoker = revoker
        self._tasks = tasks
        self._accounts = NewAccounts(engine, access)
        self._lister = UserLister(engine, access)

    async def add(self, request: pb.AddUserRequest, context: Context) -> pb.AddUserResponse:
        """Create a user. The name must not belong to any existing or former user."""
        caller, why, name = current_caller(), parse_why(request), parse_name(request.name)
        self._registry.require_open()
        codec.check_password_source(request, is_console=caller.identity.is_console)
        check_field(
            "subject", not (request.subject and request.password_hash), "cannot be combined with a password"
        )
        role, subject = codec.parse_role(request.role), request.subject and codec.parse_subject(request.subject)
        password_hash = "" if subject or request.invite else codec.parse_password_hash(request.password_hash)
        limits = codec.limits_from_proto(request.limits)
        merchant = codec.merchant_from_proto(request, is_sandbox=self._registry.is_sandbox)
        check_field(
            "merchant", not merchant or role is Role.CUSTOMER, "can be set only for a user with the role customer"
        )
        display_names = {name: codec.parse_display_name(request.display_name)}
        contacts = {name: codec.parse_contact(request.contact)}
        languages = {name: codec.parse_language(request.language)}
        codec.check_float(request)
        declared = DeclaredUser(name, role, password_hash, limits=limits, merchant=merchant)
        user = rules.new_user(declared, password_hash, why[0])
        user = replace(user, accounts=self._accounts.parse(request.accounts, why[0]))
        await self._authenticate_afresh(caller, request, context)
        await self._accounts.require_openable(name, user.accounts)
        taken_at = await self._accounts.find_taken(user)

        async def add(state: GatewayState) -> tuple[User, ActivationLink | None, KeyUse]:
            use = await check_key(request, state)
            if known := (await state.store.registry.load_users([name])).get(name):
                if use.begun and not use.earlier:
                    require_resumable(known, use)
                    return known, None, use
                if not use.earlier:
                    raise RegistryError(
                        f"there is already a user {name}, and user names cannot be reused: choose another name"
                    )
                known, link = await self._repeat(known, request, use, caller, why, state)
            elif taken_at or await state.store.history(name, state.coordinator.last_sequence + 1, 1):
                account = f"an account at {taken_at}" if taken_at else "an account"
                raise RegistryError(
                    f"{name} is the name of an earlier user, who has {account}: choose another name"
                )
            else:
                new = rules.check_user(await self._bind(user, subject, state)) if subject else user
                new, link = (
                    invite(new, caller, self._registry, contacts[name])
                    if request.invite and not request.float_minor
                    else (new, None)
                )
                self._require_staff_provider(None, new)
                self._access.authenticator.require_current(caller)
                keyed = replace(
                    new, fingerprint=use.partial_fingerprint if request.float_minor else use.fingerprint
                )
                [known] = await self._registry.commit_users(
                    state,
                    caller,
                    why,
                    [(None, keyed)],
                    {name: password_hash} if password_hash else {},
                    display_names=display_names,
                    contacts=contacts,
                    languages=languages,
                )
                await self._access.opener.count(state)
            return known, link, use

        added, link, use = await query_registry(self._engine, add)
        await self._accounts.wait(user.accounts)
        if request.float_minor and not use.earlier:
            with after_first_commit():
                await self._tasks.deposit_float(request, why)
                added, link = await self._tasks.finish_with_link(request, why)
        described = await self._lister.describe(added)
        return pb.AddUserResponse(user=described, link=link)

    async def change(self, request: pb.ChangeUserRequest, context: Context) -> pb.ChangeUserResponse:
        """Update the fields of a user that are set in the request."""
        caller, why, name = current_caller(), parse_why(request), parse_name(request.name)
        self._registry.require_open()
        codec.check_password_source(request, is_console=caller.identity.is_console)
        accounts, fields = self._accounts.parse(request.accounts, why[0]), dict[str, object]()
        role, password_hashes = codec.parse_role(request.role) if request.HasField("role") else None, {}
        merchant = codec.merchant_from_proto(request, is_sandbox=self._registry.is_sandbox)
        check_field("remove_merchant", not (merchant and request.remove_merchant), "cannot be set with `merchant`")
        subject = request.subject and codec.parse_subject(request.subject)
        limits, (names, contacts, languages) = codec.changed_limits(request), _parse_erasable(request, name)
        if request.HasField("password_hash"):
            password_hashes[name] = codec.parse_password_hash(request.password_hash)
            fields["password_digest"] = digest_password(request.password_hash)
        if request.remove_passkeys:
            check_field("remove_passkeys", bool(password_hashes), "requires a new password in the same request")
            fields["passkeys"] = ()
        if not actions.CHANGE_USER.is_protective(request):
            await self._authenticate_afresh(caller, request, context)
        await self._accounts.require_openable(name, accounts)

        async def change(state: GatewayState) -> tuple[User, ActivationLink | None, KeyUse]:
            use, old = await check_key(request, state), await require_user(name, state)
            if use.earlier:
                return *await self._repeat(old, request, use, caller, why, state), use
            new = rules.set_role(old, role or old.role)
            if merchant or request.remove_merchant:
                new = rules.set_merchant(new, keep_float(old.merchant, merchant))
            new = await self._bind(new, subject, state) if request.HasField("subject") else new
            new = rules.set_limits(replace(new, **fields), limits)
            new = rules.check_user(rules.add_accounts(new, accounts, await openings.load_refusals(old, state)))
            new = self._set_status(new, request, caller) if request.HasField("is_disabled") else new
            new, link = await self._invite_if_asked(new, request, caller, state)
            # A request that changes nothing still uses up its key.
            if new == old and not (
                use.fingerprint
                or password_hashes
                or await changed_display_names(state.store, names, 0, contacts, languages)
            ):
                return old, None, use
            if caller.approver:  # The user may have become an operator since the proposal was checked.
                actions.refuse_operator_change(request, old)
            if caller.principal:  # the operator's certificate is the way back in when the provider fails
                self._require_staff_provider(old, new)
            self._access.authenticator.require_current(caller)
            new = replace(new, fingerprint=use.fingerprint)
            [new] = await self._registry.commit_users(
                state,
                caller,
                why,
                [(old, new)],
                password_hashes,
                display_names=names,
                contacts=contacts,
                languages=languages,
            )
            if accounts:
                await self._access.opener.count(state, [(name, account.bank) for account in accounts])
            return new, link, use

        user, link, use = await query_registry(self._engine, change)
        await self._accounts.wait(accounts)
        if request.end_sessions and not use.is_superseded(user):
            self._audit.record(caller, "end_sessions", about_user=name, actor=why[0], reason=why[1])
            await self._access.sessions.end_sessions(name)
        is_reset = password_hashes and not (request.keep_mandates or use.is_superseded(user))
        revoked = await self._revoker.revoke_granted_mandates(name, why) if is_reset else []
        described = await self._lister.describe(user)
        return pb.ChangeUserResponse(user=described, revoked_mandates=revoked, link=link)

    async def secure(self, request: pb.SecureUserRequest) -> pb.SecureUserResponse:
        """Revoke a user's credentials, and then the mandates and payment requests created with them."""
        caller, why, name = current_caller(), parse_why(request), parse_name(request.name)
        self._registry.require_open()
        response = pb.SecureUserResponse()

        async def lock_out(state: GatewayState) -> tuple[User, KeyUse]:
            use, old, now_us = await check_key(request, state), await require_user(name, state), clock.now_us()
            if use.earlier:
                return old, use
            if request.invite:
                require_resumable(old, use)
                require_own_login(old)
            response.ended_sessions = len(self._access.sessions.list_sessions(name))
            response.ended_api_key_ids.extend(
                key.id for key in old.api_keys if old.status_of(key, now_us) is KeyStatus.ACTIVE
            )
            destination = await state.store.tables.payouts.load_destination(name)
            if destination and destination.source is DestinationSource.MEMBER:  # A thief may have entered it.
                erased = payout_destinations.erase(destination, now_us, secrets.token_hex())
                await state.store.commit(save_payouts(destinations=[erased]))
            # The thief may hold the mailbox, and would get back in after the next activation.
            new = replace(rules.secure(old, now_us), fingerprint=use.fingerprint, mail_links_off=True)
            if request.invite:  # Enabling the user must wait until a thief's mandates are revoked.
                new = replace(new, is_disabled=True, fingerprint=use.partial_fingerprint)
            return (await self._registry.commit_users(state, caller, why, [(old, new)], {}))[0], use

        user, use = await query_registry(self._engine, lock_out)
        with after_first_commit():
            if not use.is_superseded(user):
                response.revoked_mandates.extend(await self._revoker.revoke_granted_mandates(name, why))
                response.cancelled_requests, authorizations = await self._revoker.cancel_requests(name, why)
                response.open_authorizations.extend(authorizations)
            if request.invite and not use.earlier:
                user, link = await self._tasks.finish_with_link(request, why)
                response.MergeFrom(pb.SecureUserResponse(link=link))
        described = await self._lister.describe(user)
        response.user.CopyFrom(described)
        return response

    async def _repeat(
        self,
        user: User,
        request: pb.AddUserRequest | pb.ChangeUserRequest,
        use: KeyUse,
        caller: Caller,
        why: tuple[str, str],
        state: GatewayState,
    ) -> tuple[User, ActivationLink | None]:
        """Answer a repeated request with the user's current record.

        A command repeats a request when it has lost the response, so an unused link is replaced. At the console,
        a repeat is a reloaded page, which must not void the link that the operator has already sent. Nor may a
        repeat void a link that a later request may have created.
        """
        if not (request.invite and user.activation and user.fingerprint == use.fingerprint):
            return user, None
        if user.activation.is_mailed:  # The lost response contained no secret.
            return user, ActivationLink(is_mailed=True)
        if caller.principal:
            return user, None
        contact = await load_contact(user.name, state)
        new, link = invite(user, caller, self._registry, contact, keeps_mandates=user.activation.keeps_mandates)
        return (await self._registry.commit_users(state, caller, why, [(user, new)], {}))[0], link

    async def _authenticate_afresh(
        self, caller: Caller, request: pb.AddUserRequest | pb.ChangeUserRequest, context: Context
    ) -> None:
        """Require fresh authentication from an operator who is using the console.

        A call with the operator's certificate is exempt, because it has no session that could be stolen. An
        accepted proposal is also exempt, because its proposer was authenticated when the proposal was made.
        """
        if caller.principal and not caller.approver:
            await self._access.step_up.authenticate_afresh(
                caller, request, request.operator_password, peer_host(context)
            )

    def _require_staff_provider(self, old: User | None, new: User) -> None:
        if STAFF in self._registry.providers and rules.bypasses_staff_provider(old, new):
            raise RegistryError(
                "operators and auditors must log in through the staff login provider, and a password would let"
                f" {new.name} bypass it:"
                f" use `cluster user {'set' if old else 'add'} {new.name}` with --role and --subject"
            )

    async def _bind(self, user: User, subject: str, state: GatewayState) -> User:
        """Return the user linked to ``subject`` at the staff provider, without any earlier login's credentials.

        An empty ``subject`` removes the link instead.
        """
        if user.enrolled_by:
            raise RegistryError(
                f"{user.name} was enrolled by {user.enrolled_by}, and only that bank can change the subject"
            )
        if not subject:
            return replace(user, identity=None, passkeys=()) if user.identity else user
        identity = identity_at(self._registry.require_provider(STAFF), subject)
        passkeys = user.passkeys if is_same_login(user.identity, identity) else ()
        bound = replace(user, identity=identity, password_digest="", passkeys=passkeys)
        rules.check_subjects([bound], await state.store.registry.find_subjects(STAFF, [subject]))
        return bound

    async def _invite_if_asked(
        self, user: User, request: pb.ChangeUserRequest, caller: Caller, state: GatewayState
    ) -> tuple[User, ActivationLink | None]:
        """Restore mailed links and create a link, as far as the request asks for either."""
        user = replace(user, mail_links_off=False) if request.restore_mail_links else user
        if not request.invite:
            return user, None
        contact = codec.contact_after(request, await load_contact(user.name, state))
        return invite(user, caller, self._registry, contact, keeps_mandates=request.keep_mandates)

    def _set_status(self, user: User, request: pb.ChangeUserRequest, caller: Caller) -> User:
        """Return the user enabled or disabled. Without a required approval, an operator can only lock the user."""
        if user.is_unenrolled and not (request.is_disabled or user.is_disabled):
            raise RegistryError(
                f"{user.name} was removed by {user.enrolled_by}, and only that bank can reinstate the user"
            )
        if request.is_disabled and caller.principal and self._registry.second_approver and not caller.approver:
            return rules.lock(user, clock.now_us())
        return rules.set_disabled(user, request.is_disabled)


def _parse_erasable(request: pb.ChangeUserRequest, name: str) -> tuple[dict[str, str], ...]:
    """Return the display name, the contact and the language that a request sets, each by user name."""
    names = {name: codec.parse_display_name(request.display_name)} if request.HasField("display_name") else {}
    contacts = {name: codec.parse_contact(request.contact)} if request.HasField("contact") else {}
    return names, contacts, {name: codec.parse_language(request.language)} if request.HasField("language") else {}
