"""The service with which operators manage users and banks in the registry (`nodes.core.users.registry`).

Each change to the registry runs as a single query of the engine, so no other change can interleave with it.
"""

import asyncio
import hmac
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise

from cachetools import LRUCache
from msgspec.structs import replace

from interbank.deadlines import deadlines
from interbank.money import fold_currency
from interbank.names import fold_user, is_bank_name, is_user_name
from interbank.v1 import admin_pb2 as pb
from interbank.v1 import admin_pb2_grpc, checkout_pb2
from interbank.v1.activation_pb2 import ActivationLink
from nodes.common.clock import clock
from nodes.core.closed_loop import payout_destinations
from nodes.core.closed_loop.payouts import DestinationSource, PayoutState
from nodes.core.models import BY_OPERATOR
from nodes.core.roles import Role
from nodes.core.users import registry as rules
from nodes.core.users.api_keys import KeyStatus
from nodes.core.users.enrolment import NAMES_MAX
from nodes.core.users.mail import Mail
from nodes.core.users.merchants import keep_float
from nodes.core.users.providers import STAFF, Provider, is_url
from nodes.core.users.registry import APPLY_REASON, Bank, DeclaredUser, RegistryChange, RegistryError, User
from nodes.gateway.access import Access
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import (
    KEY_RULE,
    PAGE_TOKEN_RULE,
    check_field,
    is_key,
    parse_actor,
    parse_name,
    parse_reason,
)
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.idempotency import KeyedRequest, KeyUse, check_key
from nodes.gateway.registry.live import (
    changed_merchants,
    check_names,
    describe_mail,
    describe_second_approver,
    secret_note,
    start_note,
)
from nodes.gateway.registry.people import find_users, require_user
from nodes.gateway.services.checkout.mandates import find_grant, list_mandates
from nodes.gateway.services.credentials.activation import invite, load_contact
from nodes.gateway.services.credentials.revocations import Revoker
from nodes.gateway.services.member_banks.codec import banks_from_proto, provider_from_proto, providers_from_proto
from nodes.gateway.services.member_banks.retirement import Retirement
from nodes.gateway.services.payments.request_codec import parse_mandate_id
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.proposals.action import after_first_commit, current_approval, runs
from nodes.gateway.services.users import actions, claims, codec, import_action, importing, leavers, openings
from nodes.gateway.services.users.codec import USERS_PAGE
from nodes.gateway.services.users.offboarding import Offboarder
from nodes.gateway.services.users.task_progress import (
    describe_task,
    require_own_login,
    require_resumable,
)
from nodes.gateway.services.users.tasks import UserTasks
from nodes.gateway.services.users.users_file import plan_page
from nodes.rpc.context import Caller, Context, current_caller, peer_host
from nodes.rpc.errors import Aborted, FailedPrecondition, NotFound
from nodes.security.provider_check import REDIRECT_URIS_MAX, check_provider
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import save_payouts
from nodes.storage.registry_change import changed_display_names
from nodes.storage.registry_tables import USERS_NOTE, RegistryWrites

_SEARCH_MAX = 200
_LAST_NAME = "~"
"""A string that sorts after every valid user name."""
_ACCOUNTS_PAGE = 1000
_DRY_RUNS_MAX = 4


