"""The schema of cluster.yaml. `load_config` reports all errors at once, each with its line and key.

The reference for cluster.yaml is generated from the docstrings of the models and their fields. Those docstrings
are therefore Markdown, and describe each value as a user writes it, not as the field stores it. After parsing, a
duration is a number of seconds, and an optional text that was omitted is an empty string.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from ipaddress import ip_network
from pathlib import Path
from typing import Annotated, Literal, TypeVar
from urllib.parse import quote, urlsplit

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    PrivateAttr,
    ValidationError,
    ValidationInfo,
)

from interbank.deadlines import DEFAULT_PAYMENT_TIMEOUT_S, scale_deadlines
from interbank.money import normalize_currency, parse_amount
from interbank.names import (
    CLIENT_NAME_RULE,
    CLUSTER_NAME_RULE,
    encode_address,
    fold_user,
    is_address,
    is_client_name,
    is_cluster_name,
    normalize_bank,
    normalize_bic,
    parse_time_zone,
    split_address,
)
from interbank.sanitize import decode_text
from nodes.common.errors import CommandError, ConfigError
from nodes.common.location import Location, LogLocation, PostgresLocation, parse_postgres_url
from nodes.common.outgoing_proxy import parse_proxy_url
from nodes.core.clocks import MAX_OFFSET_DEFAULT_S
from nodes.core.passkeys import passkey_host
from nodes.core.process_names import API, CONSOLE, GATEWAY, LEDGER, POSTGRES
from nodes.core.providers import (
    DEFAULT_CLAIM,
    DISCOVERY_RULE,
    IDENTIFIER_RULE,
    ISSUER_RULE,
    SCOPE_RULE,
    is_endpoint,
    is_identifier,
    is_issuer,
    is_scope,
)
from orchestrator.config.ledger import ExampleLedgerConfig, LedgerConfig, parse_ledger
from orchestrator.config.links import OVERRIDES, Link, list_routes
from orchestrator.config.paths import COMMIT_LOG, ClusterFolder, Deployment, ExampleLedger
from orchestrator.config.strict_yaml import KeyPath, YamlDocument
from orchestrator.output.formats import parse_duration

URL_FILE_PARAMETERS = ("sslrootcert", "sslcert", "sslkey", "sslcrl")
"""The parameters of a PostgreSQL URL whose values are paths."""
SUPERVISED = "supervised"
"""The value of ``database`` that selects the PostgreSQL server that the supervisor runs."""
_NO_CAP = "none"
_DEFAULT_CURRENCY = "INR"
_DURATION_MAX_S = 3600.0
IDLE_TIMEOUT_DEFAULT_S = 900.0
_WILDCARD_HOSTS = ("0.0.0.0", "::")  # noqa: S104 - compared with, not bound
_LOCAL_HOST = re.compile(r"localhost|127\..*|0\.0\.0\.0|::1?")
_LOOPBACK_HOST = re.compile(r"localhost|127(\.[0-9]+){3}|::1", re.IGNORECASE)
_RESERVED_NAMES = (API, CONSOLE, "ca", "gateway", "operator", "proxy", "shell")
_START_LIMIT = re.compile(r"(?P<starts>[0-9]{1,4}) starts in (?P<window>\S+)")


def _parse_duration(value: object) -> float:
    seconds = parse_duration(value)
    if not 0 < seconds <= _DURATION_MAX_S:
        raise ValueError("must be more than 0 and at most 1h")
    return seconds


def _parse_clock_offset(value: object) -> float:
    if (seconds := _parse_duration(value)) < 1:
        raise ValueError("must be at least 1s")
    return seconds


def _parse_idle_timeout(value: object) -> float:
    # A page reports its user's activity at most every five seconds, and a session lasts an hour in any case.
    if not 10 <= (seconds := parse_duration(value)) <= _DURATION_MAX_S:
        raise ValueError("must be from 10s to 1h, such as 15m")
    return seconds


def _parse_start_limit(value: object) -> tuple[int, float]:
    match = _START_LIMIT.fullmatch(value) if isinstance(value, str) else None
    if match is None or int(match["starts"]) < 1:
        raise ValueError(f"{value!r} is not of the form '5 starts in 10s'")
    return int(match["starts"]), _parse_duration(match["window"])


def _parse_count(value: object) -> int:
    if not (isinstance(value, str) and re.fullmatch("[1-9][0-9]{0,8}", value)):
        raise ValueError(f"{value!r} is not a whole number above 0")
    return int(value)


def _parse_rate_limit(value: object) -> int | None:
    return None if value == "off" else _parse_count(value)


def _parse_retention(value: object) -> int | None:
    if value == "forever":
        return None
    if not (isinstance(value, str) and re.fullmatch("[1-9][0-9]{0,4}d", value)):
        raise ValueError(f"{value!r} is not a number of days; write a value such as 400d, or `forever`")
    return int(value[:-1])


def _parse_times(value: object) -> str:
    times: list[object] = value if isinstance(value, list) and value else [value]
    for each in times:
        if not (isinstance(each, str) and re.fullmatch("([01]?[0-9]|2[0-3]):[0-5][0-9]", each)):
            raise ValueError(f"{each!r} is not a time of day; write 17:00, or a list such as ['09:00', '17:00']")
    return ",".join(map(str, times))


def _parse_part_of_day(value: object, info: ValidationInfo) -> int:
    if info.data.get("close_at"):
        raise ValueError("cannot be combined with close_at")
    seconds = parse_duration(value)
    if not (seconds and seconds.is_integer()) or 86_400 % seconds:
        raise ValueError(
            "must divide a day into equal parts of whole seconds; write a value such as 15m, 1h or 24h"
        )
    return int(seconds)


def _validate_path(value: object) -> object:
    if not (isinstance(value, str) and value and value.isprintable()):
        raise ValueError(f"{value!r} is not the path of a file")
    return value


def _parse_address(text: str) -> str:
    if not is_address(text):
        raise ValueError(
            f"{text!r} is not host:port with a port from 1 to 65535, such as localhost:50052 or '[::1]:50052'"
        )
    return encode_address(text)


def _parse_listen(text: str, info: ValidationInfo) -> str:
    """Complete a host without a port, such as 0.0.0.0 or ::, with the port of ``address``."""
    if text.isdigit():  # a resolver would interpret it as an IPv4 address
        raise ValueError(f"{text!r} is not host:port; write 0.0.0.0:{text} to listen on all interfaces")
    port = split_address(info.data.get("address", ":1"))[1]
    return _parse_address(next(filter(is_address, (f"{text}:{port}", f"[{text}]:{port}")), text))


def _parse_database(text: str) -> str:
    return text if text == SUPERVISED else parse_postgres_url(text)


def _parse_network(text: str) -> str:
    try:
        return str(ip_network(text.replace("%", "?")))  # an IPv6 zone may contain any text, and matches nothing
    except ValueError:
        raise ValueError(f"{text!r} is not a network, such as 10.1.0.0/16 or 10.1.2.3/32") from None


def _parse_public_url(text: str) -> str:
    """Return the URL as browsers write it in the header Origin."""
    scheme, _, authority = text.lower().removesuffix("/").partition("://")
    default_port = ":443" if scheme == "https" else ":80"
    address = next(filter(is_address, (authority, authority + default_port)), None)
    if scheme not in ("http", "https") or address is None:
        raise ValueError(f"{text!r} must be a scheme and a host without a path, such as https://pay.example.org")
    if scheme == "http" and not _LOOPBACK_HOST.fullmatch(split_address(address)[0]):
        raise ValueError(f"{text!r} must begin with https://, because callers send credentials to it")
    return f"{scheme}://{encode_address(address).removesuffix(default_port)}"


def _require(is_valid: Callable[[str], bool], message: str) -> AfterValidator:
    def validate(value: str) -> str:
        if not is_valid(value):
            raise ValueError(f"{value!r} {message}")
        return value

    return AfterValidator(validate)


Seconds = Annotated[float, BeforeValidator(_parse_duration)]
Address = Annotated[str, AfterValidator(_parse_address)]
Currency = Annotated[str, AfterValidator(normalize_currency)]
ClusterName = Annotated[str, _require(is_cluster_name, f"is not a valid name for a cluster: {CLUSTER_NAME_RULE}")]
BankName = Annotated[str, AfterValidator(normalize_bank)]
PageLink = Annotated[
    str,
    _require(
        lambda url: bool(re.fullmatch(r"https?://[^\s/]\S*|mailto:\S+@\S+", url)),
        "is not a valid link: write a URL such as https://example.org/help or mailto:help@example.org",
    ),
]
OperatorName = Annotated[
    str,
    _require(
        lambda name: name.isprintable() and 0 < len(name.strip()) <= 60, "must be one line of 1 to 60 characters"
    ),
]
ClientName = Annotated[
    str,
    AfterValidator(fold_user),
    _require(
        lambda name: name not in _RESERVED_NAMES,
        "is reserved for one of the cluster's own certificates; choose another name",
    ),
    _require(is_client_name, f"is not a valid name for a client: {CLIENT_NAME_RULE}"),
]


class _Section(BaseModel):
    # Only the whole file is validated, so building a validator for each section would only delay every command.
    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)


class LimitsConfig(_Section):
    """The limits that the gateway applies to each client certificate.

    The gateway rejects a call that exceeds a limit with `RESOURCE_EXHAUSTED` and a retry delay (`RetryInfo`). Both
    `cluster status` and the metric `interbank_rejected_requests_total` count the rejected calls.
    """

    max_concurrent_calls: Annotated[int, BeforeValidator(_parse_count)] = 256
    """The maximum number of calls and streams that one client may have in progress at the gateway at the same
    time. Write a whole number from 1 to 999999999. The default is `256`.
    """
    rate_limit: Annotated[int | None, BeforeValidator(_parse_rate_limit)] = None
    """The maximum number of requests per second that one client may send to the gateway. Each payment in a batch
    counts as one request. Write a whole number from 1 to 999999999, such as `200`, or `off` for no rate limit. The
    default is `off`.
    """


class ServerConfig(_Section):
    """The network address of one server process."""

    address: Address
    """The address at which other hosts reach this process, in the form `HOST:PORT`, such as
    `pay.example.org:50052`. The host is a host name or an IP address, and the port is from 1 to 65535. Write an
    IPv6 address in brackets and quotes, as in `'[::1]:50052'`. This key is required.
    """
    listen: Annotated[str, AfterValidator(_parse_listen)] = ""
    """The local address on which the process listens, if that differs from `address`. Set it when `address` does
    not belong to a network interface of the machine, for example behind NAT or in a container. Write `HOST:PORT`,
    or only a host such as `0.0.0.0` or `'[::]'` to use the port of `address`. Commands and nodes on the same
    machine then connect to this address, while other hosts still use `address`. By default, the process listens on
    `address`.
    """

    @property
    def listen_address(self) -> str:
        """The address on which the process listens: ``listen`` if that is set, and otherwise ``address``."""
        return self.listen or self.address

    @property
    def is_on_loopback(self) -> bool:
        """Whether the process listens on a loopback address, so that other hosts cannot connect to it."""
        return bool(_LOOPBACK_HOST.fullmatch(split_address(self.listen_address)[0]))

    @property
    def local_address(self) -> str:
        """The address at which the process's own host reaches it. Behind NAT, ``address`` may not work there."""
        host, port = split_address(self.listen_address)
        # gRPC also accepts IPv4 on [::], and many containers have no ::1.
        return f"127.0.0.1:{port}" if host in _WILDCARD_HOSTS else self.listen_address


