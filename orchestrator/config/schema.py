"""The sections and keys of cluster.yaml. `ClusterSettings`, at the end, is the top level of the file.

The reference for cluster.yaml is generated from the docstrings of the models and their fields. Those docstrings
are therefore Markdown, and describe each value as a user writes it, not as the field stores it. After parsing, a
duration is a number of seconds, and an optional text that was omitted is an empty string.
"""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict

from interbank.deadlines import DEFAULT_PAYMENT_TIMEOUT_S
from interbank.money import parse_amount
from interbank.names import normalize_bic, normalize_iban, parse_time_zone, split_address
from nodes.core.clocks import IDLE_TIMEOUT_DEFAULT_S, MAX_OFFSET_DEFAULT_S
from nodes.core.funding.sepa import PAIN_VERSIONS, PAYOUTS_PER_RUN, PAYOUTS_PER_RUN_MAX
from nodes.core.funding.top_up import HOLDER_MAX, TEXT_MAX, normalize_line
from nodes.core.process_names import CONSOLE
from nodes.core.users.passkeys import passkey_host
from nodes.core.users.providers import (
    DEFAULT_CLAIM,
    IDENTIFIER_RULE,
    ISSUER_RULE,
    SCOPE_RULE,
    is_identifier,
    is_issuer,
    is_scope,
)
from nodes.security.mail_server import PER_MINUTE_DEFAULT, parse_sender
from nodes.security.outgoing_proxy import parse_proxy_url
from orchestrator.config.field_types import (
    LOOPBACK_HOST,
    Address,
    BankName,
    ClientName,
    ClusterName,
    Currency,
    OperatorName,
    PageLink,
    Seconds,
    check_discovery_url,
    expand_replica,
    parse_closing_interval,
    parse_count,
    parse_database,
    parse_idle_timeout,
    parse_language,
    parse_listen,
    parse_long_duration,
    parse_network,
    parse_pain_version,
    parse_public_url,
    parse_rate_limit,
    parse_repository,
    parse_retention,
    parse_start_limit,
    parse_time_of_day,
    parse_times,
    require,
    validate_path,
    validate_secret_path,
)
from orchestrator.config.ledger import ExampleLedgerConfig, LedgerConfig, parse_ledger
from orchestrator.config.paths import COMMIT_LOG
from orchestrator.config.time_zone import DEFAULT_TIME_ZONE

NO_CAP = "none"
DEFAULT_CURRENCY = "INR"
_WILDCARD_HOSTS = ("0.0.0.0", "::")  # noqa: S104 - compared with, not bound


class Section(BaseModel):
    """A block of keys, which is immutable and rejects unknown keys."""

    # Only the whole file is validated, so building a validator for each section would only delay every command.
    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)


class LimitsConfig(Section):
    """The limits that the gateway applies to each client certificate.

    The gateway rejects a call that exceeds a limit with `RESOURCE_EXHAUSTED` and a retry delay (`RetryInfo`). Both
    `cluster status` and the metric `interbank_rejected_requests_total` count the rejected calls.
    """

    max_concurrent_calls: Annotated[int, BeforeValidator(parse_count)] = 256
    """The maximum number of calls and streams that one client may have in progress at the gateway at the same
    time. Write a whole number from 1 to 999999999. The default is `256`.
    """
    rate_limit: Annotated[int | None, BeforeValidator(parse_rate_limit)] = None
    """The maximum number of requests per second that one client may send to the gateway. Each payment in a batch
    counts as one request. Write a whole number from 1 to 999999999, such as `200`, or `off` for no rate limit. The
    default is `off`.
    """


class ServerConfig(Section):
    """The network address of one server process."""

    address: Address
    """The address at which other hosts reach this process, in the form `HOST:PORT`, such as
    `pay.example.org:50052`. The host is a host name or an IP address, and the port is from 1 to 65535. Write an
    IPv6 address in brackets and quotes, as in `'[::1]:50052'`. This key is required.
    """
    listen: Annotated[str, AfterValidator(parse_listen)] = ""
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
        return bool(LOOPBACK_HOST.fullmatch(split_address(self.listen_address)[0]))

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


