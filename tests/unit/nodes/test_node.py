"""The life cycle that the gateway and the banks share."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from nodes.common.errors import ConfigError
from nodes.node import Node


async def test_a_node_that_fails_stops_its_server_while_the_event_loop_is_still_running(tmp_path):
    node = AsyncMock(_location=tmp_path / "gateway.db", _monitoring=None)
    node._run_term.side_effect = ConfigError("its database is stale")
    with pytest.raises(ConfigError):
        await Node.serve(node, asyncio.Event())
    node._server.stop.assert_awaited_once()
