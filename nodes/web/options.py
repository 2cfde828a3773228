"""The command-line options of the web console, which are all that it knows about its cluster at the start."""

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import click

from interbank.money import normalize_currency
from interbank.names import normalize_bank, parse_time_zone, split_address
from nodes.common.process import (
    FILE,
    combine_options,
    parse_address,
    parse_duration_option,
    payment_timeout_option,
)
from nodes.core.clocks import IDLE_TIMEOUT_DEFAULT_S
from nodes.core.process_names import GATEWAY
from nodes.http_server.server import WebOptions, web_options


class Process(NamedTuple):
    """A process of the gateway or a bank. ``name`` equals ``node``, except for a replica, as in ``HDFC-2``."""

    name: str
    node: str
    address: str


class DemoUser(NamedTuple):
    """A user who was created with a demo password. The option ``--demo-user`` describes the fields."""

    name: str
    kind: str
    password_digest: str


@dataclass(frozen=True, kw_only=True)
class ConsoleOptions(WebOptions):
    """The values of `console_options`. Durations are in seconds."""

    tls: bool
    customers_only: bool
    passkeys_only: bool
    idle_timeout: float
    payment_timeout: float
    currency: str
    time_zone: str
    banks: tuple[str, ...]
    monthly_windows: bool
    api: tuple[str, ...]
    api_url: str
    checkout_url: str
    operator_name: str
    help_url: str
    imprint_url: str
    privacy_url: str
    supervisor_logs: Path | None
    has_mail: bool
    demo: bool
    demo_users: tuple[DemoUser, ...]
    staff_url: str
    listed_processes: tuple[Process, ...]
    control_socket: Path | None
    status_fd: int | None
    allow_demo_passwords: bool
    network_faults: bool
    replicated: bool

    @property
    def processes(self) -> tuple[Process, ...]:
        """The processes that the staff's pages show. They always include those of the gateway."""
        if any(process.node == GATEWAY for process in self.listed_processes):
            return self.listed_processes
        addresses = self.gateway.split(",")
        gateways = (
            Process(f"{GATEWAY}-{number}" if len(addresses) > 1 else GATEWAY, GATEWAY, address)
            for number, address in enumerate(addresses, 1)
        )
        return *gateways, *self.listed_processes

    @property
    def has_months(self) -> bool:
        """Whether pages call the settlement windows months. They do if there are no banks to settle between."""
        return self.monthly_windows and len(self.banks) == 1

    @property
    def offers_new_link(self) -> bool:
        """Whether visitors can ask for a link by mail. A console that accepts only passkeys is the staff's."""
        return self.has_mail and not self.passkeys_only

    @property
    def bank_suffix(self) -> str:
        """The end of an account that customers neither see nor type: ``@BANK`` with one bank, or else ""."""
        return f"@{self.banks[0]}" if len(self.banks) == 1 else ""

    def account_link(self, user: str, bank: str) -> str:
        """Return the permanent URL at which anybody can pay the account ``user@bank``."""
        return self.link(f"/to/{quote(user)}@{bank}")

    def link(self, path: str, *, is_staff: bool = False) -> str:
        """Return the URL of ``path`` at a console where a customer, or else a member of staff, can log in."""
        host, port = (*self.hosts, "localhost")[0], split_address(self.listen)[1]
        own = f"{'https' if self.tls else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"
        origin = (self.staff_url if is_staff else "") or self.checkout_url or self.public_url or own
        return origin.removesuffix("/") + path


