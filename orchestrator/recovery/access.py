"""Prevents revoked access from silently becoming valid again after a restore or a recovery.

A restore deliberately returns the cluster to an earlier state, but this must not apply to users, API keys,
mandates and payment requests. `LaterChanges` and `carry_over` reapply the changes that were made to them after the
backup. The changes are read from the database that the restore replaces, and from the commit log.

If part of the history is missing, there is no way to know what was revoked during that time.
`review_uncertain_access` then lists all access that is still valid, and requires the operator to choose between
revoking all of it and accepting the risk.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from interbank.names import format_transaction_id
from nodes.audit.verify_chain import ChainVerifier
from nodes.common.progress import Progress
from nodes.core import mandates
from nodes.core.activation import Activation
from nodes.core.api_keys import KeyStatus
from nodes.core.display_names import DisplayName
from nodes.core.hash_chain import HashChain
from nodes.core.kinds import CUSTOMER_TRANSFERS, FOLLOWUPS, GATEWAY_ONLY, MANDATE_ENDINGS, STATUS_CHANGES
from nodes.core.mandates import format_mandate_id
from nodes.core.models import BY_OPERATOR, Decision, IdempotencyKey, Kind, Outcome, Reason, Transaction
from nodes.core.payment_requests import cancellation_of
from nodes.core.records import GATEWAY, RECORDS_PAGE, GatewayRecords
from nodes.core.registry import (
    APPLY_REASON,
    DeclaredUser,
    RegistryChange,
    StoredPassword,
    User,
    UserRow,
    declaration_of,
    declare_as,
    decode_changes,
    digest_password,
    import_user,
    reconcile,
    retire_bank,
    secure,
    stamp,
)
from nodes.core.replay import RecoveryError
from nodes.core.roles import Role
from nodes.gateway.batch import begin_epoch
from nodes.gateway.services.retirement import find_obligations
from nodes.storage.copy import pages
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.interface import GatewayStore
from nodes.storage.registry_change import erase_departed, erase_display_names, store_registry_change
from nodes.storage.registry_tables import DISPLAY_NAME, USERS_NOTE, RegistryWrites
from orchestrator.recovery.replay import TrustedLog

_ENDINGS = (GATEWAY_ONLY & FOLLOWUPS) | MANDATE_ENDINGS
_NAMES_SHOWN = 20
_REASON = "revoked, because part of the gateway's history was lost"


def _now_us() -> int:
    return time.time_ns() // 1000


async def _append(store: GatewayStore, endings: Sequence[Decision]) -> None:
    """Record revocations, cancellations and expiries in a new epoch. No bank takes part in them."""
    if endings:
        hash_chain, epoch = HashChain(await store.chain_head()), await store.begin_epoch()
        numbered = enumerate(endings, hash_chain.head.last_sequence + 1)
        decisions = [replace(ending, sequence=sequence, epoch=epoch) for sequence, ending in numbered]
        hash_chain.append(decisions, _now_us())
        await store.commit(GatewayChanges(decisions, chain=hash_chain.take_changes()))


async def _read_users(store: GatewayStore) -> AsyncIterator[list[User]]:
    after = ""
    while users := await store.registry.read_users(after, RECORDS_PAGE):
        yield users
        after = users[-1].name


async def list_operators(store: GatewayStore, declared: Iterable[DeclaredUser]) -> list[str]:
    """Return the names of the enabled operators in ``store``, and of the operators that users.json declares."""
    names = {user.name for user in declared if user.role is Role.OPERATOR}
    async for users in _read_users(store):
        names.update(user.name for user in users if user.role is Role.OPERATOR and user.is_enabled)
    return sorted(names)


# -- the changes after a backup -------------------------------------------------


class LaterChanges:
    """Collects the changes made after a backup, so that they can be reapplied to the restored ``store``.

    The changes can be read from several sources, whose histories may overlap. Revocations, cancellations and
    expiries are written to ``store`` as they are read. `carry_over` writes the changes to users.
    """

    def __init__(self, store: GatewayStore, backup_sequence: int = 0) -> None:
        self.payments = 0
        """The number of committed transfers between customers after ``backup_sequence`` in the last source."""
        self.endings = 0
        """The number of revocations, cancellations and expiries that were reapplied."""
        self.statuses: dict[str, Kind] = {}
        """Maps each account to its latest freeze, unfreeze or closure that is missing from ``store``.

        These changes are only reported, because reapplying them requires the banks.
        """
        self.passwords: dict[tuple[str, str], StoredPassword] = {}
        """The passwords that were found, keyed by the user's name and the digest of the password hash."""
        self.users: dict[str, dict[str, User]] = {}
        """The merged user records, keyed by name and then by `User.enrolled_by`.

        One name can have several records, because a bank may have enrolled a name that was lost in a recovery.
        """
        self.display_names: dict[str, DisplayName] = {}
        """The newest display name or erasure of each user."""
        self.settings: RegistryChange | None = None
        """The most recent registry change that was made by applying cluster.yaml."""
        self._store, self._backup_sequence = store, backup_sequence
        self._owned_since_us: dict[tuple[str, str], int] = {}

    async def read_database(self, records: GatewayRecords) -> bool:
        """Add the history from a database, and return whether that history is intact.

        A history that is not intact may be missing a revocation. Raises `nodes.storage.errors.DatabaseError` if
        the database cannot be read.
        """
        verifier, is_intact = ChainVerifier(GATEWAY, records.chain), not records.file_errors

        def read() -> Iterator[Decision]:
            nonlocal is_intact
            with Progress("reading the current database", records.count) as progress:
                for page in progress.track(records.decisions()):
                    is_intact = not list(verifier.feed(page)) and is_intact
                    yield from page

        self.add_users(records.registry.users)
        self._add_settings(records.registry.changes)
        self._add_passwords(records.registry.passwords.items())
        self.add_display_names(records.registry.display_names)
        await self._add_decisions(read())
        return is_intact and not any(verifier.finish())

    async def read_log(self, log: TrustedLog) -> None:
        """Add the history from the trusted part of a commit log."""

        def read() -> Iterator[Decision]:
            for commit in log.commits():
                for change in commit.rows:
                    if change.table == "user_record":
                        self.add_users(change.rows)
                    elif change.table == "registry_change":
                        self._add_settings(decode_changes(row.record for row in change.rows)[0])
                    elif change.table == "password":
                        self._add_passwords((row.user, row.password) for row in change.rows)
                    elif change.table == DISPLAY_NAME:
                        self.add_display_names(change.rows)
                yield from commit.decisions

        await self._add_decisions(read())

    def add_users(self, rows: Iterable[UserRow]) -> None:
        """Merge user records into `users`. The records may be given in any order."""
        for user in (row.user for row in rows):
            owners, bank = self.users.setdefault(user.name, {}), user.enrolled_by
            owners[bank] = reconcile(owners[bank], user) if bank in owners else user
            self._note_owner(user)

    def add_display_names(self, rows: Iterable[DisplayName]) -> None:
        """Merge rows into `display_names`. The rows may be given in any order."""
        for row in rows:
            if row.set_at_us >= self.display_names.get(row.user, row).set_at_us:
                self.display_names[row.user] = row

    def has_changed_owner(self, user: User) -> bool:
        """Return whether a user's name has also belonged to somebody else."""
        return self.users[user.name].keys() != {user.enrolled_by}

    def merge_into(self, name: str, known: User | None) -> User:
        """Return the user called ``name``, with all later changes merged into the ``known`` record.

        If the name has belonged to two different owners, the first owner keeps it.
        """
        owners = dict(self.users[name])
        if known:
            bank = known.enrolled_by
            owners[bank] = reconcile(known, owners[bank]) if bank in owners else known
            self._note_owner(known)
        return owners[min(owners, key=lambda bank: self._owned_since_us[name, bank])]

    def _note_owner(self, user: User) -> None:
        key = user.name, user.enrolled_by
        self._owned_since_us[key] = min(self._owned_since_us.get(key, user.changed_at_us), user.changed_at_us)

    def _add_settings(self, changes: Iterable[RegistryChange]) -> None:
        for change in changes:
            if change.banks is not None and (self.settings is None or change.at_us >= self.settings.at_us):
                self.settings = change

    def _add_passwords(self, passwords: Iterable[tuple[str, StoredPassword]]) -> None:
        self.passwords |= {(user, digest_password(stored.password_hash)): stored for user, stored in passwords}

    async def _add_decisions(self, decisions: Iterable[Decision]) -> None:
        kinds, self.payments = _ENDINGS | STATUS_CHANGES, 0

        def select() -> Iterator[Decision]:
            for decision in decisions:
                if decision.is_committed and decision.transaction.kind in kinds:
                    yield decision
                elif decision.is_committed and decision.transaction.kind in CUSTOMER_TRANSFERS:
                    self.payments += decision.sequence > self._backup_sequence

        for page in pages(select()):
            transactions = [decision.transaction for decision in page]
            keys = [key for order in transactions for key in (order.key, order.mandate or order.reference) if key]
            known = await self._store.load_decisions(keys)
            ended = set(
                await self._store.load_followups([order.reference for order in transactions if order.reference])
            )
            missing = []
            for decision, order in zip(page, transactions, strict=True):
                if order.key in known:
                    continue
                if order.reference is None:
                    self.statuses[f"{order.payer}@{order.payer_bank}"] = order.kind
                elif order.reference not in ended and _applies_to(
                    order, known.get(order.mandate or order.reference)
                ):
                    ended.add(order.reference)
                    # A termination comes first only if a recovery has lost its revocation.
                    revocation = replace(order, kind=Kind.REVOCATION, other_initiator=BY_OPERATOR, memo="")
                    missing.append(
                        replace(decision, transaction=order if order.kind in GATEWAY_ONLY else revocation)
                    )
            await _append(self._store, missing)
            self.endings += len(missing)


