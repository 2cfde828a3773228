"""What every screen needs: the cluster's configuration, and the connection to its gateway."""

from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends, Request

from nodes.core.registry import DeclaredUser
from nodes.http_server.gateway import Gateway
from nodes.http_server.server import WebServer
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.console.demo_load import DemoLoad
from orchestrator.console.monitor import Monitor


@dataclass(frozen=True, slots=True)
class Console:
    """The state of the process."""

    config: ClusterConfig
    server: WebServer
    gateway: Gateway
    replicas: dict[str, Gateway]
    """Each process of the gateway by name, for what only that one has."""
    demo_users: list[DeclaredUser]
    """The result of `read_demo_users` at the start."""
    monitor: Monitor
    load: DemoLoad
    is_customers_only: bool
    """Whether it lacks the screens of operators and auditors, and refuses their sessions."""


async def _current_console(request: Request) -> Console:
    console: Console = request.app.state.console
    return console


CurrentConsole = Annotated[Console, Depends(_current_console)]