class AdminService(admin_pb2_grpc.AdminServiceServicer):
    """Implements admin.proto."""

    def __init__(
        self, engine: PaymentEngine, audit: PaymentAuditLog, access: Access, submitter: Submitter
    ) -> None:
        self._engine = engine
        self._revoker = Revoker(engine, submitter)
        self._tasks = UserTasks(engine, access, submitter)
        self._offboarder = Offboarder(engine, access, submitter)
        self._audit = audit
        self._access = access
        self._registry = access.registry
        self._currency = access.currency
        self._account_names: dict[str, list[str]] = {}
        self._previewed = LRUCache[str, dict[str, rules.Merchant | None]](_DRY_RUNS_MAX)
        """The merchants that the pages of a dry run would have changed so far, by the digest of its file."""

    async def _query[Result](self, function: Callable[[GatewayState], Awaitable[Result]]) -> Result:
        try:
            return await self._engine.query(function)
        except RegistryError as error:
            raise FailedPrecondition(str(error), reason=error.reason) from None

    # -- apply ------------------------------------------------------------------

    async def ApplyUsers(self, request: pb.ApplyUsersRequest, context: Context) -> pb.ApplyUsersResponse:
        """Apply one page of users.json to the registry.

        The call stops before the end of the page if the registry contains many users in that range of names who
        are not in the file. The response then tells the client where to continue.
        """
        caller, actor = current_caller(), parse_actor(request.actor)
        check_field(
            "digest",
            request.digest.isalnum() and len(request.digest) <= 64,
            "must be a hexadecimal hash of at most 64 digits",
        )
        check_field("users", len(request.users) <= USERS_PAGE, f"must contain at most {USERS_PAGE} users")
        check_field("users", request.is_last or bool(request.users), "must not be empty, except on the last page")
        check_field("after", not request.after or is_user_name(request.after), "must be a user name")
        has_mode = request.mode in (pb.APPLY_MODE_ADD, pb.APPLY_MODE_OVERWRITE)
        check_field("mode", has_mode, "must be APPLY_MODE_ADD, or APPLY_MODE_OVERWRITE to change existing users")
        declared = {
            each.name: codec.declared_from_proto(
                each, self._registry.retired, is_sandbox=self._registry.is_sandbox
            )
            for each in request.users
        }
        names = [request.after, *(each.name for each in request.users)]
        check_field(
            "users",
            all(a < b for a, b in pairwise(names)),
            "must be in ascending order of name, and all sort after the name in `after`",
        )

        async def apply(state: GatewayState) -> pb.ApplyUsersResponse:
            reader, until = state.store.registry, _LAST_NAME if request.is_last else names[-1]
            await self._require_applicable(state, self._currency)
            known = await reader.read_users(request.after, 2 * USERS_PAGE, until)
            until = known[-1].name if len(known) == 2 * USERS_PAGE else until
            page = {name: each for name, each in declared.items() if name <= until}
            plan = await plan_page(
                reader,
                request,
                {each.name: each for each in known},
                page,
                currency=self._currency,
                retired=self._registry.retired,
            )
            earlier = self._previewed.get(request.digest, {}) if request.dry_run and request.after else {}
            if (merchants := changed_merchants(plan.changed)) or plan.display_names:
                await check_names(state, earlier | merchants, plan.display_names)
            if request.dry_run:
                self._previewed[request.digest] = earlier | merchants
            else:
                await _claim(state, request.digest, is_first=not request.after)
                if plan.changed or plan.password_hashes:
                    await self._registry.commit_users(
                        state,
                        caller,
                        (actor, APPLY_REASON),
                        plan.changed,
                        plan.password_hashes,
                        display_names=plan.display_names,
                    )
                if until == _LAST_NAME:
                    await _write_note(state, USERS_NOTE, request.digest)
            plan.response.next_after = "" if until == _LAST_NAME else until
            return plan.response

        return await self._query(apply)

    async def ApplyBanks(self, request: pb.ApplyBanksRequest, context: Context) -> pb.ApplyBanksResponse:
        """Replace the list of admitted banks, and put the applied configuration into effect."""
        caller, actor, registry = current_caller(), parse_actor(request.actor), self._registry
        declared = banks_from_proto(request.banks)
        providers = providers_from_proto(request.providers, declared)
        check_field("start_id", is_key(request.start_id), KEY_RULE)

        async def apply(state: GatewayState) -> pb.ApplyBanksResponse:
            await self._require_applicable(state, fold_currency(request.currency))
            digest = await state.store.registry.note(USERS_NOTE)
            response = pb.ApplyBanksResponse(
                users_digest=digest if digest.isalnum() else "", retired_banks=registry.retired
            )
            for name in sorted(declared.keys() & registry.retired):  # An old file must not prevent a start.
                del declared[name]
                providers.pop(name, None)
                response.notes.append(
                    f"{name} was retired, and its name cannot be used again: choose another name, or run"
                    f" `cluster retire {name} --reason WHY` to update cluster.yaml"
                )
            if request.keep_bank_addresses:
                for name in declared.keys() & registry.banks.keys():
                    declared[name] = replace(declared[name], addresses=registry.banks[name].addresses)
            banks = declared | await self._banks_to_keep(state, declared, response)
            descriptions = rules.describe_banks(registry.banks, banks)
            provider_changes = await self._describe_secrets(state, request, providers)
            provider_changes |= rules.describe_providers(registry.providers, providers)
            for name, text in provider_changes.items():
                descriptions[name] = f"{descriptions[name]}, {text}" if name in descriptions else text
            response.changes.extend(
                pb.AppliedChange(name=name, description=text) for name, text in descriptions.items()
            )
            is_required = (
                request.second_approver if request.HasField("second_approver") else registry.second_approver
            )
            response.second_approver = is_required
            if is_required != registry.second_approver:
                response.changes.add(
                    name="second approver", description=describe_second_approver(is_required=is_required)
                )
            trusts_addresses = await self._plan_mail(state, request, response)
            if request.dry_run:
                response.notes.extend(warning.text for warning in self._access.opener.warnings())
                response.accounts_opening = self._access.opener.remaining
                return response
            if not (registry.currency or response.users_digest):
                raise RegistryError(
                    "the gateway has no users yet: run `cluster apply` in a directory that contains users.json"
                )
            secrets = dict.fromkeys(map(secret_note, registry.providers.values()), "")
            secrets |= {
                secret_note(providers[each.name]): each.client_secret
                for each in request.providers
                if each.name in providers
            }
            if secrets:
                await state.store.commit(GatewayChanges(registry=RegistryWrites(notes=secrets)))
            if response.changes or not registry.currency:
                ordered = tuple(bank for _, bank in sorted(banks.items()))
                change = RegistryChange(
                    0,
                    actor,
                    APPLY_REASON,
                    0,
                    banks=ordered,
                    currency=self._currency,
                    providers=(*providers.values(),),
                    second_approver=is_required,
                    retired=registry.retired,
                    trusts_addresses=trusts_addresses,
                )
                await registry.commit_banks(state, caller, change, descriptions)
            if request.start_id:
                await _write_note(state, start_note(request.start_id), "applied")
            await self._access.put_into_force(state)
            return response

        return await self._query(apply)

    async def _plan_mail(
        self, state: GatewayState, request: pb.ApplyBanksRequest, response: pb.ApplyBanksResponse
    ) -> bool:
        """Return whether the members' addresses are credentials after an apply, and say so in ``response``."""
        registry = self._registry
        is_on = registry.has_mail or (registry.has_mail_server and request.trust_addresses)
        if is_on != registry.trusts_addresses:
            response.changes.add(name="mail", description=describe_mail(is_on=is_on))
        if registry.has_mail_server and not is_on:
            response.untrusted_addresses = await state.store.registry.count_addresses()
        return is_on

    async def RetireBank(self, request: pb.RetireBankRequest, context: Context) -> pb.RetireBankResponse:
        """Retire a bank, or return everything that prevents its retirement."""
        why = parse_actor(request.actor), parse_reason(request.reason)
        check_field("bank", is_bank_name(request.bank), "must be the name of a bank")
        self._registry.require_open()
        return await Retirement(self._engine, self._access, request, why).run(current_caller(), self._revoker)

    async def CheckProvider(self, request: pb.CheckProviderRequest, context: Context) -> pb.CheckProviderResponse:
        """Test a login provider's settings from this host, and report whether they are the ones in use."""
        declared, uris = request.provider, list(request.redirect_uris)
        check_field(
            "provider.name",
            declared.name == STAFF or is_bank_name(declared.name),
            f"must be the name of a bank, or {STAFF}",
        )
        provider = provider_from_proto(declared)
        are_valid = len(uris) <= REDIRECT_URIS_MAX and all(map(is_url, uris))
        check_field("redirect_uris", are_valid, f"must be a list of at most {REDIRECT_URIS_MAX} HTTP URLs")
        findings = await check_provider(provider, declared.client_secret, uris, self._access.oidc.proxy)
        secret = await self._query(lambda state: state.store.registry.note(secret_note(provider)))
        is_same_secret = hmac.compare_digest(secret, declared.client_secret)
        return pb.CheckProviderResponse(
            findings=[pb.ProviderFinding(**finding._asdict()) for finding in findings],
            is_applied=self._registry.providers.get(provider.name) == provider and is_same_secret,
        )

    async def _describe_secrets(
        self, state: GatewayState, request: pb.ApplyBanksRequest, providers: dict[str, Provider]
    ) -> dict[str, str]:
        """Describe each provider whose client secret would change, which its record does not show."""
        descriptions = {}
        for declared in request.providers:
            if provider := providers.get(declared.name):
                secret = await state.store.registry.note(secret_note(provider))
                if not hmac.compare_digest(secret, declared.client_secret):
                    descriptions[declared.name] = "client secret of the login provider changed"
        return descriptions

    async def _banks_to_keep(
        self, state: GatewayState, declared: dict[str, Bank], response: pb.ApplyBanksResponse
    ) -> dict[str, Bank]:
        """Return the banks that are no longer declared but cannot be removed, and add a note for each."""
        missing = {name: bank for name, bank in self._registry.banks.items() if name not in declared}
        paid = await state.store.banks_with_payments(missing)
        busy = {name for name, is_connected in state.coordinator.connected.items() if is_connected}
        busy.update(bank for pending in state.coordinator.in_flight.values() for bank in pending.banks)
        kept = {name: bank for name, bank in missing.items() if name in paid or name in busy}
        for name in kept:
            cause = (
                f"it has taken part in payments; add it to cluster.yaml again, and run `cluster retire {name}`"
                if name in paid
                else "it is still running; stop it before you remove it"
            )
            response.notes.append(f"{name} is not in cluster.yaml, but stays admitted: {cause}")
        taken = {bank.iban for bank in declared.values()}  # An IBAN must name only one bank.
        return {
            name: replace(bank, iban="", account_holder="") if bank.iban in taken else bank
            for name, bank in kept.items()
        }

    async def _require_applicable(self, state: GatewayState, currency: str) -> None:
        if loss := await self._registry.explain_loss(state):
            raise RegistryError(loss)
        if self._registry.currency not in ("", currency):
            raise RegistryError(
                f"the accounts are in {self._registry.currency}, but cluster.yaml specifies a different currency:"
                " change it back and then stop and start the cluster, or delete all data and start again"
                " (in a local cluster, with `cluster down --wipe`)"
            )
        if currency != self._currency:
            raise RegistryError(
                f"the gateway was started with the currency {self._currency}, but cluster.yaml specifies a"
                " different currency: stop and start the cluster, or export the deployment again"
            )

    # -- single users -----------------------------------------------------------

    @runs(actions.ADD_USER)
    async def AddUser(self, request: pb.AddUserRequest, context: Context) -> pb.AddUserResponse:
        """Create a user. The name must not belong to any existing or former user."""
        caller, why, name = current_caller(), _parse_why(request), parse_name(request.name)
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
        user = replace(user, accounts=self._parse_accounts(request.accounts, why[0]))
        await self._authenticate_afresh(caller, request, context)
        await self._require_openable(name, user.accounts)
        taken_at = await self._find_account(user)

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

        added, link, use = await self._query(add)
        await self._wait_for_openings(user.accounts)
        if request.float_minor and not use.earlier:
            with after_first_commit():
                await self._tasks.deposit_float(request, why)
                added, link = await self._tasks.finish_with_link(request, why)
        [described] = await self._query(partial(self._describe, users=[added]))
        return pb.AddUserResponse(user=described, link=link)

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
        identity = rules.identity_at(self._registry.require_provider(STAFF), subject)
        passkeys = user.passkeys if rules.is_same_login(user.identity, identity) else ()
        bound = replace(user, identity=identity, password_digest="", passkeys=passkeys)
        rules.check_subjects([bound], await state.store.registry.find_subjects(STAFF, [subject]))
        return bound

    async def _find_account(self, user: User) -> str:
        """Return a connected bank that already has an account under a new user's name, or an empty string.

        The new user would own such an account, which only its bank may know. However, a dishonest bank could claim
        to have an account for any name that it is asked about. A bank at which the new user will not have an
        account must therefore list its accounts first, without being told the name.

        An account in a bank's own ledger is ignored, because the bank has linked it in advance for the new user.
        """

        async def has_account(connection: BankConnection) -> bool:
            if not user.account_at(connection.name) and user.name not in await self._list_names(connection):
                return False
            response = await connection.get_balances(user.name)
            return bool(response.balances) and not response.has_own_ledger

        answers, _ = await fan_out(self._engine.banks.sorted_connections(), has_account)
        return next((bank for bank, is_taken in answers.items() if is_taken), "")

    async def _list_names(self, connection: BankConnection) -> list[str]:
        """Return the names of a bank's accounts. If it is slow, the next call continues where this one stopped."""
        names = self._account_names.setdefault(connection.name, [])
        with suppress(TimeoutError):
            async with asyncio.timeout(deadlines.peer_call_s):
                while len(names) < NAMES_MAX:
                    page = await connection.list_balances(names[-1] if names else "", _ACCOUNTS_PAGE)
                    names += [balance.account.partition("@")[0] for balance in page.balances]
                    if len(page.balances) < _ACCOUNTS_PAGE:
                        break
        return names

    async def _wait_for_openings(self, accounts: Iterable[rules.UserAccount]) -> None:
        """Wait briefly, so that the response can say whether a bank has refused an opening balance."""
        if any(account.opening_minor for account in accounts):
            await self._access.opener.wait()

    async def _require_openable(self, name: str, accounts: Iterable[rules.UserAccount]) -> None:
        """Reject an opening balance at a bank that keeps its own ledger.

        If the bank is unavailable now, it declines the opening balance later, when the account is opened.
        """
        for bank in (each.bank for each in accounts if each.opening_minor):
            with suppress(KeyError, ConnectionError):  # a bank has no connection until it has registered
                if (await self._engine.banks.connections[bank].get_balances(name)).has_own_ledger:
                    raise FailedPrecondition(
                        f"{bank} has its own ledger, so the account cannot have an opening balance:"
                        " omit the balance, and fund the account at the bank"
                    )

    @runs(actions.CHANGE_USER)
    async def ChangeUser(self, request: pb.ChangeUserRequest, context: Context) -> pb.ChangeUserResponse:
        """Update the fields of a user that are set in the request."""
        caller, why, name = current_caller(), _parse_why(request), parse_name(request.name)
        self._registry.require_open()
        codec.check_password_source(request, is_console=caller.identity.is_console)
        accounts, fields = self._parse_accounts(request.accounts, why[0]), dict[str, object]()
        role, password_hashes = codec.parse_role(request.role) if request.HasField("role") else None, {}
        merchant = codec.merchant_from_proto(request, is_sandbox=self._registry.is_sandbox)
        check_field("remove_merchant", not (merchant and request.remove_merchant), "cannot be set with `merchant`")
        subject = request.subject and codec.parse_subject(request.subject)
        limits, (names, contacts, languages) = codec.changed_limits(request), _parse_erasable(request, name)
        if request.HasField("password_hash"):
            password_hashes[name] = codec.parse_password_hash(request.password_hash)
            fields["password_digest"] = rules.digest_password(request.password_hash)
        if request.remove_passkeys:
            check_field("remove_passkeys", bool(password_hashes), "requires a new password in the same request")
            fields["passkeys"] = ()
        if not actions.CHANGE_USER.is_protective(request):
            await self._authenticate_afresh(caller, request, context)
        await self._require_openable(name, accounts)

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

        user, link, use = await self._query(change)
        await self._wait_for_openings(accounts)
        if request.end_sessions and not use.is_superseded(user):
            self._audit.record(caller, "end_sessions", about_user=name, actor=why[0], reason=why[1])
            await self._access.sessions.end_sessions(name)
        is_reset = password_hashes and not (request.keep_mandates or use.is_superseded(user))
        revoked = await self._revoker.revoke_granted_mandates(name, why) if is_reset else []
        [described] = await self._query(partial(self._describe, users=[user]))
        return pb.ChangeUserResponse(user=described, revoked_mandates=revoked, link=link)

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

    @runs(actions.SECURE_USER)
    async def SecureUser(self, request: pb.SecureUserRequest, context: Context) -> pb.SecureUserResponse:
        """Revoke a user's credentials, and then the mandates and payment requests created with them."""
        caller, why, name = current_caller(), _parse_why(request), parse_name(request.name)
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

        user, use = await self._query(lock_out)
        with after_first_commit():
            if not use.is_superseded(user):
                response.revoked_mandates.extend(await self._revoker.revoke_granted_mandates(name, why))
                response.cancelled_requests, authorizations = await self._revoker.cancel_requests(name, why)
                response.open_authorizations.extend(authorizations)
            if request.invite and not use.earlier:
                user, link = await self._tasks.finish_with_link(request, why)
                response.MergeFrom(pb.SecureUserResponse(link=link))
        [described] = await self._query(partial(self._describe, users=[user]))
        response.user.CopyFrom(described)
        return response

    @runs(actions.OFFBOARD_USER)
    async def OffboardUser(self, request: pb.OffboardUserRequest, context: Context) -> pb.OffboardUserResponse:
        """Let a customer leave with the money in their accounts."""
        why = _parse_why(request)
        self._registry.require_open()
        [error] = await self._offboarder.offboard([request], why)
        if error:
            raise error
        user = await self._query(partial(require_user, parse_name(request.name)))
        [described] = await self._query(partial(self._describe, users=[user]))
        return pb.OffboardUserResponse(user=described)

    async def PreviewOffboarding(
        self, request: pb.PreviewOffboardingRequest, context: Context
    ) -> pb.PreviewOffboardingResponse:
        """Return the balances of some members, and what would prevent them from leaving."""
        return pb.PreviewOffboardingResponse(
            rows=await leavers.preview(request.leavers, self._engine, self._access)
        )

    @runs(actions.OFFBOARD_USERS)
    async def OffboardUsers(self, request: pb.OffboardUsersRequest, context: Context) -> pb.OffboardUsersResponse:
        """Let many members leave, and list those who cannot."""
        why, requests = _parse_why(request), leavers.split(request)
        self._registry.require_open()
        if not current_approval.get():  # Otherwise a member who has been promoted since is merely left out.
            await leavers.check_members(requests, self._engine, self._access)
        response = pb.OffboardUsersResponse()
        for own, error in zip(requests, await self._offboarder.offboard(requests, why, is_list=True), strict=True):
            if isinstance(error, FailedPrecondition | Aborted | NotFound):
                response.left_out.add(name=own.name, obstacle=error.brief_message)
            elif error:
                with after_first_commit():
                    raise error
        return response

    async def PreviewUserImport(
        self, request: pb.PreviewUserImportRequest, context: Context
    ) -> pb.PreviewUserImportResponse:
        """Return what an import would do with each member."""
        importer = importing.Importer(request, current_caller(), self._engine, self._access)
        return pb.PreviewUserImportResponse(verdicts=await importer.preview())

    @runs(import_action.IMPORT_USERS)
    async def ImportUsers(self, request: pb.ImportUsersRequest, context: Context) -> pb.ImportUsersResponse:
        """Add many members, and return what has happened to each."""
        caller, why = current_caller(), _parse_why(request)
        importer = importing.Importer(request, caller, self._engine, self._access)
        if caller.principal and not caller.approver:  # `describe` has checked a proposal.
            await importer.require_valid()
        return pb.ImportUsersResponse(verdicts=await importer.run(why))

    async def ListUserMandates(
        self, request: pb.ListUserMandatesRequest, context: Context
    ) -> pb.ListUserMandatesResponse:
        """Return a page of any user's mandates."""
        name = parse_name(request.user)
        query = checkout_pb2.ListMandatesRequest(page_size=request.page_size, page_token=request.page_token)
        await self._query(partial(require_user, name))
        page = await self._engine.read(partial(list_mandates, query, name, BY_OPERATOR))
        return pb.ListUserMandatesResponse(mandates=page.mandates, next_page_token=page.next_page_token)

    @runs(actions.REVOKE_MANDATE)
    async def RevokeUserMandate(
        self, request: pb.RevokeUserMandateRequest, context: Context
    ) -> pb.RevokeUserMandateResponse:
        """Revoke a mandate of any user."""
        why = parse_actor(actor_of(current_caller(), request.actor)), parse_reason(request.reason)
        mandate, name = parse_mandate_id(request.mandate_id), parse_name(request.user)
        granted = await self._query(partial(find_grant, mandate, name))
        return pb.RevokeUserMandateResponse(mandate=await self._revoker.revoke_mandate(granted, why))

    async def ListUsers(self, request: pb.ListUsersRequest, context: Context) -> pb.ListUsersResponse:
        """Return a page of users. The response contains nothing that is derived from their passwords."""
        if request.names:
            return await self._list_named(request)
        prefix, size = fold_user(request.prefix), min(request.page_size or USERS_PAGE, USERS_PAGE)
        check_field(
            "prefix",
            not prefix or is_user_name(prefix) or is_user_name(f"{prefix}a"),
            "must be the start of a user name",
        )
        check_field("page_token", not request.page_token or is_user_name(request.page_token), PAGE_TOKEN_RULE)
        check_field("search", len(request.search) <= _SEARCH_MAX, f"must have at most {_SEARCH_MAX} characters")
        tests = _list_record_filters(request)
        if request.only_rejected:
            is_alone = not (prefix or request.search or request.only_owed or tests)
            check_field("only_rejected", is_alone, "cannot be combined with another filter")
            return await self._list_rejected(request.page_token, size)
        # Just before the prefix itself, since the range excludes its start.
        before = f"{prefix[:-1]}{chr(ord(prefix[-1]) - 1)}{_LAST_NAME}" if prefix else ""
        between = max(before, request.page_token), prefix + _LAST_NAME
        if request.only_owed:
            tests.append(await self._query(_find_creditors))
        only = (lambda user: all(test(user) for test in tests)) if tests else None
        users, token = await find_users(self._engine, request.search, *between, size, only=only)
        described = await self._query(lambda state: self._describe(state, users))
        listed = [user for user in described if user.owed_minor or not request.only_owed]
        return pb.ListUsersResponse(users=listed, next_page_token=token)

    async def _list_rejected(self, after: str, size: int) -> pb.ListUsersResponse:
        names = await self._query(lambda state: state.store.tables.mail.rejected_users(after, size + 1))
        users = (await self._list_named(pb.ListUsersRequest(names=names[:size]))).users if names else []
        rejected = [user for user in users if user.mail_state == pb.MAIL_STATE_REJECTED]
        return pb.ListUsersResponse(users=rejected, next_page_token=names[size - 1] if names[size:] else "")

    async def _list_named(self, request: pb.ListUsersRequest) -> pb.ListUsersResponse:
        check_field("names", len(request.names) <= USERS_PAGE, f"must contain at most {USERS_PAGE} names")
        check_field("names", len(request.ListFields()) == 1, "cannot be combined with another field")
        names = set(map(parse_name, request.names))

        async def read(state: GatewayState) -> list[pb.User]:
            users = await state.store.registry.load_users(names)
            return await self._describe(state, [users[name] for name in sorted(users)])

        return pb.ListUsersResponse(users=await self._query(read))

    async def MatchUsers(self, request: pb.MatchUsersRequest, context: Context) -> pb.MatchUsersResponse:
        """Return the candidates whose current password hash matches the digest in the request."""
        check_field(
            "candidates", len(request.candidates) <= USERS_PAGE, f"must contain at most {USERS_PAGE} users"
        )
        candidates = {
            (parse_name(each.name), each.password_digest) for each in request.candidates if each.password_digest
        }
        if current_caller().identity.is_console:  # A start checks for demo passwords before it opens the registry.
            self._registry.require_open()

        async def read(state: GatewayState) -> list[pb.User]:
            users = await state.store.registry.load_users({name for name, _ in candidates})
            matches = [user for name, user in sorted(users.items()) if (name, user.password_digest) in candidates]
            return await self._describe(state, matches)

        response = pb.MatchUsersResponse()
        for user in await self._query(read):
            banks = [each.bank for each in user.accounts if not each.is_pending]
            response.users.add(name=user.name, role=user.role, is_disabled=user.is_disabled, banks=banks)
        return response

    def _parse_accounts(self, messages: Iterable[pb.UserAccount], actor: str) -> tuple[rules.UserAccount, ...]:
        banks, accounts = self._registry.banks, codec.accounts_from_proto(messages)
        check_field(
            "accounts",
            all(each.bank in banks for each in accounts),
            f"must be at one of the cluster's banks: {', '.join(banks)}",
        )
        check_field(
            "accounts",
            not any(each.iban for each in accounts),
            "cannot include an IBAN, because IBANs can be set only in users.json",
        )
        return tuple(replace(each, opened_by=actor) for each in accounts)

    async def _describe(self, state: GatewayState, users: Sequence[User]) -> list[pb.User]:
        pending = await state.store.registry.load_pending([user.name for user in users])
        names = await state.store.registry.load_display_rows([user.name for user in users])
        described = [
            codec.user_to_proto(
                user,
                pending.get(user.name, ()),
                len(self._access.sessions.list_sessions(user.name)),
                names.get(user.name),
                self._access.default_limits,
            )
            for user in users
        ]
        payouts = await claims.load_payouts(state.store, users)
        destinations = await state.store.tables.payouts.load_destinations(payouts)
        mails = defaultdict[str, list[Mail]](list)
        for mail in await state.store.tables.mail.of_users({user.name for user in users}):
            mails[mail.user].append(mail)
        for user, message in zip(users, described, strict=True):
            codec.add_mail_state(message, user, mails[user.name], self._registry)
            if until_us := payout_destinations.held_until_us(destinations.get(user.name), user, clock.now_us()):
                message.payouts_held_until.FromMicroseconds(until_us)
            if user.name in pending:
                refusals = await openings.load_refusals(user, state)
                for account in message.accounts:
                    account.refusal = refusals.get(account.bank, "")
            message.owed_minor = claims.sum_owed(payouts[user.name])
            if task := await describe_task(user, self._registry.banks, state):
                message.task.CopyFrom(task)
        return described


