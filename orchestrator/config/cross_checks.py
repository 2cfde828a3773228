"""The rules of cluster.yaml that involve several keys, such as that no two processes may share a port."""

import re
from collections.abc import Iterator, Mapping
from itertools import product

from pydantic import ValidationError

from interbank.money import normalize_currency, parse_amount
from interbank.names import fold_user, split_address
from nodes.core.process_names import API, CONSOLE, GATEWAY, LEDGER, POSTGRES
from nodes.core.users.passkeys import passkey_host
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.schema import (
    DEFAULT_CURRENCY,
    NO_CAP,
    ApiConfig,
    BankConfig,
    ConsoleConfig,
    GatewayConfig,
    LivenessConfig,
    NodeConfig,
    PostgresConfig,
    ProcessConfig,
    RestartConfig,
    Section,
    ServerConfig,
    StoreConfig,
    WebConfig,
)
from orchestrator.config.strict_yaml import KeyPath, YamlDocument
from orchestrator.config.topology import ClusterConfig

_LOCAL_HOST = re.compile(r"localhost|127\..*|0\.0\.0\.0|::1?")


def check_sections(document: YamlDocument) -> None:
    """Report the conflicts between those sections that are valid, even if other sections have errors."""
    _check_names(document)
    nodes = _valid_nodes(document)
    web = _valid_web(document)
    _check_nodes(document, {**nodes, **web})
    _check_databases(document, {**nodes, **{k: v for k, v in web.items() if isinstance(v, ApiConfig)}})
    _check_addresses(document, nodes, web)
    _check_durations(document)
    _check_limits(document)
    _check_bank_identifiers(document, nodes)


def check_settings(document: YamlDocument, config: ClusterConfig) -> None:
    """Report the conflicts that can be found only once the whole file has passed the schema."""
    if config.banks and set(config.banks) <= set(config.retired_banks):
        document.report(("retired_banks",), "lists every bank, but a cluster needs at least one")
    if config.mail and not config.console:
        document.report(("mail",), "needs a console at which members open their links: add `console: {}`")
    if config.require_staff_passkeys and not config.passkey_hosts:
        advice = "give `console` an address or a public_url with a host name, such as localhost"
        document.report(("require_staff_passkeys",), f"needs a console at which passkeys work: {advice}")
    if config.console and config.console.staff_public_url and (problem := _diagnose_staff_url(config.console)):
        document.report(("console", "staff_public_url"), problem)


def _diagnose_staff_url(console: ConsoleConfig) -> str:
    if not (host := passkey_host(console.staff_public_url)):
        return "needs a host name, because passkeys do not work at an IP address"
    if not console.public_url:
        return "needs a public URL for customers as well"
    if host == passkey_host(console.public_url):
        return "needs a host name of its own, because browsers send a host's cookies to all of its ports"
    if len({replica.audience or console.audience for replica in console.replicas}) < 2:
        return "needs one entry of `replicas` with `audience: customers`, and one with `audience: everyone`"
    return ""


def _valid_section[SectionT: Section](document: YamlDocument, model: type[SectionT], *key: str) -> SectionT | None:
    """Return one section, or None if it is invalid, so that conflicts are reported along with other errors."""
    try:
        return model.model_validate(document.section(*key))
    except ValidationError:
        return None


def _check_names(document: YamlDocument) -> None:
    """Report banks and clients whose names differ at most in case, which commands could not tell apart."""
    names = {("banks", name): name for name in document.section("banks")}
    if isinstance(clients := document.section().get("clients"), list):
        names |= {("clients", str(index)): str(name) for index, name in enumerate(clients)}
    owners: dict[str, tuple[str, str]] = {}
    for key, name in names.items():
        if (owner := owners.setdefault(fold_user(name), key)) != key:
            document.report(
                key, f"{name!r} is also the name of {'.'.join(owner)}; case is ignored, so rename one of them"
            )


def _valid_nodes(document: YamlDocument) -> dict[KeyPath, NodeConfig]:
    nodes: dict[KeyPath, NodeConfig | None] = {(GATEWAY,): _valid_section(document, GatewayConfig, GATEWAY)}
    for name in document.section("banks"):
        nodes["banks", name] = _valid_section(document, BankConfig, "banks", name)
    return {key: node for key, node in nodes.items() if node}


