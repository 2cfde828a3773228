"""An audit compares what each node has heard of the others' chains, over years, with those chains."""

import tracemalloc

import pytest

from nodes.audit.checks import audit
from nodes.core.hash_chain import Heard, begin_chain, extend_chain
from nodes.core.records import BankRecords, Chain, GatewayRecords


class Node:
    """A node that only hears of others."""

    def __init__(self, name):
        self.name = name
        self.links = [begin_chain(name)]
        self.heard = []

    def hear(self, *others):
        told = [Heard(other.name, *other.links[-1][::2]) for other in others]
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


def find_faults(gateway, *banks):
    books = [BankRecords(bank.name, [], [], lambda: iter(()), bank.chain) for bank in banks]
    return [
        found.said for found in audit(GatewayRecords(1, lambda: iter(()), [], [], gateway.chain), books).findings
    ]


def test_the_heard_heads_are_never_all_in_memory(nodes):
    """With three banks, a year of them is 40 million rows, and an audit used 400 bytes for each."""
    tracemalloc.start()
    try:
        assert find_faults(*nodes) == []
        assert tracemalloc.get_traced_memory()[1] < 200_000
    finally:
        tracemalloc.stop()


def test_a_head_heard_late_is_no_fault(nodes):
    gateway, hdfc, _ = nodes
    late = Heard("gateway", *gateway.links[700][::2])
    hdfc.links.append(extend_chain(hdfc.links[-1], [], [late]))
    hdfc.heard.append((hdfc.links[-1].number, late))
    assert find_faults(*nodes) == []


def test_a_cut_or_rebuilt_chain_is_detected_by_the_nodes_that_heard_of_it(nodes):
    gateway, hdfc, sbi = nodes
    del hdfc.links[1_500:], hdfc.heard[1_499:]
    other = Node("SBI")
    for _ in range(2_000):
        other.hear(hdfc)
    other.heard = [(link, told) for link, told in other.heard if told.node in ("gateway", "HDFC")]
    assert find_faults(gateway, hdfc, sbi) == [
        "its chain was truncated: gateway has heard of link 1500, which is missing"
    ]
    assert "its chain was rewritten: link 1 is not the one that gateway has heard of" in find_faults(
        gateway, hdfc, other
    )
