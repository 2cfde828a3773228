"""`cluster apply`: sends the users and banks declared in users.json and cluster.yaml to the gateway's registry.

The users are sent in pages. All pages are first sent as a dry run, so that nothing changes if there is a conflict.
If an apply is interrupted, the next apply completes it. If users.json has not changed since it last agreed with
the gateway, a start of the cluster does not send it at all.
"""

import stat
import time
from bisect import bisect_right
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from hashlib import sha256
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import asdict

from interbank import OutcomeUnknown, Unavailable
from interbank.deadlines import deadlines
from interbank.money import format_money, parse_amount
from interbank.sanitize import decode_text
from interbank.v1 import access_pb2
from interbank.v1 import admin_pb2 as pb
from nodes.common.errors import CommandError, ConfigError
from nodes.common.files import atomic_write
from nodes.common.waiting import Deadline, backoff_s
from nodes.control.client import SupervisorNotRunning, SupervisorTimeout, fetch_nodes, send_command, wait_for_nodes
from nodes.core.users.providers import STAFF
from nodes.core.users.registry import NO_LIMITS, DeclaredUser
from orchestrator.admin.client import AdminClient, connect_gateway, connect_member, query_banks
from orchestrator.admin.registry import demo_passwords
from orchestrator.admin.registry.providers import declare_provider
from orchestrator.admin.registry.users import list_users
from orchestrator.config.applied_settings import record_settings
from orchestrator.config.cluster_yaml import load_config, parse_config
from orchestrator.config.safeguards import refuse_test_settings, require_choices
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import find_demo_passwords, parse_declared
from orchestrator.config.users_json import read_users_file
from orchestrator.output.formats import summarize_names
from orchestrator.pki.hmac_keys import read_hmac_key
from orchestrator.supervisor.lifecycle.example_ledger import link_new_accounts
from orchestrator.supervisor.lifecycle.planner import bank_addresses

_PAGE_USERS, _PAGE_BYTES = 500, 100_000
_PAGE_CHANGES_MAX = 1500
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


Confirm = Callable[[Applied], None]
"""A function that receives the plan, and raises an exception unless its changes may be made."""


def apply_declarations(
    config: ClusterConfig,
    actor: str,
    *,
    dry_run: bool = False,
    start_id: str = "",
    starting: Collection[str] = (),
    confirm: Confirm | None = None,
) -> Applied:
    """Apply the files, and wait until the connected banks have opened the new accounts.

    ``starting`` are banks that the supervisor is about to run. Without ``confirm``, users and accounts are only
    added. With it, existing users are overwritten once it has accepted the plan. Raises `CommandError`,
    `ConfigError` and `interbank.ClientError`.
    """
    refuse_test_settings(config)
    require_choices(config)
    has_users = config.users.exists() or not (config.deployment and config.deployment.is_operator_copy)
    notes = (
        [] if has_users else [f"there is no {config.users.name} in this directory, so the users were not changed"]
    )
    banks = declare_settings(config, actor, starting)
    banks.start_id = start_id
    notes += [
        f"{name} will be admitted once the supervisor has started it: run `cluster up`"
        for name in config.banks
        if all(bank.name != name for bank in banks.banks)
    ]
    users = Applied([], [])
    with connect_gateway(config) as gateway:
        response = gateway.apply_banks(banks)
        _refuse_outdated_copy(config, gateway, response)
        if reused := ", ".join(name for name in starting if name in response.retired_banks):
            raise CommandError(
                f"a retired bank's name cannot be used again: list {reused} under `retired_banks` in"
                f" {config.folder.config_name}, and give any new bank another name"
            )
        if config.second_approver is None and response.second_approver:
            notes.append(
                "a second approver is still required until you set `second_approver: false` in cluster.yaml"
            )

        def confirm_all(plan: Applied) -> None:
            assert confirm
            all_notes = [*notes, *response.notes, *plan.notes]
            confirm(plan._replace(changes=[*plan.changes, *response.changes], notes=all_notes))

        if has_users:
            users = _apply_users(config, gateway, actor, response, confirm and confirm_all, dry_run=dry_run)
        if start_id:
            _refuse_demo_passwords_in_force(config)
        if not dry_run:
            banks.dry_run = False
            response = gateway.apply_banks(banks)
            banks.dry_run = True
            notes += note_applied(config)
            with suppress(SupervisorNotRunning, SupervisorTimeout, CommandError):  # It would notice a bit later.
                send_command(config.folder.control_socket, {"do": "applied"})
        notes += response.notes if dry_run else _wait_for_accounts(gateway, banks)
    applied = Applied([*users.changes, *response.changes], notes + users.notes, users.unapplied)
    return applied._replace(untrusted_addresses=response.untrusted_addresses)