def _valid_web(document: YamlDocument) -> dict[KeyPath, WebConfig]:
    models: dict[str, type[WebConfig]] = {API: ApiConfig, CONSOLE: ConsoleConfig}
    sections = {name: _valid_section(document, model, name) for name, model in models.items()}
    return {(name,): each for name, each in sections.items() if each and name in document.section()}


def _processes(key: KeyPath, node: NodeConfig) -> Iterator[tuple[KeyPath, ProcessConfig, bool]]:
    """Yield the key and the section of each process of a node, and whether it runs elsewhere."""
    is_elsewhere = isinstance(node, BankConfig) and node.runs == "elsewhere"
    for index, replica in enumerate(node.replicas):
        yield (*key, "replicas", str(index)), replica, is_elsewhere or replica.runs == "elsewhere"
    if node.address and not node.replicas:
        yield key, node, is_elsewhere


def _check_nodes(document: YamlDocument, nodes: dict[KeyPath, NodeConfig | WebConfig]) -> None:
    """Report keys of a node that exclude or need each other, and banks that are named like another process."""
    processes = [POSTGRES] if POSTGRES in document.section() else []
    for key, node in nodes.items():
        processes += [f"{key[-1].lower()}-{number + 1}" for number in range(len(node.replicas))]
        if isinstance(node, BankConfig) and node.has_example_ledger:
            processes.append(f"{key[-1].lower()}-{LEDGER}")
            if any(is_elsewhere for _, _, is_elsewhere in _processes(key, node)):
                message = (
                    "`example` is only for a bank that runs on this host;"
                    " configure a connector that the bank's own hosts can use"
                )
                document.report((*key, LEDGER), message)
        of_process = {"listen"} if isinstance(node, WebConfig) else ProcessConfig.model_fields.keys()
        for name in node.model_fields_set & of_process if node.replicas else ():
            document.report((*key, name), "cannot be combined with replicas: set this key in each replica instead")
        if node.replicas and isinstance(node, StoreConfig) and not node.database:
            message = (
                "replicas must share one PostgreSQL database: add `database: postgresql://...`,"
                " and run `cluster recover` if the node has data in SQLite"
            )
            document.report((*key, "replicas"), message)
    for name, bank in document.section("banks").items():
        if isinstance(bank, dict) and "address" not in bank and not bank.get("replicas"):
            document.report(("banks", name, "address"), "is missing")
        if name.lower() in processes:
            document.report(("banks", name), f"{name!r} is also the name of another process; rename the bank")


def _check_databases(document: YamlDocument, nodes: dict[KeyPath, StoreConfig]) -> None:
    owners: dict[str, KeyPath] = {}
    for key, node in nodes.items():
        for name in ("password_file", "require_standby") if node.database in ("", SUPERVISED) else ():
            if getattr(node, name, None):
                document.report((*key, name), "applies only with `database: postgresql://...`")
        if node.database == SUPERVISED:
            if POSTGRES not in document.section():
                message = (
                    "`supervised` requires the `postgres` section: add `postgres: {address: localhost:5433}`"
                    " at the top level"
                )
                document.report((*key, "database"), message)
            elif isinstance(node, NodeConfig) and any(elsewhere for _, _, elsewhere in _processes(key, node)):
                message = (
                    "`supervised` is only for a node that runs entirely on this host;"
                    " write the URL of a database that all of the node's hosts can reach"
                )
                document.report((*key, "database"), message)
        elif node.database:
            servers_and_name = node.database.partition("://")[2].partition("?")[0].rpartition("@")[2]
            if (owner := owners.setdefault(servers_and_name, key)) != key:
                message = f"is also the database of {'.'.join(owner)}; each node needs its own database"
                document.report((*key, "database"), message)


