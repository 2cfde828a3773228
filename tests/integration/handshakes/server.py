"""The server under test: ``python -m tests.integration.handshakes.server CA CERTIFICATE KEY``; prints its port."""

import asyncio
import sys
from pathlib import Path

from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls
from nodes.rpc.server import NodeServer
from nodes.telemetry.logs import open_event_log
from orchestrator.config.ports import reserve_port

_POLL_INTERVAL_S = 0.01


async def serve(files: TlsFiles) -> None:
    log = open_event_log(files.ca.with_name("server.log"), "gateway")
    server = NodeServer(f"localhost:{reserve_port()}", load_tls(files, kind=PeerKind.GATEWAY), log)
    await server.start()
    print(server.port, flush=True)
    while True:
        # Far more often than a node does, so that no replacement is missed.
        await asyncio.sleep(_POLL_INTERVAL_S)
        server.watch.poll()


if __name__ == "__main__":
    asyncio.run(serve(TlsFiles(*map(Path, sys.argv[1:]))))
