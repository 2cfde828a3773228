"""The remote reader returns exactly the snapshot."""

import pytest

from interbank.errors import Internal, NotFound, SnapshotExpired
from interbank.v1 import audit_pb2 as pb
from interbank.v1 import bank_pb2, operator_pb2
from nodes.audit.remote import read_snapshot

KEY = bank_pb2.TransactionKey(payment_id=bytes(16), payer="alice", epoch=1)


class FakeNode:
    """A node without records. ``methods`` replace its responses."""

    def __init__(self, head=None, bank_head=None, **methods):
        self.snapshots = 0
        self._head = head
        self._banks = [bank_pb2.BankSnapshot(bank="SBI", head=bank_head)]
        vars(self).update(methods)

    def take_snapshot(self, *, retain_state):
        assert retain_state
        self.snapshots += 1
        return operator_pb2.CreateSnapshotResponse(
            snapshot_number=self.snapshots, head=self._head, banks=self._banks
        )

    def read_state(self, _snapshot, _start):
        return pb.ReadSnapshotResponse()

    def read_records(self, _after, _until):
        return pb.ReadRecordsResponse()

    def read_chain(self, _after, _until):
        return pb.ReadChainResponse()


def read_all(gateway, bank):
    with read_snapshot(gateway, {"SBI": bank}) as (_, [ledger]):
        return ledger.accounts, list(ledger.entries())


def test_every_page_of_accounts_is_read():
    def read_state(_, start):
        return pb.ReadSnapshotResponse(accounts=[pb.AccountRecord(name=str(start))], next_start=(start + 1) % 3)

    accounts, _ = read_all(FakeNode(), FakeNode(read_state=read_state))
    assert [account.name for account in accounts] == ["0", "1", "2"]


def test_a_bank_that_sends_unreadable_records_is_named():
    bank = FakeNode(read_records=lambda *_: pb.ReadRecordsResponse(entries={"sequences": [1, 2]}))
    with pytest.raises(Internal, match=r"^SBI sent"):
        read_all(FakeNode(bank_head=bank_pb2.ChainHead(last_sequence=2)), bank)


def test_a_bank_that_is_not_configured_is_named():
    with pytest.raises(NotFound, match="SBI"), read_snapshot(FakeNode(), {}):
        pass


def test_an_expired_snapshot_is_retaken_a_limited_number_of_times():
    def read_state(snapshot, _):
        if snapshot < 7:
            raise SnapshotExpired("expired")
        return pb.ReadSnapshotResponse()

    gateway, bank = FakeNode(), FakeNode(read_state=read_state)
    with pytest.raises(SnapshotExpired):
        read_all(gateway, bank)
    assert read_all(gateway, bank) == ([], [])
    assert gateway.snapshots == 7


def test_a_heuristic_decision_after_the_snapshot_is_not_part_of_it():
    state = pb.ReadSnapshotResponse(resolutions=[pb.ResolutionRecord(key=KEY, chain_entry=at) for at in (4, 5, 6)])
    gateway = FakeNode(bank_pb2.ChainHead(number=5), read_state=lambda *_: state)
    with read_snapshot(gateway, {"SBI": FakeNode()}) as (records, _):
        assert [entry for entry, _ in records.chain.actions] == [4, 5]
        assert len(records.resolutions) == 2


def test_chain_entries_that_recoveries_skipped_are_not_requested():
    far = 10**15
    numbers, requests = [1, 2, 3, far, far + 1, far + 2, 2 * far], []

    def read_chain(after, until):
        requests.append(after)
        assert len(requests) < 10
        return pb.ReadChainResponse(entries=[{"number": each} for each in numbers if after < each <= until])

    skips = [(3, far), (far + 1, far + 2), (far + 2, 2 * far)]
    state = pb.ReadSnapshotResponse(recoveries=[{"previous_entry": one, "chain_entry": to} for one, to in skips])
    gateway = FakeNode(bank_pb2.ChainHead(number=2 * far), read_state=lambda *_: state, read_chain=read_chain)
    with read_snapshot(gateway, {"SBI": FakeNode()}) as (records, _):
        interleaved = zip(records.chain.entries(), records.chain.entries(), strict=True)
        assert [(one.number, other.number) for one, other in interleaved] == [(each, each) for each in numbers]