class StoreConfig(Section):
    """The settings of anything that has a database."""

    database: Annotated[str, AfterValidator(parse_database)] = ""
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
    password_file: Annotated[Path | None, BeforeValidator(validate_path)] = None
    """The path of a file that contains only the password for the PostgreSQL database, such as `gateway.password`.
    A relative path starts from the directory of cluster.yaml. This key is allowed only if `database` is a URL. By
    default, the password is read from the environment variable `PGPASSWORD` or from `~/.pgpass`.
    """


class NodeConfig(ProcessConfig, StoreConfig):
    """The settings that the gateway and the banks have in common."""

    address: Address = ""
    """The address at which the gateway and other hosts reach this bank, in the form `HOST:PORT`, such as
    `localhost:60051`. The host is a host name or an IP address, and the port is from 1 to 65535. Write an IPv6
    address in brackets and quotes, as in `'[::1]:60051'`. This key is required, unless the bank has `replicas`, in
    which case it is not allowed.
    """
    replicas: tuple[Annotated[ReplicaConfig, BeforeValidator(expand_replica)], ...] = ()
    """The replicas of this node. Replicas are processes that share one PostgreSQL database: one of them is the
    leader, and another takes over if the leader fails. Write a list in which each entry is either an address or a
    block of keys, such as `[localhost:50052, localhost:50053]`. Each replica is named after its node and its
    position in the list, as in `gateway-1` or `HDFC-2`.

    This key requires `database`. It cannot be combined with the node's own `address`, `listen` and `monitoring`,
    so set those keys in each entry instead. By default, the node runs as a single process.
    `cluster init --replicated` writes a complete configuration with replicas.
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


class GatewayConfig(NodeConfig):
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
    commit_log: Annotated[Path, BeforeValidator(validate_path)] = Path(COMMIT_LOG)
    """The directory for the gateway's commit log, which is a copy of every change that the gateway commits.
    `cluster recover` uses this log to rebuild a lost database. Each replica of the gateway writes
    to its own subdirectory. Put the directory on a different disk from the database, and protect it like a backup.
    A relative path starts from the directory of cluster.yaml. The default is `commit-log`.
    """


class OidcConfig(Section):
    """An OpenID Connect (OIDC) provider, and the client that you have registered there for the cluster.

    The files that these keys refer to must exist on the host where you run `cluster apply`, which sends their
    contents to the gateway. `cluster doctor` tests the settings, even before you apply them.
    """

    issuer: Annotated[str, require(is_issuer, ISSUER_RULE)]
    """The issuer URL of the OIDC provider, such as `https://id.hdfc.example`. Copy it exactly from the provider's
    discovery document, including any final slash. The URL must not contain a query, and must use `https` unless
    its host is `localhost`, `127.0.0.1` or `::1`. Changing the issuer ends the sessions of the provider's users.
    This key is required.
    """
    client_id: Annotated[str, require(is_identifier, f"must be {IDENTIFIER_RULE}")]
    """The ID of the client that you have registered for the cluster at the OIDC provider, such as `payments`. It
    consists of 1 to 255 printable ASCII characters. This key is required.
    """
    client_secret_file: Annotated[Path | None, BeforeValidator(validate_path)] = None
    """The path of a file that contains the secret of the OIDC client, such as `certs/HDFC-oidc.secret`. A relative
    path starts from the directory of cluster.yaml. Keep the file in `certs/`, so that backups include it. Omit
    this key if the client has no secret.
    """
    ca: Annotated[Path | None, BeforeValidator(validate_path)] = None
    """The path of a PEM file with the certificate authorities that issue the OIDC provider's TLS certificates,
    such as `certs/id-ca.crt`. A relative path starts from the directory of cluster.yaml. By default, the gateway
    trusts the public certificate authorities.
    """
    discovery_url: Annotated[str, AfterValidator(check_discovery_url)] = ""
    """The URL of the OIDC provider's discovery document, if the document is not in the standard location. The
    issuer in the document must still equal `issuer`. The URL must use `https`, except that it may use `http` on a
    loopback address if `issuer` does too. The default is `issuer` followed by `/.well-known/openid-configuration`.
    """
    scopes: tuple[Annotated[str, require(is_scope, SCOPE_RULE)], ...] = ()
    """The scopes that a login requests from the OIDC provider in addition to `openid`. Write a list of up to 16
    scope names, such as `[email]`. By default, a login requests only `openid`.
    """
    subject_claim: Annotated[str, require(is_identifier, f"must be {IDENTIFIER_RULE}")] = DEFAULT_CLAIM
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


class OutgoingProxyConfig(Section):
    """The HTTP proxy through which the gateway reaches OIDC providers and the HTTP API sends webhooks.

    The proxy must allow the `CONNECT` method. TLS runs from end to end, but the connection to the proxy itself is
    not encrypted, so keep the proxy on a private network.
    """

    url: Annotated[str, AfterValidator(parse_proxy_url)]
    """The URL of the outgoing HTTP proxy, in the form `http://HOST:PORT`, such as `http://proxy.example.org:3128`.
    The URL must not contain a user name or a password; put those in `credentials_file`. This key is required.
    """
    credentials_file: Annotated[Path | None, BeforeValidator(validate_path)] = None
    """The path of a file with the credentials for Basic authentication at the outgoing proxy, such as
    `certs/proxy.secret`. The file contains one line of the form `USER:PASSWORD`. A relative path starts from the
    directory of cluster.yaml. By default, no credentials are sent to the proxy.
    """


_AmountLimit = Annotated[str | None, BeforeValidator(lambda text: None if text == NO_CAP else text)]


class BankConfig(NodeConfig):
    """The settings of one bank, which holds accounts and votes on the payments that involve them."""

    runs: Literal["here", "elsewhere"] = "here"
    """Where this bank runs. With `here`, `cluster up` starts the bank on this host. With `elsewhere`, you start it
    on another host, from the files that `cluster export bank NAME` writes, and that host must be able to reach
    `gateway.address`. A cluster with `profile: test` does not allow `elsewhere`. The default is `here`.
    """
    net_debit_cap: _AmountLimit = None
    """The maximum net amount that this bank may owe the other banks before it settles. A payment, an authorization
    or a refund that would exceed the cap is declined with the reason `bank_limit_exceeded`. Write an amount of
    zero or more in the cluster's currency, such as `50,000.00`. `cluster apply` and `cluster up` apply a change
    without restarting any node. Write `none` for no cap, which is the default. A cluster that is exported or
    reachable from other hosts must set this key for every bank, unless it has only one.
    """
    ceiling: _AmountLimit = None
    """The maximum total that this bank may owe its customers. The bank declines a deposit, an opening balance or
    money from another bank that would exceed the ceiling, with the reason `balance_limit_exceeded`. If the bank
    has its own ledger, the ceiling limits the net amount that its customers have received through the cluster.
    Write an amount of zero or more in the cluster's currency, such as `250,000.00`, or `none`, which is the
    default. A cluster that is exported or reachable from other hosts must set this key for every bank.

    The ceiling is a command-line option of the bank, so `cluster apply` cannot change it. Run `cluster down` and
    `cluster up`, or install a new export on the bank's host.
    """
    memos: bool = False
    """Whether `cluster bank payments` shows this bank the memos of the transactions in which it takes part, for
    example for its customers' statements. This includes earlier transactions, and anybody who steals the bank's
    key can then read those memos too. A change takes effect after `cluster apply`. The default is `false`.
    """
    bic: Annotated[str, AfterValidator(normalize_bic)] = ""
    """The Business Identifier Code (BIC) of this bank, which has 8 or 11 characters, such as `HDFCINBB`. Payment
    files can identify the bank by its BIC, and camt.053 statements show it. No two banks may have the same BIC.
    `HDFCINBBXXX` counts as the same BIC as `HDFCINBB`, but any other branch code makes a different one. A change
    takes effect after `cluster apply`. By default, the bank has no BIC.
    """
    iban: Annotated[str, AfterValidator(normalize_iban)] = ""
    """The IBAN of the real bank account that holds the money of this bank's customers, such as
    `DE89 3704 0044 0532 0130 00`. The wallet shows it to those customers for top-ups by bank transfer, and the
    staff upload its statements. It requires `account_holder`. No two banks may have the same IBAN, and a bank with
    its own `ledger` cannot have one. A change takes effect after `cluster apply`, and cannot be made in the
    console. By default, the bank takes no top-ups by bank transfer.
    """
    account_holder: Annotated[str, AfterValidator(lambda text: normalize_line(text, HOLDER_MAX))] = ""
    """The name in which the account with the `iban` is held, in up to 70 characters. Write it exactly as the real
    bank does, because a customer's banking app compares the two. This key is required with `iban`.
    """
    top_up_text: Annotated[str, AfterValidator(lambda text: normalize_line(text, TEXT_MAX))] = ""
    """Your own explanation of how this bank's customers can top up, such as `Pay cash at the library's desk.` The
    wallet shows it as plain text in every language, below the details for a bank transfer if there is an `iban`.
    Write up to 500 characters. A change takes effect after `cluster apply`. By default, there is no text, and the
    wallet offers **Top up** only if there is an `iban`.
    """
    pain_version: Annotated[str, BeforeValidator(parse_pain_version)] = PAIN_VERSIONS[0]
    """The version of pain.001 in which the payout files for the account with the `iban` are written: `"09"`, which
    is the default, or `"03"` if the real bank requires it. A change takes effect after `cluster apply`, for the
    payout runs that are planned afterwards.
    """
    payouts_per_run: Annotated[
        int,
        BeforeValidator(parse_count),
        require(lambda count: count <= PAYOUTS_PER_RUN_MAX, f"must be at most {PAYOUTS_PER_RUN_MAX:,}"),
    ] = PAYOUTS_PER_RUN
    """The most payouts of one run, from 1 to 5,000. The others wait for the next run. Set it to the number of
    transfers that the real bank accepts in one batch. A change takes effect after `cluster apply`, for the payout
    runs that are planned afterwards.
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


class BankFirewallConfig(Section):
    """The firewall scripts that `cluster export` writes to restrict who can connect to the banks."""

    enabled: bool = True
    """Whether exports include a firewall script for each bank that listens on an address other than loopback.
    Write `false` if you restrict access to the banks by other means. If such a bank exists, the systemd and
    Compose exports require you to set either this key or `allow`. The default is `true`.
    """
    allow: tuple[Annotated[str, AfterValidator(parse_network)], ...] = ()
    """Additional networks that the exported firewall scripts allow to connect to the banks. The scripts always
    allow the bank's own host and replicas, the gateway, and the console for staff. List the hosts on which
    operators run `cluster` commands, and any node whose connections do not come from its `address`, for example
    because of NAT. Write a list in CIDR notation, such as `[10.0.0.6/32, "fd00:1::/64"]`. The default is `[]`.
    """


class WebhooksConfig(Section):
    """The restrictions on where the HTTP API sends webhooks."""

    allow: tuple[Annotated[str, AfterValidator(parse_network)], ...] = ()
    """The private networks to which webhooks may be sent. Outside these networks, webhooks are sent only to public
    addresses, and only over HTTPS. **Every customer can make the API send requests to any port in the listed
    networks**, even over plain HTTP. Requests to these networks bypass `outgoing_proxy`. Write a list in CIDR
    notation, such as `[10.1.0.0/16]`, or `[127.0.0.0/8, "::1/128"]` for this machine. The default is `[]`.
    """


class WebConfig(ServerConfig):
    """The settings that the HTTP API and the console have in common."""

    replicas: tuple[Annotated[ServerConfig, BeforeValidator(expand_replica)], ...] = ()
    """The replicas of the HTTP API, which can run behind a load balancer that passes TLS through. Write a list in
    which each entry is either an address or a block with `address` and `listen`, such as
    `[localhost:5443, localhost:5444]`. The replicas are named `api-1`, `api-2` and so on. They share one
    PostgreSQL database, so this key requires `database`. With replicas, the section's own `listen` is not allowed,
    and its `address` is the optional address of the load balancer. By default, the API runs as a single process.
    """
    public_url: Annotated[str, AfterValidator(parse_public_url)] = ""
    """The URL at which users reach this server through a reverse proxy, such as `https://pay.example.org`. For the
    HTTP API, this is the URL that callers with API keys use. For the console, it is the URL that browsers use, and
    payment links begin with it. The URL must not have a path, and must use `https` unless its host is a loopback
    address. By default, no reverse proxy is assumed, and URLs are built from `address`.
    """
    trusted_proxies: tuple[Annotated[str, AfterValidator(parse_network)], ...] = ()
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


class ApiConfig(WebConfig, StoreConfig):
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


class ConsoleConfig(WebConfig):
    """The settings of the web console, which also serves the page on which payers approve payment requests.

    The console serves plain HTTP if it listens only on loopback addresses. Otherwise it serves HTTPS, with a
    certificate from the cluster's certificate authority.
    """

    address: Address = "localhost:5080"
    """The host and port in the URL of the console, in the form `HOST:PORT`, such as `pay.example.org:5080`.
    Requests must be addressed to this host or to `localhost`. If the console has `replicas`, this key is the
    address of their load balancer, and you omit it if there is none. Otherwise, the default is `localhost:5080`.
    """
    replicas: tuple[Annotated[ConsoleReplicaConfig, BeforeValidator(expand_replica)], ...] = ()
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
    staff_public_url: Annotated[str, AfterValidator(parse_public_url)] = ""
    """The URL at which staff reach their replicas of the console through a reverse proxy, such as
    `https://staff.example.org`. Those are the replicas whose audience is `everyone`, and only passkeys can then
    log in there. This key requires a `public_url` with another host name, and a replica for `customers`. By
    default, staff use the address of their replica.
    """
    idle_timeout: Annotated[float, BeforeValidator(parse_idle_timeout)] = IDLE_TIMEOUT_DEFAULT_S
    """How long a user of the console or the approval page may go without clicking, typing or scrolling before
    being logged out. A session lasts at most one hour, even if the user stays active. Write a duration from `10s`
    to `1h`. The default is `15m`.
    """

    @property
    def has_tls(self) -> bool:
        """Whether the console serves HTTPS. It does, unless all replicas and their load balancer use loopback."""
        addresses = [each.listen_address for each in self.servers] + [self.balancer] * bool(self.balancer)
        return not all(LOOPBACK_HOST.fullmatch(split_address(each)[0]) for each in addresses)

    @property
    def checkout_url(self) -> str:
        """The URL at which a customer's browser reaches the console. Payment links begin with this URL."""
        public = [each.address for each in self.replicas if (each.audience or self.audience) == "customers"]
        return self.public_url or self.url_at(self.balancer or [*public, *self.addresses][0])

    @property
    def staff_url(self) -> str:
        """The URL at which operators and auditors reach the console."""
        if self.staff_public_url:
            return self.staff_public_url
        staff = [
            replica.address for replica in self.replicas if (replica.audience or self.audience) != "customers"
        ]
        return self.url_at(staff[0]) if 0 < len(staff) < len(self.replicas) else self.checkout_url

    @property
    def origins(self) -> list[str]:
        """Every origin at which a browser may reach the console, with the preferred origin first."""
        urls = [self.checkout_url, *filter(None, [self.staff_public_url]), *map(self.url_at, self.addresses)]
        return list(dict.fromkeys(map(_origin, urls)))

    @property
    def customer_origins(self) -> list[str]:
        """The `origins` that lead to a process whose audience is ``customers``."""
        audiences = {each.address: each.audience or self.audience for each in self.replicas}
        if "customers" not in (audiences.values() or [self.audience]):
            return []
        staff = [self.url_at(address) for address, audience in audiences.items() if audience != "customers"]
        return [origin for origin in self.origins if origin not in map(_origin, [self.staff_public_url, *staff])]

    @property
    def passkey_hosts(self) -> list[str]:
        """The host names in `origins` at which passkeys work. Browsers do not allow passkeys at IP addresses."""
        return sorted(set(filter(None, map(passkey_host, self.origins))))

    def activation_url(self, token: str, *, is_staff: bool = False) -> str:
        """Return the URL of an activation link, at a console where the link's user can log in.

        The token is in the fragment, which browsers send neither to servers nor in the header Referer.
        """
        return f"{self.staff_url if is_staff else self.checkout_url}/activate#{token}"

    def audience_of(self, name: str) -> Audience:
        """Return the audience of the process with this name, such as ``console`` or ``console-2``."""
        own = {f"{CONSOLE}-{number}": each.audience for number, each in enumerate(self.replicas, 1)}
        return own.get(name) or self.audience


