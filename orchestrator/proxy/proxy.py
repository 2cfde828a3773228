"""The proxy that carries all links of a test cluster: ``python -m orchestrator.proxy.proxy``.

It is a child of the supervisor, which must not move bytes itself; the two exchange JSON lines. Every line
from the supervisor lists all active faults (``{"faults": [...]}``), so the proxy can be restarted at any
time. It prints ``{"listening": true}`` once. At the end of its input it exits, and every fault ends with it.
"""

import argparse
import asyncio
import json
import random
import sys

from orchestrator.proxy.addresses import Link
from orchestrator.proxy.faults import Fault
from orchestrator.proxy.relay import Relay


async def run_proxy(links: list[Link]) -> None:
    """Relay traffic along the links, with the faults given on stdin, until stdin ends."""
    relay = Relay(links, random.random)
    await relay.listen()
    sys.stdout.write(json.dumps({"listening": True}) + "\n")
    sys.stdout.flush()
    loop = asyncio.get_running_loop()
    orders = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(orders), sys.stdin)
    while line := await orders.readline():
        relay.set_faults(Fault.read(fault, loop.time()) for fault in json.loads(line)["faults"])


def main() -> None:
    """Run with ``--link DIALLER SERVER ADDRESS TARGET`` for each link."""
    parser = argparse.ArgumentParser(prog="python -m orchestrator.proxy.proxy", description=__doc__)
    parser.add_argument("--link", nargs=4, action="append", required=True, dest="links")
    flags = parser.parse_args()
    asyncio.run(run_proxy([Link(*words) for words in flags.links]))


if __name__ == "__main__":
    main()