class ProcessConfig(ServerConfig):
    """The settings of one process, which is either a node without replicas or one replica of a node."""

    monitoring: Address = ""
    """The address at which the process serves Prometheus metrics (`/metrics`), a liveness check (`/livez`) and a
    readiness check (`/readyz`) over HTTP. Write `HOST:PORT`, such as `localhost:9464`. This port has neither TLS
    nor authentication, so keep it on a private network. By default, the process does not serve these endpoints.
    """


class ReplicaConfig(ProcessConfig):
    """One replica of the gateway or of a bank.

    If you need no key other than `address`, you can write the address alone instead of a block of keys.
    """

    runs: Literal["here", "elsewhere"] = "here"
    """Where this replica runs. With `here`, `cluster up` starts the replica on this host. With `elsewhere`, you
    start it on another host, from the files that `cluster export` writes. A cluster with `profile: test` does not
    allow `elsewhere`. The default is `here`.
    """


def _expand_replica(value: object) -> object:
    return {"address": value} if isinstance(value, str) else value


class _StoreConfig(_Section):
    database: Annotated[str, AfterValidator(_parse_database)] = ""
    """The PostgreSQL database in which the gateway, a bank or the HTTP API stores its data. (The data of the HTTP
    API is its webhook deliveries.) Write a libpq connection URL without a password, such as
    `postgresql://hdfc@db.example.org:5432/hdfc?sslrootcert=/etc/ssl/db-ca.crt`, or write `supervised` to use the
    server that the top-level `postgres` section configures. The URL may list several hosts, and any paths in it
    must be absolute. TLS uses `sslmode=verify-full` unless the URL sets another mode.

    The gateway, each bank and the API need separate databases, and you can mix PostgreSQL and SQLite in one
    cluster. `supervised` is not allowed for a node that has a process on another host. Setting this key does not
    move existing data, so run `cluster recover` for a node that has already run. By default, the data is stored in
    a SQLite file in `state/`, such as `state/HDFC.db`.
    """
    password_file: Annotated[Path | None, BeforeValidator(_validate_path)] = None
    """The path of a file that contains only the password for the PostgreSQL database, such as `gateway.password`.
    A relative path starts from the directory of cluster.yaml. This key is allowed only if `database` is a URL. By
    default, the password is read from the environment variable `PGPASSWORD` or from `~/.pgpass`.
    """


class _NodeConfig(ProcessConfig, _StoreConfig):
    address: Address = ""
    """The address at which the gateway and other hosts reach this bank, in the form `HOST:PORT`, such as
    `localhost:60051`. The host is a host name or an IP address, and the port is from 1 to 65535. Write an IPv6
    address in brackets and quotes, as in `'[::1]:60051'`. This key is required, unless the bank has `replicas`, in
    which case it is not allowed.
    """
    replicas: tuple[Annotated[ReplicaConfig, BeforeValidator(_expand_replica)], ...] = ()
    """The replicas of this node. Replicas are processes that share one PostgreSQL database: one of them is the
    leader, and another takes over if the leader fails. Write a list in which each entry is either an address or a
    block of keys, such as `[localhost:50052, localhost:50053]`. Each replica is named after its node and its
    position in the list, as in `gateway-1` or `HDFC-2`.

    This key requires `database`. It cannot be combined with the node's own `address`, `listen` and `monitoring`,
    so set those keys in each entry instead. By default, the node runs as a single process.
    """
    require_standby: bool = False
    """Whether the node refuses to use a PostgreSQL server that has no synchronous standby. Without such a standby,
    a failover of PostgreSQL can lose acknowledged payments. Write `true` or `false`. The value `true` is allowed
    only if `database` is a URL. The default is `false`.
    """
    lease_duration: Seconds = 1.5
    """How long the leader of this node may fail to renew its lease before another replica takes over. This key has
    an effect only if the node uses PostgreSQL. Write a duration with the unit `ms`, `s`, `m` or `h`, above zero
    and at most `1h`. The default is `1.5s`.
    """

    @property
    def public_address(self) -> str:
        """The address at which other hosts reach the node, or the comma-separated addresses of its replicas."""
        return ",".join(replica.address for replica in self.replicas) or self.address


@dataclass(frozen=True, slots=True)
class Member:
    """One process of the cluster. ``name`` equals ``node``, except for a replica, as in ``HDFC-2``."""

    name: str
    node: str
    config: ProcessConfig
    is_local: bool
    """Whether cluster.yaml places the process on this host. The supervisor starts it, unless it is deployed."""
    is_deployed: bool = False

    @property
    def is_replica(self) -> bool:
        """Whether the process is listed in the ``replicas`` of its node."""
        return self.name != self.node

    @property
    def address(self) -> str:
        """The address at which this host reaches the process."""
        if self.name in OVERRIDES:
            return OVERRIDES[self.name]
        # A deployed process that listens on loopback is reached through a published or forwarded port.
        is_here = not self.is_deployed or self.config.is_on_loopback
        return self.config.local_address if self.is_local and is_here else self.config.address


