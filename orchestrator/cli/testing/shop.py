"""`cluster shop`: run the example web shop against the local cluster."""

import os
import secrets
import sys
from pathlib import Path
lazy import asyncio
lazy import base64

import click

from orchestrator.cli.options import folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.lab.examples.launcher import MERCHANT, check_cluster, create_secrets

_PROGRAM = Path(__file__).parents[2] / "lab" / "examples" / "shop.py"
_NO_WEBHOOKS = (
    "note: webhooks to this machine are not allowed, so the shop learns of a payment only when someone opens the"
    " order's page. To allow them, add `webhooks: {allow: [127.0.0.1/32]}` under `api` in cluster.yaml, then run"
    " `cluster down` and `cluster up`."
)


def _print_source(ctx: click.Context, _: click.Parameter, is_wanted: bool) -> None:
    if is_wanted:
        click.echo(_PROGRAM.read_bytes(), nl=False)
        ctx.exit()


@click.command()
@click.option(
    "--port",
    type=click.IntRange(1024, 65535),
    default=8000,
    show_default=True,
    help="The port on 127.0.0.1 at which the shop accepts connections.",
)
@click.option(
    "--source",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_source,
    help="Print the shop's source code and exit. The shop is a single Python file, which you can use as the"
    " starting point for your own.",
)
@output_option
@folder_option
def shop(*, port: int, output: str, folder: ClusterFolder) -> None:
    """Run an example web shop that demonstrates purchases, refunds and subscriptions.

    The cluster must be running. The shop runs until you press Ctrl-C, and stores its orders in state/shop.sqlite.

    The command logs in as the demo merchant `shop`, and creates an API key and a webhook endpoint for the shop. If
    you have changed that user's demo password, set CLUSTER_PASSWORD to the new password. The password is not
    passed on to the shop.

    Alternatively, set CLUSTER_PASSWORD to an API key with the scopes `requests`, `refunds`, `charge` and
    `webhooks`. The shop then uses that key.

    \b
    Examples:
      cluster shop
      cluster shop --source > shop.py
    """
    config, origin, staff_token = load_config(folder.config), f"http://127.0.0.1:{port}", secrets.token_urlsafe()
    account = check_cluster(config, origin)
    password = os.environ.pop("CLUSTER_PASSWORD", "") or f"{MERCHANT}123"
    api_key, webhook_secret = asyncio.run(create_secrets(config, origin, password))
    if webhook_secret is None:
        click.echo(_NO_WEBHOOKS, err=True)
    assert config.api
    environment = {
        "API_URL": config.api.url,
        "API_CA": str(folder.ca_certificate),
        "API_KEY": api_key,
        "WEBHOOK_SECRET": webhook_secret or base64.b64encode(secrets.token_bytes()).decode(),
        "SHOP_URL": origin,
        "SHOP_ACCOUNT": account,
        "STAFF_TOKEN": staff_token,
        "SHOP_DATABASE": str(folder.shop_database),
        "no_proxy": "*",
    }
    staff_url = f"{origin}/staff/{staff_token}"
    print_result(output, f"The shop:  {origin}\nIts staff: {staff_url}", url=origin, staff_url=staff_url)
    os.umask(0o077)
    os.execve(sys.executable, [sys.executable, "-P", str(_PROGRAM)], os.environ | environment)  # noqa: S606
