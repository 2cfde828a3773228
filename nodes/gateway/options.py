"""The gateway's command-line options."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal
from zoneinfo import ZoneInfo

import click

from interbank.money import normalize_currency
from interbank.names import parse_time_zone
from nodes.common.location import LogLocation
from nodes.common.process import FILE, NodeOptions, combine_options, node_options
from nodes.gateway.services.settlement.schedule import Schedule, parse_interval, parse_times
from nodes.rpc.interceptors.limits import Limits
from nodes.security.hmac_keys import COMMIT_LOG_KEY_NAME
from nodes.security.mail_server import MailOptions, mail_options
from nodes.security.outgoing_proxy import proxy_options


@dataclass(frozen=True, kw_only=True)
class GatewayOptions(NodeOptions, MailOptions):
    """The command-line options of the gateway."""

    await_apply: str
    refuse_demo_passwords: bool
    sandbox: bool
    ships_offsite: bool
    token_key: Path
    transactions: Path
    commit_log: Path | None
    time_zone: ZoneInfo
    currency: str
    default_per_payment_minor: int | None
    default_per_day_minor: int | None
    checkout_url: str
    console_origins: tuple[str, ...]
    customer_origins: tuple[str, ...]
    require_staff_passkeys: bool
    outgoing_proxy: str | None
    outgoing_proxy_credentials: Path | None
    close_at: list[int] | None
    close_every: int | Literal["month"] | None
    max_concurrent_calls: int
    rate_limit: int | None

    @property
    def log_location(self) -> LogLocation:
        """The location of the commit log and its head files.

        Replicas that are started manually may keep their audit logs in the same directory, so the names are
        prefixed with the name of the audit log unless it has the default name.
        """
        prefix = "" if self.audit.name == "audit.log" else f"{self.audit.name}."
        folder = self.commit_log or self.transactions.with_name(f"{prefix}commit-log")
        return LogLocation(folder, self.audit.parent, prefix)

    @property
    def commit_log_key(self) -> Path:
        """The file with the HMAC key that authenticates the commit log."""
        return self.token_key.with_name(COMMIT_LOG_KEY_NAME)

    @property
    def closing_schedule(self) -> Schedule:
        """The times at which settlement windows close."""
        return Schedule(self.close_at or (), self.close_every)


gateway_options = combine_options(
    click.option(
        "--await-apply",
        default="",
        metavar="ID",
        help="Do not serve users until `cluster apply` has run with this start ID. The supervisor sets this"
        " option so that the current cluster.yaml is in force before anyone can log in.",
    ),
    click.option(
        "--refuse-demo-passwords",
        is_flag=True,
        help="Reject logins with a demo password, which is the name of the user or of a demo user followed by"
        " 123.",
    ),
    click.option(
        "--sandbox",
        is_flag=True,
        help="Accept every http:// address as a merchant's origin or as a return URL. Never use this with real"
        " money.",
    ),
    click.option(
        "--ships-offsite",
        is_flag=True,
        help="Hand out the file of a payout run only after `cluster ship` has compared the off-site repository"
        " with the database, and has reported that the run is off site.",
    ),
    click.option(
        "--token-key",
        type=FILE,
        required=True,
        help="The private key with which the gateway signs access tokens, as a PEM file. It must be a P-256 key."
        f" The same directory must contain {COMMIT_LOG_KEY_NAME}, the HMAC key that authenticates the commit log.",
    ),
    click.option(
        "--transactions",
        type=FILE,
        required=True,
        help="The file to which the gateway writes its transaction log, with one line of JSON for each payment.",
    ),
    click.option(
        "--commit-log",
        type=Path,  # click.Path would access the disk, which may hang.
        metavar="DIR",
        help="The directory for the commit log, from which the gateway's database can be rebuilt if it is lost."
        " Put it on a different disk from the database. The default is a directory named commit-log next to the"
        " transaction log.",
    ),
    click.option(
        "--close-at",
        type=parse_times,
        metavar="HH:MM,...",
        help="The times of day at which the gateway closes the open settlement window, separated by commas, such"
        " as `09:00,17:00`. The times are in the time zone given in `--time-zone`. By default, windows are not"
        " closed automatically.",
    ),
    click.option(
        "--close-every",
        type=parse_interval,
        metavar="SECONDS|month",
        help="Close the open settlement window at this interval, in seconds, counted from midnight. For example,"
        " 3600 closes a window every hour on the hour. The value `month` closes it at the midnight that ends each"
        " month.",
    ),
    click.option(
        "--time-zone",
        type=parse_time_zone,
        metavar="NAME",
        default="UTC",
        help="The time zone in which calendar days begin and end, for example for daily limits. Give an IANA name"
        " such as Asia/Kolkata. The default is UTC.",
    ),
    click.option(
        "--currency",
        type=normalize_currency,
        metavar="CODE",
        default="INR",
        help="The currency of all accounts, as an ISO 4217 code. The default is INR.",
    ),
    click.option(
        "--default-per-payment-minor",
        type=click.IntRange(min=0),
        metavar="AMOUNT",
        help="The limit on a single payment, in minor units, for users who have no such limit of their own.",
    ),
    click.option(
        "--default-per-day-minor",
        type=click.IntRange(min=0),
        metavar="AMOUNT",
        help="The limit on a day's payments, in minor units, for users who have no such limit of their own.",
    ),
    proxy_options,
    mail_options,
    click.option(
        "--checkout-url",
        default="",
        metavar="URL",
        help="The base URL of the web console at which payers approve payment requests. Payment links begin with"
        " this URL.",
    ),
    click.option(
        "--console-origin",
        "console_origins",
        multiple=True,
        metavar="URL",
        help="An origin of the web console, such as `https://pay.example.org`, from which the gateway accepts"
        " passkeys. Repeat this option for each origin.",
    ),
    click.option(
        "--customer-origin",
        "customer_origins",
        multiple=True,
        metavar="URL",
        help="A value of `--console-origin` that belongs to the customers' console. Its passkeys are accepted only"
        " with that console's certificate. Repeat this option for each origin.",
    ),
    click.option(
        "--require-staff-passkeys",
        is_flag=True,
        help="Require operators and auditors to add a passkey before they can do anything else.",
    ),
    click.option(
        "--max-concurrent-calls",
        type=click.IntRange(min=1),
        default=Limits().max_concurrent_calls,
        show_default=True,
        help="The maximum number of calls and streams that each client may have in progress at the same time.",
    ),
    click.option(
        "--rate-limit",
        type=click.IntRange(min=1),
        help="The maximum number of requests per second that each client may make. Each payment in a batch counts"
        " as one request. By default, there is no limit.",
    ),
    node_options,
)
"""The options that `GatewayOptions` contains."""