class GatewayConfig(_NodeConfig):
    """The settings of the gateway, which receives payments from clients and coordinates the banks."""

    address: Address = "localhost:50052"
    """The address at which clients and banks reach the gateway, in the form `HOST:PORT`, such as
    `pay.example.org:50052`. The host is included in the gateway's certificate. It must not be a loopback address
    if a bank runs on another host. Write an IPv6 address in brackets and quotes, as in `'[::1]:50052'`. This key
    cannot be combined with `replicas`. The default is `localhost:50052`.

    On a machine that opens many outgoing connections, use ports below 32768 for all nodes. The kernel assigns
    higher ports to outgoing connections, and a node cannot listen on a port that is in use.
    """
    payment_timeout: Seconds = DEFAULT_PAYMENT_TIMEOUT_S
    """How long the gateway waits for the banks to vote on a payment before it declines the payment. Raise the
    timeout if a bank is distant or slow. Above `2s`, the deadlines of other calls between the nodes grow in
    proportion, but a lower value does not shorten them. Write a duration with the unit `ms`, `s`, `m` or `h`,
    above zero and at most `1h`. The default is `2s`.
    """
    limits: LimitsConfig = LimitsConfig()
    """The concurrency limit and the rate limit that the gateway applies to each client, such as
    `{rate_limit: 200}`. By default, a client may have 256 calls in progress, and there is no rate limit.
    """
    commit_log: Annotated[Path, BeforeValidator(_validate_path)] = Path(COMMIT_LOG)
    """The directory for the gateway's commit log, which is a copy of every change that the gateway commits.
    `cluster recover` uses this log to rebuild a lost database. Each replica of the gateway writes
    to its own subdirectory. Put the directory on a different disk from the database, and protect it like a backup.
    A relative path starts from the directory of cluster.yaml. The default is `commit-log`.
    """


def _check_discovery_url(url: str, info: ValidationInfo) -> str:
    if not is_endpoint(url, info.data.get("issuer", url)):
        raise ValueError(DISCOVERY_RULE)
    return url


class OidcConfig(_Section):
    """An OpenID Connect (OIDC) provider, and the client that you have registered there for the cluster.

    The files that these keys refer to must exist on the host where you run `cluster apply`, which sends their
    contents to the gateway. `cluster doctor` tests the settings, even before you apply them.
    """

    issuer: Annotated[str, _require(is_issuer, ISSUER_RULE)]
    """The issuer URL of the OIDC provider, such as `https://id.hdfc.example`. Copy it exactly from the provider's
    discovery document, including any final slash. The URL must not contain a query, and must use `https` unless
    its host is `localhost`, `127.0.0.1` or `::1`. Changing the issuer ends the sessions of the provider's users.
    This key is required.
    """
    client_id: Annotated[str, _require(is_identifier, f"must be {IDENTIFIER_RULE}")]
    """The ID of the client that you have registered for the cluster at the OIDC provider, such as `payments`. It
    consists of 1 to 255 printable ASCII characters. This key is required.
    """
    client_secret_file: Annotated[Path | None, BeforeValidator(_validate_path)] = None
    """The path of a file that contains the secret of the OIDC client, such as `certs/HDFC-oidc.secret`. A relative
    path starts from the directory of cluster.yaml. Keep the file in `certs/`, so that backups include it. Omit
    this key if the client has no secret.
    """
    ca: Annotated[Path | None, BeforeValidator(_validate_path)] = None
    """The path of a PEM file with the certificate authorities that issue the OIDC provider's TLS certificates,
    such as `certs/id-ca.crt`. A relative path starts from the directory of cluster.yaml. By default, the gateway
    trusts the public certificate authorities.
    """
    discovery_url: Annotated[str, AfterValidator(_check_discovery_url)] = ""
    """The URL of the OIDC provider's discovery document, if the document is not in the standard location. The
    issuer in the document must still equal `issuer`. The URL must use `https`, except that it may use `http` on a
    loopback address if `issuer` does too. The default is `issuer` followed by `/.well-known/openid-configuration`.
    """
    scopes: tuple[Annotated[str, _require(is_scope, SCOPE_RULE)], ...] = ()
    """The scopes that a login requests from the OIDC provider in addition to `openid`. Write a list of up to 16
    scope names, such as `[email]`. By default, a login requests only `openid`.
    """
    subject_claim: Annotated[str, _require(is_identifier, f"must be {IDENTIFIER_RULE}")] = DEFAULT_CLAIM
    """The name of the claim whose value identifies a user at the OIDC provider, such as `oid` or `email`. Choose a
    claim that is permanent and that users cannot edit. After you change this key, no user can log in through the
    provider until their account has been linked again. The name consists of 1 to 255 printable ASCII characters.
    The default is `sub`.
    """
    assume_verified: bool = False
    """Whether the gateway accepts an `email` or `phone_number` claim as the user's identity when the OIDC provider
    does not report whether it has verified the value. **Setting this key to `true` weakens a security check.** The
    default is `false`.
    """
    fresh_login: Literal["verified", "assumed", "never"] = "verified"
    """How the gateway determines that a login at the OIDC provider is *fresh*, which means that the user has just
    entered their credentials. Sensitive actions, such as granting a mandate or creating an API key, require a
    fresh login. The default is `verified`. **The other two values weaken a security check.**

    - `verified`: the ID token must contain an `auth_time` claim that is later than the start of the login. Choose
      this value if the provider sends that claim.
    - `assumed`: the login counts as fresh even if `auth_time` is missing or is up to five minutes older. Choose
      this value only if the provider asks for credentials at every login.
    - `never`: the gateway accepts any `auth_time`, but no login counts as fresh. Customers can pay, but cannot
      grant mandates or create API keys, and operators cannot change users or accept proposals in the console.
      Choose this value if the provider may log users in without asking for credentials.
    """
    bypass_proxy: bool = False
    """Whether the gateway connects to this OIDC provider directly, even if `outgoing_proxy` is configured. Write
    `true` or `false`. The default is `false`.
    """


class OutgoingProxyConfig(_Section):
    """The HTTP proxy through which the gateway reaches OIDC providers and the HTTP API sends webhooks.

    The proxy must allow the `CONNECT` method. TLS runs from end to end, but the connection to the proxy itself is
    not encrypted, so keep the proxy on a private network.
    """

    url: Annotated[str, AfterValidator(parse_proxy_url)]
    """The URL of the outgoing HTTP proxy, in the form `http://HOST:PORT`, such as `http://proxy.example.org:3128`.
    The URL must not contain a user name or a password; put those in `credentials_file`. This key is required.
    """
    credentials_file: Annotated[Path | None, BeforeValidator(_validate_path)] = None
    """The path of a file with the credentials for Basic authentication at the outgoing proxy, such as
    `certs/proxy.secret`. The file contains one line of the form `USER:PASSWORD`. A relative path starts from the
    directory of cluster.yaml. By default, no credentials are sent to the proxy.
    """


