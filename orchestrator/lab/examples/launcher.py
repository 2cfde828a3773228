"""Creates the API key and the webhook endpoint that the example shop needs, as the demo merchant.

No secret is stored. Each start of the shop replaces the previous API key and rotates the secret of the existing
webhook endpoint. Reusing the endpoint preserves the events that the shop missed while it was stopped.
"""

import shlex
from collections.abc import Awaitable, Callable
from typing import Any

from interbank.api_key_format import as_api_key
from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls
from nodes.common.errors import CommandError
from nodes.http_server.api_client import request_api
from orchestrator.admin.registry.users import is_running, list_users
from orchestrator.config.ports import bind_error
from orchestrator.config.topology import ClusterConfig

MERCHANT = "shop"
_SCOPES = ["requests", "refunds", "charge"]
_EVENT_TYPES = ["payment_request.paid", "payment_request.cancelled", "payment_request.expired", "mandate.revoked"]

_Call = Callable[..., Awaitable[Any]]


class _Refused(CommandError):
    """The API has refused a request. ``problem`` is its problem document."""

    def __init__(self, problem: dict[str, Any]) -> None:
        super().__init__(f"cannot set up the shop as the user {MERCHANT}: {problem['detail']}")
        self.problem = problem


def check_cluster(config: ClusterConfig, origin: str) -> str:
    """Check that the shop can run at ``origin``, and return the account that it is paid into.

    Raises `CommandError` or `ClientError`.
    """
    if not (config.api and config.console):
        raise CommandError(
            f"the shop needs the HTTP API and the console: add `api` and `console` to {config.folder.config}"
        )
    if config.currency != "INR":
        raise CommandError(f"the shop's prices are in INR, and this cluster's currency is {config.currency}")
    if not is_running(config):
        raise CommandError("the cluster is not up: run `cluster up` first")
    if error := bind_error(origin.removeprefix("http://")):
        raise CommandError(f"{error.cause}: free the port, or choose another --port")
    user = next((each for each in list_users(config, MERCHANT) if each.name == MERCHANT), None)
    if user is None:
        raise CommandError(
            f"there is no user {MERCHANT}: run `cluster user add {MERCHANT} --account {next(iter(config.banks))}`,"
            " and set CLUSTER_PASSWORD to its password"
        )
    if user.is_disabled:
        raise CommandError(f"the user {MERCHANT} is disabled: run `cluster user enable {MERCHANT}`")
    if not user.accounts:
        raise CommandError(f"the user {MERCHANT} has no account: `cluster user set --help` shows how to add one")
    if origin not in user.merchant.origins:
        cause = (
            f"{origin} is not an origin of {MERCHANT}" if user.merchant.name else f"{MERCHANT} is not a merchant"
        )
        origins = " ".join(f"--origin {each}" for each in [*user.merchant.origins, origin])
        name = shlex.quote(user.merchant.name or "Example Shop")
        raise CommandError(f"{cause}: run `cluster user set {MERCHANT} --merchant {name} {origins}`")
    return f"{MERCHANT}@{user.accounts[0].bank}"


async def create_secrets(config: ClusterConfig, origin: str, password: str) -> tuple[str, str | None]:
    """Return a new API key and the webhook secret.

    The secret is None if webhooks may not be sent to ``origin``. If ``password`` is itself an API key, that key is
    returned instead of a new one. Raises `CommandError` or `ClientError`.
    """
    folder, headers = config.folder, dict[str, str]()
    files = TlsFiles(folder.ca_certificate, folder.certificate("shell"), folder.key("shell"), folder.revoked)
    tls = load_tls(files, kind=PeerKind.CLIENT, name="shell")

    async def call(method: str, path: str, **body: object) -> Any:
        async with request_api(
            config.api_addresses, tls, method, f"/v1/{path}", json=body or None, headers=headers
        ) as response:
            result = response.json() if await response.aread() else None
        if response.is_error:
            raise _Refused(result or {"detail": f"HTTP {response.status_code}"})
        return result

    name = f"example shop at {origin}"
    try:
        api_key = as_api_key(MERCHANT, password)
    except ValueError as error:
        raise CommandError(f"CLUSTER_PASSWORD: {error}") from None
    if api_key is not None:  # no key can create another
        headers["Authorization"] = f"Bearer {api_key}"
        return api_key, await _renew_endpoint(call, name, f"{origin}/webhooks")
    try:
        session = await call("POST", "sessions", user=MERCHANT, password=password)
    except _Refused as error:
        error.add_note(f"if {MERCHANT} does not have its demo password, set CLUSTER_PASSWORD to its current one")
        raise
    headers["Authorization"] = f"Bearer {session['token']}"
    try:
        return await _replace_key(call, name, password), await _renew_endpoint(call, name, f"{origin}/webhooks")
    finally:
        await call("DELETE", "sessions/current")


async def _replace_key(call: _Call, name: str, password: str) -> str:
    for key in (await call("GET", "api_keys"))["data"]:
        if (key["name"], key["status"]) == (name, "active"):
            await call("POST", f"api_keys/{key['id']}/revoke")
    return str((await call("POST", "api_keys", name=name, scopes=_SCOPES, password=password))["secret"])


async def _renew_endpoint(call: _Call, name: str, url: str) -> str | None:
    endpoints = (await call("GET", "webhook_endpoints"))["data"]
    paths = [f"webhook_endpoints/{each['id']}" for each in endpoints if each["description"] == name]
    try:
        if paths:
            await call("PATCH", paths[0], url=url, enabled=True)  # a change of the password may have suspended it
            endpoint = await call("POST", f"{paths[0]}/rotate_secret")
        else:
            endpoint = await call("POST", "webhook_endpoints", url=url, description=name, event_types=_EVENT_TYPES)
    except _Refused as error:
        if [each["field"] for each in error.problem.get("errors", ())] == ["url"]:
            return None
        raise
    return str(endpoint["secret"])