def _applies_to(ending: Transaction, found: Decision | None) -> bool:
    """Return whether ``found`` is the payment request or mandate that ``ending`` was meant to end.

    After an earlier restore, the same idempotency key may have been reused for a different transaction.
    """
    if found is None or not found.is_committed:
        return False
    original = found.transaction
    is_right_kind = _is_grant(original) if ending.kind in MANDATE_ENDINGS else original.kind is Kind.REQUEST
    return is_right_kind and _accounts(original) == _accounts(ending)


def _is_grant(transaction: Transaction) -> bool:
    return transaction.request_key is not None and transaction.mandate_terms is not None


def _accounts(transaction: Transaction) -> tuple[str, str, str, str]:
    return transaction.payer, transaction.payer_bank, transaction.payee, transaction.payee_bank


async def carry_over(
    store: GatewayStore, later: LaterChanges, actor: str, old_file: Sequence[DeclaredUser] | None = None
) -> int:
    """Reapply the later changes to the users in ``store``, and return the number of users that changed.

    Pass the users from users.json as ``old_file`` if that file is as old as ``store``. The users are then updated
    in such a way that applying the old file does not undo any later change. If the requirement for a second
    approver was turned on after the backup, it stays on.
    """
    declarations = {entry.name: declaration_of(entry) for entry in old_file or ()}
    hash_chain, changed = HashChain(await store.chain_head()), 0
    restored = await store.registry.newest_banks()
    if restored and not restored.second_approver and later.settings and later.settings.second_approver:
        required = replace(restored, actor=actor, reason="restored", at_us=_now_us(), second_approver=True)
        await store_registry_change(store, hash_chain, required)
    for names in pages(sorted(later.display_names)):
        later.add_display_names((await store.registry.load_display_rows(names)).values())
        writes = RegistryWrites(display_names=[later.display_names[name] for name in names])
        await store.commit(GatewayChanges(registry=writes))
    for names in pages(sorted(later.users)):
        known = await store.registry.load_users(names)
        merged = [later.merge_into(name, known.get(name)) for name in names]
        contested = {user.name for user in (*known.values(), *merged) if later.has_changed_owner(user)}
        await erase_display_names(store, contested, _now_us())
        for index, user in enumerate(merged if old_file is not None else ()):
            if (before := known.get(user.name)) and before.declared != user.declared:  # A newer file was applied.
                merged[index] = declare_as(user, declarations.get(user.name, before.declared))
        if users := [user for user in merged if user != known.get(user.name)]:
            found = {user.name: later.passwords.get((user.name, user.password_digest)) for user in users}
            passwords = {name: replace(stored, replaced_hash="") for name, stored in found.items() if stored}
            change = RegistryChange(0, actor, "restored", _now_us())
            await store_registry_change(store, hash_chain, change, users, passwords)
            await _forget_displaced(store, [(known[user.name], user) for user in users if user.name in known])
            changed += len(users)
    # Release 1.0 stored no users, but it stored the passwords that they had chosen.
    for page in pages((user, stored) for (user, _), stored in later.passwords.items() if user not in later.users):
        known = await store.registry.load_users({user for user, _ in page})
        if passwords := {user: stored for user, stored in page if user not in known}:
            await store.commit(GatewayChanges(registry=RegistryWrites(passwords=passwords)))
    return changed


