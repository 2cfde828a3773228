"""Many waiting approval pages share a few calls to the gateway."""

import asyncio

from interbank import Unavailable
from interbank.v1 import checkout_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.web.base.link_watcher import LinkWatcher
from tests.support.gateway.fake_connection import FakeConnection


class Gateway(FakeConnection):
    """Fails its first call. Only the link "7" is closed."""

    def __init__(self):
        self.sizes = []

    async def CheckLinks(self, query, **_):
        self.sizes.append(len(query.links))
        if len(self.sizes) == 1:
            raise Unavailable("failing over")
        return pb.CheckLinksResponse(is_open=[link != "7" for link in query.links])


async def test_pages_share_calls_outlast_an_outage_and_are_forgotten_when_they_leave():
    gateway, watcher = Gateway(), LinkWatcher(interval_s=0)
    pages = [asyncio.create_task(watcher.wait_until_closed(gateway, str(number))) for number in range(300)]
    await pages[7]
    assert gateway.sizes[:4] == [250, 50, 250, 50]
    assert sum(page.done() for page in pages) == 1
    await cancel_all(*pages)
    await watcher.wait_until_closed(gateway, "7")
    assert gateway.sizes[-1] == 1
