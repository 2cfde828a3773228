"""Turns cluster.yaml and its folder into the plan for the supervisor.

Nodes are configured by flags only, and this is the only place that writes their command lines.
"""

from collections.abc import Sequence
from itertools import chain
from typing import Any

from interbank.names import Identity, PeerKind
from orchestrator.config.config import ClusterConfig
from orchestrator.config.folder import ClusterFolder
from orchestrator.proxy.addresses import GATEWAY, Link
from orchestrator.supervisor.plan import Launch, Plan
from orchestrator.supervisor.processes import command_module
from orchestrator.supervisor.restart_policy import Limits


def make_plan(config: ClusterConfig) -> Plan:
    """Return what the supervisor of this folder has to run: the gateway, then the banks."""
    from orchestrator.pki.certificates import expiry_times  # loads slowly, and `up` mostly joins a cluster

    folder = config.folder
    ends = expiry_times(folder)
    return Plan(
        launches=tuple(_launch(config, name, ends.get(name, "")) for name in config.addresses),
        limits=_read_limits(config),
        prober=command_module(
            "orchestrator.supervisor.prober",
            ca=folder.ca_certificate,
            certificate=folder.certificate("operator"),
            key=folder.key("operator"),
            interval=config.liveness.interval,
        ),
        renewer=(*command_module("orchestrator"), "certs", "renew", "--file", str(folder.config)),
        prober_output=str(folder.logs / "prober.stderr"),
        lock=str(folder.supervisor_lock),
        socket=str(folder.control_socket),
        journal=str(folder.logs / "supervisor.log"),
        crash_order=str(folder.crash_order("supervisor")) if config.is_test else "",
        links=config.links,
        proxy=command_proxy(config.links),
        proxy_output=str(folder.logs / "proxy.stderr"),
        settings=read_settings(config),
    )


def read_settings(config: ClusterConfig) -> dict[str, Any]:
    """Return the settings of the whole cluster, by key of cluster.yaml; addresses are compared node by node."""
    return config.model_dump(mode="json", exclude={"banks": True, "clients": True, "gateway": {"address"}})


def _read_limits(config: ClusterConfig) -> Limits:
    starts, window_s = config.restart.give_up_after
    return Limits(
        backoff_s=config.restart.backoff,
        max_backoff_s=config.restart.max_backoff,
        give_up_starts=starts,
        give_up_window_s=window_s,
        hung_after_s=config.liveness.hung_after,
    )


def command_proxy(links: Sequence[Link]) -> tuple[str, ...]:
    """Return the command line of the proxy; empty if there are no links."""
    flags = [("--link", link.caller, link.server, link.address, link.target) for link in links]
    return (*command_module("orchestrator.proxy.relay"), *chain.from_iterable(flags)) if links else ()


def _launch(config: ClusterConfig, name: str, certificate_ends_at: str) -> Launch:
    if name == GATEWAY:
        identity, command = Identity(config.name, PeerKind.GATEWAY), _command_gateway(config)
    else:
        identity, command = Identity(config.name, PeerKind.BANK, name), command_bank(config, config.folder, name)
    return Launch(
        name=name,
        role=identity.kind.name.lower(),
        address=config.addresses[name],
        tls_name=identity.tls_name,
        command=() if name in config.elsewhere else command,
        output=str(config.folder.logs / f"{name}.stderr"),
        certificate_ends_at=certificate_ends_at,
    )


def _command_gateway(config: ClusterConfig) -> tuple[str, ...]:
    folder = config.folder
    return command_module(
        "nodes.gateway",
        listen=config.gateway.address,
        database=folder.database("gateway"),
        users=config.users,
        token_key=folder.token_key,
        ca=folder.ca_certificate,
        certificate=folder.certificate("gateway"),
        key=folder.key("gateway"),
        revoked=folder.revoked,
        log=folder.logs / "gateway.log",
        transactions=folder.logs / "transactions.json",
        audit=folder.logs / "audit.log",
        payment_timeout=f"{config.gateway.payment_timeout:g}s",
        banks=folder.bank_list,
        **_test_flags(config, "gateway"),
    )


def command_bank(config: ClusterConfig, folder: ClusterFolder, name: str) -> tuple[str, ...]:
    """Return the command line of a bank whose files are in ``folder``, here or on another host."""
    return command_module(
        "nodes.bank",
        name=name,
        listen=config.banks[name].address,
        advertise=config.address_for(GATEWAY, name),
        gateway=config.address_for(name, GATEWAY),
        database=folder.database(name),
        accounts=folder.accounts(name),
        ca=folder.ca_certificate,
        certificate=folder.certificate(name),
        key=folder.key(name),
        revoked=folder.revoked,
        log=folder.logs / f"{name}.log",
        audit=folder.logs / f"{name}.audit.log",
        **_test_flags(config, name),
    )


def _test_flags(config: ClusterConfig, node: str) -> dict[str, object]:
    return {"failpoints": config.folder.crash_order(node)} if config.is_test else {}