async def keep_retired(store: GatewayStore, banks: Iterable[str], actor: str) -> None:
    """Retire those of ``banks`` that are not yet retired in the restored ``store``.

    Raises `RecoveryError` if such a bank has debts or authorizations in ``store``, which could then never end.
    """
    settings = await store.registry.newest_banks()
    if not settings or not (missing := [bank for bank in banks if bank not in settings.retired]):
        return
    state = await begin_epoch(store, timeout_ms=0)
    for bank in missing:
        if await find_obligations(lambda function: asyncio.ensure_future(function(state)), bank):
            raise RecoveryError(
                f"{bank} is retired, but has unsettled debts or open authorizations in this backup, so nothing was"
                f" changed: restore a newer backup, or move {bank} from `retired_banks` to `banks` in cluster.yaml"
                " and retire it again after the restore"
            )
        settings = retire_bank(settings, bank)
    change = replace(settings, actor=actor, reason="restored", at_us=_now_us())
    await store_registry_change(store, state.chain, change)
    await erase_departed(store, change.retired, change.at_us)


async def was_users_file_applied_after(store: GatewayStore, at_us: int) -> bool:
    """Return whether applying a users file has changed any user since the Unix time ``at_us``."""
    entry = 0
    while changes := (await store.registry.changes(entry, limit=RECORDS_PAGE))[0]:
        if any(each.reason == APPLY_REASON and each.banks is None and each.at_us > at_us for each in changes):
            return True
        entry = changes[-1].entry
    return False


