"""The settings that the gateway takes from cluster.yaml: banks, identity providers and the second approver."""

from collections.abc import Collection
from contextlib import suppress
from copy import deepcopy

from interbank.deadlines import deadlines
from interbank.money import parse_amount
from interbank.text_files import decode_file
from interbank.v1 import admin_pb2 as pb
from nodes.common.errors import CommandError, ConfigError
from nodes.common.files import atomic_write
from nodes.control.client import SupervisorNotRunning, fetch_nodes
from nodes.core.users.providers import STAFF
from orchestrator.admin.client import AdminClient, connect_gateway
from orchestrator.admin.registry.providers import declare_provider
from orchestrator.config.applied_settings import record_settings
from orchestrator.config.cluster_yaml import load_config, parse_config
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.hmac_keys import read_hmac_key
from orchestrator.supervisor.lifecycle.planner import bank_addresses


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
        payouts_per_run=bank.payouts_per_run,
        reads_memos=bank.memos,
    )


def list_changed_elsewhere(config: ClusterConfig, gateway: AdminClient) -> set[str]:
    """Return the settings that the gateway no longer has as this operator's directory last knew them."""
    if not config.folder.exported_config.exists():
        return set()
    known = parse_config(decode_file(config.folder.exported_config.read_bytes()), config.folder.config)
    plan = gateway.call(declare_settings(known, "operator"), deadlines.slow_call_s)
    return {change.name for change in plan.changes}


def plan_settings(
    config: ClusterConfig, gateway: AdminClient, dry_run: pb.ApplyBanksRequest
) -> pb.ApplyBanksResponse:
    """Return what the request of `declare_settings` would change. Raises `CommandError` and `ClientError`."""
    plan = gateway.call(dry_run, deadlines.slow_call_s)
    _refuse_outdated_copy(config, gateway, plan)
    return plan


def _refuse_outdated_copy(config: ClusterConfig, gateway: AdminClient, plan: pb.ApplyBanksResponse) -> None:
    """Keep an operator's directory from undoing what was applied at the cluster's own directory since."""
    if not plan.changes:
        return
    if outdated := list_changed_elsewhere(config, gateway) & {change.name for change in plan.changes}:
        raise CommandError(
            f"nothing was applied, because the settings for {', '.join(sorted(outdated))} have changed since this"
            " directory was exported: repeat `cluster export operator`, and then your edits"
        )


def send_settings(gateway: AdminClient, dry_run: pb.ApplyBanksRequest) -> pb.ApplyBanksResponse:
    """Make the changes that the request of `declare_settings` only asks about. Raises `ClientError`."""
    request = deepcopy(dry_run)
    request.dry_run = False
    return gateway.call(request, deadlines.slow_call_s)


def trust_addresses(config: ClusterConfig, actor: str) -> list[pb.AppliedChange]:
    """Make the existing email addresses credentials, and return the changes.

    Raises `CommandError` and `ClientError`.
    """
    request = declare_settings(config, actor)
    request.trust_addresses = True
    with connect_gateway(config) as gateway:
        return list(send_settings(gateway, request).changes)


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
