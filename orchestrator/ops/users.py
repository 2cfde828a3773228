"""Changes to users.json, and getting a running cluster to apply them."""

import os
import stat
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from hashlib import sha256

import msgspec

from interbank import OutcomeUnknown, Unavailable
from nodes.security.users import parse_users, read_users_file
from orchestrator.config.cluster_yaml import ClusterConfig, delivery_hint, export_hint
from orchestrator.config.files import atomic_write
from orchestrator.config.lock import cluster_lock
from orchestrator.config.users import ensure_accounts, read_users, refuse_demo_passwords
from orchestrator.ops.admin_client import connect_gateway, connect_member
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import is_responding

_APPLY_TIMEOUT_S = 60.0
_POLL_INTERVAL_S = 0.1


def write_user(config: ClusterConfig, name: str, fields: Mapping[str, object], *, is_new: bool = False) -> None:
    """Set ``fields`` of a user's entry in users.json, or add the entry. Every other value keeps its spelling.

    Raises `CommandError` or `ConfigError` before anything is written.
    """
    path = config.users.resolve()
    with cluster_lock(config.folder.state, timeout_s=_APPLY_TIMEOUT_S):
        names = [user.name for user in read_users(config)]
        if is_new and name in names:
            raise CommandError(f"{name} is already in {path.name}")
        if is_new:
            _refuse_reused_name(config, name)
        if not is_new and name not in names:
            raise CommandError(f"there is no user {name}: `cluster user ls` lists them")
        if fields.get("disabled") is False:
            refuse_demo_passwords(config, enabling=name)
        file = msgspec.json.decode(read_users_file(path), type=dict[str, list[dict[str, msgspec.Raw]]])
        if is_new:
            file["users"].append({})
        entry = file["users"][-1 if is_new else names.index(name)]
        for key, value in ({"name": name, **fields} if is_new else fields).items():
            entry[key] = msgspec.Raw(msgspec.json.encode(value))
        parse_users(msgspec.json.encode({"users": [entry]}).decode(), config.currency, file=path.name)
        content = msgspec.json.format(msgspec.json.encode(file), indent=2) + b"\n"
        before = path.stat()
        atomic_write(path, content, mode=stat.S_IMODE(before.st_mode))
        with suppress(PermissionError):
            os.chown(path, before.st_uid, before.st_gid)
        if is_new:
            ensure_accounts(config)


def _refuse_reused_name(config: ClusterConfig, name: str) -> None:
    """Ledgers know users by name, so a new user would get the money and the history of a removed one."""
    if not (config.deployment or is_responding(config.folder.control_socket)):
        return
    with suppress(Unavailable, OutcomeUnknown), connect_gateway(config) as gateway:
        if accounts := gateway.list_accounts(user=name).accounts:
            raise CommandError(
                f"{accounts[0].account} belongs to a user who was removed from {config.users.name}: choose"
                " another name, or put that user's entry back"
            )


def wait_until_applied(config: ClusterConfig, user: str, banks: Collection[str] = ()) -> list[str]:
    """Wait until this host's gateways have loaded users.json, and its ``banks`` have an account of ``user``.

    Returns a note for each node that has yet to apply the change. Raises `CommandError` on a timeout, and for a
    deployment, whose nodes do not read this folder.
    """
    if config.deployment:
        raise CommandError(
            f"{config.users.name} is changed, but the change is not in force: {delivery_hint(config.deployment)};"
            " `cluster status` shows when the gateway has it"
        )
    remote = [each for each in config.members if each.node in ("gateway", *banks) and not each.is_local]
    notes = [export_hint(member.name) for member in remote]
    if not is_responding(config.folder.control_socket):
        return [*notes, "the cluster is not running here; the change takes effect at `cluster up`"]
    deadline_s, local_banks = time.monotonic() + _APPLY_TIMEOUT_S, set(banks) - {each.node for each in remote}
    while True:
        pending = dict(_pending_nodes(config, user, local_banks))
        if not (running := [name for name, is_running in pending.items() if is_running]):
            return notes + [f"{name} is unavailable, and applies the change when it is back" for name in pending]
        if time.monotonic() > deadline_s:
            raise CommandError(
                f"{config.users.name} is changed, but {running[0]} has not applied it: `cluster status` shows why"
            )
        time.sleep(_POLL_INTERVAL_S)


def _pending_nodes(config: ClusterConfig, user: str, banks: set[str]) -> Iterator[tuple[str, bool]]:
    """Yield each node that may lack the change, and whether it responds."""
    digest = sha256(config.users.read_bytes()).hexdigest()  # as it is now, after any later change
    for member in [each for each in config.members_of("gateway") if each.is_local]:
        try:
            with connect_member(config, member) as gateway:
                if gateway.status().users_digest != digest:
                    yield member.name, True
        except (Unavailable, OutcomeUnknown):
            yield member.name, False
    if banks:
        with suppress(Unavailable, OutcomeUnknown), connect_gateway(config) as gateway:
            listed = gateway.list_accounts(user=user)
            for bank in sorted(banks - {each.account.partition("@")[2] for each in listed.accounts}):
                yield bank, bank not in listed.unavailable_banks