async def outdate_users_file(store: GatewayStore, old_file: Sequence[DeclaredUser], actor: str) -> None:
    """Record an older users.json as already applied, so that applying it undoes none of the later changes."""
    declarations = {entry.name: declaration_of(entry) for entry in old_file}
    hash_chain = HashChain(await store.chain_head())
    async for users in _read_users(store):
        changed = [
            declare_as(user, declarations.get(user.name))
            for user in users
            if user.declared != declarations.get(user.name) and (user.name in declarations or not user.is_removed)
        ]
        if changed:
            await store_registry_change(
                store, hash_chain, RegistryChange(0, actor, "recovered", _now_us()), changed
            )


async def _forget_displaced(store: GatewayStore, pairs: Iterable[tuple[User, User]]) -> None:
    """Remove the index entries of each user whose name has been returned to its first owner."""
    for old, new in pairs:
        if old.enrolled_by != new.enrolled_by:
            dropped = [(old.name, account.bank) for account in old.accounts if not new.account_at(account.bank)]
            writes = RegistryWrites(opened=dropped, without_identity=[] if new.identity else [new.name])
            await store.commit(GatewayChanges(registry=writes))


async def prepare_new_timeline(store: GatewayStore, actor: str) -> list[str]:
    """Delete all sessions, void all activation links, and make the next apply compare every user in users.json.

    Returns the names of the enabled users whose current password is in neither ``store`` nor users.json.
    """
    await store.commit(GatewayChanges(rows=[RowChange("session", is_cleared=True)]))
    await store.commit(GatewayChanges(registry=RegistryWrites(notes={USERS_NOTE: ""})))
    without_password, hash_chain = [], HashChain(await store.chain_head())
    async for users in _read_users(store):
        # A commit log that was still catching up may have a user's record without its indexes.
        await store.commit(GatewayChanges(registry=RegistryWrites(accounts_of=users)))
        # A link may have been used in a lost history. It remains as an expired link, to show whom to invite again.
        expired = Activation("", _now_us())
        if invited := [
            replace(user, activation=expired) for user in users if user.activation and user.activation.digest
        ]:
            change = RegistryChange(0, actor, "activation links voided", _now_us())
            await store_registry_change(store, hash_chain, change, invited)
        stored = await store.registry.load_passwords([user.name for user in users])
        without_password += [
            user.name
            for user in users
            if user.is_enabled
            and user.password_digest
            and user.password_digest != digest_password(stored.get(user.name, StoredPassword("")).password_hash)
            and not (user.declared and user.declared.password_digest == user.password_digest)
        ]
    return without_password


