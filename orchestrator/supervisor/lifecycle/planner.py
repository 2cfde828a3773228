"""Turns cluster.yaml into the daemon's plan.

Nodes are configured through command-line options, and this is the only module that generates those options.
"""

from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote

from interbank.money import parse_amount
from interbank.names import split_address
from nodes.common.errors import ConfigError
from nodes.common.location import PostgresLocation
from nodes.control.client import Nodes
from nodes.control.node_status import NodeSpec
from nodes.core.clocks import MAX_OFFSET_DEFAULT_S
from nodes.core.process_names import API, CONSOLE, GATEWAY, LEDGER, POSTGRES, WEB
from nodes.telemetry.log_reader import confined_log
from orchestrator.config.field_types import SUPERVISED, URL_FILE_PARAMETERS
from orchestrator.config.links import CLIENT, Link
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig, Member
from orchestrator.supervisor.alerts import AlertSettings
from orchestrator.supervisor.confinement import PUBLIC_VARIABLES
from orchestrator.supervisor.jobs.definitions import (
    list_jobs,
)
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.process import module_command
from orchestrator.supervisor.restart_policy import RestartPolicy
lazy from nodes.core.users.registry import digest_password
lazy from orchestrator.config.users import read_users, users_with_demo_password
lazy from orchestrator.pki.certificates import expiry_times

_DEMO_USERS_MAX = 100


def make_plan(config: ClusterConfig) -> Plan:
    """Return the plan of a cluster. This creates no file."""
    folder = config.folder
    expiry = expiry_times(folder)
    start_limit, window_s = config.restart.give_up_after
    members = config.members + config.web_members
    nodes = [_node_spec(config, each, expiry.get(each.certificate_name, "")) for each in members]
    if server := config.postgres:
        nodes.append(_server_spec(POSTGRES, POSTGRES, folder.postgres_data, server.address))
    nodes += [_server_spec(each.name, LEDGER, each.data, each.address) for each in config.example_ledgers.values()]
    return Plan(
        root=str(folder.root),
        nodes=nodes,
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
            # A longer check would delay the detection of a hung node.
            payment_timeout=min(config.gateway.payment_timeout, config.liveness.hung_after),
        ),
        jobs=list_jobs(config),
        apply_command=[
            *module_command("orchestrator"),
            "apply",
            "--add-only",
            "--file",
            str(folder.config),
            "--by",
            "supervisor",
        ],
        inspector_command=module_command(
            "orchestrator.admin.monitoring.inspector",
            file=folder.config,
            **({"alert_after": config.alerts.after} if config.alerts else {}),
        ),
        alerts=_alert_settings(config),
        is_test=config.is_test,
        links=list(config.links),
        proxy_command=proxy_command(list(config.links)),
        settings=cluster_settings(config),
        backup_directory=str(config.backup_directory or ""),
        offsite=config.offsite,
    )


def _alert_settings(config: ClusterConfig) -> AlertSettings | None:
    if config.alerts is None or config.alert_urls_file is None:
        return None
    return AlertSettings(str(config.alert_urls_file), config.operator_name, config.time_zone, config.alerts.after)


def cluster_settings(config: ClusterConfig) -> dict[str, Any]:
    """Return the cluster-wide settings by their key in cluster.yaml.

    The result omits the addresses, and the settings that `cluster apply` sends to the gateway.
    """
    settings = config.model_dump(
        mode="json",
        exclude={"banks": True, "clients": True, "gateway": {"address", "listen"}, API: True, CONSOLE: True},
    )
    del settings["staff_oidc"], settings["second_approver"], settings["retired_banks"]
    del settings["bank_firewall"]  # only exports read it
    del settings["unchecked_urls"]  # the inspector reads it from the file
    for name, server in config.web.items():
        settings[name] = server.model_dump(mode="json", exclude=None if server.replicas else {"address", "listen"})
    applied = {"net_debit_cap", "bic", "iban", "account_holder", "top_up_text", "oidc"}
    applied |= {"pain_version", "payouts_per_run", "memos"}
    for name, bank in config.banks.items():
        settings[f"banks.{name}"] = bank.model_dump(mode="json", exclude={"address", "listen", "runs", *applied})
    return settings


def addable_banks(config: ClusterConfig, nodes: Nodes) -> list[str]:
    """Return the banks in cluster.yaml that are not among the running ``nodes`` and can be added to them.

    No bank can be added if a running bank is missing from cluster.yaml. That bank was probably renamed, and the
    new name would open the same accounts again. No bank can be added to a test cluster either, because its proxy
    is configured at the start. A bank that uses the supervised PostgreSQL server or an example ledger is also
    excluded, because those databases are created only when the cluster starts.
    """
    running = {node.node for node in nodes if node.role in ("gateway", "bank")}
    if config.is_test or not running <= config.nodes.keys():
        return []
    return [
        name
        for name, bank in config.banks.items()
        if name not in running and bank.database != SUPERVISED and not bank.has_example_ledger
    ]


