"""Plans what one page of users.json changes in the registry, by the rules in `nodes.core.users.user_plan`."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from interbank.v1 import admin_pb2 as pb
from nodes.core.users import user_plan
from nodes.core.users.display_names import has_left
from nodes.core.users.registry import DeclaredUser, RegistryError, User, describe_change, digest_password, remove
from nodes.gateway.fields import parse_actor
from nodes.storage.registry_tables import RegistryReader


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
