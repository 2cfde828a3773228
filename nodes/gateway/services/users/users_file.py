"""Applies users.json to the registry, one page at a time, by the rules in `nodes.core.users.user_plan`."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import pairwise

from cachetools import LRUCache

from interbank.names import is_user_name
from interbank.v1 import admin_pb2 as pb
from nodes.core.users import user_plan
from nodes.core.users.changes import DeclaredUser, describe_change, remove
from nodes.core.users.display_names import has_left
from nodes.core.users.registry import Merchant, RegistryError, User, digest_password
from nodes.core.users.registry_log import APPLY_REASON
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_actor
from nodes.gateway.registry.live import changed_merchants, check_names
from nodes.gateway.registry.queries import query_registry, require_applicable, write_note
from nodes.gateway.services.users import codec
from nodes.gateway.services.users.codec import LAST_NAME, USERS_PAGE
from nodes.rpc.context import current_caller
from nodes.rpc.errors import Aborted
from nodes.storage.registry_tables import USERS_NOTE, RegistryReader

_DRY_RUNS_MAX = 4


class UsersFile:
    """Carries out ``ApplyUsers``."""

    def __init__(self, engine: PaymentEngine, access: Access) -> None:
        self._engine = engine
        self._access = access
        self._registry = access.registry
        self._previewed = LRUCache[str, dict[str, Merchant | None]](_DRY_RUNS_MAX)
        """The merchants that the pages of a dry run would have changed so far, by the digest of its file."""

    async def apply(self, request: pb.ApplyUsersRequest) -> pb.ApplyUsersResponse:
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
            reader, until = state.store.registry, LAST_NAME if request.is_last else names[-1]
            await require_applicable(self._registry, self._access.currency, state, self._access.currency)
            known = await reader.read_users(request.after, 2 * USERS_PAGE, until)
            until = known[-1].name if len(known) == 2 * USERS_PAGE else until
            page = {name: each for name, each in declared.items() if name <= until}
            plan = await plan_page(
                reader,
                request,
                {each.name: each for each in known},
                page,
                currency=self._access.currency,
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
                if until == LAST_NAME:
                    await write_note(state, USERS_NOTE, request.digest)
            plan.response.next_after = "" if until == LAST_NAME else until
            return plan.response

        return await query_registry(self._engine, apply)


async def _claim(state: GatewayState, digest: str, *, is_first: bool) -> None:
    """Mark a users.json as being applied, so that the pages of two files cannot be mixed.

    The mark also prevents a partly applied file from being reported as completely applied.
    """
    if is_first:
        await write_note(state, USERS_NOTE, f"applying {digest}")
    elif await state.store.registry.note(USERS_NOTE) not in (f"applying {digest}", digest):
        raise Aborted("another users.json is being applied at the same time: run `cluster apply` again")


@dataclass
class PagePlan:
    """What to store for one page, and the response that describes it. The mappings are keyed by user."""

    changed: list[tuple[User | None, User]] = field(default_factory=list)
    password_hashes: dict[str, str] = field(default_factory=dict)
    display_names: dict[str, str] = field(default_factory=dict)
    response: pb.ApplyUsersResponse = field(default_factory=pb.ApplyUsersResponse)


async def plan_page(
    reader: RegistryReader,
    request: pb.ApplyUsersRequest,
    known: Mapping[str, User],
    entries: Mapping[str, DeclaredUser],
    *,
    currency: str,
    retired: Collection[str],
) -> PagePlan:
    """Compare the ``known`` users and the ``entries`` in one range of names. Raises `RegistryError`."""
    plan, actor, pending = PagePlan(), parse_actor(request.actor), await reader.load_pending(entries)
    hashes = {name: each.password_hash for name, each in (await reader.load_passwords(entries)).items()}
    rows = await reader.load_display_rows([name for name in entries if entries[name].display_name])
    named = {name for name, row in rows.items() if row.set_at_us}
    for name in sorted({*known, *entries}):
        old, entry = known.get(name), entries.get(name)
        new = added = user_plan.plan_additions(old, entry, actor) if entry else known[name]
        if request.mode == pb.APPLY_MODE_ADD:
            _note_edits(plan.response, old, entry, added, currency)
        elif entry is None:
            new = remove(added)
        elif old:
            new = user_plan.plan_overwrite(old, entry, pending.get(name, ()), actor, currency)
        has_declared_password = bool(entry and new.password_digest == digest_password(entry.password_hash))
        if entry and has_declared_password:
            # Also if the user is unchanged: after a recovery, only the file may have the hash.
            if hashes.get(name) != entry.password_hash:
                plan.password_hashes[name] = entry.password_hash
            if entry.display_name and name not in named and new.is_enabled and not has_left(new, retired):
                plan.display_names[name] = entry.display_name
        if new != old or name in plan.display_names:
            plan.changed.append((old, new))
        if text := describe_change(old, new) or ("display name set" if name in plan.display_names else ""):
            change = plan.response.changes.add(name=name, description=text, id=user_plan.identify_change(old, new))
            change.details.extend(user_plan.list_values(old, new, currency))
            change.admits_declared_password = has_declared_password and new.is_enabled
            if old:
                change.overwrites = bool(describe_change(added, new))
                change.warnings.extend(user_plan.list_reversals(old, new, await reader.password_digests(name)))
    await _require_allowed(reader, request, plan)
    return plan


def _note_edits(
    response: pb.ApplyUsersResponse, old: User | None, entry: DeclaredUser | None, added: User, currency: str
) -> None:
    if user_plan.is_funded(old, added):
        response.funded.append(added.name)
    if old and user_plan.is_dropped(old, entry, added):
        response.dropped.append(added.name)
    if old and user_plan.is_unapplied(added, entry, currency):
        response.unapplied.append(added.name)


async def _require_allowed(reader: RegistryReader, request: pb.ApplyUsersRequest, plan: PagePlan) -> None:
    confirmed = set(request.confirmed)
    for change in plan.response.changes:
        if request.mode == pb.APPLY_MODE_OVERWRITE and not request.dry_run and change.id not in confirmed:
            raise RegistryError(f"{change.name} has changed since the plan was made: run `cluster apply` again")
    if request.mode == pb.APPLY_MODE_ADD:  # The file may have moved an IBAN, which its present account keeps.
        wanted = {
            account.iban: new.name
            for old, new in plan.changed
            for account in new.accounts
            if account.iban and not (old and old.account_at(account.bank))
        }
        for holder in (await reader.load_users(await reader.find_ibans(wanted))).values():
            for name in filter(None, (wanted.get(account.iban) for account in holder.accounts)):
                raise RegistryError(f"one of the `ibans` of {name} belongs to {holder.name}: run `cluster apply`")