def proxy_command(links: list[Link]) -> list[str]:
    """Return the command line of the fault proxy."""
    command = module_command("orchestrator.lab.fault_proxy")
    for link in links:
        command += ["--link", link.caller, link.server, link.address, link.target]
    return command


def postgres_command(data: Path, address: str) -> list[str]:
    """Return the command line of a supervised PostgreSQL server with this data directory."""
    _, port = split_address(address)
    return module_command("orchestrator.supervisor.postmaster", data=data, do="serve", port=port)


def node_command(config: ClusterConfig, folder: ClusterFolder, member: Member) -> list[str]:
    """Return the command line of a process whose files are in ``folder``, on this host or on another host."""
    flags = {
        "listen": member.config.listen_address,
        **({"monitoring": member.config.monitoring} if member.config.monitoring else {}),
        **_database_flags(config, folder, member.node),
        "ca": folder.ca_certificate,
        "certificate": folder.certificate(member.certificate_name),
        "key": folder.key(member.certificate_name),
        "revoked": folder.revoked,
        "certificate_store": folder.certificate_store(member.name),
        "log": folder.logs / f"{member.name}.log",
    }
    if config.max_clock_offset != MAX_OFFSET_DEFAULT_S:
        flags["max_clock_offset"] = f"{config.max_clock_offset:g}s"
    if config.is_test:
        flags["clock_fault"] = folder.clock_fault_file(member.name)
    if config.is_test and member.node != CONSOLE:
        flags["failpoints"] = folder.failpoint_file(member.node)
    flags["payment_timeout"] = f"{config.gateway.payment_timeout:g}s"
    if config.outgoing_proxy and member.node in (GATEWAY, API):
        flags["outgoing_proxy"] = config.outgoing_proxy.url
        if config.proxy_credentials:
            flags["outgoing_proxy_credentials"] = config.proxy_credentials
    if member.node in WEB:
        return _web_command(config, member, flags)
    flags |= {
        "audit": folder.audit_log(member.name),
        **({"retention_days": config.retention} if config.retention else {}),
    }
    if member.node == GATEWAY:
        if (config.exposures or not member.is_local) and not config.allow_demo_passwords:
            flags["refuse_demo_passwords"] = True
        switches = {
            "sandbox": config.is_sandbox,
            "ships_offsite": config.offsite or config.has_unknown_offsite,
            "require_staff_passkeys": config.require_staff_passkeys,
        }
        flags |= {name: True for name, is_on in switches.items() if is_on}
        if config.console and (cluster_id := config.folder.read_cluster_id()):  # Passkeys carry it.
            flags["cluster_id"] = cluster_id
        if mail := config.mail_settings:
            flags |= {f"mail_{name}": value for name, value in asdict(mail).items() if value}
        limits_minor = config.default_limits.to_minor(config.currency)
        flags |= {f"default_{name}": minor for name, minor in limits_minor.items()}
        origins = config.console.origins if config.console else []
        options = [word for origin in origins for word in ("--console-origin", origin)]
        origins = config.console.customer_origins if config.console else []
        options += [word for origin in origins for word in ("--customer-origin", origin)]
        return (
            module_command(
                "nodes.gateway",
                **({"advertise": member.config.address} if config.gateway.database else {}),
                currency=config.currency,
                token_key=folder.token_key,
                transactions=folder.transaction_log(member.name),
                commit_log=config.commit_log(member.name, folder),
                time_zone=config.time_zone,
                **({"checkout_url": config.console.checkout_url} if config.console else {}),
                **config.settlement.model_dump(exclude_none=True),
                **config.gateway.limits.model_dump(exclude_none=True),
                **flags,
            )
            + options
        )
    if (ceiling := config.banks[member.node].ceiling) is not None:
        flags["ceiling_minor"] = parse_amount(ceiling, config.currency)
    return module_command(
        "nodes.bank",
        name=member.node,
        advertise=_advertised_address(config, member),
        gateway=config.address_for(member.node, GATEWAY) if member.is_local else config.gateway.public_address,
        **flags,
    ) + _ledger_flags(config, folder, member.node)


def bank_addresses(config: ClusterConfig, name: str) -> str:
    """Return the comma-separated addresses at which the gateway may call a bank before the bank registers.

    The result is empty for a bank on another host, so that a copy of this cluster never contacts that bank.
    """
    members = config.members_of(name) if name in config.local_banks else []
    return ",".join(_advertised_address(config, member) for member in members)


