"""The options that describe a real installation, which `init` and `install` share."""

from collections.abc import Callable
from typing import Any

import click

from orchestrator.config.safeguards import SUGGESTED_CAP, SUGGESTED_CEILING
lazy from orchestrator.config.installation import Installation

_OPTIONS = (
    click.option("--name", help="The name of a real installation, which customers see on every page."),
    click.option("--currency", metavar="CODE", help="The currency of all accounts, such as EUR. It is permanent."),
    click.option("--time-zone", metavar="ZONE", help="The time zone in which days begin, such as Europe/Berlin."),
    click.option(
        "--bank",
        "banks",
        multiple=True,
        metavar="NAME",
        help="The permanent name of a bank. Repeat it for each bank.",
    ),
    click.option(
        "--public-url",
        metavar="URL",
        help="The URL at which customers reach your reverse proxy, such as `https://pay.example.org`. Omit it"
        " for a rehearsal on this machine.",
    ),
    click.option(
        "--staff-public-url",
        metavar="URL",
        help="The URL at which staff reach your reverse proxy, such as `https://staff.example.org`. Only"
        " passkeys log in there. Without it, the staff's console is reachable only on this machine.",
    ),
    click.option(
        "--ceiling",
        metavar="AMOUNT",
        default=SUGGESTED_CEILING,
        show_default=True,
        help="The most that each bank may owe its customers, or `none`.",
    ),
    click.option(
        "--net-debit-cap",
        metavar="AMOUNT",
        default=SUGGESTED_CAP,
        show_default=True,
        help="The most that each bank may owe the other banks, or `none`. A single bank gets no cap by default.",
    ),
    click.option(
        "--per-payment",
        metavar="AMOUNT",
        default="200",
        show_default=True,
        help="The default limit on a customer's single payment, or `none`.",
    ),
    click.option(
        "--per-day",
        metavar="AMOUNT",
        default="500",
        show_default=True,
        help="The default limit on a customer's payments in one day, or `none`.",
    ),
    click.option(
        "--commit-log",
        type=click.Path(file_okay=False, resolve_path=True),
        help="The directory for the commit log, which should be on a second disk.",
    ),
    click.option(
        "--backup-directory",
        type=click.Path(file_okay=False, resolve_path=True),
        help="The directory for the daily backups, which should be on a second disk. The default is `backups` in"
        " the cluster's directory.",
    ),
    click.option(
        "--offsite",
        metavar="REPOSITORY",
        help="The restic repository to which the backups and the commit log are shipped, such as"
        " `sftp:vault.example.com:payments`, or `none` if you keep a copy at another site by other means.",
    ),
    click.option(
        "--iban",
        metavar="IBAN",
        help="The IBAN of the real account to which customers send top-ups. It requires `--account-holder` and a"
        " single bank.",
    ),
    click.option("--account-holder", metavar="NAME", help="The name in which the account with that IBAN is held."),
    click.option("--top-up-text", metavar="TEXT", help="The wallet's explanation of how to top up."),
    click.option(
        "--mail-server",
        metavar="HOST:PORT",
        help="The SMTP server through which members receive their links. It requires `--mail-sender`.",
    ),
    click.option("--mail-sender", metavar="ADDRESS", help="The address that mail to members comes from."),
    click.option("--help-url", metavar="URL", help="The link to help on every page. It may begin with `mailto:`."),
    click.option("--imprint-url", metavar="URL", help="The link to your imprint on every page."),
    click.option("--privacy-url", metavar="URL", help="The link to your privacy notice on every page."),
)


def installation_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that `read_installation` expects."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def read_installation(choices: dict[str, Any]) -> Installation | None:
    """Convert the values of the options, or return None if none was given. Raises `click.UsageError`."""
    source_of = click.get_current_context().get_parameter_source
    given = {name for name in choices if source_of(name) is not click.core.ParameterSource.DEFAULT}
    if not given:
        return None
    required = {"--name": "name", "--currency": "currency", "--time-zone": "time_zone", "--bank": "banks"}
    if missing := [option for option, name in required.items() if not choices[name]]:
        raise click.UsageError(f"a real installation also needs {', '.join(missing)}")
    if choices["iban"] and len(choices["banks"]) > 1:
        raise click.UsageError("--iban is for a single bank; give each bank its own `iban` in cluster.yaml")
    if len(choices["banks"]) == 1 and "net_debit_cap" not in given:
        # Without the key, adding a second bank asks for this bank's cap too.
        choices = choices | {"net_debit_cap": None}
    return Installation(**choices)
