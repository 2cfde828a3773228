"""Commits changes to the registry (`nodes.core.users.registry`), and applies them during a term.

Users are read from the database on demand, so a large number of users costs neither memory nor start-up time.
"""

import asyncio
import hmac
from collections.abc import Awaitable, Callable, Mapping, Sequence

from msgspec.structs import replace

from interbank.names import is_user_name
from nodes.common.clock import clock
from nodes.common.errors import RECOVER_GATEWAY
from nodes.core.process_names import GATEWAY
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.core.users.changes import describe_change, stamp
from nodes.core.users.display_names import DisplayName, has_left, refuse_merchant_names
from nodes.core.users.mail import LinkSigner, Mail, address_for, is_obsolete, mails_after_change
from nodes.core.users.merchants import MerchantNames, takes_new_name
from nodes.core.users.providers import STAFF, Provider
from nodes.core.users.registry import Merchant, RegistryError, StoredPassword, User, identity_at
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.batch import GatewayState
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.rpc.context import Caller
from nodes.rpc.errors import RETRY_AFTER_S, Unavailable
from nodes.storage.registry_change import changed_display_names, store_registry_change
from nodes.storage.registry_tables import RegistryReader, RegistryWrites

NOT_APPLIED = "waiting for `cluster apply` to declare the users and banks"


