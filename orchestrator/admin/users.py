"""Changes individual users, through the running gateway or in users.json if the cluster is down."""

import os
import stat
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TypeVar
from uuid import uuid4

import msgspec
from tenacity import Retrying

from interbank import OutcomeUnknown, Unavailable, retry
from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2, checkout_pb2
from interbank.v1.access_pb2 import ROLE_CUSTOMER
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.lock import cluster_lock
from nodes.common.waiting import Deadline
from nodes.control.client import is_responding
from nodes.core.merchants import MerchantNames, takes_new_name
from nodes.core.registry import RegistryError
from orchestrator.admin.client import connect_gateway
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users, refuse_demo_passwords
from orchestrator.config.users_json import parse_users, read_users_file

_LOCK_TIMEOUT_S = 60.0
INVITED = "invited"
LINK_EXPIRED = "link expired"
_RETRY_FOR_S = 15.0
"""Longer than a takeover or a restart of the gateway."""

_Response = TypeVar("_Response")
Request = admin_pb2.AddUserRequest | admin_pb2.ChangeUserRequest


def is_running(config: ClusterConfig) -> bool:
    """Return whether a gateway is expected to respond.

    That is the case if the cluster is up or deployed, or if a gateway replica on another host responds.
    """
    is_remote = not all(member.is_local for member in config.members_of("gateway"))
    return (
        bool(config.deployment) or is_responding(config.folder.control_socket) or (is_remote and _responds(config))
    )


def _responds(config: ClusterConfig) -> bool:
    if config.folder.has_certificates:
        with suppress(Unavailable, OutcomeUnknown), connect_gateway(config) as gateway:
            return bool(gateway.status())
    return False


def list_users(config: ClusterConfig, prefix: str = "") -> Iterator[admin_pb2.User]:
    """Yield the gateway's users whose names start with ``prefix``. Raises `interbank.ClientError`."""
    with connect_gateway(config) as gateway:
        page = gateway.list_users(prefix=prefix)
        yield from page.users
        while page.next_page_token:
            page = gateway.list_users(prefix=prefix, page_token=page.next_page_token)
            yield from page.users


def describe_status(listed: admin_pb2.User) -> str:
    """Return the status that `cluster user ls` shows."""
    if listed.is_disabled:
        return "disabled"
    if not listed.needs_password:
        return "enabled"
    if not listed.HasField("link_expires_at"):
        return "no password"
    return INVITED if listed.link_expires_at.ToDatetime(UTC) > datetime.now(UTC) else LINK_EXPIRED


def has_passkey(config: ClusterConfig, name: str) -> bool:
    """Return whether a user of the running gateway has a passkey. Raises `interbank.ClientError`."""
    with connect_gateway(config) as gateway:
        listed = confirm(partial(gateway.list_users, prefix=name, page_size=1))
    return any(user.name == name and user.passkeys for user in listed.users)


def send_change(config: ClusterConfig, request: Request) -> tuple[list[str], dict[str, str]]:
    """Send a change of a user to the gateway, and retry until the gateway confirms it.

    Returns notes for the operator, such as the mandates that were revoked and the accounts that are not open yet,
    and the result of `describe_link`. Raises `interbank.ClientError`.
    """
    request.idempotency_key, banks = uuid4().hex, {each.bank for each in request.accounts}
    with connect_gateway(config) as gateway:
        if isinstance(request, admin_pb2.AddUserRequest):
            added = confirm(partial(gateway.add_user, request))
            user, link, notes = added.user, describe_link(config, added), []
        else:
            had_name = request.is_disabled and any(
                each.display_name
                for each in confirm(partial(gateway.list_users, prefix=request.name, page_size=1)).users
            )
            changed = confirm(partial(gateway.change_user, request))
            user, notes = changed.user, [describe_revoked(mandate) for mandate in changed.revoked_mandates]
            link = describe_link(config, changed)
            if had_name and not user.display_name:
                notes.append(
                    f"the display name was erased; if you enable {user.name} again, also run"
                    f" `cluster user set {user.name} --display-name NAME`"
                )
        if link:
            notes.append(f"give this link only to {user.name}; it works once, until {link['expires_at']}")
        elif user.needs_password and not user.is_disabled and not user.HasField("link_expires_at"):
            notes.append(
                f"{user.name} cannot log in until you run `cluster user invite {user.name}` or"
                f" `cluster user passwd {user.name}`"
            )
        deadline = Deadline(deadlines.call_s)
        with suppress(Unavailable, OutcomeUnknown):
            while _pending(user, banks) and not deadline.has_expired():
                time.sleep(deadline.pause_s)
                [user] = gateway.list_users(prefix=user.name, page_size=1).users
    notes += [
        f"{user.name}@{bank} is not open yet: {bank} will open the account when the bank is available; see"
        " `cluster status`"
        for bank in _pending(user, banks)
    ]
    return notes, link


