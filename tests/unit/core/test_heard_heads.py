"""An audit compares what each node has heard of the others' chains, over years, with those chains."""

import tracemalloc

import pytest

from nodes.audit.checks import audit
from nodes.core.hash_chain import PeerCheckpoint, extend_chain, genesis_head
from nodes.core.records import BankRecords, Chain, GatewayRecords


class Node:
    """A node that only hears of others."""

    def __init__(self, name):
        self.name = name
        self.links = [genesis_head(name)]
        self.heard = []

    def hear(self, *others):
        told = [PeerCheckpoint(other.name, *other.links[-1][::2]) for other in others]
        self.links.append(extend_chain(self.links[-1], [], told))
        self.heard += [(self.links[-1].number, each) for each in told]

    @property
    def chain(self):
        return Chain(lambda: iter(self.links[1:]), lambda: iter(self.heard))


@pytest.fixture
def nodes():
    gateway, *banks = nodes = Node("gateway"), Node("HDFC"), Node("SBI")
    for _ in range(2_000):
        for bank in banks:
            bank.hear(gateway)
        gateway.hear(*banks)
    return nodes


def check_ledger(gateway, *banks):
    books = [BankRecords(bank.name, [], [], lambda: iter(()), bank.chain) for bank in banks]
    return [
        found.said for found in audit(GatewayRecords(1, lambda: iter(()), [], [], gateway.chain), books).findings
    ]


def test_the_heard_heads_are_never_all_in_memory(nodes):
    """With three banks, a year of them is 40 million rows, and an audit used 400 bytes for each."""
    tracemalloc.start()
    try:
        assert check_ledger(*nodes) == []
        assert tracemalloc.get_traced_memory()[1] < 200_000
    finally:
        tracemalloc.stop()


def test_a_head_heard_late_is_no_fault(nodes):
    gateway, hdfc, _ = nodes
    late = PeerCheckpoint("gateway", *gateway.links[700][::2])
    hdfc.links.append(extend_chain(hdfc.links[-1], [], [late]))
    hdfc.heard.append((hdfc.links[-1].number, late))
    assert check_ledger(*nodes) == []


def test_a_cut_or_rebuilt_chain_is_detected_by_the_nodes_that_heard_of_it(nodes):
    gateway, hdfc, sbi = nodes
    del hdfc.links[1_500:], hdfc.heard[1_499:]
    other = Node("SBI")
    for _ in range(2_000):
        other.hear(hdfc)
    other.heard = [(link, told) for link, told in other.heard if told.node in ("gateway", "HDFC")]
    assert check_ledger(gateway, hdfc, sbi) == [
        "its chain was truncated: gateway has a checkpoint of entry 1500, which is missing"
    ]
    assert "its chain was rewritten: entry 1 does not match the checkpoint at gateway" in check_ledger(
        gateway, hdfc, other
    )
