"""Turns cluster.yaml into the daemon's plan. Nodes are configured by flags, and only this module writes them."""

from typing import Any

from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.config.paths import ClusterFolder
from orchestrator.proxy.addresses import GATEWAY, Link
from orchestrator.supervisor.control import Nodes
from orchestrator.supervisor.plan import NodeSpec, Plan
from orchestrator.supervisor.process import module_command
from orchestrator.supervisor.restart_policy import RestartPolicy


def make_plan(config: ClusterConfig) -> Plan:
    """Return the plan of a cluster. This creates no file."""
    from orchestrator.pki.certificates import expiry_times  # slow to import, and `status` uses this module

    folder = config.folder
    expiry = expiry_times(folder)
    start_limit, window_s = config.restart.give_up_after
    return Plan(
        root=str(folder.root),
        nodes=[_node_spec(config, name, expiry.get(name, "")) for name in config.addresses],
        policy=RestartPolicy(
            backoff_s=config.restart.backoff,
            max_backoff_s=config.restart.max_backoff,
            start_limit=start_limit,
            start_limit_window_s=window_s,
            hung_after_s=config.liveness.hung_after,
        ),
        health_check_command=module_command(
            "orchestrator.supervisor.health_check",
            ca=folder.ca_certificate,
            certificate=folder.certificate("operator"),
            key=folder.key("operator"),
            interval=config.liveness.interval,
        ),
        renewal_command=[*module_command("orchestrator"), "certs", "renew", "--file", str(folder.config)],
        is_test=config.is_test,
        links=list(config.links),
        proxy_command=proxy_command(list(config.links)),
        settings=cluster_settings(config),
    )


def cluster_settings(config: ClusterConfig) -> dict[str, Any]:
    """Return the cluster-wide settings by key of cluster.yaml, without the nodes' addresses."""
    return config.model_dump(
        mode="json", exclude={"banks": True, "clients": True, "gateway": {"address", "listen"}}
    )


def addable_banks(config: ClusterConfig, nodes: Nodes) -> list[str]:
    """Return the banks of cluster.yaml that are not among the running ``nodes``, and can be added to them.

    None can if a running bank is missing from cluster.yaml: it was probably renamed, and the new name would open
    the same accounts again. None can in a test cluster either, whose proxy is configured at the start.
    """
    running = {node["name"] for node in nodes}
    if config.is_test or not running <= config.addresses.keys():
        return []
    return [bank for bank in config.banks if bank not in running]


def proxy_command(links: list[Link]) -> list[str]:
    """Return the command line of the fault proxy."""
    command = module_command("orchestrator.proxy.relay")
    for link in links:
        command += ["--link", link.caller, link.server, link.address, link.target]
    return command


def bank_command(config: ClusterConfig, folder: ClusterFolder, name: str) -> list[str]:
    """Return the command line of a bank whose files are in ``folder``, on this host or another."""
    return module_command(
        "nodes.bank",
        name=name,
        listen=config.banks[name].listen_address,
        advertise=config.address_for(GATEWAY, name),
        gateway=config.address_for(name, GATEWAY),
        accounts=folder.accounts(name),
        audit=folder.logs / f"{name}.audit.log",
        **_common_flags(config, folder, name),
    )


def _gateway_command(config: ClusterConfig) -> list[str]:
    folder = config.folder
    return module_command(
        "nodes.gateway",
        listen=config.gateway.listen_address,
        users=config.users,
        banks=folder.bank_list,
        token_key=folder.token_key,
        transactions=folder.logs / "transactions.json",
        audit=folder.logs / "audit.log",
        payment_timeout=f"{config.gateway.payment_timeout:g}s",
        **config.gateway.limits.model_dump(exclude_none=True),
        **_common_flags(config, folder, GATEWAY),
    )


def _common_flags(config: ClusterConfig, folder: ClusterFolder, name: str) -> dict[str, object]:
    return {
        "database": folder.database(name),
        "ca": folder.ca_certificate,
        "certificate": folder.certificate(name),
        "key": folder.key(name),
        "revoked": folder.revoked,
        "log": folder.logs / f"{name}.log",
        **({"failpoints": folder.failpoint_file(name)} if config.is_test else {}),
    }


def _node_spec(config: ClusterConfig, name: str, certificate_ends_at: str) -> NodeSpec:
    address, listen = config.addresses[name], config.listen_addresses.get(name, "")
    if name == GATEWAY:
        return NodeSpec(name, "gateway", address, _gateway_command(config), certificate_ends_at, listen)
    command = [] if name in config.remote_banks else bank_command(config, config.folder, name)
    return NodeSpec(name, "bank", address, command, certificate_ends_at, listen)
