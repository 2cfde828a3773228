"""Takes the users and the settings back, by the rule in `nodes.core.history.step_back`."""

import asyncio
import time
from collections.abc import Sequence

from msgspec.structs import replace

from nodes.core.history.hash_chain import HashChain
from nodes.core.history.replay import RecoveryError
from nodes.core.history.step_back import Repair, list_repairs, reserve_name, take_settings_back, take_user_back
from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser, declaration_of, lock, stamp
from nodes.core.users.registry import User
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.batch import begin_epoch
from nodes.gateway.services.member_banks.retirement import find_obligations
from nodes.recovery.access import page_users
from nodes.recovery.gateway import GatewayRecovery
from nodes.recovery.point_in_time.effects import StepBack
from nodes.storage.interface import GatewayStore
from nodes.storage.registry_change import store_registry_change


async def take_registry_users_back(
    store: GatewayStore, latest: GatewayStore, blocked: set[str], order: GatewayRecovery, result: StepBack
) -> None:
    """Give each user only the access that it had at both times, and lock the ``blocked`` users."""
    hash_chain, now_us = HashChain(await store.chain_head()), time.time_ns() // 1000
    entries = {entry.name: entry for entry in order.declared}
    async for users in page_users(latest):
        earlier, changed = await store.registry.load_users([user.name for user in users]), []
        for now in users:
            entry = entries.get(now.name)
            if then := earlier.get(now.name):
                kept = take_user_back(then, now, now_us, order.default_limits)
                kept = await _remember_withdrawn_password(latest, kept, now, entry) if entry else kept
            else:
                result.removed.append(now.name)
                if not (entry or (now.declared and not order.has_current_users_file)):
                    continue
                result.reserved.append(now.name)
                kept = reserve_name(
                    now, declaration_of(entry) if entry else now.declared, now_us, order.default_limits
                )
            if now.name in blocked and kept.is_enabled:
                kept = lock(kept, now_us)
            if kept != then:
                changed.append(kept := stamp(then or kept, kept, order.actor, now_us))
            _note_user(then, now, kept, entry, result)
        if changed:
            change = RegistryChange(0, order.actor, "went back in time", now_us)
            await store_registry_change(store, hash_chain, change, changed)


async def _remember_withdrawn_password(latest: GatewayStore, kept: User, now: User, entry: DeclaredUser) -> User:
    """Keep `cluster apply` from writing a password of users.json again that was applied and replaced later."""
    digest = declaration_of(entry).password_digest
    if kept.declared and digest not in ("", kept.declared.password_digest, now.password_digest):
        is_withdrawn = digest in await latest.registry.password_digests(now.name)
        return replace(kept, declared=replace(kept.declared, password_digest=digest)) if is_withdrawn else kept
    return kept


def _note_user(then: User | None, now: User, kept: User, entry: DeclaredUser | None, result: StepBack) -> None:
    if not (kept.is_enabled or kept.is_unenrolled) and (now.is_enabled or (then and then.is_enabled)):
        result.locked[now.name] = _explain_lock(then, now)
    for repair in list_repairs(then, now, kept, time.time_ns() // 1000) if then else ():
        result.note(repair, now.name)
    for account in now.accounts:
        if kept.account_at(account.bank):
            continue
        if entry and account.bank in entry.accounts and kept.declared and not kept.is_removed:
            result.reopened[f"{now.name}@{account.bank}"] = entry.accounts[account.bank]
        elif then:
            result.note(Repair.ACCOUNT_REMOVED, f"{now.name}@{account.bank}")


def _explain_lock(then: User | None, now: User) -> str:
    if then and not then.is_enabled:
        return "enabled only later"
    if not now.is_enabled:
        return "disabled later" if now.is_disabled else "removed from users.json later"
    is_same_role = now.role is (then.role if then else Role.CUSTOMER)
    return "a later account was frozen or closed" if is_same_role else "given another role later"


async def take_registry_settings_back(
    store: GatewayStore, latest: GatewayStore, members: Sequence[str], actor: str, result: StepBack
) -> None:
    """Combine the settings of the two times. A bank that was retired later returns if it is in ``members``."""
    then, now = await store.registry.newest_banks(), await latest.registry.newest_banks()
    result.currency = now.currency if now else ""
    if then is None or now is None or now == then:
        return
    result.has_other_settings, state = True, await begin_epoch(store, timeout_ms=0)
    # No command can repair a retirement, so a thief could otherwise destroy a bank, or make going back impossible.
    listed = [bank for bank in then.banks or () if bank.name in now.retired and bank.name in members]
    result.unretired = [bank.name for bank in listed]
    retired = tuple(bank for bank in now.retired if bank not in result.unretired)
    now = replace(now, banks=(*(now.banks or ()), *listed), retired=retired)
    for bank in set(now.retired).difference(then.retired):
        if await find_obligations(lambda function: asyncio.ensure_future(function(state)), bank):
            raise RecoveryError(
                f"nothing was changed, because {bank} has since been retired, but had unsettled debts or open"
                " authorizations at that time: to undo the retirement, move it from `retired_banks` to `banks`"
                " in cluster.yaml"
            )
    settings = replace(take_settings_back(then, now), actor=actor, reason="went back in time", at_us=now.at_us)
    await store_registry_change(store, state.chain, settings)
