"""`cluster apply`: sends the users and banks declared in users.json and cluster.yaml to the gateway's registry.

Each job plans the settings and then the users, so that a refusal of either changes nothing. A job that makes the
changes then sends the users and the settings, and waits until the connected banks have opened the new accounts.
All jobs raise `CommandError`, `ConfigError` and `interbank.ClientError`.
"""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from interbank import OutcomeUnknown, Unavailable
from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2 as pb
from nodes.common.errors import CommandError
from nodes.common.waiting import Deadline, backoff_s
from nodes.control.client import SupervisorNotRunning, SupervisorTimeout, send_command, wait_for_nodes
from orchestrator.admin.client import AdminClient, connect_gateway, connect_member
from orchestrator.admin.registry import demo_passwords
from orchestrator.admin.registry.declared_users import (
    UsersPlan,
    has_users_file,
    plan_additions,
    plan_overwrite,
    refuse_outdated_plan,
    send_users,
)
from orchestrator.admin.registry.opening_balances import review_opening_balances
from orchestrator.admin.registry.settings import declare_settings, note_applied, plan_settings, send_settings
from orchestrator.config.safeguards import refuse_test_settings, require_choices
from orchestrator.config.topology import ClusterConfig
from orchestrator.output.formats import summarize_names

_PAUSE_RANGE_S = 0.05, 1.0


class Applied(NamedTuple):
    """The result of an apply: the changes, and notes about anything left undone."""

    changes: list[pb.AppliedChange]
    notes: list[str]
    unapplied: str = ""
    """A line that reports the edits of users.json that adding alone does not apply, if there are any."""
    may_refuse_accounts: bool = False
    untrusted_addresses: int = 0
    """The number of existing email addresses for whose sake no link is mailed yet. See `trust_addresses`."""


class _SettingsPlan(NamedTuple):
    request: pb.ApplyBanksRequest
    response: pb.ApplyBanksResponse
    notes: list[str]


def apply_additions(config: ClusterConfig, actor: str, starting: Collection[str] = ()) -> Applied:
    """Apply the settings, and add users and accounts. The supervisor is about to run the banks ``starting``."""
    with _connect_and_plan(config, actor, starting) as (gateway, settings):
        users = plan_additions(config, gateway, actor, settings.response.users_digest)
        changes = send_users(config, gateway, users)
        return _finish(config, gateway, settings, users, changes)


def apply_at_start(config: ClusterConfig, actor: str, start_id: str) -> Applied:
    """Apply the additions for the supervisor's start ``start_id``, which demo passwords in force can block."""
    with _connect_and_plan(config, actor, start_id=start_id) as (gateway, settings):
        users = plan_additions(config, gateway, actor, settings.response.users_digest)
        changes = send_users(config, gateway, users)
        _refuse_demo_passwords_in_force(config)
        return _finish(config, gateway, settings, users, changes)


def apply_overwrite(config: ClusterConfig, actor: str, confirm: Callable[[Applied], None]) -> Applied:
    """Apply the settings, and make the users match users.json.

    If that overwrites an existing user, ``confirm`` first receives the plan, and raises an exception to refuse it.
    """
    with _connect_and_plan(config, actor) as (gateway, settings):
        users = plan_overwrite(config, gateway, actor)
        if any(change.overwrites for change in users.changes):
            confirm(_describe_overwrite(config, settings, users))
            refuse_outdated_plan(gateway, users)
        changes = send_users(config, gateway, users)
        return _finish(config, gateway, settings, users, changes)


def preview_additions(config: ClusterConfig, actor: str) -> Applied:
    """Return what `apply_additions` would do."""
    with _connect_and_plan(config, actor) as (gateway, settings):
        users = plan_additions(config, gateway, actor, settings.response.users_digest)
        return _describe_plan(config, settings, users)


def preview_overwrite(config: ClusterConfig, actor: str) -> Applied:
    """Return what `apply_overwrite` would do."""
    with _connect_and_plan(config, actor) as (gateway, settings):
        return _describe_overwrite(config, settings, plan_overwrite(config, gateway, actor))


def wait_for_gateway(config: ClusterConfig, timeout_s: float) -> None:
    """Wait until the gateway can accept an apply, for at most ``timeout_s`` seconds.

    Each attempt opens a new channel, which avoids gRPC's reconnection backoff. That is expensive, so the attempts
    begin only when the supervisor reports a response from the gateway.
    """
    deadline_s = time.monotonic() + timeout_s
    with suppress(SupervisorNotRunning, SupervisorTimeout):
        wait_for_nodes(
            config.folder.control_socket,
            lambda nodes: any(node.role == "gateway" and node.is_responding for node in nodes),
            timeout_s=timeout_s,
        )
    started_s = time.monotonic()
    while time.monotonic() < deadline_s:
        for member in config.members_of("gateway"):
            with suppress(Unavailable, OutcomeUnknown), connect_member(config, member) as gateway:
                gateway.call(pb.ListUsersRequest(page_size=1))
                return
        time.sleep(backoff_s(started_s, *_PAUSE_RANGE_S))