def _origin(url: str) -> str:
    return url.lower().removesuffix(":443" if url.startswith("https:") else ":80")


class DefaultLimitsConfig(Section):
    """The limits on how much a customer can pay, each of which applies unless the customer has their own."""

    per_payment: _AmountLimit = None
    """The maximum amount of a single payment, charge or authorization. Write an amount of zero or more in the
    cluster's currency, such as `200.00`, or `none`, which is the default.
    """
    per_day: _AmountLimit = None
    """The maximum total that a customer can pay in one calendar day, from all accounts together. Write an amount
    of zero or more in the cluster's currency, such as `500.00`, or `none`, which is the default.
    """

    def to_minor(self, currency: str) -> dict[str, int]:
        """Return the limits that are set, in minor units, by the names of the fields of `UserLimits`."""
        limits = self.model_dump(exclude_none=True)
        return {f"{name}_minor": parse_amount(text, currency) for name, text in limits.items()}


class OperatorConfig(Section):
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


class PostgresConfig(Section):
    """The PostgreSQL server that `cluster up` runs for the nodes that have `database: supervised`.

    The server requires PostgreSQL 15 or newer to be installed, and keeps its files in `state/postgres`. It has no
    standby, and accepts connections only from this host.
    """

    address: Annotated[
        Address, require(lambda text: split_address(text)[0] == "localhost", "must be localhost:PORT")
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
    listen: Annotated[str, AfterValidator(parse_listen)] = ""
    """The local IP address on which Envoy listens, with or without a port, such as `0.0.0.0` or `10.0.0.5:8443`.
    If you omit the port, Envoy uses the port of `address`. By default, Envoy listens on `address` if its host is
    an IP address, on `127.0.0.1` if its host is `localhost`, and on `0.0.0.0` if it has any other host name.
    """
    monitoring: Address = ""
    """The address at which Envoy serves a readiness check (`/ready`) and Prometheus metrics (`/stats/prometheus`)
    over plain HTTP. Write `HOST:PORT`, such as `127.0.0.1:9901`. By default, Envoy does not serve these endpoints.
    """
    rate_limit: Annotated[int, BeforeValidator(parse_count)] = 200
    """The maximum number of calls per second that Envoy accepts from each client. A stream counts as one call.
    Write a whole number from 1 to 999999999. The default is `200`.
    """


class SettlementConfig(Section):
    """The schedule on which the gateway closes settlement windows.

    Closing a window fixes the net amounts that the banks owe each other for it. If there are any, an operator
    still has to settle the window afterwards.
    """

    close_at: Annotated[str | None, BeforeValidator(parse_times)] = None
    """The times of day at which the gateway closes the current settlement window, in the cluster's `time_zone`.
    Write one time on the 24-hour clock, such as `"17:00"`, or a list, such as `["09:00", "17:00"]`. This key
    cannot be combined with `close_every`. By default, no window closes at a fixed time of day.
    """
    close_every: Annotated[int | Literal["month"] | None, BeforeValidator(parse_closing_interval)] = None
    """The interval at which the gateway closes the current settlement window, counted from midnight in the
    cluster's `time_zone`. Write a duration of whole seconds that divides a day into equal parts, such as `15m`,
    `1h` or `24h`, or write `month` to close the window at the midnight that ends each calendar month. This key
    cannot be combined with `close_at`. By default, no window closes at a fixed interval.
    """


KEEP_DEFAULT, KEEP_WHEN_SHIPPED = 5, 2
"""The most and the fewest local backups that stay if `BackupsConfig.keep` is not set."""


class BackupsConfig(Section):
    """Where and when the supervisor backs up the cluster. A plain `cluster backup` uses the same settings."""

    directory: Annotated[Path, BeforeValidator(validate_path)] = Path("backups")
    """The directory for the backups, which should be on a different disk from the databases, and which no other
    cluster should use. A relative path starts from the directory of cluster.yaml. The default is `backups`.
    """
    at: Annotated[str, BeforeValidator(parse_time_of_day)] = "03:00"
    """The time of the daily backup, on the 24-hour clock in the cluster's `time_zone`. A missed backup is made up
    when the cluster next starts. The default is `"03:00"`.
    """
    keep: Annotated[int | None, BeforeValidator(parse_count)] = None
    """How many backups are kept. After a successful backup, the older ones are deleted, together with the part of
    the commit log that only they needed. Write a whole number from 1 to 999999999. By default, five are kept, or
    only two if the `offsite` repository has the others.
    """
    offsite: Annotated[str | None, BeforeValidator(parse_repository)] = None
    """The restic repository to which the backups and, every minute, the commit log are shipped, such as
    `sftp:vault.example.com:payments`. If the address contains a secret, write `env:NAME`, and set that variable
    in `certs/offsite/environment` or in the supervisor's environment. Without a repository, nothing is shipped,
    and `cluster status` warns. Write `none` if you keep a copy at another site by other means.
    """


class AlertsConfig(Section):
    """Where and when the supervisor sends alerts about the problems that `cluster status` shows."""

    urls_file: Annotated[Path, BeforeValidator(validate_secret_path)] = Path("alerts.secret")
    """The path of a private file with a line `send_to: URL` for each Apprise URL that receives the alerts, and an
    optional line `heartbeat: URL`. An edit of that file needs no restart. A relative path starts from the
    directory of cluster.yaml. The default is `alerts.secret`.
    """
    after: Annotated[float, BeforeValidator(parse_long_duration)] = 60.0
    """How long a problem must last before an alert is sent. The alert ends when the problem has been absent for at
    least five times as long. Write a duration from `1s` to `1h`. The default is `1m`.
    """


class MailConfig(Section):
    """The mail server through which the gateway sends activation links to ordinary members."""

    server: Address
    """The SMTP server, such as `smtp.example.org:587`. It must offer STARTTLS, or TLS on port 465, with a
    certificate for this host name. This key is required.
    """
    sender: Annotated[str, AfterValidator(parse_sender)]
    """The address that the mail comes from, such as `pay@example.org`. This key is required."""
    username: Annotated[str, require(str.isprintable, "must be one line")] = ""
    """The user name with which the gateway logs in at the mail server. The default is `sender`."""
    password_file: Annotated[Path, BeforeValidator(validate_path)] = Path("mail.secret")
    """The path of a private file whose only line is the password. An edit of that file needs no restart. A
    relative path starts from the directory of cluster.yaml. The default is `mail.secret`.
    """
    ca_file: Annotated[Path | None, BeforeValidator(validate_path)] = None
    """The path of a PEM file with the CA certificates that verify the mail server. By default, the host's CAs
    verify it.
    """
    language: Annotated[str, AfterValidator(parse_language)] = "en"
    """The language of mail to members whose own language is not known, such as `de`. The default is `en`."""
    per_minute: Annotated[int, BeforeValidator(parse_count)] = PER_MINUTE_DEFAULT
    """The maximum number of mails that the gateway sends in a minute. The default is `30`."""


class RestartConfig(Section):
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
    give_up_after: Annotated[tuple[int, float], BeforeValidator(parse_start_limit)] = (5, 10.0)
    """The point at which the supervisor stops restarting a node that keeps exiting. If a node exits after this
    many starts within this period, it stays in the state `FATAL` until you run `cluster up` again. Exits with an
    external cause, such as a full disk or a port that is in use, do not count. Write `N starts in DURATION`, where
    `N` is from 1 to 9999 and the duration is at most `1h`. The default is `5 starts in 10s`.
    """


class LivenessConfig(Section):
    """How the supervisor, the background process that `cluster up` starts, detects a node that hangs."""

    interval: Seconds = 0.5
    """The time between two health checks of each node by the supervisor. Write a duration with the unit `ms`, `s`,
    `m` or `h`, above zero and at most half of `hung_after`. The default is `500ms`.
    """
    hung_after: Seconds = 5.0
    """How long an idle node may fail to respond to health checks before the supervisor kills and restarts it. A
    node that is using the CPU, or waiting for it, is allowed 12 times as long. Write a duration that is at least
    twice `interval` and at most `1h`. The default is `5s`.
    """


class ClusterSettings(Section):
    """The top level of cluster.yaml, which defines the gateway, the banks and the cluster-wide settings."""

    name: ClusterName = "payments.local"
    """The name of the cluster, which is part of every certificate and token. Write a DNS name in lower case, with
    at most 100 characters. The name does not have to exist in DNS. The default is `payments.local`.
    """
    profile: Literal["standard", "test"] = "standard"
    """Whether this is a `standard` cluster or a `test` cluster. Only a test cluster allows failpoints (crashes at
    chosen places in the code), network faults between its nodes, and simulated clock errors. All nodes of a test
    cluster must run on this host. Never use `test` with real money. A cluster that is exported or reachable from
    other hosts refuses `test`, unless it sets `allow_demo_passwords`. The default is `standard`.
    """
    demo: bool = False
    """Whether the console offers its demo features. With `true`, operators can inject faults, such as killing a
    node, and generate a load of payments, and the login page offers the users who still have a demo password.
    Never enable this key with real money. A cluster that is exported or reachable from other hosts refuses `true`,
    unless it sets `allow_demo_passwords`. The default is `false`, but the cluster.yaml in a source checkout sets
    it to `true`.
    """
    allow_demo_passwords: bool = False
    """Whether the cluster may be exposed while an enabled user has a publicly known demo password,
    such as `alice123`. With `false`, `cluster export` refuses to run while such a user exists. `cluster up`,
    `cluster apply` and `cluster user enable` also refuse if other hosts can reach the gateway, the HTTP API, the
    console or Envoy. An exposed cluster also needs this key in order to have `profile: test` or `demo: true`.
    Never enable this key with real money. The default is `false`.
    """
    currency: Currency = DEFAULT_CURRENCY
    """The currency of all accounts, and of the amounts in cluster.yaml and users.json. Write a current ISO 4217
    code for which the standard defines a minor unit, such as `EUR`, `XOF` or `TND`. The code is case-insensitive.
    The default is `INR`.
    """
    time_zone: Annotated[str, AfterValidator(lambda name: parse_time_zone(name).key)] = DEFAULT_TIME_ZONE
    """The time zone in which the cluster's calendar day begins and ends. It determines when daily limits reset and
    when scheduled settlement windows close. The console, the shell and all commands show and read times in this
    zone. Write an IANA time zone name, such as `Asia/Kolkata`. The default is `UTC`.
    """
    default_limits: DefaultLimitsConfig = DefaultLimitsConfig()
    """The payment limits of customers who have none of their own, including merchants. Refunds and withdrawals are
    never limited. A change takes effect when the cluster restarts. If you omit this section, there are no default
    limits.
    """
    max_clock_offset: Annotated[float, BeforeValidator(parse_long_duration)] = MAX_OFFSET_DEFAULT_S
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
    `certs/client/`. Copy both files, such as `till.crt` and `till.key`, to the program's host. Removing a name
    does not revoke its certificate; use `cluster certs revoke NAME` for that. The default is `[]`.

    A name consists of 1 to 32 letters, digits and hyphens, starts with a letter, and is case-insensitive. It must
    not be the name of a bank, or one of `api`, `ca`, `console`, `gateway`, `operator`, `proxy` and `shell`.
    """
    users: Annotated[Path, BeforeValidator(validate_path)] = Path("users.json")
    """The path of the JSON file that declares users, with their accounts, opening balances and limits. A relative
    path starts from the directory of cluster.yaml. The default is `users.json`.
    """
    retention: Annotated[int | None, BeforeValidator(parse_retention)] = None
    """How long the nodes keep the compressed archives of the transaction log (`logs/transactions.json`) and of the
    audit logs. Write a number of days from `1d` to `99999d`, such as `400d`, or `forever`. The databases keep
    every payment regardless of this key. The default is `forever`.
    """
    backups: BackupsConfig | None = None
    """The settings of the daily backups, such as `{directory: /mnt/backups}`. A change takes effect when the
    cluster restarts. An export uses `keep` and, except for Docker Compose, `at`, but has a directory of its own.
    If you omit this section, the supervisor takes no backups.
    """
    alerts: AlertsConfig | None = None
    """The settings of the alerts. Write `alerts: {}` to use the default settings. A change takes effect when the
    cluster restarts. An export ignores this section. If you omit it, the supervisor sends no alerts.
    """
    mail: MailConfig | None = None
    """The mail server through which ordinary members receive their invitations, and new links on request. It
    makes each member's email address a credential, and needs a `console`. A change takes effect when the cluster
    restarts. If you omit this section, the gateway sends no mail, and operators hand out all links.
    """
    unchecked_urls: tuple[Annotated[str, AfterValidator(parse_public_url)], ...] = ()
    """The public URLs that the supervisor does not fetch, such as `[https://staff.example.org]`. List a URL only
    if this host cannot reach it, and monitor that URL by other means. A change needs no restart. The default is
    `[]`.
    """
    settlement: SettlementConfig = SettlementConfig()
    """The schedule on which the gateway closes settlement windows, such as `{close_at: "17:00"}` or
    `{close_every: month}`. By default, there is no schedule, and a window closes only when an operator closes it,
    for example with `cluster settlement close`.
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