class BankConfig(_NodeConfig):
    """The settings of one bank, which holds accounts and votes on the payments that involve them."""

    runs: Literal["here", "elsewhere"] = "here"
    """Where this bank runs. With `here`, `cluster up` starts the bank on this host. With `elsewhere`, you start it
    on another host, from the files that `cluster export bank NAME` writes, and that host must be able to reach
    `gateway.address`. A cluster with `profile: test` does not allow `elsewhere`. The default is `here`.
    """
    net_debit_cap: Annotated[str | None, BeforeValidator(lambda text: None if text == _NO_CAP else text)] = None
    """The maximum net amount that this bank may owe the other banks before it settles. A payment, an authorization
    or a refund that would exceed the cap is declined with the reason `bank_limit_exceeded`. Write an amount of
    zero or more in the cluster's currency, such as `50,000.00`. `cluster apply` and `cluster up` apply a change
    without restarting any node. Write `none` for no cap, which is the default. A cluster that is exported or
    reachable from other hosts must set this key for every bank.
    """
    bic: Annotated[str, AfterValidator(normalize_bic)] = ""
    """The Business Identifier Code (BIC) of this bank, which has 8 or 11 characters, such as `HDFCINBB`. Payment
    files can identify the bank by its BIC, and camt.053 statements show it. No two banks may have the same BIC.
    `HDFCINBBXXX` counts as the same BIC as `HDFCINBB`, but any other branch code makes a different one. A change
    takes effect after `cluster apply`. By default, the bank has no BIC.
    """
    oidc: OidcConfig | None = None
    """The OpenID Connect provider for the customers whom this bank enrols. Those customers have no password in the
    cluster, and log in at this provider instead. At the provider, register the console's URL followed by
    `/login/BANK/callback` as the redirect URI, such as `https://pay.example.org/login/HDFC/callback`. A change
    takes effect after `cluster apply`. By default, the bank has no provider.
    """
    ledger: Annotated[LedgerConfig | None, BeforeValidator(parse_ledger)] = None
    """The institution's own ledger, if this bank keeps its customers' money there instead of in the built-in
    ledger. Write a block with `connector` for a connector in Python, or a block with `url`, `ca`, `certificate`
    and `key` for a connector over HTTP. To try the feature, write `example`: `cluster up` then starts a PostgreSQL
    server with a simple ledger, and funds its accounts from users.json. `example` is allowed only for a bank that
    runs on this host.

    A bank that has had customers cannot switch between the built-in ledger and its own. A bank on another host can
    use its own ledger without declaring it here. By default, the bank uses the built-in ledger.
    """

    @property
    def has_example_ledger(self) -> bool:
        """Whether the bank has ``ledger: example``, so that the supervisor runs its ledger."""
        return isinstance(self.ledger, ExampleLedgerConfig)


class BankFirewallConfig(_Section):
    """The firewall scripts that `cluster export` writes to restrict who can connect to the banks."""

    enabled: bool = True
    """Whether exports include a firewall script for each bank that listens on an address other than loopback.
    Write `false` if you restrict access to the banks by other means. If such a bank exists, the systemd and
    Compose exports require you to set either this key or `allow`. The default is `true`.
    """
    allow: tuple[Annotated[str, AfterValidator(_parse_network)], ...] = ()
    """Additional networks that the exported firewall scripts allow to connect to the banks. The scripts always
    allow the bank's own host and replicas, the gateway, and the console for staff. List the hosts on which
    operators run `cluster` commands, and any node whose connections do not come from its `address`, for example
    because of NAT. Write a list in CIDR notation, such as `[10.0.0.6/32, "fd00:1::/64"]`. The default is `[]`.
    """


class WebhooksConfig(_Section):
    """The restrictions on where the HTTP API sends webhooks."""

    allow: tuple[Annotated[str, AfterValidator(_parse_network)], ...] = ()
    """The private networks to which webhooks may be sent. Outside these networks, webhooks are sent only to public
    addresses, and only over HTTPS. **Every customer can make the API send requests to any port in the listed
    networks**, even over plain HTTP. Requests to these networks bypass `outgoing_proxy`. Write a list in CIDR
    notation, such as `[10.1.0.0/16]`. The default is `[]`.
    """


class _WebConfig(ServerConfig):
    replicas: tuple[Annotated[ServerConfig, BeforeValidator(_expand_replica)], ...] = ()
    """The replicas of the HTTP API, which can run behind a load balancer that passes TLS through. Write a list in
    which each entry is either an address or a block with `address` and `listen`, such as
    `[localhost:5443, localhost:5444]`. The replicas are named `api-1`, `api-2` and so on. They share one
    PostgreSQL database, so this key requires `database`. With replicas, the section's own `listen` is not allowed,
    and its `address` is the optional address of the load balancer. By default, the API runs as a single process.
    """
    public_url: Annotated[str, AfterValidator(_parse_public_url)] = ""
    """The URL at which users reach this server through a reverse proxy, such as `https://pay.example.org`. For the
    HTTP API, this is the URL that callers with API keys use. For the console, it is the URL that browsers use, and
    payment links begin with it. The URL must not have a path, and must use `https` unless its host is a loopback
    address. By default, no reverse proxy is assumed, and URLs are built from `address`.
    """
    trusted_proxies: tuple[Annotated[str, AfterValidator(_parse_network)], ...] = ()
    """The networks of the reverse proxies in front of this server. If a request comes from one of these networks,
    the server takes the caller's IP address from the `X-Forwarded-For` header. Write a list in CIDR notation, such
    as `[127.0.0.1/32]`. The default is `[]`, which means that the header is ignored.
    """

    @property
    def servers(self) -> tuple[ServerConfig, ...]:
        """The addresses of the server's replicas, or of its only process if it has no replicas."""
        return self.replicas or (self,)

    @property
    def balancer(self) -> str:
        """The address of the load balancer in front of the replicas, or an empty string if there is none."""
        return self.address if self.replicas and "address" in self.model_fields_set else ""

    @property
    def addresses(self) -> list[str]:
        """Every address at which clients may reach the server, with the preferred address first."""
        return [*filter(None, [self.balancer]), *(each.address for each in self.servers)]

    @property
    def has_tls(self) -> bool:
        """Whether the server serves HTTPS."""
        return True

    @property
    def url(self) -> str:
        """The URL at which clients reach the server directly, without a reverse proxy."""
        return self.url_at(self.addresses[0])

    def url_at(self, address: str) -> str:
        """Return the server's URL at one of its addresses."""
        return f"{'https' if self.has_tls else 'http'}://{address}"


class ApiConfig(_WebConfig, _StoreConfig):
    """The settings of the HTTP API, which also sends the webhooks.

    The API always uses TLS, and requires a client certificate or an API key.
    """

    address: Address = "localhost:5443"
    """The host and port in the URL of the HTTP API, in the form `HOST:PORT`, such as `api.example.org:443`.
    Requests must be addressed to this host or to `localhost`. If the API has `replicas`, this key is the address
    of their load balancer, and you omit it if there is none. Otherwise, the default is `localhost:5443`.
    """
    webhooks: WebhooksConfig = WebhooksConfig()
    """The restrictions on where webhooks are sent, such as `{allow: [10.1.0.0/16]}`. By default, webhooks are sent
    only to public addresses, and only over HTTPS.
    """


Audience = Literal["everyone", "customers"]


class ConsoleReplicaConfig(ServerConfig):
    """One replica of the web console.

    If you need no key other than `address`, you can write the address alone instead of a block of keys.
    """

    audience: Audience | None = None
    """Who can use this replica of the console: `everyone`, or only `customers`. Use this key to run a replica for
    customers on the internet and another for staff on a private network. The default is the value of
    `console.audience`.
    """


class ConsoleConfig(_WebConfig):
    """The settings of the web console, which also serves the page on which payers approve payment requests.

    The console serves plain HTTP if it listens only on loopback addresses. Otherwise it serves HTTPS, with a
    certificate from the cluster's certificate authority.
    """

    address: Address = "localhost:5080"
    """The host and port in the URL of the console, in the form `HOST:PORT`, such as `pay.example.org:5080`.
    Requests must be addressed to this host or to `localhost`. If the console has `replicas`, this key is the
    address of their load balancer, and you omit it if there is none. Otherwise, the default is `localhost:5080`.
    """
    replicas: tuple[Annotated[ConsoleReplicaConfig, BeforeValidator(_expand_replica)], ...] = ()
    """The replicas of the console, which can run behind a load balancer without sticky sessions. Write a list in
    which each entry is either an address or a block of keys, such as `[localhost:5080, localhost:5081]`. The
    replicas are named `console-1`, `console-2` and so on. With replicas, the section's own `listen` is not
    allowed, and its `address` is the optional address of the load balancer. By default, the console runs as a
    single process.
    """
    audience: Audience = "everyone"
    """Who can use the console: `everyone`, or only `customers`. With `customers`, the console has no pages for
    operators and auditors, and rejects their logins. Use `customers` for a console that is reachable from the
    internet. An entry of `replicas` can override this key. The default is `everyone`.
    """
    idle_timeout: Annotated[float, BeforeValidator(_parse_idle_timeout)] = IDLE_TIMEOUT_DEFAULT_S
    """How long a user of the console or the approval page may go without clicking, typing or scrolling before
    being logged out. A session lasts at most one hour, even if the user stays active. Write a duration from `10s`
    to `1h`. The default is `15m`.
    """

    @property
    def has_tls(self) -> bool:
        """Whether the console serves HTTPS. It does, unless all replicas and their load balancer use loopback."""
        addresses = [each.listen_address for each in self.servers] + [self.balancer] * bool(self.balancer)
        return not all(_LOOPBACK_HOST.fullmatch(split_address(each)[0]) for each in addresses)

    @property
    def checkout_url(self) -> str:
        """The URL at which a customer's browser reaches the console. Payment links begin with this URL."""
        public = [each.address for each in self.replicas if (each.audience or self.audience) == "customers"]
        return self.public_url or self.url_at(self.balancer or [*public, *self.addresses][0])

    @property
    def origins(self) -> list[str]:
        """Every origin at which a browser may reach the console, with the preferred origin first."""
        urls = [self.checkout_url, *map(self.url_at, self.addresses)]
        origins = (url.lower().removesuffix(":443" if url.startswith("https:") else ":80") for url in urls)
        return list(dict.fromkeys(origins))

    @property
    def passkey_hosts(self) -> list[str]:
        """The host names in `origins` at which passkeys work. Browsers do not allow passkeys at IP addresses."""
        return sorted(set(filter(None, map(passkey_host, self.origins))))

    def activation_url(self, token: str, *, is_staff: bool = False) -> str:
        """Return the URL of an activation link, at a console where the link's user can log in.

        The token is in the fragment, which browsers send neither to servers nor in the header Referer.
        """
        staff = [
            replica.address for replica in self.replicas if (replica.audience or self.audience) != "customers"
        ]
        has_own_console = is_staff and 0 < len(staff) < len(self.replicas)
        return f"{self.url_at(staff[0]) if has_own_console else self.checkout_url}/activate#{token}"

    def audience_of(self, name: str) -> Audience:
        """Return the audience of the process with this name, such as ``console`` or ``console-2``."""
        own = {f"{CONSOLE}-{number}": each.audience for number, each in enumerate(self.replicas, 1)}
        return own.get(name) or self.audience


