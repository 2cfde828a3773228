"""Spooled pages come back unchanged, as often as they are read."""

import pytest

from interbank.v1 import audit_pb2 as pb
from nodes.audit.spool import Spool

PAGES = [
    pb.ReadChainResponse(peer_checkpoints=[pb.PeerCheckpoint(chain_entry=number, node="x" * number)])
    for number in range(1, 200)
]


@pytest.mark.parametrize("memory", [1, 1_000_000])
def test_several_readers_get_all_pages_in_order_from_memory_or_disk(memory):
    with Spool(pb.ReadChainResponse, iter(PAGES), memory) as kept:
        assert list(zip(kept.pages(), kept.pages(), strict=True)) == [(page, page) for page in PAGES]


def test_an_empty_page_does_not_end_the_spool():
    pages = [pb.ReadChainResponse(), PAGES[5], pb.ReadChainResponse(), PAGES[6], pb.ReadChainResponse()]
    with Spool(pb.ReadChainResponse, pages, 1_000) as kept:
        assert list(kept.pages()) == pages


def test_an_error_while_spooling_is_raised():
    def pages():
        yield PAGES[0]
        raise ConnectionError("gone")

    with pytest.raises(ConnectionError, match="gone"):
        Spool(pb.ReadChainResponse, pages(), 1_000)


def test_a_spool_without_pages_is_empty():
    with Spool(pb.ReadChainResponse, (), 1_000) as kept:
        assert list(kept.pages()) == []