class LiveRegistry:
    """The gateway's view of the registry. Call `load` first.

    If ``start_id`` is given, the gateway serves no users until a `cluster apply` with that ID has completed.
    ``mail_secret`` is the secret from which mailed links derive. It is empty if the cluster has no mail server.
    """

    def __init__(
        self,
        audit: PaymentAuditLog,
        start_id: str = "",
        *,
        refuses_demo_passwords: bool = False,
        is_sandbox: bool = False,
        mail_secret: bytes = b"",
    ) -> None:
        self.has_mail_server = self.has_mail = bool(mail_secret)
        """``has_mail`` is false while addresses that were mere labels await the administrator's trust."""
        self.trusts_addresses = False
        self.mail_queued = asyncio.Event()
        """It is set whenever a mail has been queued. The sender clears it."""
        self._mail_key = hmac.digest(mail_secret, b"interbank mailed links", "sha256")
        self.is_sandbox = is_sandbox
        """Whether merchants may send payers back to any plain HTTP address."""
        self.refuses_demo_passwords = refuses_demo_passwords
        """Whether a password that is the user's name followed by 123 is rejected, even if it matches the hash."""
        self.banks: Mapping[str, Bank] = {}
        self.retired: tuple[str, ...] = ()
        self.providers: Mapping[str, Provider] = {}
        self.second_approver = False
        self.currency = ""
        """The currency of all accounts. It is empty until the first `cluster apply` has completed."""
        self.is_open = False
        self.before_change: list[Callable[[GatewayState, Caller, Sequence[User]], Awaitable[None]]] = []
        """Callbacks that receive the changed user records just before they are stored, in the same query."""
        self.on_changed: list[Callable[[Sequence[User]], None]] = []
        """Callbacks that receive the changed user records as soon as they are durable, before anything else runs.
        """
        self.audit = audit
        self._start_id = start_id

    async def load(self, reader: RegistryReader) -> None:
        """Read the banks, OIDC providers and settings, and check whether the awaited apply has completed."""
        if change := await reader.newest_banks():
            self.banks, self.currency = {bank.name: bank for bank in change.banks or ()}, change.currency
            self.providers = {provider.name: provider for provider in change.providers}
            self.second_approver, self.retired = change.second_approver, change.retired
            self.trusts_addresses = change.trusts_addresses
            self.has_mail = self.has_mail_server and (self.trusts_addresses or not await reader.count_addresses())
            self.is_open = not self._start_id or bool(await reader.note(start_note(self._start_id)))
            self.audit.mark_served()

    async def explain_loss(self, state: GatewayState) -> str:
        """Return an error message if the database is empty although the gateway has had users before.

        In that case `cluster apply` is refused. Otherwise, return an empty string.
        """
        if self.currency or state.chain.head.last_sequence or not (marker := self.audit.find_served_marker()):
            return ""
        if await state.store.recoveries() or any(await state.store.registry.changes(limit=1)):
            return ""
        return (
            "the gateway's database is empty, although it has served users before, and applying users.json would"
            f" bring back disabled users and old passwords: {RECOVER_GATEWAY}; to start again"
            f" with an empty database, delete {marker} on the gateway's host"
        )

    def require_open(self) -> None:
        """Raise `Unavailable` until the registry is open, which means that the awaited apply has completed."""
        if not self.is_open:
            raise Unavailable(f"the gateway is {NOT_APPLIED}", retry_after_s=RETRY_AFTER_S)

    def require_provider(self, name: str) -> Provider:
        """Return the OIDC provider of a bank or of `STAFF`. Raises `RegistryError` if there is none."""
        if name not in self.providers:
            key = "staff_oidc" if name == STAFF else f"banks.{name}.oidc"
            raise RegistryError(
                f"there is no login provider for {name}: the cluster's operator must add `{key}` to cluster.yaml"
                " and run `cluster apply --add-only`"
            )
        return self.providers[name]

    def admits(self, user: User) -> bool:
        """Return whether a user is enabled and, if linked to an OIDC provider, that provider is still declared."""
        if (identity := user.identity) is None:
            return user.is_enabled
        provider = self.providers.get(identity.provider)
        is_suitable = (user.role == Role.CUSTOMER) != (identity.provider == STAFF)
        is_declared = provider is not None and identity == identity_at(provider, identity.subject)
        return user.is_enabled and is_suitable and is_declared

    async def load_enabled(self, name: str, state: GatewayState) -> User | None:
        """Return the named user if the registry `admits` them, and None otherwise.

        Call this in an engine query. Raises `Unavailable` until the registry is open.
        """
        self.require_open()
        user = (await state.store.registry.load_users([name])).get(name) if is_user_name(name) else None
        return user if user and self.admits(user) else None

    def mail_address(self, user: User, contact: str) -> str:
        """Return the address to which this cluster mails a user's links, or an empty string."""
        return address_for(user, contact) if self.has_mail else ""

    async def load_link_signer(self, state: GatewayState) -> LinkSigner | None:
        """Return the signer of mailed links, or None without a mail server. Call this in an engine query."""
        if not self.has_mail:
            return None
        # A link may have been used, or sent to a thief, in a history that a recovery has dropped.
        era = "".join(each.action for each in await state.store.recoveries() if each.node == GATEWAY)
        return LinkSigner(self._mail_key, era)

    def fingerprint_mail_login(self, login: bytes) -> str:
        """Return a value that changes with the login at the mail server, but does not help to guess it."""
        return hmac.digest(self._mail_key, b"login " + login, "sha256").hex()

    async def commit_users(  # noqa: PLR0913 - the erasable values are not part of the records
        self,
        state: GatewayState,
        caller: Caller,
        why: tuple[str, str],
        changed: Sequence[tuple[User | None, User]],
        password_hashes: Mapping[str, str],
        *,
        display_names: Mapping[str, str] = {},
        contacts: Mapping[str, str] = {},
        languages: Mapping[str, str] = {},
    ) -> list[User]:
        """Store changes to users with the mails that they cause, and return the new records.

        Call this in an engine query.

        ``changed`` contains the old and the new record of each user. ``why`` contains the actor and the reason.
        The last three arguments contain new values for some of them (see `changed_display_names`).
        Those of a user who has left are always erased. Raises `RegistryError` if `check_names` refuses a name.
        """
        now_us = clock.now_us()
        users = [stamp(old, new, why[0], now_us) for old, new in changed]
        departed = {user.name: "" for user in users if has_left(user, self.retired)}
        if refused := next((name for name in departed if display_names.get(name) or contacts.get(name)), None):
            raise RegistryError(
                f"{refused} has accounts only at retired banks, and cannot have a display name or a contact"
            )
        rows = await changed_display_names(state.store, {**display_names, **departed}, now_us, contacts, languages)
        stored = await state.store.registry.load_display_rows([row.user for row in rows])
        pairs = [(stored.get(row.user, DisplayName(row.user, "", 0)), row) for row in rows]
        renamed = {new.user: new.text for old, new in pairs if new.text not in ("", old.text)}
        await check_names(state, changed_merchants(changed), renamed)
        notes = {new.user: _describe_erasable(old, new) for old, new in pairs}
        # Logged first, so that no change is in force without a line in the audit log.
        for (old, _), user in zip(changed, users, strict=True):
            description = ", ".join(filter(None, [describe_change(old, user), notes.get(user.name)]))
            self.audit.record_user(caller, user, description, why[1])
        self.audit.flush()
        passwords = {name: StoredPassword(each) for name, each in password_hashes.items()}
        change = RegistryChange(0, *why, now_us)
        for prepare in self.before_change:
            await prepare(state, caller, users)
        unchained = await self._plan_mails(state, [old for old, _ in changed], users, rows)
        await store_registry_change(state.store, state.chain, change, users, passwords, unchained=unchained)
        if unchained.mails:
            self.mail_queued.set()
        for callback in self.on_changed:
            callback(users)
        return users

    async def _plan_mails(
        self, state: GatewayState, olds: Sequence[User | None], users: Sequence[User], rows: Sequence[DisplayName]
    ) -> RegistryWrites:
        """Return the changed ``rows``, with the mails that a change causes and those that it makes obsolete."""
        new = {user.name: user for user in users}
        stored, queued = await state.store.tables.mail.of_users(new), list[Mail]()
        if not (self.has_mail or stored):
            return RegistryWrites(display_names=rows)
        before = {name: DisplayName(name, "", 0) for name in new}
        before |= await state.store.registry.load_display_rows(new)
        after = before | {row.user: row for row in rows}
        for old, user in zip(olds, users, strict=True) if self.has_mail else ():
            pair = old or replace(user, activation=None), user
            queued += mails_after_change(pair, (before[user.name], after[user.name]))
        replaced = {mail.id for mail in queued}
        dropped = [
            mail.id
            for mail in stored
            if mail.id not in replaced and is_obsolete(mail, new[mail.user], before[mail.user], after[mail.user])
        ]
        return RegistryWrites(display_names=rows, mails=queued, dropped_mails=dropped)

    async def commit_banks(
        self, state: GatewayState, caller: Caller, change: RegistryChange, descriptions: Mapping[str, str]
    ) -> None:
        """Store the admitted banks and the providers in ``change``. Call this in an engine query, then `load`."""
        for name, description in descriptions.items():
            self.audit.record(caller, "change_bank", bank=name, change=description, actor=change.actor)
        if change.second_approver != self.second_approver:
            setting = describe_second_approver(is_required=change.second_approver)
            self.audit.record(caller, "change_second_approver", change=setting, actor=change.actor)
        if change.trusts_addresses != self.trusts_addresses:
            setting = describe_mail(is_on=change.trusts_addresses)
            self.audit.record(caller, "change_mail", change=setting, actor=change.actor)
        await store_registry_change(state.store, state.chain, replace(change, at_us=clock.now_us()))


