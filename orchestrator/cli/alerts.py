"""`cluster alerts`: check that alerts reach a person."""

lazy import asyncio

import click

from nodes.common.errors import CommandError
from orchestrator.cli.options import Group, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
lazy from orchestrator.admin.monitoring.drift import check_changed_settings
lazy from orchestrator.config.alert_urls import explain_silence, read_alert_urls
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.supervisor.alerts import deliver, locate


@click.group(cls=Group)
def alerts() -> None:
    """Check the alerts that the supervisor sends about the problems in `cluster status`."""


@alerts.command("test")
@output_option
@folder_option
def send_test(*, output: str, folder: ClusterFolder) -> None:
    """Send a test message to each alert service, and request the heartbeat URL.

    The URLs are in the file that `alerts.urls_file` in cluster.yaml names. The command reports each URL by the
    number of its line, and exits with code 1 if any of them fails. The cluster does not have to be running.

    \b
    Examples:
      cluster alerts test
    """
    config = load_config(folder.config)
    if config.deployment:
        raise CommandError("an exported cluster has no supervisor to send alerts: use the Prometheus rules")
    if (path := config.alert_urls_file) is None:
        raise CommandError(f"alerts are off: add `alerts: {{}}` to {folder.config}, and restart the cluster")
    file = read_alert_urls(path)
    urls = (*file.send_to, *file.heartbeats)
    title = f"{config.operator_name}: test message"
    body = f"Alerts about the cluster {locate(folder)} reach you here. You do not need to do anything."

    async def send() -> list[str]:
        return await asyncio.gather(*(deliver(url, title, body) for url in urls))

    problems, sent = [explain_silence(path)], []
    for url, error in zip(urls, asyncio.run(send()), strict=True):
        what = f"the {'heartbeat' if url.kind == 'heartbeat' else 'test message'} to the URL in line {url.line}"
        if error:
            problems.append(f"cannot send {what} of {path}: {error}")
        else:
            sent.append(url.line)
            click.echo(f"Sent {what}.", err=True)
    for drift in check_changed_settings(config):
        click.secho(drift, fg="yellow", err=True)
    if any(problems):
        raise CommandError("\n".join(filter(None, problems)))
    print_result(output, "Check that the message has arrived.", sent_lines=sent)
