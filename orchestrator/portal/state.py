"""What every screen needs: the cluster's configuration, and the connection to its gateway."""

from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends, Request

from nodes.core.registry import DeclaredUser
from nodes.http_server.gateway import Gateway
from nodes.http_server.server import WebServer
from orchestrator.config.cluster_yaml import ClusterConfig


@dataclass(frozen=True, slots=True)
class Console:
    """The state of the process."""

    config: ClusterConfig
    server: WebServer
    gateway: Gateway
    demo_users: list[DeclaredUser]
    """The result of `read_demo_users` at the start."""
    is_customers_only: bool
    """Whether it lacks the screens of operators and auditors, and refuses their sessions."""
    idle_timeout_s: float
    """How long a session stays valid without any action of its user."""

    @property
    def waiting_proposals(self) -> int | None:
        """How many proposals wait for a second operator; None if this process shows no proposals."""
        return None


async def current_console(request: Request) -> Console:
    """Return the state of the process that serves the request."""
    console: Console = request.app.state.console
    return console


CurrentConsole = Annotated[Console, Depends(current_console)]
