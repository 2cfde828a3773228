"""The remote reader returns exactly the snapshot."""

import threading
from concurrent.futures import CancelledError

import pytest
from msgspec.msgpack import encode
from msgspec.structs import asdict, replace

from interbank.deadlines import deadlines
from interbank.errors import Internal, NotFound, SnapshotExpired, Unavailable
from interbank.v1 import audit_pb2 as pb
from interbank.v1 import bank_pb2, operator_pb2
from nodes.audit.checks import audit
from nodes.audit.remote import read_snapshot
from nodes.audit.service import StatePage
from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainHead, ChainPage, PeerCheckpoint
from nodes.core.history.records import Recovery
from nodes.core.ledger import Account, Entry
from nodes.core.models import Outcome, Reason
from nodes.core.settlement import Window
from nodes.storage.gateway_changes import RowChange
from tests.support.fake_admin import FakeAdmin

ENTRY = Entry(bytes(16), "alice", 1, 1, Outcome.COMMITTED, Reason.NONE, 7, "alice", "bob", 5, "INR")


def state_of(next_start=0, **fields):
    return pb.ReadSnapshotResponse(page=encode(StatePage(**fields)), next_start=next_start)


class FakeNode(FakeAdmin):
    """A node without records. ``methods`` replace its responses."""

    def __init__(self, head=None, bank_head=None, **methods):
        self.snapshots = 0
        self._head = head
        self.banks = [bank_pb2.BankSnapshot(bank="SBI", head=bank_head)]
        super().__init__(**methods)

    def CreateSnapshot(self, request):
        assert request.retain_state
        assert request.allow_absent
        self.snapshots += 1
        return operator_pb2.CreateSnapshotResponse(
            snapshot_number=self.snapshots, head=self._head, banks=self.banks
        )

    def ReadSnapshot(self, _request):
        return state_of()

    def ReadRecords(self, _request):
        return pb.ReadRecordsResponse(page=encode([]))

    def ReadChain(self, _request):
        return pb.ReadChainResponse(page=encode(ChainPage()))


def read_all(gateway, bank):
    with read_snapshot(gateway, {"SBI": bank}) as (_, [ledger]):
        return ledger.accounts, list(ledger.entries())


def test_every_page_of_accounts_is_read():
    def read_state(request):
        return state_of(accounts=[Account(str(request.start), "INR")], next_start=(request.start + 1) % 3)

    accounts, _ = read_all(FakeNode(), FakeNode(ReadSnapshot=read_state))
    assert [account.name for account in accounts] == ["0", "1", "2"]


def test_every_page_of_records_is_read_once_even_after_a_shortened_page(monkeypatch):
    monkeypatch.setattr("nodes.audit.remote.RECORDS_PAGE", 2)
    entries = [replace(ENTRY, sequence=sequence) for sequence in range(1, 7)]

    def read_records(request):
        after = request.after
        end = after + 2 if after else 1
        return pb.ReadRecordsResponse(page=encode(entries[after:end]), shortened_to=0 if after else end)

    gateway = FakeNode(bank_head=bank_pb2.ChainHead(last_sequence=6))
    _, pages = read_all(gateway, FakeNode(ReadRecords=read_records))
    assert [entry for page in pages for entry in page] == entries


def test_a_window_that_was_recorded_after_the_snapshot_is_left_out():
    windows = [Window(number, 0, 0, {}, 0, 1, entry=number) for number in (1, 2)]
    gateway = FakeNode(head=bank_pb2.ChainHead(number=1), ReadSnapshot=lambda _: state_of(windows=windows))
    with read_snapshot(gateway, {"SBI": FakeNode()}) as (records, _):
        assert (records.windows, records.chain.actions) == (windows[:1], [(1, windows[0].action)])


