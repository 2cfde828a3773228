"""An auditor of running nodes reads everything that stood at the cut, and nothing later."""

from types import SimpleNamespace

import pytest

from interbank.errors import InternalError, SnapshotExpired
from interbank.v1 import audit_pb2 as pb
from interbank.v1 import bank_pb2
from nodes.audit import remote as book_lines
from nodes.audit.admin_client import BankInspector, NodeInspector
from nodes.audit.spool import Spool


def test_every_page_at_a_cut_is_read():
    pages = {
        0: pb.ReadSnapshotResponse(accounts=[pb.AccountRecord(name="alice")], next_start=4000),
        4000: pb.ReadSnapshotResponse(accounts=[pb.AccountRecord(name="bob")], next_start=8000),
        8000: pb.ReadSnapshotResponse(accounts=[pb.AccountRecord(name="carol")]),
    }
    line = NodeInspector.__new__(NodeInspector)
    line._tls = None
    line._leave_revoked = lambda: None
    line._audit_stub = SimpleNamespace(ReadSnapshot=lambda request, **_: pages[request.start])
    names = [account.name for page in line.standing(7) for account in page.accounts]
    assert names == ["alice", "bob", "carol"]


def call_bank(**methods):
    """Return an inspector of a bank that answers each method as its function in ``methods`` says."""
    bank = BankInspector.__new__(BankInspector)
    bank._tls, bank._whom, bank._leave_revoked = None, "SBI", lambda: None

    def answer(give):
        def call(request, **_):
            return give(request)

        call.future = lambda request, **_: SimpleNamespace(result=lambda: give(request))
        return call

    bank._audit_stub = bank._stub = SimpleNamespace(**{name: answer(give) for name, give in methods.items()})
    return bank


def test_a_bank_that_announces_more_than_it_shows_ends_the_audit_and_is_named():
    bank = call_bank(
        ReadSnapshot=lambda request: pb.ReadSnapshotResponse(next_start=request.start + 1),
        ReadRecords=lambda _: pb.ReadRecordsResponse(),
        ReadChain=lambda _: pb.ReadChainResponse(),
    )
    for pages in (bank.standing(1), bank.records(2**62), bank.links(2**62)):
        with pytest.raises(InternalError, match="SBI"):
            list(pages)


def test_a_cut_whose_books_are_gone_is_taken_again_a_limited_number_of_times(monkeypatch):
    """Others have taken several cuts since: a node keeps the books of the newest only."""
    taken = []

    def read(_, cut, *__):
        if cut < 3:
            raise SnapshotExpired("its books are not kept any more")
        return "all of it"

    monkeypatch.setattr(book_lines, "_read_all", read)
    gateway = SimpleNamespace(take_cut=lambda **_: taken.append(0) or len(taken))
    with pytest.raises(SnapshotExpired):
        book_lines._read_cut(None, gateway, {}, 1)
    assert book_lines._read_cut(None, gateway, {}, 2) == (3, "all of it")


def test_a_bank_with_unreadable_records_is_named():
    page = pb.ReadRecordsResponse(entries=pb.EntryRecords(sequences=[1, 2], payment_ids=[b""]))
    with Spool(pb.ReadRecordsResponse, [page], 1_000) as records, Spool(pb.ReadChainResponse, (), 1_000) as links:
        books = book_lines._open_bank("SBI", book_lines._Read([], records, links))
        with pytest.raises(InternalError, match="SBI sent unreadable records"):
            list(books.entries())


def test_an_impossible_hold_is_not_shown():
    key = bank_pb2.TransactionKey(payment_id=bytes(16), payer="\x1b[2J", epoch=1)
    held = bank_pb2.ListInDoubtResponse(holds=[bank_pb2.HoldRecord(key=key)])
    with pytest.raises(InternalError, match="SBI sent an invalid answer: payer"):
        call_bank(ListInDoubt=lambda _: held).in_doubt()


def test_a_resolution_after_the_cut_is_not_part_of_it():
    def settled(link):
        key = bank_pb2.TransactionKey(payment_id=bytes(16), payer="alice", epoch=1)
        return pb.ResolutionRecord(key=key, actor="eve", reason="lost", at_us=1, chain_entry=link)

    standing = [pb.ReadSnapshotResponse(resolutions=[settled(4), settled(5), settled(6)])]
    with Spool(pb.ReadRecordsResponse, (), 1_000) as records, Spool(pb.ReadChainResponse, (), 1_000) as links:
        books = book_lines._open_gateway(1, 5, book_lines._Read(standing, records, links))
        assert [link for link, _ in books.chain.acts] == [4, 5]
        assert len(books.resolutions) == 2


def test_numbers_that_recoveries_skipped_are_not_asked_for_however_many_they_are():
    far = 10**15
    numbers, asked = [1, 2, 3, far, far + 1, far + 2, 2 * far, 2 * far + 1], []

    def read(request):
        asked.append(request)
        assert len(asked) < 10
        links = [bank_pb2.ChainHead(number=it) for it in numbers if request.after < it <= request.until]
        return pb.ReadChainResponse(entries=links)

    gateway = NodeInspector.__new__(NodeInspector)
    gateway._audit_stub = call_bank(ReadChain=read)._audit_stub
    skips = [(3, far), (far + 1, far + 2), (far + 2, 2 * far)]
    recoveries = [pb.RecoveryRecord(previous_entry=follows, chain_entry=link) for follows, link in skips]
    pages = book_lines._read_links(gateway, 2 * far, recoveries)
    assert [link.number for page in pages for link in page.entries] == numbers[:-1]
