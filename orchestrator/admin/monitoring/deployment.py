"""Reads the status of a deployed cluster. It has no supervisor, so each process is queried directly."""

import asyncio
import math
import time
from contextlib import suppress
from dataclasses import replace

from interbank import ClientError
from interbank.tls import Tls
from nodes.common.errors import CommandError
from nodes.control.client import Nodes
from nodes.control.node_status import Health, NodeSpec, NodeStatus
from nodes.control.probes import check_once
from nodes.core.process_names import WEB
from nodes.health.status import is_gateway_serving
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin.client import load_operator_tls
from orchestrator.admin.monitoring.drift import check_applied_settings
from orchestrator.admin.storage.recovery_risks import list_recovery_risks
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.supervisor.jobs.schedule import JobRecord
from orchestrator.supervisor.jobs.shipments import check_shipments, read_shipments


def probe_nodes(config: ClusterConfig) -> Nodes:
    """Return the status of every process in the supervisor's format, with the state DEPLOYED.

    Raises an error if the operator's certificate is missing or unusable.
    """
    tls, members = load_operator_tls(config.folder), config.members + config.web_members

    async def probe_all() -> Nodes:
        return await asyncio.gather(*(probe_member(config, member, tls) for member in members))

    gateway, *others = nodes = asyncio.run(probe_all())
    # An operator's directory may lack the providers' files, which `cluster doctor` reports.
    with suppress(ClientError, CommandError):
        if is_gateway_serving(nodes):
            gateway = replace(gateway, warnings=[*gateway.warnings, *check_applied_settings(config)])
    return [_add_recovery_risks(config, gateway), *others]


def _add_recovery_risks(config: ClusterConfig, gateway: NodeStatus) -> NodeStatus:
    warnings = [*gateway.warnings, *list_recovery_risks(config)]
    if config.offsite and not config.is_operator_copy:  # A timer on this host ships, and leaves the record here.
        warnings += check_shipments(
            read_shipments(config.folder), JobRecord(), uptime_s=math.inf, now_s=time.time()
        )
    return replace(gateway, warnings=warnings)


def web_url(config: ClusterConfig, member: Member) -> str:
    """Return the URL at which this host reaches one deployed process of the API or the console."""
    assert config.deployment is not None
    is_container = config.deployment.target in ("compose", "kubernetes", "containers")  # always with TLS
    return f"https://{member.address}" if is_container else config.web[member.node].url_at(member.address)


async def probe_member(config: ClusterConfig, member: Member, tls: Tls) -> NodeStatus:
    """Query one process with the operator's certificate ``tls``, and return its status."""
    role = "bank" if member.node in config.banks else member.node
    spec = NodeSpec(member.name, role, member.address, [], replica_of=member.node if member.is_replica else "")
    target = {"role": role, "node": member.node, "address": member.address, "instance": ""}
    if role in WEB:
        target["url"] = web_url(config, member)
    health = Health.from_check(await check_once(target, tls))
    if health.is_responding and role not in WEB and _lacks_revocations(health, tls):
        text = "its revocation list is out of date: run `cluster certs renew`"
        health = replace(health, warnings=[*health.warnings, NodeWarning(WarningCode.REVOCATIONS_OUTDATED, text)])
    return health.describe(spec, "DEPLOYED")


def _lacks_revocations(health: Health, tls: Tls) -> bool:
    known = health.certificate.get("revoked", {})
    return any(since > known.get(identity.uri, 0) for identity, since in tls.revoked.items())
