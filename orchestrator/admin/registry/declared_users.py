"""Compares users.json with the gateway's registry, and sends it.

The users are sent in pages. All pages are first sent as a dry run, so that nothing changes if there is a conflict.
If an apply is interrupted, the next apply completes it.
"""

import stat
from bisect import bisect_right
from collections.abc import Sequence
from copy import deepcopy
from hashlib import sha256
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import asdict

from interbank.deadlines import deadlines
from interbank.v1 import access_pb2
from interbank.v1 import admin_pb2 as pb
from nodes.common.errors import CommandError
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.registry import NO_LIMITS
from orchestrator.admin.client import AdminClient
from orchestrator.admin.registry import demo_passwords
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import find_demo_passwords, parse_declared
from orchestrator.config.users_json import read_users_file
from orchestrator.supervisor.lifecycle.example_ledger import link_new_accounts

_PAGE_USERS, _PAGE_BYTES = 500, 100_000
_PAGE_CHANGES_MAX = 1500


class UsersPlan(NamedTuple):
    """What sending users.json would change. The plan `UsersPlan()` sends nothing."""

    request: pb.ApplyUsersRequest | None = None
    text: str = ""
    users: Sequence[DeclaredUser] = ()
    changes: Sequence[pb.AppliedChange] = ()
    unapplied: Sequence[str] = ()
    """The names of the users whose edits adding alone does not apply."""
    may_repeat_money: bool = False
    """Whether nobody is added, because a new opening balance may be that of a user whose name was corrected."""


def has_users_file(config: ClusterConfig) -> bool:
    """Return whether there are users to apply. Only an operator's directory may lack users.json."""
    return config.users.exists() or not (config.deployment and config.deployment.is_operator_copy)


def plan_additions(config: ClusterConfig, gateway: AdminClient, actor: str, applied_digest: str) -> UsersPlan:
    """Plan to add users and accounts, unless the file is the one that last agreed with the gateway."""
    if not has_users_file(config):
        return UsersPlan()
    text, digest = _read_file(config)
    if digest == applied_digest:
        return UsersPlan()
    request = pb.ApplyUsersRequest(actor=actor, digest=digest, mode=pb.APPLY_MODE_ADD, dry_run=True)
    return _plan(config, gateway, request, text)


def plan_overwrite(config: ClusterConfig, gateway: AdminClient, actor: str) -> UsersPlan:
    """Plan to make the users match the file. The gateway may have changed even if the file has not."""
    if not has_users_file(config):
        return UsersPlan()
    text, digest = _read_file(config)
    request = pb.ApplyUsersRequest(actor=actor, digest=digest, mode=pb.APPLY_MODE_OVERWRITE, dry_run=True)
    return _plan(config, gateway, request, text)


def refuse_outdated_plan(gateway: AdminClient, plan: UsersPlan) -> None:
    """Raise `CommandError` if sending the file would no longer do what ``plan`` says."""
    if plan.request is None:
        return
    current = _send_pages(gateway, plan.request, plan.users)
    if (list(current.changes), list(current.unapplied)) != (plan.changes, plan.unapplied):
        raise CommandError("nothing was applied, because a user has just changed: run `cluster apply` again")


def send_users(config: ClusterConfig, gateway: AdminClient, plan: UsersPlan) -> Sequence[pb.AppliedChange]:
    """Carry out ``plan``, and return the changes that the gateway has made."""
    if plan.request is None:
        return []
    link_new_accounts(config, plan.text, {*plan.unapplied} - {change.name for change in plan.changes})
    request = deepcopy(plan.request)
    request.dry_run = False
    confirmed = plan.changes if request.mode == pb.APPLY_MODE_OVERWRITE else ()
    return _send_pages(gateway, request, plan.users, confirmed).changes


def _read_file(config: ClusterConfig) -> tuple[str, str]:
    """Return the text of users.json, and a digest of it and of the settings that give it its meaning."""
    text = read_users_file(config.users)
    if config.users.stat().st_mode & stat.S_IWOTH:
        raise CommandError(f"{config.users} is writable by all users: run `chmod o-w {config.users}`")
    return text, sha256(f"{sorted(config.banks)} {config.currency} {text}".encode()).hexdigest()


def _plan(config: ClusterConfig, gateway: AdminClient, request: pb.ApplyUsersRequest, text: str) -> UsersPlan:
    users = sorted(parse_declared(config, text), key=attrgetter("name"))
    response = _send_pages(gateway, request, users)
    if response.funded and response.dropped:
        return UsersPlan(unapplied=sorted({*response.dropped, *response.funded}), may_repeat_money=True)
    if demo_passwords.are_forbidden(config):
        written = {change.name for change in response.changes if change.admits_declared_password}
        found = find_demo_passwords(config, users=[user for user in users if user.name in written])
        demo_passwords.refuse(config, found, are_in_file=True)
    if response.unapplied:
        request.digest = request.digest[::-1]  # Any other digest makes the next start compare the users again.
    return UsersPlan(request, text, users, list(response.changes), list(response.unapplied))


def _send_pages(
    gateway: AdminClient,
    request: pb.ApplyUsersRequest,
    users: Sequence[DeclaredUser],
    confirmed: Sequence[pb.AppliedChange] = (),
) -> pb.ApplyUsersResponse:
    """Send the whole file, and return the responses as one. Both sequences are ordered by name."""
    result = pb.ApplyUsersResponse()
    while True:
        start, size = bisect_right(users, request.after, key=attrgetter("name")), 0
        del request.users[:]
        for user in users[start : start + _PAGE_USERS]:
            request.users.append(_declare_user(user))
            if (size := size + request.users[-1].ByteSize()) > _PAGE_BYTES:
                break
        request.is_last = start + len(request.users) == len(users)
        first = bisect_right(confirmed, request.after, key=attrgetter("name"))
        request.confirmed[:] = [each.id for each in confirmed[first : first + _PAGE_CHANGES_MAX]]
        response = gateway.call(request, deadlines.slow_call_s)
        result.changes.extend(response.changes)
        result.unapplied.extend(response.unapplied)
        result.funded.extend(response.funded)
        result.dropped.extend(response.dropped)
        request.after = response.next_after
        if not request.after:
            return result


def _declare_user(user: DeclaredUser) -> pb.DeclaredUser:
    limits = user.limits or NO_LIMITS
    return pb.DeclaredUser(
        name=user.name,
        role=access_pb2.Role.ValueType(user.role),
        password_hash=user.password_hash,
        is_disabled=user.is_disabled,
        omitted=user.omitted,
        display_name=user.display_name,
        merchant=pb.Merchant(**asdict(user.merchant)) if user.merchant else None,
        limits=pb.UserLimits(per_payment_minor=limits.per_payment_minor, per_day_minor=limits.per_day_minor),
        accounts=[
            pb.UserAccount(bank=bank, opening_minor=minor, iban=user.ibans.get(bank, ""))
            for bank, minor in user.accounts.items()
        ],
    )