def _check_addresses(
    document: YamlDocument, nodes: dict[KeyPath, NodeConfig], web: dict[KeyPath, WebConfig]
) -> None:
    is_test = document.section().get("profile") == "test"
    if document.section().get("banks") == {}:
        document.report(("banks",), "needs at least one bank")
    processes = [process for key, node in nodes.items() for process in _processes(key, node)]
    # For each port: the key that sets it, the address, and whether the process is on another host.
    ports: list[tuple[KeyPath, str, bool]] = []
    for key, process, is_elsewhere in processes:
        if is_elsewhere and not _is_local(process.address):
            ports.append(((*key, "address"), process.address, True))
        else:
            ports.append(((*key, _bound_key(process)), process.listen_address, False))
            ports += [((*key, "monitoring"), process.monitoring, False)] if process.monitoring else []
        if is_test and is_elsewhere:
            document.report((*key, "runs"), "a test cluster runs every node on this host: remove this key")
    if POSTGRES in document.section() and (postgres := _valid_section(document, PostgresConfig, POSTGRES)):
        ports.append(((POSTGRES, "address"), postgres.address, False))
    remote = [key[1] if key[0] == "banks" else "a replica" for key, _, is_remote in ports if is_remote]
    ports += [port for key, section in web.items() for port in _web_ports(key, section)]
    owners: dict[tuple[str, int], KeyPath] = {}
    for key, address, is_remote in ports:
        host, port = split_address(address)
        if (owner := owners.setdefault((host if is_remote else "", port), key)) != key:
            document.report(key, f"port {port} is also the port of {'.'.join(owner)}; choose another port")
    for key, process, _ in processes if remote and not is_test else ():
        if key[0] == GATEWAY and _is_local(process.address):
            message = (
                f"{remote[0]} runs elsewhere and cannot reach the gateway at a local address:"
                " write a host name or an IP address that other hosts can reach"
            )
            document.report((*key, "address"), message)


def _web_ports(key: KeyPath, section: WebConfig) -> Iterator[tuple[KeyPath, str, bool]]:
    for index, server in enumerate(section.servers):
        own = (*key, "replicas", str(index)) if section.replicas else key
        if section.replicas and not _is_local(server.address):  # An export gives each a host of its own.
            yield (*own, "address"), server.address, True
        else:
            yield (*own, _bound_key(server)), server.listen_address, False


def _bound_key(node: ServerConfig) -> str:
    return "listen" if node.listen else "address"


def _is_local(address: str) -> bool:
    return _LOCAL_HOST.fullmatch(split_address(address)[0].lower().rstrip(".")) is not None


def _check_limits(document: YamlDocument) -> None:
    try:
        currency = normalize_currency(str(document.section().get("currency", DEFAULT_CURRENCY)))
    except ValueError:
        return  # reported with its own key
    for *section, key in (
        *product(["banks"], document.section("banks"), ("net_debit_cap", "ceiling")),
        *product(["default_limits"], ("per_payment", "per_day")),
    ):
        try:
            if isinstance(limit := document.section(*section).get(key), str) and limit != NO_CAP:
                parse_amount(limit, currency)
        except ValueError as error:
            document.report((*section, key), f"{error}; for no limit, write `{NO_CAP}`")


def _check_bank_identifiers(document: YamlDocument, nodes: Mapping[KeyPath, object]) -> None:
    owners: dict[str, KeyPath] = {}
    for key, bank in nodes.items():
        if not isinstance(bank, BankConfig):
            continue
        for name, identifier in ("bic", bank.bic), ("iban", bank.iban):
            if identifier and (owner := owners.setdefault(identifier, key)) != key:
                document.report((*key, name), f"is already the {name.upper()} of {owner[-1]}")
        if bank.iban and bank.ledger:
            document.report((*key, "iban"), "must be removed: a bank with its own ledger takes no deposits")
        elif bank.iban and not bank.account_holder:
            document.report((*key, "iban"), "requires the name of the account holder as well")
        elif bank.account_holder and not bank.iban:
            document.report((*key, "account_holder"), "requires the IBAN of the account as well")


def _check_durations(document: YamlDocument) -> None:
    restart = _valid_section(document, RestartConfig, "restart")
    if restart and restart.max_backoff < restart.backoff:
        document.report(("restart", "max_backoff"), "must not be less than backoff")
    liveness = _valid_section(document, LivenessConfig, "liveness")
    if liveness and liveness.hung_after < 2 * liveness.interval:
        document.report(("liveness", "hung_after"), "must be at least twice the interval")