def require_activation_page(config: ClusterConfig) -> None:
    """Raise `CommandError` unless the cluster can create activation links and serve their page."""
    if config.console is None:
        raise CommandError(
            f"an activation link opens in the web console, but {config.folder.config} has no `console` section:"
            " add one, or set passwords with `cluster user add` and `cluster user passwd`"
        )
    if not is_running(config):
        raise CommandError("activation links cannot be created while the cluster is down: run `cluster up` first")


def describe_link(
    config: ClusterConfig, response: admin_pb2.AddUserResponse | admin_pb2.ChangeUserResponse
) -> dict[str, str]:
    """Return the URL (``link``) and RFC 3339 expiry (``expires_at``) of an activation link, if any."""
    if not (config.console and response.link.token):
        return {}
    return {
        "link": config.console.activation_url(response.link.token, is_staff=response.user.role != ROLE_CUSTOMER),
        "expires_at": f"{response.link.expires_at.ToDatetime():%Y-%m-%dT%H:%M:%SZ}",
    }


def secure_user(config: ClusterConfig, name: str, actor: str, reason: str) -> admin_pb2.SecureUserResponse:
    """Secure a compromised user's account, retrying until that completes. Raises `interbank.ClientError`."""
    request = admin_pb2.SecureUserRequest(name=name, actor=actor, reason=reason, idempotency_key=uuid4().hex)
    with connect_gateway(config) as gateway:
        return confirm(partial(gateway.secure_user, request))


def describe_revoked(mandate: checkout_pb2.Mandate) -> str:
    """Return a line that reports the revocation of a mandate."""
    return f"revoked the mandate {mandate.mandate_id}, from {mandate.payer_account} to {mandate.payee_account}"


def has_served(config: ClusterConfig) -> bool:
    """Return whether a gateway has ever served users from this directory, in which case mandates may exist."""
    return any(config.folder.logs.rglob("has-served"))


def confirm(call: Callable[[], _Response]) -> _Response:
    """Retry an idempotent call until the gateway responds. Raises `interbank.ClientError`."""
    try:
        return Retrying(**retry.policy(_RETRY_FOR_S))(call)
    except (Unavailable, OutcomeUnknown) as error:
        error.add_note("the change may not have taken effect: repeat the command when the gateway responds")
        raise


def _pending(user: admin_pb2.User, banks: Collection[str]) -> list[str]:
    return [each.bank for each in user.accounts if each.is_pending and each.bank in banks]


def write_user(config: ClusterConfig, name: str, fields: Mapping[str, object], *, is_new: bool = False) -> None:
    """Set ``fields`` in a user's entry in users.json, or add a new entry if ``is_new`` is true.

    A field whose value is None is removed. All other values in the file are preserved exactly as written. Raises
    `CommandError` or `ConfigError` before anything is written.
    """
    path = config.users.resolve()
    with cluster_lock(config.folder.state, timeout_s=_LOCK_TIMEOUT_S):
        users = read_users(config)
        names = [user.name for user in users]
        if is_new and name in names:
            raise CommandError(f"{name} is already in {path.name}")
        if not is_new and name not in names:
            raise CommandError(
                f"there is no user {name} in {path.name}: run `cluster user ls` to list the users; a user who was"
                " added while the cluster was running can be changed only while it is running"
            )
        if fields.get("disabled") is False:
            refuse_demo_passwords(config, is_export=bool(config.deployment), enabling=name)
        file = msgspec.json.decode(read_users_file(path), type=dict[str, list[dict[str, msgspec.Raw]]])
        if is_new:
            file["users"].append({})
        entry = file["users"][-1 if is_new else names.index(name)]
        for key, value in ({"name": name, **fields} if is_new else fields).items():
            if value is None:
                entry.pop(key, None)
            else:
                entry[key] = msgspec.Raw(msgspec.json.encode(value))
        [user] = parse_users(msgspec.json.encode({"users": [entry]}).decode(), config.currency, file=path.name)
        if "merchant" in fields and not is_new and user.merchant == users[names.index(name)].merchant:
            # An apply sets only what has changed in the file, and the gateway may have another merchant.
            raise CommandError(
                f"{path.name} already contains this merchant setting for {name}, so the gateway would see no"
                " change and keep its current setting: run `cluster up`, and repeat the command"
            )
        merchants = {other.name: other.merchant for other in users}
        if takes_new_name(merchants.get(name), user.merchant):
            try:
                MerchantNames(merchants | {name: user.merchant}).require_unique([name])
            except RegistryError as error:
                raise CommandError(str(error)) from None
        content = msgspec.json.format(msgspec.json.encode(file), indent=2) + b"\n"
        before = path.stat()
        atomic_write(path, content, mode=stat.S_IMODE(before.st_mode))
        with suppress(PermissionError):
            os.chown(path, before.st_uid, before.st_gid)
