"""Finds out whether members can log in: whether their providers work, and whether their passkeys still apply."""

from collections.abc import Iterator

from interbank.deadlines import deadlines
from interbank.v1.admin_pb2 import CheckProviderRequest, CheckProviderResponse
from nodes.security.provider_check import DURATION_MAX_S, REDIRECT_URIS_MAX
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.registry.providers import declare_provider
from orchestrator.admin.registry.users import list_users
from orchestrator.config.topology import ClusterConfig
from orchestrator.output.formats import summarize_names


def list_redirect_uris(config: ClusterConfig, name: str) -> list[str]:
    """Return the URIs to which the provider ``name`` may send a browser back."""
    origins = config.console.origins if config.console else []
    return [f"{origin}/login/{name}/callback" for origin in origins[:REDIRECT_URIS_MAX]]


def probe_provider(config: ClusterConfig, name: str) -> CheckProviderResponse:
    """Have the gateway test a provider in cluster.yaml, because logins depend on the gateway's route to it.

    Raises `CommandError` and `interbank.ClientError`.
    """
    declared = declare_provider(config, name, config.providers[name])
    request = CheckProviderRequest(provider=declared, redirect_uris=list_redirect_uris(config, name))
    with connect_gateway(config) as gateway:
        return gateway.call(request, deadlines.call_s + DURATION_MAX_S)


def check_providers(config: ClusterConfig) -> Iterator[NodeWarning]:
    """Yield a warning for each provider at which nobody can log in. Raises as `probe_provider` does."""
    for name in config.providers:
        if fatal := next((found for found in probe_provider(config, name).findings if found.is_fatal), None):
            text = f"nobody can log in at the login provider of {name}, which {fatal.problem}: {fatal.advice}"
            yield NodeWarning(WarningCode.PROVIDER_FAILING, text, name)


def check_member_passkeys(config: ClusterConfig) -> Iterator[NodeWarning]:
    """Warn of the users whose passkeys match no host name in cluster.yaml. Raises `interbank.ClientError`."""
    users = list_users(config, only_unusable_passkeys=True, usable_hosts=config.passkey_hosts)
    if config.console and (locked_out := [user.name for user in users if not user.is_disabled]):
        text = (
            f"the passkeys of {summarize_names(locked_out)} are for no host name of the console, so these users"
            " cannot log in or pay: restore the previous host name in cluster.yaml, or run"
            " `cluster user invite NAME`"
        )
        yield NodeWarning(WarningCode.PASSKEYS_UNUSABLE, text)