_page_options = combine_options(
    click.option(
        "--currency",
        type=normalize_currency,
        metavar="CODE",
        default="INR",
        show_default=True,
        help="The currency of all accounts, as an ISO 4217 code. It must be the gateway's currency.",
    ),
    click.option(
        "--time-zone",
        type=lambda name: parse_time_zone(name).key,
        metavar="NAME",
        default="UTC",
        show_default=True,
        help="The time zone in which pages show times, as an IANA name. It should be the gateway's time zone.",
    ),
    click.option(
        "--bank",
        "banks",
        type=normalize_bank,
        multiple=True,
        metavar="NAME",
        help="A bank that the forms offer until the gateway has reported its banks. Repeat this option for each.",
    ),
    click.option(
        "--monthly-windows",
        is_flag=True,
        help="Declare that the gateway closes a window each month. With one bank, pages then call windows months.",
    ),
    click.option(
        "--api",
        type=parse_address,
        multiple=True,
        metavar="HOST:PORT",
        help="The address of the HTTP API. Repeat this option for each replica. Without it, customers cannot"
        " manage their webhooks in the console.",
    ),
    click.option(
        "--api-url",
        default="",
        metavar="URL",
        help="The URL at which customers' programs reach the HTTP API. The page of the API keys shows it.",
    ),
    click.option(
        "--checkout-url",
        default="",
        metavar="URL",
        help="The URL at which customers reach the console, with which activation links and QR codes begin. The"
        " default is `--public-url`, or else this server's port at the first `--host` or at localhost.",
    ),
    click.option(
        "--operator-name", default="Payments", show_default=True, help="The name that appears on every page."
    ),
    click.option("--has-mail", is_flag=True, help="Offer members a link by mail, which the gateway sends."),
    click.option("--help-url", default="", metavar="URL", help="A link to help, which appears on every page."),
    click.option("--imprint-url", default="", metavar="URL", help="A link to the operator's imprint."),
    click.option("--privacy-url", default="", metavar="URL", help="A link to the operator's privacy notice."),
    click.option(
        "--supervisor-logs",
        type=FILE,
        metavar="DIR",
        help="The directory that contains supervisor.log. Without it or `--status-fd`, the diagram of a payment"
        " shows no crashes or other faults.",
    ),
)
_staff_options = combine_options(
    click.option(
        "--staff-url",
        default="",
        metavar="URL",
        help="The URL with which activation links for operators and auditors begin. The default is the URL for"
        " customers.",
    ),
    click.option(
        "--process",
        "listed_processes",
        type=(str, str, parse_address),
        multiple=True,
        metavar="NAME NODE HOST:PORT",
        callback=lambda _context, _option, values: tuple(map(Process._make, values)),
        help="A process of the gateway or a bank that the staff's pages monitor, such as `HDFC-2 HDFC"
        " hdfc2.example.org:60051`. For a node without replicas, NAME equals NODE. Repeat this option for each"
        " process. By default, only the addresses in `--gateway` are monitored.",
    ),
    click.option(
        "--control-socket",
        type=FILE,
        help="The supervisor's control socket, with which a demo watches all processes and injects faults.",
    ),
    click.option(
        "--status-fd",
        type=int,
        metavar="FD",
        help="The file descriptor of an inherited pipe, on which the supervisor reports its status and events."
        " Without it or `--control-socket`, the console checks each `--process` itself.",
    ),
)
_demo_options = combine_options(
    click.option(
        "--demo",
        is_flag=True,
        help="Show customers the steps of each payment, and let operators inject faults and generate a load of"
        " payments. Never use this option with real money.",
    ),
    click.option(
        "--demo-user",
        "demo_users",
        type=(str, click.Choice(["customer", "merchant", "other"]), str),
        multiple=True,
        metavar="NAME KIND DIGEST",
        callback=lambda _context, _option, values: tuple(map(DemoUser._make, values)),
        help="A user whose password is NAME followed by 123, and whom the login page offers until that password"
        " changes. KIND is `customer`, `merchant`, or `other` for a user without an account. DIGEST identifies"
        " the password for the gateway's MatchUsers call. Repeat this option for each user. It requires `--demo`.",
    ),
    click.option(
        "--allow-demo-passwords",
        is_flag=True,
        help="Let operators enable a user who still has one of the supplied demo passwords.",
    ),
    click.option(
        "--network-faults",
        is_flag=True,
        help="Offer to cut the links between nodes, which only the supervisor of a test cluster can do.",
    ),
    click.option(
        "--replicated",
        is_flag=True,
        help="Declare that the console has other replicas. They could not stop a demo load, so none is started.",
    ),
)
console_options = combine_options(
    web_options,
    click.option(
        "--tls",
        is_flag=True,
        help="Serve HTTPS instead of plain HTTP. Use this option unless the console listens only on a loopback"
        " address.",
    ),
    click.option(
        "--customers-only",
        is_flag=True,
        help="Serve only customers. Operators and auditors cannot log in, and their pages are not available.",
    ),
    click.option(
        "--passkeys-only",
        is_flag=True,
        help="Accept only logins with a passkey. Passwords, OpenID providers and tills do not work.",
    ),
    click.option(
        "--idle-timeout",
        type=parse_duration_option,
        metavar="DURATION",
        show_default=True,
        default=f"{IDLE_TIMEOUT_DEFAULT_S:g}s",
        help="How long a user may be inactive before the console logs them out.",
    ),
    payment_timeout_option,
    _page_options,
    _staff_options,
    _demo_options,
)