def note_applied(config: ClusterConfig) -> list[str]:
    """Keep a copy of the files that have just taken effect, and return a note if that has failed."""
    folder = config.folder
    try:
        load_config(folder.config)  # A copy of an unfinished edit would prevent a recovery.
        if folder.exported_config.exists():
            atomic_write(folder.exported_config, folder.config.read_bytes())
        elif not config.deployment and (key := read_hmac_key(folder, folder.backup_key)):
            record_settings(config, key)
    except (ConfigError, OSError) as error:
        return [f"no copy of these settings could be kept for a recovery ({error}): run `cluster backup`"]
    return []


def trust_addresses(config: ClusterConfig, actor: str) -> list[pb.AppliedChange]:
    """Make the existing email addresses credentials, and return the changes. Raises as `apply_declarations`."""
    request = declare_settings(config, actor)
    request.trust_addresses, request.dry_run = True, False
    with connect_gateway(config) as gateway:
        return list(gateway.apply_banks(request).changes)


def declare_settings(config: ClusterConfig, actor: str, starting: Collection[str] = ()) -> pb.ApplyBanksRequest:
    """Return a dry run of all the settings that the gateway takes from cluster.yaml. Raises `CommandError`.

    `cluster status` warns of whatever this request would change, so a new setting is watched once it is applied.
    """
    admitted = {*_running_banks(config), *starting}
    return pb.ApplyBanksRequest(
        banks=[_declare_bank(config, name) for name in config.banks if name in admitted],
        providers=[
            declare_provider(config, name, oidc)
            for name, oidc in config.providers.items()
            if name in admitted or name == STAFF
        ],
        currency=config.currency,
        second_approver=config.second_approver,
        keep_bank_addresses=config.is_operator_copy and not config.is_exported,
        actor=actor,
        dry_run=True,
    )


def list_changed_elsewhere(config: ClusterConfig, gateway: AdminClient) -> set[str]:
    """Return the settings that the gateway no longer has as this operator's directory last knew them."""
    if not config.folder.exported_config.exists():
        return set()
    known = parse_config(decode_text(config.folder.exported_config.read_bytes()), config.folder.config)
    return {change.name for change in gateway.apply_banks(declare_settings(known, "operator")).changes}


def _refuse_outdated_copy(config: ClusterConfig, gateway: AdminClient, plan: pb.ApplyBanksResponse) -> None:
    """Keep an operator's directory from undoing what was applied at the cluster's own directory since."""
    if not plan.changes:
        return
    if outdated := list_changed_elsewhere(config, gateway) & {change.name for change in plan.changes}:
        raise CommandError(
            f"nothing was applied, because the settings for {', '.join(sorted(outdated))} have changed since this"
            " directory was exported: repeat `cluster export operator`, and then your edits"
        )


def _refuse_demo_passwords_in_force(config: ClusterConfig) -> None:
    if demo_passwords.are_forbidden(config):
        if (found := demo_passwords.find_in_force(config)) is None:
            raise Unavailable("the gateway cannot be checked for demo passwords")
        demo_passwords.refuse(config, found)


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
                gateway.list_users(page_size=1)
                return
        time.sleep(backoff_s(started_s, *_PAUSE_RANGE_S))


def _running_banks(config: ClusterConfig) -> Collection[str]:
    """Leave out a bank that the supervisor has not started. Once admitted, its absence would fail every audit."""
    if not config.deployment:
        with suppress(SupervisorNotRunning):
            return {node.node for node in fetch_nodes(config.folder.control_socket)}
    return config.banks


def _declare_bank(config: ClusterConfig, name: str) -> pb.DeclaredBank:
    bank = config.banks[name]
    return pb.DeclaredBank(
        name=name,
        addresses="" if config.deployment else bank_addresses(config, name),
        net_debit_cap_minor=parse_amount(bank.net_debit_cap, config.currency) if bank.net_debit_cap else None,
        bic=bank.bic,
        iban=bank.iban,
        account_holder=bank.account_holder,
        top_up_text=bank.top_up_text,
        pain_version=bank.pain_version,
    )


