"""Peer checkpoints are compared with the chains in one pass, however many years of them there are."""

import tracemalloc

import pytest

from nodes.audit.checks import audit
from nodes.core.history.hash_chain import EntryContent, PeerCheckpoint, extend_chain, genesis_head
from nodes.core.history.records import BankRecords, Chain, GatewayRecords

ROUNDS = 2_000


class Node:
    """A node whose chain has nothing but peer checkpoints."""

    def __init__(self, name):
        self.name = name
        self.entries = [genesis_head(name)]
        self.checkpoints = []

    def checkpoint(self, *peers, at=-1):
        checkpoints = [PeerCheckpoint(peer.name, peer.entries[at].number, peer.entries[at].hash) for peer in peers]
        self.entries.append(extend_chain(self.entries[-1], EntryContent(checkpoints=checkpoints)))
        self.checkpoints += [(self.entries[-1].number, each) for each in checkpoints]

    @property
    def chain(self):
        return Chain(lambda: iter(self.entries[1:]), lambda: iter(self.checkpoints))


@pytest.fixture
def nodes():
    gateway, *banks = nodes = Node("gateway"), Node("HDFC"), Node("SBI")
    for _ in range(ROUNDS):
        for bank in banks:
            bank.checkpoint(gateway)
        gateway.checkpoint(*banks)
    return nodes


def findings(gateway, *banks):
    ledgers = [BankRecords(bank.name, [], [], lambda: iter(()), bank.chain) for bank in banks]
    report = audit(GatewayRecords(1, lambda: iter(()), [], [], gateway.chain), ledgers)
    return [str(finding) for finding in report.findings]


def test_the_checkpoints_are_never_all_in_memory(nodes):
    """Three banks and a gateway store 40 million of them in a year."""
    tracemalloc.start()
    try:
        assert findings(*nodes) == []
        assert tracemalloc.get_traced_memory()[1] < 200_000
    finally:
        tracemalloc.stop()


def test_a_checkpoint_that_arrived_out_of_order_is_no_finding(nodes):
    gateway, hdfc, _ = nodes
    hdfc.checkpoint(gateway, at=700)
    assert findings(*nodes) == []


def test_a_truncated_chain_is_reported_once_at_its_oldest_missing_entry(nodes):
    _, hdfc, _ = nodes
    del hdfc.entries[1_500:], hdfc.checkpoints[1_499:]
    assert findings(*nodes) == [
        "checkpoint: HDFC: its chain was truncated: gateway has a checkpoint of entry 1500, which is missing"
    ]


def test_a_rewritten_chain_is_reported_once_at_its_oldest_different_entry(nodes):
    gateway, hdfc, _ = nodes
    forged = Node("SBI")
    for _ in range(ROUNDS):
        forged.checkpoint(hdfc)
    assert findings(gateway, hdfc, forged) == [
        "checkpoint: SBI: its chain was rewritten: entry 1 does not match the checkpoint at gateway"
    ]
