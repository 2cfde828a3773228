"""`cluster metrics`: metrics of the cluster for Prometheus."""

import click

from orchestrator.cli.options import ADDRESS, folder_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.proxy.addresses import split_address

_ASKS_WITHIN_S = 5.0


@click.command()
@click.option("--listen", type=ADDRESS, help="Serve the metrics at this address, under /metrics, until Ctrl-C.")
@folder_option
def metrics(*, listen: str | None, folder: ClusterFolder) -> None:
    """Print metrics for Prometheus, in its text format: payments, durations, money, and the state of each node.

    With --listen, serve them instead; each request reads current values, even while the cluster
    is down. Anyone who can reach that address can read them. They contain no user names, but they
    do show what each bank owes.

    \b
    Examples:
      cluster metrics
      cluster metrics --listen localhost:9464
    """
    from prometheus_client import CollectorRegistry, generate_latest, start_http_server

    from orchestrator.config.ports import bind_error
    from orchestrator.ops.metrics import ClusterCollector

    registry = CollectorRegistry(auto_describe=False)
    registry.register(ClusterCollector(folder))
    if listen is None:
        click.echo(generate_latest(registry), nl=False)
        return
    trouble = bind_error(listen)
    if trouble:
        raise click.ClickException(f"cannot listen on {listen}: {trouble}; choose another port")
    host, port = split_address(listen)
    server, thread = start_http_server(port, host, registry)
    # Idle connections would each keep a thread and a descriptor, until none is left for Prometheus.
    server.RequestHandlerClass.timeout = _ASKS_WITHIN_S  # type: ignore[attr-defined]
    server.handle_error = lambda *_: None  # type: ignore[method-assign]  # it prints a traceback of who hangs up
    click.echo(f"http://{listen}/metrics", err=True)
    thread.join()