def _apply_users(
    config: ClusterConfig,
    gateway: AdminClient,
    actor: str,
    banks: pb.ApplyBanksResponse,
    confirm: Confirm | None,
    *,
    dry_run: bool,
) -> Applied:
    text = read_users_file(config.users)
    if config.users.stat().st_mode & stat.S_IWOTH:
        raise CommandError(f"{config.users} is writable by all users: run `chmod o-w {config.users}`")
    digest = sha256(f"{sorted(config.banks)} {config.currency} {text}".encode()).hexdigest()
    # An overwrite always compares the users, because the gateway may have changed while the file has not.
    if not confirm and digest == banks.users_digest:
        return Applied([], [])
    users = sorted(parse_declared(config, text), key=attrgetter("name"))
    mode = pb.APPLY_MODE_OVERWRITE if confirm else pb.APPLY_MODE_ADD
    request = pb.ApplyUsersRequest(actor=actor, digest=digest, mode=mode, dry_run=True)
    plan = _send_pages(gateway, request, users)
    if demo_passwords.are_forbidden(config):
        written = {each.name for each in plan.changes if each.admits_declared_password}
        found = find_demo_passwords(config, users=[user for user in users if user.name in written])
        demo_passwords.refuse(config, found, are_in_file=True)
    unapplied = ""
    if plan.unapplied:
        names = summarize_names(list(plan.unapplied))
        unapplied = f"{config.users.name} differs from the gateway for {names}: run `cluster apply`."
        request.digest = digest[::-1]  # Any other digest makes the next start compare the users again.
    if not dry_run:
        if confirm and any(each.overwrites for each in plan.changes):
            confirm(_preview(config, users, plan))
            if _send_pages(gateway, request, users) != plan:
                raise CommandError(
                    "nothing was applied, because a user has just changed: run `cluster apply` again"
                )
        link_new_accounts(config, text, {*plan.unapplied} - {each.name for each in plan.changes})
        request.dry_run = False
        plan = _send_pages(gateway, request, users, plan.changes if confirm else ())
    applied = _preview(config, users, plan) if dry_run and confirm else Applied(list(plan.changes), [])
    return applied._replace(unapplied=unapplied)


def _preview(config: ClusterConfig, users: Sequence[DeclaredUser], plan: pb.ApplyUsersResponse) -> Applied:
    """Return the plan, with the total of the opening balances at each bank and whether the bank can accept it."""
    changed = {each.name for each in plan.changes}
    openings = {
        (user.name, bank): minor
        for user in users
        if user.name in changed
        for bank, minor in user.accounts.items()
        if minor and bank in config.banks
    }
    for listed in list_users(config) if openings else ():
        for account in listed.accounts:
            if not account.is_pending:
                openings.pop((listed.name, account.bank), None)
    if not (banks := sorted({bank for _, bank in openings})):
        return Applied(list(plan.changes), [])
    statuses, _ = query_banks(config, lambda node: node.status().bank, banks)
    risks = {}
    for bank in banks:
        total_minor = sum(minor for (_, name), minor in openings.items() if name == bank)
        note = f"the new opening balances at {bank} add up to {format_money(total_minor, config.currency)}"
        if (status := statuses.get(bank)) is None:
            risks[note] = f"{bank} does not respond, so it may open the accounts later or refuse them"
        elif status.HasField("ceiling_room_minor") and total_minor > status.ceiling_room_minor:
            room = format_money(status.ceiling_room_minor, config.currency)
            risks[note] = f"its ceiling leaves room for only {room}, so it will refuse some accounts"
        else:
            risks[note] = ""
    notes = [f"WARNING: {note}, but {risk}" if risk else note for note, risk in risks.items()]
    return Applied(list(plan.changes), notes, may_refuse_accounts=any(risks.values()))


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
        response = gateway.apply_users(request)
        result.changes.extend(response.changes)
        result.unapplied.extend(response.unapplied)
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


def _wait_for_accounts(gateway: AdminClient, dry_run: pb.ApplyBanksRequest) -> list[str]:
    """Return the gateway's notes once no connected bank has accounts left to open."""
    remaining, deadline = 0, Deadline(0)
    started_s = time.monotonic()
    while (response := gateway.apply_banks(dry_run)).accounts_opening:
        if response.accounts_opening != remaining:
            remaining, deadline = response.accounts_opening, Deadline(deadlines.attempt_s)
        elif deadline.has_expired():
            return [*response.notes, f"accounts that are not open yet: {remaining:,}; see `cluster status`"]
        time.sleep(backoff_s(started_s, *_PAUSE_RANGE_S))
    return list(response.notes)