# -- a missing part of the history ----------------------------------------------


class AccessChoice(StrEnum):
    """The operator's choice for access that may have been revoked in a missing part of the history."""

    REVOKE = "revoke"
    KEEP = "keep"


class UncertainAccess(Struct):
    """The access that was still valid at the end of the known history.

    ``cause`` explains why the real history may have continued beyond that point.
    """

    cause: str
    users: list[str] = []
    api_keys: list[str] = []
    mandates: list[str] = []
    requests: list[str] = []
    is_revoked: bool = False

    def describe(self) -> str:
        """Return a multi-line text that contains the cause and the first few entries of each list."""
        lines = [
            self.cause,
            "The following may have been revoked, disabled or changed in the missing part of the history:",
        ]
        for what, names in (
            ("users and their passwords", self.users),
            ("API keys", self.api_keys),
            ("mandates", self.mandates),
            ("payment requests", self.requests),
        ):
            more = f" and {len(names) - _NAMES_SHOWN:,} more" if len(names) > _NAMES_SHOWN else ""
            lines.append(f"  {what}: {', '.join(names[:_NAMES_SHOWN]) or 'none'}{more}")
        return "\n".join(lines)


class ChoiceNeeded(RecoveryError):
    """Part of the history is missing, and the operator has not chosen whether to revoke or keep access."""

    def __init__(self, uncertain: UncertainAccess) -> None:
        super().__init__(
            "part of the gateway's history is missing, so nothing was changed.\n"
            f"{uncertain.describe()}\n"
            "If you have a complete copy of the commit log, put it back and run the command again. Otherwise, run"
            " the command again with one of these options:\n"
            "  --uncertain-access revoke   revoke everything listed above; each user then needs a link"
            " from `cluster user invite`\n"
            "  --uncertain-access keep     keep everything listed above, and accept the risk that revoked access"
            " is valid again"
        )


