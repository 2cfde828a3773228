"""`cluster doctor`: find current and upcoming problems."""

import json
import sys

import click

from orchestrator.cli.options import folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import FAILED, OK


@click.command()
@output_option
@folder_option
def doctor(*, output: str, folder: ClusterFolder) -> None:
    """Check the machine, the configuration, users, certificates, ports, and the nodes or the books that they left.

    \b
    Exit code: 1 if a check fails; warnings do not count.
    \b
    Examples:
      cluster doctor
      cluster doctor -o json
    """
    from orchestrator.ops.doctor import examine
    from orchestrator.output.console import render_table

    findings = list(examine(folder))
    if output == "json":
        click.echo(json.dumps({"findings": [finding._asdict() for finding in findings]}, indent=2))
    else:
        rows = [
            (finding.verdict, finding.check, finding.found + (f"; {finding.advice}" if finding.advice else ""))
            for finding in findings
        ]
        click.echo("\n".join(render_table(rows)))
    sys.exit(FAILED if any(finding.verdict == "fail" for finding in findings) else OK)