@contextmanager
def _connect_and_plan(
    config: ClusterConfig, actor: str, starting: Collection[str] = (), start_id: str = ""
) -> Iterator[tuple[AdminClient, _SettingsPlan]]:
    refuse_test_settings(config)
    require_choices(config)
    request = declare_settings(config, actor, starting)
    request.start_id = start_id
    with connect_gateway(config) as gateway:
        response = plan_settings(config, gateway, request)
        if reused := ", ".join(name for name in starting if name in response.retired_banks):
            raise CommandError(
                f"a retired bank's name cannot be used again: list {reused} under `retired_banks` in"
                f" {config.folder.config_name}, and give any new bank another name"
            )
        yield gateway, _SettingsPlan(request, response, _list_omissions(config, request, response))


def _list_omissions(
    config: ClusterConfig, request: pb.ApplyBanksRequest, response: pb.ApplyBanksResponse
) -> list[str]:
    """Return a note for each thing that the operator may expect of this apply, but that it does not do."""
    notes = []
    if not has_users_file(config):
        notes.append(f"there is no {config.users.name} in this directory, so the users were not changed")
    admitted = {bank.name for bank in request.banks}
    for name in config.banks:
        if name not in admitted:
            notes.append(f"{name} will be admitted once the supervisor has started it: run `cluster up`")
    if config.second_approver is None and response.second_approver:
        notes.append("a second approver is still required until you set `second_approver: false` in cluster.yaml")
    return notes


def _describe_plan(config: ClusterConfig, settings: _SettingsPlan, users: UsersPlan) -> Applied:
    return Applied(
        [*users.changes, *settings.response.changes],
        [*settings.notes, *settings.response.notes],
        _describe_unapplied(config, users),
        untrusted_addresses=settings.response.untrusted_addresses,
    )


def _describe_overwrite(config: ClusterConfig, settings: _SettingsPlan, users: UsersPlan) -> Applied:
    plan = _describe_plan(config, settings, users)
    notes, may_refuse_accounts = review_opening_balances(config, users)
    return plan._replace(notes=plan.notes + notes, may_refuse_accounts=may_refuse_accounts)


def _describe_unapplied(config: ClusterConfig, users: UsersPlan) -> str:
    if not users.unapplied:
        return ""
    names = summarize_names(users.unapplied)
    if users.may_repeat_money:
        return (
            f"Nobody was added, because {config.users.name} drops a user or an account, and adds one with money"
            f" ({names}). If that only corrects a name, the money would exist twice: check the opening balances,"
            " and run `cluster apply`."
        )
    return f"{config.users.name} differs from the gateway for {names}: run `cluster apply`."


def _refuse_demo_passwords_in_force(config: ClusterConfig) -> None:
    if demo_passwords.are_forbidden(config):
        if (found := demo_passwords.find_in_force(config)) is None:
            raise Unavailable("the gateway cannot be checked for demo passwords")
        demo_passwords.refuse(config, found)


def _finish(
    config: ClusterConfig,
    gateway: AdminClient,
    settings: _SettingsPlan,
    users: UsersPlan,
    user_changes: Sequence[pb.AppliedChange],
) -> Applied:
    """Send the settings once the users have been sent, and wait for the new accounts."""
    response = send_settings(gateway, settings.request)
    notes = settings.notes + note_applied(config)
    with suppress(SupervisorNotRunning, SupervisorTimeout, CommandError):  # It would notice a bit later.
        send_command(config.folder.control_socket, {"do": "applied"})
    notes += _wait_for_accounts(gateway, settings.request)
    return Applied(
        [*user_changes, *response.changes],
        notes,
        _describe_unapplied(config, users),
        untrusted_addresses=response.untrusted_addresses,
    )


def _wait_for_accounts(gateway: AdminClient, dry_run: pb.ApplyBanksRequest) -> list[str]:
    """Return the gateway's notes once no connected bank has accounts left to open."""
    remaining, deadline = 0, Deadline(0)
    started_s = time.monotonic()
    while (response := gateway.call(dry_run, deadlines.slow_call_s)).accounts_opening:
        if response.accounts_opening != remaining:
            remaining, deadline = response.accounts_opening, Deadline(deadlines.attempt_s)
        elif deadline.has_expired():
            return [*response.notes, f"accounts that are not open yet: {remaining:,}; see `cluster status`"]
        time.sleep(backoff_s(started_s, *_PAUSE_RANGE_S))
    return list(response.notes)