class OperatorConfig(_Section):
    """How the organization that operates the cluster presents itself on the pages of the web console."""

    name: OperatorName | None = None
    """The name that customers see on every page, such as `Campus Pay`. Write at most 60 characters. The default is
    the name of the cluster.
    """
    help_url: PageLink | None = None
    """The URL at which customers get help, for example with a forgotten password. It must begin with `https://`,
    `http://` or `mailto:`. By default, pages have no help link.
    """
    imprint_url: PageLink | None = None
    """The URL of the operator's imprint (legal notice). By default, pages have no imprint link."""
    privacy_url: PageLink | None = None
    """The URL of the operator's privacy notice. By default, pages have no privacy link."""


class PostgresConfig(_Section):
    """The PostgreSQL server that `cluster up` runs for the nodes that have `database: supervised`.

    The server requires PostgreSQL 15 or newer to be installed, and keeps its files in `state/postgres`. It has no
    standby, and accepts connections only from this host.
    """

    address: Annotated[
        Address, _require(lambda text: split_address(text)[0] == "localhost", "must be localhost:PORT")
    ] = "localhost:5433"
    """The address on which the supervised PostgreSQL server listens, in the form `localhost:PORT`. No other host
    is allowed. The default is `localhost:5433`.
    """


class EnvoyConfig(ProcessConfig):
    """The settings from which `cluster export envoy` configures an Envoy proxy in front of the gateway."""

    address: Address = "localhost:50443"
    """The address at which clients reach Envoy, in the form `HOST:PORT`, such as `pay.example.org:8443`. The host
    is included in Envoy's certificate. The default is `localhost:50443`.
    """
    listen: Annotated[str, AfterValidator(_parse_listen)] = ""
    """The local IP address on which Envoy listens, with or without a port, such as `0.0.0.0` or `10.0.0.5:8443`.
    If you omit the port, Envoy uses the port of `address`. By default, Envoy listens on `address` if its host is
    an IP address, on `127.0.0.1` if its host is `localhost`, and on `0.0.0.0` if it has any other host name.
    """
    monitoring: Address = ""
    """The address at which Envoy serves a readiness check (`/ready`) and Prometheus metrics (`/stats/prometheus`)
    over plain HTTP. Write `HOST:PORT`, such as `127.0.0.1:9901`. By default, Envoy does not serve these endpoints.
    """
    rate_limit: Annotated[int, BeforeValidator(_parse_count)] = 200
    """The maximum number of calls per second that Envoy accepts from each client. A stream counts as one call.
    Write a whole number from 1 to 999999999. The default is `200`.
    """


class SettlementConfig(_Section):
    """The schedule on which the gateway closes settlement windows.

    Closing a window fixes the net amounts that the banks owe each other for it. An operator still has to settle
    the window afterwards.
    """

    close_at: Annotated[str | None, BeforeValidator(_parse_times)] = None
    """The times of day at which the gateway closes the current settlement window, in the cluster's `time_zone`.
    Write one time on the 24-hour clock, such as `"17:00"`, or a list, such as `["09:00", "17:00"]`. This key
    cannot be combined with `close_every`. By default, no window closes at a fixed time of day.
    """
    close_every: Annotated[int | None, BeforeValidator(_parse_part_of_day)] = None
    """The interval at which the gateway closes the current settlement window, counted from midnight in the
    cluster's `time_zone`. Write a duration of whole seconds that divides a day into equal parts, such as `15m`,
    `1h` or `24h`. This key cannot be combined with `close_at`. By default, no window closes at a fixed interval.
    """


class RestartConfig(_Section):
    """How the supervisor, the background process that `cluster up` starts, restarts a node that has exited."""

    backoff: Seconds = 0.1
    """How long the supervisor waits before it first restarts a node that has exited. The delay doubles after each
    consecutive failure, up to `max_backoff`, and is randomly shortened by up to half. Write a duration with the
    unit `ms`, `s`, `m` or `h`, above zero and at most `1h`. The default is `100ms`.
    """
    max_backoff: Seconds = 5.0
    """The longest time that the supervisor waits before it restarts a node that keeps exiting. Write a duration
    that is at least `backoff` and at most `1h`. The default is `5s`.
    """
    give_up_after: Annotated[tuple[int, float], BeforeValidator(_parse_start_limit)] = (5, 10.0)
    """The point at which the supervisor stops restarting a node that keeps exiting. If a node exits after this
    many starts within this period, it stays in the state `FATAL` until you run `cluster up` again. Exits with an
    external cause, such as a full disk or a port that is in use, do not count. Write `N starts in DURATION`, where
    `N` is from 1 to 9999 and the duration is at most `1h`. The default is `5 starts in 10s`.
    """


class LivenessConfig(_Section):
    """How the supervisor, the background process that `cluster up` starts, detects a node that hangs."""

    interval: Seconds = 0.5
    """The time between two health checks of each node by the supervisor. Write a duration with the unit `ms`, `s`,
    `m` or `h`, above zero and at most half of `hung_after`. The default is `500ms`.
    """
    hung_after: Seconds = 5.0
    """How long an idle node may fail to respond to health checks before the supervisor kills and restarts it. A
    node that is busy using the CPU is allowed 12 times as long. Write a duration that is at least twice `interval`
    and at most `1h`. The default is `5s`.
    """


