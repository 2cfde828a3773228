"""`cluster demo`: shows a payment that survives the death of a bank."""

import json
import os
import sys

import click

from orchestrator.cli.options import folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import FAILED, OK

_UP_WITHIN_S = 30.0


@click.command()
@output_option
@folder_option
def demo(*, output: str, folder: ClusterFolder) -> None:
    """Kill a bank between its vote and the decision, and watch the payment complete anyway.

    Starts the cluster if it is not up. A customer of the first bank in cluster.yaml pays a customer of the
    second. The first bank votes yes and is killed with -9 before the decision; it restarts, asks the gateway,
    and posts the payment. At the end the books of all banks are added up. Takes some seconds; exits with 1 if
    any step fails. If the payer does not have the demo password, theirs is taken from CLUSTER_PASSWORD.

    \b
    Examples:
      cluster demo
    """
    from orchestrator.chaos.demonstration import Demonstration, DemonstrationFailed, find_cast
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.status import exit_code, print_status
    from orchestrator.supervisor.control import all_ready
    from orchestrator.supervisor.preflight import require_databases
    from orchestrator.supervisor.up import bring_up

    config = load_config(folder.config)
    cast = find_cast(config)
    require_databases(folder)
    nodes, _ = bring_up(config, _UP_WITHIN_S)
    if not all_ready(nodes):
        code = exit_code(nodes)
        print_status(nodes, output, code)
        sys.exit(code)
    password = os.environ.get("CLUSTER_PASSWORD")
    is_json, failure = output == "json", ""
    steps: list[str] = []
    try:
        Demonstration(config, cast, password, steps.append if is_json else click.echo).run()
    except DemonstrationFailed as error:
        failure = str(error)
        click.echo(f"FAILED: {failure}", err=True)
    if is_json:
        click.echo(json.dumps({"steps": steps, "failure": failure}, ensure_ascii=False))
    sys.exit(FAILED if failure else OK)
