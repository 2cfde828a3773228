"""Finds the demo passwords that are in force, and keeps them out of exposed clusters and exports.

gRPC is loaded only to ask a running gateway, because `cluster up --foreground` becomes the daemon, which forks.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from itertools import batched

from interbank.v1.admin_pb2 import ListUsersRequest, MatchUsersRequest
from nodes.common.errors import CommandError, ConfigError
from nodes.control.client import is_responding
from nodes.core.process_names import GATEWAY
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.registry import digest_password
from nodes.security.demo_passwords import DEMO_HASHES
from nodes.storage import database_at
from orchestrator.config.safeguards import describe_exposure, refuse_test_settings, require_choices
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import find_demo_passwords, read_users
lazy from interbank import ClientError
lazy from orchestrator.admin.client import connect_gateway

_NAMES_SHOWN = 10
_CANDIDATES_MAX = 500
_DEMO_FILE_MAX_BYTES = 1024 * 1024
_EDIT_FILE = "Delete these users from the file, or give each a `password_hash` from `cluster user hash-password`."
_ASK_GATEWAY = (
    "For each user, run `cluster user passwd NAME` or `cluster user disable NAME`. Both need a running cluster,"
    " so start it on loopback addresses first if necessary."
)


def find_in_force(config: ClusterConfig, *, enabling: str = "") -> dict[str, str] | None:
    """Return the demo password of each enabled user who has one, or who gets one at the next `cluster up`.

    The user ``enabling`` counts as enabled. Returns None if neither the gateway nor its database can be read.
    """
    entries: Sequence[DeclaredUser] = ()
    with suppress(ConfigError, OSError):  # An invalid file adds nobody, and a large one is checked when it does.
        if config.users.stat().st_size < _DEMO_FILE_MAX_BYTES or not _has_run(config):
            entries = read_users(config)
    in_file = find_demo_passwords(config, enabling=enabling, users=entries)
    if not _has_run(config):
        return in_file
    passwords = {digest_password(each): f"{name}123" for name, each in DEMO_HASHES.items()}
    passwords |= {
        digest_password(each.password_hash): in_file[each.name] for each in entries if each.name in in_file
    }
    try:
        if config.deployment or is_responding(config.folder.control_socket):
            names = {*DEMO_HASHES, *in_file, *(each.name for each in entries[:_CANDIDATES_MAX]), enabling} - {""}
            stored = _ask_gateway(config, sorted(names), passwords, in_file, enabling)
        else:
            stored = {
                user.name: passwords.get(user.password_digest, "") if user.is_enabled else ""
                for user in database_at(config.database(GATEWAY)).read_users()
            }
    except CommandError, ConfigError:
        return None
    if stored is None:
        return None
    return {name: password for name, password in (in_file | stored).items() if password}


def _has_run(config: ClusterConfig) -> bool:
    folder = config.folder
    paths = folder.database(GATEWAY), folder.database_marker(GATEWAY), folder.control_socket
    return bool(config.deployment) or any(path.exists() for path in paths)


def _ask_gateway(
    config: ClusterConfig,
    names: Sequence[str],
    passwords: Mapping[str, str],
    listed: Collection[str],
    enabling: str,
) -> dict[str, str] | None:
    """Return the demo passwords of ``names``, and an empty string for each other ``listed`` user who exists."""
    found = {}
    with suppress(ClientError), connect_gateway(config) as gateway:
        for digest, password in passwords.items():
            for page in batched(names, _CANDIDATES_MAX):
                request = MatchUsersRequest()
                for name in page:
                    request.candidates.add(name=name, password_digest=digest)
                for user in gateway.call(request).users:
                    found[user.name] = "" if user.is_disabled and user.name != enabling else password
        for name in set(listed) - found.keys():
            if any(user.name == name for user in gateway.call(ListUsersRequest(prefix=name, page_size=1)).users):
                found[name] = ""
        return found
    return None


def are_forbidden(config: ClusterConfig, *, is_export: bool = False) -> bool:
    """Return whether other hosts could log in, and cluster.yaml does not allow demo passwords."""
    return bool(describe_exposure(config, is_export=is_export)) and not config.allow_demo_passwords


def refuse(config: ClusterConfig, names: Collection[str], *, are_in_file: bool = False) -> None:
    """Raise `CommandError` if there are any ``names`` of users who have a demo password."""
    if names:
        is_file = are_in_file or not _has_run(config)
        holder, remedy = (config.users.name, _EDIT_FILE) if is_file else ("the cluster", _ASK_GATEWAY)
        where = f"when other hosts can log in ({config.exposures[0]})" if config.exposures else "in an export"
        shown = ", ".join([*names][:_NAMES_SHOWN]) + (" and others" if len(names) > _NAMES_SHOWN else "")
        raise CommandError(
            f"{holder} has demo passwords for {shown}. These passwords are publicly known, so they are not"
            f" allowed {where}. {remedy} If the cluster handles no real money, you can instead write"
            f" `allow_demo_passwords: true` into {config.folder.config}"
        )


def require_safeguards(config: ClusterConfig, *, is_export: bool = False, ships_users: bool = False) -> None:
    """Raise one `CommandError` for the demo passwords, test settings and missing choices of an exposed cluster.

    ``ships_users`` says that the export contains users.json, from which a new deployment creates its users. If
    the passwords cannot be read before a start, the gateway serves nobody until the start has checked them.
    """
    config.folder.refuse_sandbox(unless_running=not is_export)
    problems = []
    try:
        if are_forbidden(config, is_export=is_export):
            found = find_in_force(config)
            refuse(config, found or ())
            if is_export and found is None and not config.deployment:
                raise CommandError("the gateway cannot be checked for demo passwords: run `cluster up` first")
            if ships_users or (is_export and found is None):
                refuse(config, find_demo_passwords(config), are_in_file=True)
    except CommandError as error:
        problems.append(str(error))
    for check in refuse_test_settings, require_choices:
        try:
            check(config, is_export=is_export)
        except CommandError as error:
            problems.append(str(error))
    if problems:
        raise CommandError("\n".join(problems))