class ClusterConfig(_Section):
    """The top level of cluster.yaml, which defines the gateway, the banks and the cluster-wide settings."""

    name: ClusterName = "payments.local"
    """The name of the cluster, which is part of every certificate and token. Write a DNS name in lower case, with
    at most 100 characters. The name does not have to exist in DNS. The default is `payments.local`.
    """
    profile: Literal["standard", "test"] = "standard"
    """Whether this is a `standard` cluster or a `test` cluster. Only a test cluster allows failpoints (crashes at
    chosen places in the code), network faults between its nodes, and simulated clock errors. All nodes of a test
    cluster must run on this host. Never use `test` with real money. The default is `standard`.
    """
    demo: bool = False
    """Whether the console offers its demo features. With `true`, operators can inject faults, such as killing a
    node, and generate a load of payments, and the login page offers the users who still have a demo password.
    Never enable this key with real money. The default is `false`, but the cluster.yaml in a source checkout sets
    it to `true`.
    """
    allow_demo_passwords: bool = False
    """Whether the cluster may be exposed while an enabled user in users.json has a publicly known demo password,
    such as `alice123`. With `false`, `cluster export` refuses to run while such a user exists. `cluster up`,
    `cluster apply` and `cluster user enable` also refuse if other hosts can reach the gateway, the HTTP API, the
    console or Envoy. Never enable this key with real money. The default is `false`.
    """
    currency: Currency = _DEFAULT_CURRENCY
    """The currency of all accounts, and of the amounts in cluster.yaml and users.json. Write a current ISO 4217
    code for which the standard defines a minor unit, such as `EUR`, `XOF` or `TND`. The code is case-insensitive.
    The default is `INR`.
    """
    time_zone: Annotated[str, AfterValidator(lambda name: parse_time_zone(name).key)] = "UTC"
    """The time zone in which the cluster's calendar day begins and ends. It determines when daily limits reset and
    when scheduled settlement windows close. Write an IANA time zone name, such as `Asia/Kolkata`. The default is
    `UTC`.
    """
    max_clock_offset: Annotated[float, BeforeValidator(_parse_clock_offset)] = MAX_OFFSET_DEFAULT_S
    """The maximum difference that is tolerated between the clocks of two nodes. A node whose clock is wrong by
    more than this takes no part in payments until the clock is corrected. Write a duration from `1s` to `1h`. The
    default is `30s`.
    """
    gateway: GatewayConfig = GatewayConfig()
    """The settings of the gateway, which receives payments from clients and coordinates the banks. If you omit
    this section, the gateway runs as one process at `localhost:50052`, with a SQLite database.
    """
    banks: dict[BankName, BankConfig]
    """The banks of the cluster, as a block that maps the name of each bank to its settings. This key is required,
    and must contain at least one bank.

    A bank's name consists of 1 to 32 letters and digits, with single hyphens between them, such as `HDFC` or
    `KOTAK-811`. Names are case-insensitive, and the names of other parts of the cluster, such as `GATEWAY` and
    `API`, are reserved. A bank cannot be renamed. Once it has taken part in a payment, it can leave only through
    `cluster retire`.
    """
    retired_banks: tuple[BankName, ...] = ()
    """The banks that have left the cluster, such as `[SBI]`. `cluster retire` maintains this list; adding a name
    by hand does not retire a bank. The section of a listed bank under `banks` and its accounts in users.json are
    ignored, and you can delete them. The default is `[]`.
    """
    bank_firewall: BankFirewallConfig = BankFirewallConfig()
    """The settings of the firewall scripts that `cluster export` writes for the banks, such as
    `{allow: [10.0.0.6/32]}`. `cluster up` never changes a firewall. By default, the scripts allow only the bank's
    own host and replicas, the gateway, and the console for staff to connect to a bank.
    """
    postgres: PostgresConfig | None = None
    """The PostgreSQL server that `cluster up` runs on this host, such as `{address: localhost:5433}`. This section
    is required if a node or the HTTP API has `database: supervised`. If you omit it, no such server is started.
    """
    api: ApiConfig | None = None
    """The settings of the HTTP API, which also sends the webhooks. Write `api: {}` to run the API with its default
    settings. If you omit this section, the API does not run.
    """
    console: ConsoleConfig | None = None
    """The settings of the web console, which also serves the page on which payers approve payment requests. Write
    `console: {}` to run the console with its default settings. If you omit this section, the console does not run.
    """
    operator: OperatorConfig = OperatorConfig()
    """The operator's name, and the links to help, an imprint and a privacy notice, which appear on every page of
    the web console. A change takes effect when the cluster restarts.
    """
    staff_oidc: OidcConfig | None = None
    """The OpenID Connect provider at which operators and auditors log in, once you have linked them to it with
    `cluster user set NAME --subject`. At the provider, register the console's URL followed by
    `/login/staff/callback` as the redirect URI. While this section is present, the console cannot give an operator
    or an auditor a password. A change takes effect after `cluster apply`. By default, there is no provider for
    staff.
    """
    outgoing_proxy: OutgoingProxyConfig | None = None
    """The HTTP proxy through which the gateway reaches OpenID Connect providers and the HTTP API sends webhooks.
    Set it if your hosts can reach the internet only through a proxy. Environment variables such as `HTTPS_PROXY`
    are ignored. By default, the gateway and the API connect directly.
    """
    require_staff_passkeys: bool = False
    """Whether an operator or an auditor must add a passkey before they can do anything
    else. This includes staff who log in through `staff_oidc`. The value `true` requires a console whose
    `address` or `public_url` has a host name, because browsers do not allow passkeys at IP addresses. The default
    is `false`.

    A cluster that is exported or reachable from other hosts must set this key.
    """
    second_approver: Annotated[bool | None, BeforeValidator(lambda text: None if text == "keep" else text)] = None
    """Whether a change that an operator makes in the console takes effect only after a second operator accepts it.
    Write `true` or `false`, and run `cluster apply`; no node restarts. The setting is off in a new cluster. If you
    omit the key, the gateway keeps its current setting, so that applying an older copy of cluster.yaml cannot turn
    it off by accident. The value `keep` has the same effect, and a recovery on a new machine writes it in place of
    `false`. A cluster that is exported or reachable from other hosts must set this key.
    """
    clients: tuple[ClientName, ...] = ()
    """The names of the programs that connect to the gateway with their own client certificate, such as
    `[till, webshop]`. `cluster up` and `cluster certs renew` issue a certificate and a key for each name in
    `certs/client/`. Removing a name does not revoke its certificate; use `cluster certs revoke NAME` for that. The
    default is `[]`.

    A name consists of 1 to 32 letters, digits and hyphens, starts with a letter, and is case-insensitive. It must
    not be the name of a bank, or one of `api`, `ca`, `console`, `gateway`, `operator`, `proxy` and `shell`.
    """
    users: Annotated[Path, BeforeValidator(_validate_path)] = Path("users.json")
    """The path of the JSON file that declares users, with their accounts, opening balances and limits. A relative
    path starts from the directory of cluster.yaml. The default is `users.json`.
    """
    retention: Annotated[int | None, BeforeValidator(_parse_retention)] = None
    """How long the nodes keep the compressed archives of the transaction log (`logs/transactions.json`) and of the
    audit logs. Write a number of days from `1d` to `99999d`, such as `400d`, or `forever`. The databases keep
    every payment regardless of this key. The default is `forever`.
    """
    settlement: SettlementConfig = SettlementConfig()
    """The schedule on which the gateway closes settlement windows, such as `{close_at: "17:00"}` or
    `{close_every: 1h}`. By default, there is no schedule, and a window closes only when an operator closes it, for
    example with `cluster settlement close`.
    """
    envoy: EnvoyConfig = EnvoyConfig()
    """The settings of the Envoy proxy that you can put in front of the gateway to protect it from floods of
    requests. `cluster export envoy` writes Envoy's configuration from this section; `cluster up` does not start
    Envoy. By default, Envoy listens at `localhost:50443` and accepts 200 calls per second from each client.
    """
    restart: RestartConfig = RestartConfig()
    """How the supervisor restarts a node that has exited. By default, it waits between 100 ms and 5 s before a
    restart, and gives up after 5 starts in 10 s.
    """
    liveness: LivenessConfig = LivenessConfig()
    """How the supervisor detects a node that hangs. By default, it checks each node every 500 ms, and restarts an
    idle node that has not responded for 5 s.
    """
    _folder: ClusterFolder = PrivateAttr()
    _deployment: Deployment | None = PrivateAttr()

    def model_post_init(self, folder: ClusterFolder) -> None:
        """Store the cluster's directory, which is passed as the validation context."""
        self._folder, self._deployment = folder, folder.read_deployment()

    @property
    def folder(self) -> ClusterFolder:
        """The paths of the cluster's files."""
        return self._folder

    @property
    def deployment(self) -> Deployment | None:
        """The deployment that runs the nodes, or None if the supervisor of this directory runs them."""
        return self._deployment

    @property
    def is_operator_copy(self) -> bool:
        """Whether this directory was written by `cluster export operator`."""
        return self.deployment is not None and self.deployment.is_operator_copy

    @property
    def proxy_credentials(self) -> Path | None:
        """The path of the file with the outgoing proxy's credentials, or None if no such file is configured."""
        path = self.outgoing_proxy.credentials_file if self.outgoing_proxy else None
        return self.folder.root / path if path else None

    @property
    def is_test(self) -> bool:
        """Whether faults may be injected. Only cluster.yaml can permit that, never an environment variable."""
        return self.profile == "test"

    @property
    def nodes(self) -> dict[str, GatewayConfig | BankConfig]:
        """The settings of the gateway and the banks by name, with the gateway first."""
        return {GATEWAY: self.gateway, **self.banks}

    @property
    def web(self) -> dict[str, ApiConfig | ConsoleConfig]:
        """The settings of the API and the console by name. A server that is switched off is omitted."""
        return {name: each for name, each in ((API, self.api), (CONSOLE, self.console)) if each}

    @property
    def web_members(self) -> list[Member]:
        """The processes of the API and the console. `members` does not include them."""
        return [
            Member(
                f"{name}-{number}" if section.replicas else name,
                name,
                ProcessConfig(address=each.address, listen=each.listen_address),
                True,
                bool(self.deployment),
            )
            for name, section in self.web.items()
            for number, each in enumerate(section.servers, 1)
        ]

    @property
    def exposures(self) -> list[str]:
        """The settings that let other hosts log in, each described as in ``console.listen is 0.0.0.0:5080``."""
        servers: dict[str, ServerConfig] = {member.name: member.config for member in self.members_of(GATEWAY)}
        servers |= {**self.web, "envoy": self.envoy}
        for name, section in self.web.items():
            servers |= {f"{name}-{number}": each for number, each in enumerate(section.replicas, 1)}
        found = [
            f"{name}.{key} is {address}"
            for name, server in servers.items()
            for key, address in (("address", server.address), ("listen", server.listen))
            if address and not _LOOPBACK_HOST.fullmatch(split_address(address)[0])
        ]
        for name, server in servers.items():
            url = getattr(server, "public_url", "")
            if url and not _LOOPBACK_HOST.fullmatch(urlsplit(url).hostname or ""):
                found.append(f"{name}.public_url is {url}")
        return found

    @property
    def passkey_hosts(self) -> list[str]:
        """The host names at which passkeys work."""
        return self.console.passkey_hosts if self.console else []

    @property
    def stores(self) -> dict[str, GatewayConfig | BankConfig | ApiConfig]:
        """The settings of everything that has a database, by name: the gateway, the banks and the API."""
        return {**self.nodes, **({API: self.api} if self.api else {})}

    @property
    def members(self) -> list[Member]:
        """All processes of the gateway and the banks, starting with the gateway's processes."""
        return [member for node in self.nodes for member in self.members_of(node)]

    @property
    def remote_members(self) -> list[Member]:
        """The processes that run on other hosts."""
        return [member for member in self.members if not member.is_local]

    def members_of(self, node: str) -> list[Member]:
        """Return the replicas of a node, or its only process."""
        config = self.nodes[node]
        is_local = node == GATEWAY or self.banks[node].runs == "here"
        return [
            Member(f"{node}-{number}", node, replica, is_local and replica.runs == "here", bool(self.deployment))
            for number, replica in enumerate(config.replicas, 1)
        ] or [Member(node, node, config, is_local, bool(self.deployment))]

    def database(self, node: str, folder: ClusterFolder | None = None) -> Location:
        """Return the location of the database of ``node``, which is a key of `stores`.

        File paths are relative to ``folder``, which defaults to the cluster's own directory.
        """
        config, folder = self.stores[node], folder or self.folder
        if not config.database:
            return folder.database(node)
        if config.database == SUPERVISED:
            return self.supervised_database(node)
        password_file = config.password_file and folder.root / config.password_file
        require_standby = isinstance(config, _NodeConfig) and config.require_standby
        return PostgresLocation(config.database, self.folder.read_cluster_id(), password_file, require_standby)

    @property
    def commit_log_root(self) -> Path:
        """The directory that contains the commit logs of all gateway processes."""
        return self.folder.root / self.gateway.commit_log

    def commit_log(self, member: str, folder: ClusterFolder | None = None) -> Path:
        """Return the directory of the commit log of one gateway process.

        The path is relative to ``folder``, which defaults to the cluster's own directory.
        """
        return (folder or self.folder).root / self.gateway.commit_log / member

    def commit_logs(self, folder: ClusterFolder | None = None) -> list[LogLocation]:
        """Return the location of the commit log of each gateway process.

        For a process on another host, this is the location to which an operator must copy its log.
        """
        folder, names = folder or self.folder, [member.name for member in self.members_of(GATEWAY)]
        return [LogLocation(self.commit_log(name, folder), folder.audit_log(name).parent) for name in names]

    def supervised_database(self, node: str) -> PostgresLocation:
        """Return the location of a node's database on the supervised server. ``postgres`` must be configured."""
        assert self.postgres is not None
        name, certificate = role_name(node), quote(str(self.folder.postgres_ca))
        url = f"postgresql://{name}@{self.postgres.address}/{name}?sslmode=verify-full&sslrootcert={certificate}"
        return PostgresLocation(url, self.folder.read_cluster_id(), self.folder.postgres_password(node))

    @property
    def example_ledgers(self) -> dict[str, ExampleLedger]:
        """The ledger servers of the banks that have ``ledger: example``, by bank name."""
        return {
            name: self.folder.example_ledger(name) for name, bank in self.banks.items() if bank.has_example_ledger
        }

    @property
    def operator_name(self) -> str:
        """The name under which the web console presents the service."""
        return self.operator.name or self.name

    @property
    def needs_postgres(self) -> bool:
        """Whether the supervisor runs any PostgreSQL server."""
        return bool(self.postgres or self.example_ledgers)

    @property
    def remote_banks(self) -> dict[str, str]:
        """The addresses of the banks that have no process on this host, by name."""
        local = self.local_banks
        return {name: bank.public_address for name, bank in self.banks.items() if name not in local}

    @property
    def local_banks(self) -> list[str]:
        """The names of the banks that have a process on this host."""
        return [name for name in self.banks if any(member.is_local for member in self.members_of(name))]

    @property
    def addresses(self) -> dict[str, str]:
        """The address at which this host reaches each node, by node name, with the gateway first.

        For a node with replicas, the value is the comma-separated addresses of the replicas.
        """
        return {node: ",".join(member.address for member in self.members_of(node)) for node in self.nodes}

    @property
    def listen_addresses(self) -> dict[str, str]:
        """The address on which each process of this host listens, by process name, starting with the gateway."""
        members = {
            each.name: each.config.listen_address for each in self.members + self.web_members if each.is_local
        }
        return members | ({POSTGRES: self.postgres.address} if self.postgres else {})

    @property
    def routes(self) -> dict[str, tuple[str, Member]]:
        """The links that a test cluster needs. Each link's name maps to its caller and its server process."""
        return {
            f"{caller}->{member.name}": (caller, member)
            for caller, server in list_routes(list(self.banks))
            for member in self.members_of(server)
        }

    @property
    def links(self) -> tuple[Link, ...]:
        """The connections that pass through the fault proxy. Empty, except in a test cluster that has started."""
        try:
            proxies = json.loads(self.folder.links.read_bytes()) if self.is_test and not self.deployment else {}
        except (FileNotFoundError, ValueError):  # `up` writes it
            return ()
        return tuple(
            Link(caller, member.node, address, member.address, member.name if member.is_replica else "")
            for name, (caller, member) in self.routes.items()
            if (address := proxies.get(name))
        )

    def address_for(self, caller: str, server: str) -> str:
        """Return the address at which ``caller`` reaches ``server``, which is a node or one of its replicas.

        In a test cluster, this is an address of the fault proxy. Several addresses are separated by commas.
        """
        if caller in self.remote_banks:
            return self.gateway.public_address
        proxied = {link.name: link.address for link in self.links}
        members = [member for member in self.members if server in (member.node, member.name)]
        return ",".join(proxied.get(f"{caller}->{member.name}", member.address) for member in members)