def _web_command(config: ClusterConfig, member: Member, flags: dict[str, object]) -> list[str]:
    # The console bypasses the fault proxy, so that it can show and heal a cut between clients and the gateway.
    local = config.address_for(CLIENT if member.node == API else CONSOLE, GATEWAY)
    gateway = local if member.is_local else config.gateway.public_address
    flags = {**flags, "gateway": gateway}
    section = config.web[member.node]
    hosts = dict.fromkeys(split_address(address)[0] for address in (member.config.address, *section.addresses))
    hosts |= dict.fromkeys(config.folder.read_service_names().get(member.node, ()))
    options = [word for host in hosts for word in ("--host", host)]
    options += ["--public-url", public_url] if (public_url := config.public_url_of(member)) else []
    options += [word for network in section.trusted_proxies for word in ("--trusted-proxy", network)]
    if member.is_confined:
        flags |= _confined_flags(config, member)
        options += _confinement_options(config, member)
    if member.node == API and config.api:
        allowed = [word for network in config.api.webhooks.allow for word in ("--webhook-allow", network)]
        return module_command("nodes.http_api", **flags) + allowed + options
    return _console_command(config, member, flags) + options


def _list_credentials(config: ClusterConfig, member: Member) -> dict[str, tuple[Path, Path]]:
    """Return the copy and the original of each file that a confined process reads, by the name of its option."""
    folder, name = config.folder, member.certificate_name
    copies = folder.credential_copies(member.name)
    originals = {
        "ca": folder.ca_certificate,
        "key": folder.key(name),
        "certificate": folder.certificate(name),
        "revoked": folder.revoked,
    }
    files = {option: (copies / path.name, path) for option, path in originals.items()}
    if member.node == API and config.proxy_credentials:
        files["outgoing_proxy_credentials"] = copies / "proxy-credentials", config.proxy_credentials
    if (database := _postgres_of(config, member)) and database.password_file:
        files["database_password_file"] = copies / "password", database.password_file
    return files


def _postgres_of(config: ClusterConfig, member: Member) -> PostgresLocation | None:
    location = config.database(API) if member.node == API else None
    return location if isinstance(location, PostgresLocation) else None


def _confined_flags(config: ClusterConfig, member: Member) -> dict[str, Path]:
    """Return the options whose files a confined process has in directories of its own."""
    flags = {option: copy for option, (copy, _) in _list_credentials(config, member).items()}
    flags["log"] = confined_log(config.folder.logs, member.name)
    if member.node == API and not _postgres_of(config, member):
        flags["database"] = config.folder.api_database
    return flags


def _confinement_options(config: ClusterConfig, member: Member) -> list[str]:
    folder, flags = config.folder, _confined_flags(config, member)
    options, readable = ["--confine", str(folder.root)], [folder.credential_copies(member.name)]
    writable = [folder.certificate_store(member.name)]
    writable += [flags[option].parent for option in ("log", "database") if option in flags]
    if config.is_test:
        writable.append(folder.failpoint_file(member.name).parent)
    if database := _postgres_of(config, member):
        server, _, query = database.url.partition("?")
        parameters = dict(parse_qsl(query))
        readable += [folder.root / parameters[name] for name in URL_FILE_PARAMETERS if name in parameters]
        readable += [Path.home() / ".postgresql" / name for name in ("root.crt", "root.crl")]
        host = unquote(server.split("/")[2].rpartition("@")[2]) or parameters.get("host", "/")
        options += ["--may-use-unix-sockets"] if host.startswith("/") else []
    options += [word for path in readable for word in ("--may-read", str(path))]
    return options + [word for path in writable for word in ("--may-write", str(path))]


def _confine_spec(config: ClusterConfig, member: Member, spec: NodeSpec) -> NodeSpec:
    copies = {str(copy): str(original) for copy, original in _list_credentials(config, member).values()}
    signed = config.folder.signed_revocations  # The process looks for it beside the revocation list.
    copies[str(config.folder.credential_copies(member.name) / signed.name)] = str(signed)
    variables = list(PUBLIC_VARIABLES)
    if database := _postgres_of(config, member):
        variables += ["PGHOST", "PGPORT", "PGUSER", "PGSSLMODE"] + (
            [] if database.password_file else ["PGPASSWORD"]
        )
    reads_status = member.node == CONSOLE and not member.is_customer_console
    return replace(spec, copies=copies, variables=variables, reads_status=reads_status)