async def review_uncertain_access(
    store: GatewayStore, cause: str, choice: AccessChoice | None, actor: str, declared: Sequence[DeclaredUser] = ()
) -> UncertainAccess:
    """List the access that is valid in ``store``, and revoke all of it if ``choice`` is to revoke.

    ``declared`` contains the users from users.json. They are reviewed too, because the next `cluster apply`
    creates any that are missing from ``store``. Raises `ChoiceNeeded` if ``choice`` is None.
    """
    uncertain = UncertainAccess(cause, is_revoked=choice is AccessChoice.REVOKE)
    # An incomplete log may record a user's departure, but lack the erasure of the user's display name.
    settings = await store.registry.newest_banks()
    await erase_departed(store, settings.retired if settings else (), _now_us())
    await _review_users(store, uncertain, actor, {user.name: user for user in declared})
    now_us = _now_us()
    async for grants, requests in _read_in_force(store, now_us):
        uncertain.mandates += [
            f"{format_mandate_id(grant.key)} ({grant.payer} to {grant.payee})" for grant in grants
        ]
        uncertain.requests += [f"{format_transaction_id(*request.key)} ({request.payee})" for request in requests]
        if uncertain.is_revoked:
            orders = [mandates.revocation_of(grant, BY_OPERATOR, now_us) for grant in grants]
            orders += [cancellation_of(request, now_us) for request in requests]
            orders = [replace(order, other_initiator=BY_OPERATOR, actor=actor, memo=_REASON) for order in orders]
            await _append(
                store, [Decision(0, 0, order, Outcome.COMMITTED, Reason.NONE, now_us, now_us) for order in orders]
            )
    if choice is None:
        raise ChoiceNeeded(uncertain)
    return uncertain


async def _review_users(
    store: GatewayStore, uncertain: UncertainAccess, actor: str, declared: dict[str, DeclaredUser]
) -> None:
    """List the enabled users and their active API keys, and secure all users if access is being revoked.

    Securing a user removes the password and the passkeys, which also invalidates the user's API keys.
    """
    hash_chain, now_us = HashChain(await store.chain_head()), _now_us()

    async def review(users: Sequence[User]) -> None:
        enabled = [user for user in users if user.is_enabled]
        uncertain.users += [user.name for user in enabled]
        uncertain.api_keys += [
            f"{key.id} ({user.name})"
            for user in users
            for key in user.api_keys
            if user.status_of(key, now_us) is KeyStatus.ACTIVE
        ]
        if uncertain.is_revoked and users:
            secured = [
                stamp(user, secure(_ignore_new_password(user, declared.get(user.name)), now_us), actor, now_us)
                for user in users
            ]
            await store_registry_change(store, hash_chain, RegistryChange(0, actor, _REASON, now_us), secured)

    async for users in _read_users(store):
        await review(users)
        for user in users:
            declared.pop(user.name, None)
    for page in pages(declared.values()):
        await review([import_user(user, StoredPassword(""), None, actor) for user in page])


def _ignore_new_password(user: User, entry: DeclaredUser | None) -> User:
    """Stop the next apply from setting a password that was put in users.json during the missing history."""
    if entry is None or user.declared is None or user.is_removed:
        return user
    return replace(user, declared=replace(user.declared, password_digest=digest_password(entry.password_hash)))


async def _read_in_force(
    store: GatewayStore, now_us: int
) -> AsyncIterator[tuple[list[Transaction], list[Transaction]]]:
    """Yield pages of (active mandates, open requests). Indexes find them, so no other decision is read."""
    last_grant = "", 0
    while decisions := await store.read_grants(last_grant, RECORDS_PAGE):
        grants = {
            mandates.end_key(order.key): order
            for order in (decision.transaction for decision in decisions)
            if order.mandate_terms and _is_grant(order) and not mandates.has_expired(order.mandate_terms, now_us)
        }
        ended = await store.load_followups(grants)
        yield [grant for key, grant in grants.items() if key not in ended], []
        last_grant = decisions[-1].transaction.payer, decisions[-1].sequence
    last_key: IdempotencyKey = b"", ""
    while keys := await store.due_keys(last_key, RECORDS_PAGE):
        due, ended = await store.load_decisions(keys), await store.load_followups(keys)
        orders = (due[key].transaction for key in keys if key in due and key not in ended)
        yield [], [order for order in orders if order.kind is Kind.REQUEST and order.expires_at_us > now_us]
        last_key = keys[-1]
