"""The state that every screen needs: the cluster's configuration and the connection to its gateway."""

from dataclasses import dataclass, field
from typing import Annotated

from fastapi import Depends, Request

from nodes.core.registry import DeclaredUser
from nodes.http_server.gateway import Gateway
from nodes.http_server.server import WebServer
from nodes.web.customers.link_watcher import LinkWatcher
from orchestrator.config.topology import ClusterConfig


@dataclass(frozen=True, slots=True)
class Console:
    """The state of a console process, which all requests share."""

    config: ClusterConfig
    server: WebServer
    gateway: Gateway
    demo_users: list[DeclaredUser]
    """The users that `read_demo_users` returned when the process started."""
    is_customers_only: bool
    """Whether this console omits the screens for operators and auditors, and rejects their sessions."""
    idle_timeout_s: float
    """How long a session stays valid while its user is inactive, in seconds."""
    links: LinkWatcher = field(default_factory=LinkWatcher, kw_only=True)

    @property
    def waiting_proposals(self) -> int | None:
        """The number of proposals waiting for a second operator, or None if this process shows no proposals."""
        return None


async def current_console(request: Request) -> Console:
    """Return the state of the process that serves the request."""
    console: Console = request.app.state.console
    return console


CurrentConsole = Annotated[Console, Depends(current_console)]