def _describe_erasable(old: DisplayName, new: DisplayName) -> str:
    """Describe a change for the audit log, which must not contain the values."""
    values = ("display name", old.text, new.text), ("contact", old.contact, new.contact)
    return ", ".join(f"{noun} {'set' if after else 'erased'}" for noun, before, after in values if after != before)


def changed_merchants(changed: Sequence[tuple[User | None, User]]) -> dict[str, Merchant | None]:
    """Return the new merchant registration of each user whose old and new records differ in it."""
    return {new.name: new.merchant for old, new in changed if new.merchant != (old and old.merchant)}


async def check_names(
    state: GatewayState, merchants: Mapping[str, Merchant | None], display_names: Mapping[str, str] = {}
) -> None:
    """Raise `RegistryError` if a change would show a user to payers under the name of another merchant.

    Both mappings contain new values by user. A disabled merchant keeps its name, because it can still be paid.
    """
    if any(merchants.values()) or display_names:
        stored = {user.name: user.merchant for user in await state.store.registry.read_merchants()}
        names = MerchantNames({**stored, **merchants})
        names.require_unique(user for user, new in merchants.items() if takes_new_name(stored.get(user), new))
        refuse_merchant_names(display_names, names)


def describe_mail(*, is_on: bool) -> str:
    """Describe a change of `RegistryChange.trusts_addresses`."""
    return "members' addresses are now credentials" if is_on else "links are no longer mailed"


def describe_second_approver(*, is_required: bool) -> str:
    """Return a human-readable description of a change to the second-approver setting."""
    return "required" if is_required else "no longer required"


def start_note(start_id: str) -> str:
    """Return the name of the database note that records that the apply with this ID has completed."""
    return f"start {start_id}"


def secret_note(provider: Provider) -> str:
    """Return the name of the database note that stores a provider's client secret.

    The name includes the issuer, so that the secret can never be sent to a different issuer.
    """
    return f"client secret of {provider.name} at {provider.issuer}"