@pytest.mark.parametrize("page", [StatePage(), [RowChange("of_a_later_release")]], ids=["earlier", "later"])
def test_no_backup_is_taken_of_a_gateway_whose_tables_cannot_all_be_read(page):
    def read_state(request):
        return pb.ReadSnapshotResponse(page=encode(page)) if request.HasField("tables_from") else state_of()

    gateway = FakeNode(ReadSnapshot=read_state)
    with pytest.raises(Internal, match="release"), read_snapshot(gateway, {"SBI": FakeNode()}, for_backup=True):
        pass
    assert find_absent(gateway, FakeNode()) == []


def gateway_that_checks(check):
    return FakeNode(ReadSnapshot=lambda request: check() if request.HasField("check_from") else state_of())


def test_the_gateway_checks_its_tables_beside_the_caller_and_the_audit_reports_the_result():
    has_records = threading.Event()

    def check():
        assert has_records.wait(60)
        return pb.ReadSnapshotResponse(check_errors=["a wrong table"])

    with read_snapshot(gateway_that_checks(check), {"SBI": FakeNode()}) as records:
        has_records.set()
        report = audit(*records)
    assert (report.findings[0][:3], report.checkpoint) == (("file", "gateway", "a wrong table"), None)


def test_a_check_that_fails_or_is_abandoned_never_passes():
    def fail():
        raise Unavailable("the gateway is down")

    with read_snapshot(gateway_that_checks(fail), {"SBI": FakeNode()}) as records, pytest.raises(Unavailable):
        audit(*records)
    endless = gateway_that_checks(lambda: pb.ReadSnapshotResponse(next_check_from=b"more"))
    with read_snapshot(endless, {"SBI": FakeNode()}) as (records, _):
        pass
    with pytest.raises(CancelledError):
        len(records.file_errors)


def test_a_crash_of_the_check_does_not_pass_for_the_end_of_its_errors():
    crashing = gateway_that_checks([].pop)
    with read_snapshot(crashing, {"SBI": FakeNode()}) as records, pytest.raises(IndexError):
        audit(*records)


def audit_bank_that_sends(page):
    bank = FakeNode(ReadRecords=lambda *_: pb.ReadRecordsResponse(page=page))
    with read_snapshot(FakeNode(bank_head=bank_pb2.ChainHead(last_sequence=1)), {"SBI": bank}) as records:
        return audit(*records)


UNREADABLE = {
    "nothing": b"",
    "garbage": b"\xc1\x1b[2J",
    "truncated": encode([ENTRY])[:-1],
    "a missing field": encode([{"sequence": 1}]),
    "an unknown outcome": encode([replace(ENTRY, outcome=9)]),
    "an unknown kind": encode([replace(ENTRY, kind=99)]),
    "a wrong type": encode([replace(ENTRY, amount_minor="5")]),
    "invalid UTF-8": encode([ENTRY]).replace(b"bob", b"\xff\xff\xff"),
    "deep nesting": encode([asdict(ENTRY) | {"other": None}])[:-1] + b"\x91" * 100_000,
}


@pytest.mark.parametrize("page", UNREADABLE.values(), ids=UNREADABLE)
def test_a_bank_that_sends_unreadable_records_is_named(page):
    assert audit_bank_that_sends(page).absent["SBI"].startswith("SBI sent unreadable records")


def find_absent(gateway, bank):
    with read_snapshot(gateway, {"SBI": bank}) as (records, ledgers):
        assert len(records.absent) + len(ledgers) == 1
        return list(records.absent)


@pytest.mark.parametrize("method", ["ReadSnapshot", "ReadRecords", "ReadChain"])
def test_a_bank_that_dies_midway_is_absent_but_a_gateway_that_dies_is_an_error(method):
    def die(*_):
        raise Unavailable("gone")

    head = bank_pb2.ChainHead(number=1, last_sequence=1)
    assert find_absent(FakeNode(bank_head=head), FakeNode(**{method: die})) == ["SBI"]
    with pytest.raises(Unavailable):
        find_absent(FakeNode(head, **{method: die}), FakeNode())