def role_name(node: str) -> str:
    """Return the name of a node's role and database on the supervised server, such as ``bank_hdfc``."""
    return node if node in (GATEWAY, API) else f"bank_{node.lower().replace('-', '_')}"


def export_hint(name: str) -> str:
    """Return advice on how to deliver new files to a bank or replica on another host."""
    return f"{name} runs elsewhere: run `cluster export {name}` and copy the exported files to its host"


def delivery_hint(deployment: Deployment) -> str:
    """Return advice on how to deliver new files to the nodes of a deployment."""
    return f"run `cluster export {deployment.target}` again, and install the exported files as you did before"


def require_test_profile(config: ClusterConfig, feature: str) -> None:
    """Raise `CommandError` unless this is a test cluster. ``feature`` is a plural noun for the message."""
    if not config.is_test:
        raise CommandError(
            f"{feature} need a test cluster: if this cluster handles no real money, write `profile: test` into "
            f"{config.folder.config}, then run `cluster down` and `cluster up`"
        )


def load_config(path: Path) -> ClusterConfig:
    """Read and validate cluster.yaml, and make the path in ``users`` absolute. Raises `ConfigError`.

    This function also scales the deadlines of the current process to the cluster's payment timeout. That is safe
    because a command or a console works with only one cluster.
    """
    path = path.absolute()
    try:
        document = YamlDocument(decode_text(path.read_bytes()))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    except UnicodeError as error:
        raise ConfigError(f"{path}: {error}") from error
    if document.content is not None:
        _check_names(document)
        nodes = _valid_nodes(document)
        web = _valid_web(document)
        _check_nodes(document, {**nodes, **web})
        _check_databases(document, {**nodes, **{k: v for k, v in web.items() if isinstance(v, ApiConfig)}})
        _check_addresses(document, nodes, web)
        _check_durations(document)
        _check_caps(document)
        _check_bics(document, nodes)
        try:
            config = ClusterConfig.model_validate(document.content, context=ClusterFolder(path.parent, path.name))
        except ValidationError as error:
            _report_validation_errors(document, error)
        else:
            banks = {name: bank for name, bank in config.banks.items() if name not in config.retired_banks}
            if config.banks and not banks:
                document.report(("retired_banks",), "lists every bank, but a cluster needs at least one")
            if config.require_staff_passkeys and not config.passkey_hosts:
                advice = "give `console` an address or a public_url with a host name, such as localhost"
                document.report(("require_staff_passkeys",), f"needs a console at which passkeys work: {advice}")
    if document.issues:
        raise ConfigError.from_issues(path.name, sorted(document.issues, key=lambda issue: issue.line))
    scale_deadlines(config.gateway.payment_timeout)
    return config.model_copy(update={"users": path.parent / config.users, "banks": banks})


