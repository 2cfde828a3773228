"""The state that every screen needs: the process's options and its connection to the gateway."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

from cachetools import TTLCache
from fastapi import Depends, Request

from interbank.v1.checkout_pb2 import GetCheckoutResponse
from nodes.http_server.gateway import Gateway
from nodes.http_server.server import WebServer
from nodes.presentation.explain import TimelineEvent
from nodes.web.base.link_watcher import LinkWatcher
from nodes.web.options import ConsoleOptions

_CACHE_S = 2.0
"""How long the visitors of the approval page share an answer of the gateway. No such answer grants access."""


@dataclass(slots=True)
class Console:
    """The state of a console process, which all requests share."""

    config: ConsoleOptions
    """The options, in which `nodes.web.base.banks` keeps the banks current."""
    server: WebServer
    gateway: Gateway
    is_switch_only: bool = field(default=False, kw_only=True)
    """Whether the cluster has no real money to reconcile or to pay out, as in ``GatewayStatus``."""
    links: LinkWatcher = field(default_factory=LinkWatcher, kw_only=True)
    providers: TTLCache[None, list[str]] = field(default_factory=lambda: TTLCache(1, _CACHE_S), kw_only=True)
    """The login providers that the approval page offers."""
    merchants: TTLCache[str, GetCheckoutResponse] = field(
        default_factory=lambda: TTLCache(1024, _CACHE_S), kw_only=True
    )
    """What visitors see of the merchants whose printed codes have just been scanned, by account."""

    async def list_node_events(self) -> Sequence[TimelineEvent]:
        """Return the supervisor's latest events, oldest first. A console for customers knows none."""
        return ()

    @property
    def waiting_proposals(self) -> int | None:
        """The number of proposals waiting for a second operator, or None if this process shows no proposals."""
        return None

    @property
    def has_doubts(self) -> bool:
        """Whether the screen In doubt has anything to show."""
        return False


async def current_console(request: Request) -> Console:
    """Return the state of the process that serves the request."""
    console: Console = request.app.state.console
    return console


CurrentConsole = Annotated[Console, Depends(current_console)]