@pytest.mark.parametrize("endless", ["accounts", "last_sequence", "number"])
def test_a_bank_whose_pages_never_end_is_absent(monkeypatch, endless):
    monkeypatch.setattr(deadlines, "slow_call_s", 0.001)
    gateway = FakeNode(bank_head=None if endless == "accounts" else bank_pb2.ChainHead(**{endless: 2**60}))
    assert find_absent(gateway, FakeNode(ReadSnapshot=lambda _: state_of(int(endless == "accounts")))) == ["SBI"]


@pytest.mark.parametrize(
    "fields",
    [
        {"initiator": "\x1b[2J"},
        {"payment_id": b"?"},
        {"amount_minor": 2**64 - 1},
        {"sequence": -1},
        {"currency": "\n"},
    ],
    ids=str,
)
def test_a_bank_that_sends_absurd_values_is_named_in_printable_findings(fields):
    findings = audit_bank_that_sends(encode([replace(ENTRY, **fields)])).findings
    assert {finding.node for finding in findings} == {"SBI"}
    assert all(str(finding).isprintable() for finding in findings)


@pytest.mark.parametrize("heads", ["", "5", '[["SBI", 1, "no hex"]]', '[["SBI", "one", ""]]'])
def test_a_forged_recovery_is_a_finding_of_the_gateway(heads):
    gateway = FakeNode(ReadSnapshot=lambda _: state_of(recoveries=[Recovery(1, 0, "eve", "lost", 7, heads)]))
    page = ChainPage(checkpoints=[(1, PeerCheckpoint("gateway", 1, bytes(32)))])
    bank = FakeNode(ReadChain=lambda *_: pb.ReadChainResponse(page=encode(page)))
    gateway.banks[0].head.number = 1
    with read_snapshot(gateway, {"SBI": bank}) as records:
        assert ("chain", "gateway") in {(each.check, each.node) for each in audit(*records).findings}


def test_a_bank_that_is_not_configured_is_named():
    with pytest.raises(NotFound, match="SBI"), read_snapshot(FakeNode(), {}):
        pass


def test_an_expired_snapshot_is_retaken_a_limited_number_of_times():
    def read_state(request):
        if not request.verify_from and request.snapshot_number < 7:
            raise SnapshotExpired("expired")
        return state_of()

    gateway, bank = FakeNode(), FakeNode(ReadSnapshot=read_state)
    assert find_absent(gateway, bank) == ["SBI"]
    assert read_all(gateway, bank) == ([], [])
    assert gateway.snapshots == 7


def test_a_heuristic_decision_after_the_snapshot_is_not_part_of_it():
    state = state_of(resolutions=[Resolution(bytes(16), "alice", 1, True, "eve", "", 7, at) for at in (4, 5, 6)])
    gateway = FakeNode(bank_pb2.ChainHead(number=5), ReadSnapshot=lambda *_: state)
    with read_snapshot(gateway, {"SBI": FakeNode()}) as (records, _):
        assert [entry for entry, _ in records.chain.actions] == [4, 5]
        assert len(records.resolutions) == 2


def test_chain_entries_that_recoveries_skipped_are_not_requested(monkeypatch):
    monkeypatch.setattr("nodes.audit.remote.CHAIN_PAGE", 2)
    far = 10**15
    numbers, requests = [1, 2, 3, far, far + 1, far + 2, 2 * far], []

    def read_chain(request):
        after, until = request.after, request.until
        requests.append(after)
        assert len(requests) < 10
        entries = [ChainHead(each, 0, b"") for each in numbers if after < each <= min(until, after + 2)]
        return pb.ReadChainResponse(page=encode(ChainPage(entries)))

    skips = [(3, far), (far + 1, far + 2), (far + 2, 2 * far)]
    state = state_of(recoveries=[Recovery(to, one, "eve", "", 7, "[]") for one, to in skips])
    gateway = FakeNode(bank_pb2.ChainHead(number=2 * far), ReadSnapshot=lambda *_: state, ReadChain=read_chain)
    with read_snapshot(gateway, {"SBI": FakeNode()}) as (records, _):
        interleaved = zip(records.chain.entries(), records.chain.entries(), strict=True)
        assert [(one.number, other.number) for one, other in interleaved] == [(each, each) for each in numbers]