def _parse_erasable(request: pb.ChangeUserRequest, name: str) -> tuple[dict[str, str], ...]:
    """Return the display name, the contact and the language that a request sets, each by user name."""
    names = {name: codec.parse_display_name(request.display_name)} if request.HasField("display_name") else {}
    contacts = {name: codec.parse_contact(request.contact)} if request.HasField("contact") else {}
    return names, contacts, {name: codec.parse_language(request.language)} if request.HasField("language") else {}


def _list_record_filters(request: pb.ListUsersRequest) -> list[Callable[[User], bool]]:
    """Return the tests of a request that need only a user's record."""
    tests, hosts = list[Callable[[User], bool]](), set(request.usable_hosts)
    if request.only_staff:
        tests.append(lambda user: user.role != Role.CUSTOMER)
    if request.only_unusable_passkeys:
        tests.append(lambda user: bool(user.passkeys) and hosts.isdisjoint(it.host for it in user.passkeys))
    return tests


async def _find_creditors(state: GatewayState) -> Callable[[User], bool]:
    """Return a test that every user who is owed money passes."""
    names = {payout.user for payout in await state.store.tables.payouts.in_states([PayoutState.OWED])}
    return lambda user: user.name in names or bool(claims.list_unrecorded(user))


def _parse_why(request: KeyedRequest | pb.OffboardUsersRequest | pb.ImportUsersRequest) -> tuple[str, str]:
    """Return the actor and the reason."""
    return parse_actor(actor_of(current_caller(), request.actor)), parse_reason(request.reason)


async def _claim(state: GatewayState, digest: str, *, is_first: bool) -> None:
    """Mark a users.json as being applied, so that the pages of two files cannot be mixed.

    The mark also prevents a partly applied file from being reported as completely applied.
    """
    if is_first:
        await _write_note(state, USERS_NOTE, f"applying {digest}")
    elif await state.store.registry.note(USERS_NOTE) not in (f"applying {digest}", digest):
        raise Aborted("another users.json is being applied at the same time: run `cluster apply` again")


async def _write_note(state: GatewayState, name: str, value: str) -> None:
    await state.store.commit(GatewayChanges(registry=RegistryWrites(notes={name: value})))
