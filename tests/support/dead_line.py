"""A proxy to a server that can be slow, or go dead: its connections stay open, but nothing gets through."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class Way:
    """Forwards to ``port`` on this machine. Each chunk is delayed by ``delay_s``."""

    def __init__(self, port: int, delay_s: float) -> None:
        self.port = 0
        self._delay_s = delay_s
        self._to = port
        self._lines: set[asyncio.StreamWriter] = set()

    def go_dead(self) -> None:
        """Drop everything on the connections that are open now. New ones work."""
        self._lines.clear()

    async def lead(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward data in both directions until both sides have hung up."""
        far_reader, far_writer = await asyncio.open_connection("localhost", self._to)
        self._lines |= {writer, far_writer}
        await asyncio.gather(self._pass_on(reader, far_writer), self._pass_on(far_reader, writer))

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while content := await reader.read(65_536):
                await asyncio.sleep(self._delay_s)
                if writer in self._lines:
                    writer.write(content)
        except ConnectionError:
            pass
        finally:
            writer.close()


@asynccontextmanager
async def way_to(port: int, *, delay_s: float = 0.0) -> AsyncIterator[Way]:
    """Run a proxy to a port for as long as the context lasts."""
    way = Way(port, delay_s)
    async with await asyncio.start_server(way.lead, "127.0.0.1", 0) as server:
        way.port = server.sockets[0].getsockname()[1]
        yield way
