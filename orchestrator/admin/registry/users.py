"""Changes individual users through the running gateway."""

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any
from uuid import uuid4

from interbank import OutcomeUnknown, Unavailable, retry
from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2, checkout_pb2
from interbank.v1.access_pb2 import ROLE_CUSTOMER
from interbank.v1.operator_pb2 import GetStatusRequest
from nodes.common.errors import CommandError
from nodes.common.local_time import format_with_offset
from nodes.common.waiting import Deadline
from nodes.control.client import is_responding
from orchestrator.admin.client import connect_gateway
from orchestrator.config.topology import ClusterConfig

_RETRY_FOR_S = 15.0
"""Longer than a takeover or a restart of the gateway."""

Request = admin_pb2.AddUserRequest | admin_pb2.ChangeUserRequest


def is_running(config: ClusterConfig) -> bool:
    """Return whether a gateway is expected to respond.

    That is the case if the cluster is up or deployed, or if a gateway replica on another host responds.
    """
    is_remote = not all(member.is_local for member in config.members_of("gateway"))
    return (
        bool(config.deployment) or is_responding(config.folder.control_socket) or (is_remote and _responds(config))
    )


def require_running(config: ClusterConfig) -> None:
    """Raise `CommandError` unless a gateway is expected to respond."""
    if not is_running(config):
        raise CommandError(
            "the cluster is not running, and only its gateway has the users: run `cluster up` first"
        )


def _responds(config: ClusterConfig) -> bool:
    if config.folder.has_certificates:
        with suppress(Unavailable, OutcomeUnknown), connect_gateway(config) as gateway:
            return bool(gateway.call(GetStatusRequest()))
    return False


def list_users(config: ClusterConfig, prefix: str = "", **filters: Any) -> Iterator[admin_pb2.User]:
    """Yield the users who match a ``prefix`` and the ``filters`` of `ListUsersRequest`. Raises `ClientError`."""
    with connect_gateway(config) as gateway:
        for page in gateway.pages(admin_pb2.ListUsersRequest(prefix=prefix, **filters)):
            yield from page.users


def send_change(config: ClusterConfig, request: Request) -> tuple[list[str], dict[str, str]]:
    """Send a change of a user to the gateway, and retry until the gateway confirms it.

    Returns notes for the operator, such as the mandates that were revoked and the accounts that are not open yet,
    and the result of `describe_link`. Raises `interbank.ClientError`.
    """
    request.idempotency_key, banks = uuid4().hex, {each.bank for each in request.accounts}
    with connect_gateway(config) as gateway:
        if isinstance(request, admin_pb2.AddUserRequest):
            added = confirm(partial(gateway.call, request))
            user, link, notes = added.user, describe_link(config, added), []
        else:
            changed = confirm(partial(gateway.call, request, deadlines.slow_call_s))
            user, notes = changed.user, [describe_revoked(mandate) for mandate in changed.revoked_mandates]
            link = describe_link(config, changed)
        if link:
            until = format_with_offset(datetime.fromisoformat(link["expires_at"]))
            notes.append(f"give this link only to {user.name}; it works once, until {until}")
        elif request.invite and user.mail_address:
            notes.append(f"the link is mailed to {user.mail_address}, and nobody else sees it")
        elif user.needs_password and not user.is_disabled and not user.HasField("link_expires_at"):
            notes.append(
                f"{user.name} cannot log in until you run `cluster user invite {user.name}` or"
                f" `cluster user passwd {user.name}`"
            )
        deadline = Deadline(deadlines.call_s)
        with suppress(Unavailable, OutcomeUnknown):
            while _pending(user, banks) and not deadline.has_expired():
                time.sleep(deadline.pause_s)
                [user] = gateway.call(admin_pb2.ListUsersRequest(prefix=user.name, page_size=1)).users
    for account in user.accounts:
        if account.bank in banks and account.refusal:
            notes.append(describe_unopened(user.name, account.refusal))
    notes += [
        f"{user.name}@{bank} is not open yet: {bank} opens it once it is available"
        for bank in _pending(user, banks)
    ]
    return notes, link


def describe_unopened(name: str, refusal: str) -> str:
    """Return a line that reports an account which its bank has refused."""
    return (
        f"the account of {name} is not open, because {refusal}: open it with another amount, with"
        f" `cluster user set {name} --account BANK=AMOUNT`"
    )


def require_activation_page(config: ClusterConfig) -> None:
    """Raise `CommandError` unless the cluster can create activation links and serve their page."""
    if config.console is None:
        raise CommandError(
            f"an activation link opens in the web console, but {config.folder.config} has no `console` section:"
            " add one, or set passwords with `cluster user add` and `cluster user passwd`"
        )
    require_running(config)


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
        return confirm(partial(gateway.call, request, deadlines.slow_call_s))


def describe_revoked(mandate: checkout_pb2.Mandate) -> str:
    """Return a line that reports the revocation of a mandate."""
    return f"revoked the mandate {mandate.mandate_id}, from {mandate.payer_account} to {mandate.payee_account}"


def has_served(config: ClusterConfig) -> bool:
    """Return whether a gateway has ever served users from this directory."""
    return any(config.folder.logs.rglob("has-served"))


def confirm[Response](call: Callable[[], Response]) -> Response:
    """Retry an idempotent call until the gateway responds. Raises `interbank.ClientError`."""
    try:
        return retry.call_with_retries(call, _RETRY_FOR_S)
    except (Unavailable, OutcomeUnknown) as error:
        if not retry.is_transient(error):
            raise
        error.add_note(
            "the change may not have taken effect: repeat the command when the gateway responds"
            if error.may_have_moved
            else "the command has not finished: repeat it later"
        )
        raise


def _pending(user: admin_pb2.User, banks: Collection[str]) -> list[str]:
    return [each.bank for each in user.accounts if each.is_pending and not each.refusal and each.bank in banks]