def _console_command(config: ClusterConfig, member: Member, flags: dict[str, object]) -> list[str]:
    """Return the console's own options after ``flags``. An exported console has no supervisor, and is no demo."""
    console, is_local = config.console, member.is_local
    assert console is not None
    is_demo, serves_staff = is_local and config.demo, console.audience_of(member.name) == "everyone"
    flags = flags | {
        "tls": console.has_tls,
        "customers_only": not serves_staff,
        "idle_timeout": f"{console.idle_timeout:g}s",
        "currency": config.currency,
        "time_zone": config.time_zone,
        "checkout_url": console.checkout_url,
        "operator_name": config.operator_name,
        **config.operator.model_dump(exclude={"name"}),
        "supervisor_logs": is_demo and serves_staff and config.folder.logs,
        "demo": is_demo,
        "has_mail": config.mail is not None,
        "api_url": (api := config.api) is not None
        and (api.public_url or api.url_at(api.balancer or api.addresses[0])),
        "monthly_windows": serves_staff and config.settlement.close_every == "month",
    }
    options = [word for bank in config.banks for word in ("--bank", bank)]
    exported_api = [process.config.address for process in config.web_members if process.node == API]
    for address in config.api_addresses if is_local else exported_api:
        options += ["--api", address]
    if serves_staff:
        flags |= {
            "staff_url": console.staff_url != console.checkout_url and console.staff_url,
            "passkeys_only": bool(console.staff_public_url),
            "control_socket": is_demo and config.folder.control_socket,
            "allow_demo_passwords": (is_local and config.allow_demo_passwords)
            or (is_demo and not config.exposures),
            "network_faults": config.is_test,
            "replicated": is_demo and len(console.replicas) > 1,
        }
        for process in config.members:
            options += [
                "--process",
                process.name,
                process.node,
                process.address if is_local else process.config.address,
            ]
        options += _demo_user_flags(config) if is_demo else []
    return module_command("nodes.web", **{name: value for name, value in flags.items() if value}) + options


def _demo_user_flags(config: ClusterConfig) -> list[str]:
    """Return the options for the users who have a demo password in users.json, or none if that file is invalid."""
    flags = []
    with suppress(ConfigError):
        names = users_with_demo_password(config)[:_DEMO_USERS_MAX]
        for user in read_users(config) if names else ():
            if user.name in names:
                kind = "merchant" if user.merchant else "customer" if user.accounts else "other"
                flags += ["--demo-user", user.name, kind, digest_password(user.password_hash)]
    return flags


def _advertised_address(config: ClusterConfig, member: Member) -> str:
    """Return where the gateway, and the other replicas of a bank, reach one of its processes."""
    is_shared = member.is_replica or not all(gateway.is_local for gateway in config.members_of(GATEWAY))
    return member.config.address if is_shared and not config.is_test else config.address_for(GATEWAY, member.name)


def _database_flags(config: ClusterConfig, folder: ClusterFolder, node: str) -> dict[str, object]:
    if node == CONSOLE:
        return {}
    location = config.database(node, folder)
    if not isinstance(location, PostgresLocation):
        return {"database": location}
    flags = {
        "database": location.url,
        "database_password_file": location.password_file,
        "require_standby": location.require_standby,
        "cluster_id": location.cluster_id,
        "lease_duration": node != API and f"{config.nodes[node].lease_duration:g}s",
    }
    return {name: value for name, value in flags.items() if value}


def _ledger_flags(config: ClusterConfig, folder: ClusterFolder, bank: str) -> list[str]:
    if (ledger := config.banks[bank].ledger) is None:
        return []
    flags = ["--ledger", ledger.factory]
    if config.banks[bank].has_example_ledger:
        return [*flags, "--ledger-options", str(folder.example_ledger(bank).options)]
    flags += ["--ledger-path", str(folder.root)] if ledger.connector else []
    flags += ["--ledger-options", str(folder.root / ledger.options_file)] if ledger.options_file else []
    return flags + [word for pair in ledger.arguments(folder.root).items() for word in ("--ledger-option", *pair)]


def _server_spec(name: str, role: str, data: Path, address: str) -> NodeSpec:
    return NodeSpec(name, role, address, postgres_command(data, address), listen=address, data=str(data))


def _node_spec(config: ClusterConfig, member: Member, certificate_ends_at: str) -> NodeSpec:
    spec = NodeSpec(
        member.name,
        role="bank" if member.node in config.banks else member.node,
        address=member.address,
        command=node_command(config, config.folder, member) if member.is_local else [],
        certificate_ends_at=certificate_ends_at,
        listen=member.config.listen_address if member.is_local else "",
        replica_of=member.node if member.is_replica else "",
        url=config.web[member.node].url_at(member.config.address) if member.node in WEB else "",
    )
    return _confine_spec(config, member, spec) if member.is_confined else spec