def _report_validation_errors(document: YamlDocument, errors: ValidationError) -> None:
    """Report pydantic's errors in the terms of cluster.yaml."""
    for error in errors.errors():
        key = tuple(str(part) for part in error["loc"] if part != "[key]")
        # A misplaced URL may have a password.
        actual = "a URL" if "://" in str(error["input"]) else repr(str(error["input"])[:40])
        match error["type"]:
            case "extra_forbidden":
                message = f"there is no such key; {_suggest_key(key)}"
            case "missing":
                message = "is missing"
            case "model_type" | "model_attributes_type" | "dict_type":
                message = f"must be a block of keys, not {actual}"
            case "tuple_type":
                examples = {
                    "replicas": "[localhost:50052, localhost:50053]",
                    "allow": "[10.1.0.0/16]",
                    "scopes": "[email]",
                }
                message = f"must be a list, such as {examples.get(key[-1], '[till]')}, not {actual}"
            case "bool_parsing" | "bool_type":
                message = f"must be true or false, not {actual}"
            case "literal_error":
                message = f"must be {error['ctx']['expected']}, not {actual}"
            case "string_type":
                message = "must be plain text"
            case _:
                message = error["msg"].removeprefix("Value error, ")
                message = message.replace(repr(error["input"]), actual) if actual == "a URL" else message
        document.report(key, message)


def _suggest_key(key: tuple[str, ...]) -> str:
    section: type[BaseModel] = ClusterConfig
    optional: dict[str, type[BaseModel]] = {
        POSTGRES: PostgresConfig,
        API: ApiConfig,
        CONSOLE: ConsoleConfig,
        LEDGER: LedgerConfig,
        "oidc": OidcConfig,
        "staff_oidc": OidcConfig,
        "outgoing_proxy": OutgoingProxyConfig,
    }
    replica = {API: ServerConfig, CONSOLE: ConsoleReplicaConfig}.get(key[0], ReplicaConfig)
    if key[0] == "banks":
        section, key = BankConfig, key[2:]
    for name in key[:-1]:
        if name == "replicas":
            section = replica
            break
        section = optional.get(name) or type(section.model_fields[name].default)
    similar = get_close_matches(key[-1], section.model_fields, n=1)
    if section is LedgerConfig and not similar:
        return "a connector's own settings belong in `options`"
    return f"did you mean {similar[0]}?" if similar else "docs/reference/cluster-yaml.md lists all keys"


SectionT = TypeVar("SectionT", bound=_Section)


def _valid_section(document: YamlDocument, model: type[SectionT], *key: str) -> SectionT | None:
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


def _valid_nodes(document: YamlDocument) -> dict[KeyPath, _NodeConfig]:
    nodes: dict[KeyPath, _NodeConfig | None] = {(GATEWAY,): _valid_section(document, GatewayConfig, GATEWAY)}
    for name in document.section("banks"):
        nodes["banks", name] = _valid_section(document, BankConfig, "banks", name)
    return {key: node for key, node in nodes.items() if node}


def _valid_web(document: YamlDocument) -> dict[KeyPath, _WebConfig]:
    models: dict[str, type[_WebConfig]] = {API: ApiConfig, CONSOLE: ConsoleConfig}
    sections = {name: _valid_section(document, model, name) for name, model in models.items()}
    return {(name,): each for name, each in sections.items() if each and name in document.section()}


def _processes(key: KeyPath, node: _NodeConfig) -> Iterator[tuple[KeyPath, ProcessConfig, bool]]:
    """Yield the key and the section of each process of a node, and whether it runs elsewhere."""
    is_elsewhere = isinstance(node, BankConfig) and node.runs == "elsewhere"
    for index, replica in enumerate(node.replicas):
        yield (*key, "replicas", str(index)), replica, is_elsewhere or replica.runs == "elsewhere"
    if node.address and not node.replicas:
        yield key, node, is_elsewhere


def _check_nodes(document: YamlDocument, nodes: dict[KeyPath, _NodeConfig | _WebConfig]) -> None:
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
        of_process = {"listen"} if isinstance(node, _WebConfig) else ProcessConfig.model_fields.keys()
        for name in node.model_fields_set & of_process if node.replicas else ():
            document.report((*key, name), "cannot be combined with replicas: set this key in each replica instead")
        if node.replicas and isinstance(node, _StoreConfig) and not node.database:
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


def _check_databases(document: YamlDocument, nodes: dict[KeyPath, _StoreConfig]) -> None:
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
            elif isinstance(node, _NodeConfig) and any(elsewhere for _, _, elsewhere in _processes(key, node)):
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
    document: YamlDocument, nodes: dict[KeyPath, _NodeConfig], web: dict[KeyPath, _WebConfig]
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


def _web_ports(key: KeyPath, section: _WebConfig) -> Iterator[tuple[KeyPath, str, bool]]:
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


def _check_caps(document: YamlDocument) -> None:
    try:
        currency = normalize_currency(str(document.section().get("currency", _DEFAULT_CURRENCY)))
    except ValueError:
        return  # reported with its own key
    for name in document.section("banks"):
        try:
            if isinstance(cap := document.section("banks", name).get("net_debit_cap"), str) and cap != _NO_CAP:
                parse_amount(cap, currency)
        except ValueError as error:
            document.report(("banks", name, "net_debit_cap"), f"{error}; for no cap, write `{_NO_CAP}`")


def _check_bics(document: YamlDocument, nodes: Mapping[KeyPath, object]) -> None:
    owners: dict[str, KeyPath] = {}
    for key, node in nodes.items():
        if isinstance(node, BankConfig) and node.bic and (owner := owners.setdefault(node.bic, key)) != key:
            document.report((*key, "bic"), f"is already the BIC of {owner[-1]}")


def _check_durations(document: YamlDocument) -> None:
    restart = _valid_section(document, RestartConfig, "restart")
    if restart and restart.max_backoff < restart.backoff:
        document.report(("restart", "max_backoff"), "must not be less than backoff")
    liveness = _valid_section(document, LivenessConfig, "liveness")
    if liveness and liveness.hung_after < 2 * liveness.interval:
        document.report(("liveness", "hung_after"), "must be at least twice the interval")
