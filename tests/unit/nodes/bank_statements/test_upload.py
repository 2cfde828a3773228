"""Whatever files a bank offers become one statement, and a hostile or mixed upload becomes an error."""

import struct
import tracemalloc
import zipfile
from itertools import permutations

import pytest

from interbank.v1.bank_statement_pb2 import StatementPart
from nodes.bank_statements.archives import PARTS_MAX, UPLOAD_BYTES_MAX
from nodes.bank_statements.transfers import describe_state, fingerprint, parse_difference
from nodes.bank_statements.upload import read_upload
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX, State
from nodes.core.models import Reason
from tests.support import camt
from tests.support.camt import (
    REPORT,
    balance,
    balanced,
    booking,
    detail,
    document,
    entry,
    file_of,
    money,
    statement,
    tag,
    zip_of,
)

MON, TUE, WED = "2026-03-02", "2026-03-03", "2026-03-04"
ANNA, FEE, BEN = booking(MON, "20", "anna"), booking(MON, "-5", "fee"), booking(WED, "30", "ben")
MONDAY, TUESDAY = file_of(ANNA, FEE, opening="10"), file_of(opening="25", last=TUE)
WEDNESDAY, WEEK = file_of(BEN, opening="25"), file_of(ANNA, FEE, BEN, opening="10")


def read(*files: bytes):
    return read_upload((f"file{number}", content) for number, content in enumerate(files))


def outline(*files: bytes) -> list[tuple[int, int, int]]:
    return [
        (part.opening_balance_minor // 100, part.entry_count, part.closing_balance_minor // 100)
        for part in read(*files).parts
    ]


def page(number: int, *content: str, name: str = "S1") -> bytes:
    return document(statement(tag("Id", name), tag("StmtPgntn/PgNb", str(number)), *content))


def interim(opening: str, closing: str, *entries: str) -> bytes:
    balances = balance("ITBD", opening, MON), balance("ITBD", closing, MON)
    return document(statement(*balances, *entries), name=REPORT)


ORDERS = {
    "days": ([MONDAY, TUESDAY, WEDNESDAY], [(10, 2, 25), (25, 0, 25), (25, 1, 55)]),
    "the same file twice": ([MONDAY, WEDNESDAY, MONDAY], [(10, 2, 25), (25, 1, 55)]),
    "overlap": ([MONDAY, WEEK, WEDNESDAY], [(10, 2, 25), (10, 3, 55), (25, 1, 55)]),
    "pieces of one day": (
        [file_of(ANNA, FEE), file_of(booking(MON, "1"), opening="15"), file_of(booking(MON, "-9"), opening="16")],
        [(0, 2, 15), (15, 1, 16), (16, 1, 7)],
    ),
    "a week, and the end of its first day": ([WEEK, file_of(FEE, opening="30")], [(10, 3, 55), (30, 1, 25)]),
    "numbered pages with equal entries": (
        [page(1, balance("OPBD", "0", MON), ANNA), page(2, ANNA), page(3, balance("CLBD", "60", MON), ANNA)],
        [(0, 3, 60)],
    ),
    "pages of two days with IDs of their own": (
        [
            page(1, balance("OPBD", "0", MON), ANNA, name="a"),
            page(2, balance("CLBD", "15", MON), FEE, name="b"),
            page(1, balance("OPBD", "15", WED), BEN, name="c"),
            page(2, balance("CLBD", "75", WED), BEN, name="d"),
        ],
        [(0, 2, 15), (15, 2, 75)],
    ),
    "a second page after a whole statement": (
        [MONDAY, page(2, balance("CLBD", "85", WED), BEN)],
        [(10, 2, 25), (0, 1, 85)],
    ),
    "a missing page": (
        [page(1, balance("OPBD", "0", MON), ANNA), page(3, balance("CLBD", "60", MON), ANNA)],
        [(0, 1, 0), (0, 1, 60)],
    ),
    "interim balances with equal entries": (
        [interim("0", "20", ANNA), interim("20", "40", ANNA), interim("40", "35", FEE)],
        [(0, 3, 35)],
    ),
    "interim reports that may overlap": (
        [interim("0", "0", ANNA, booking(MON, "-20")), interim("0", "-5", ANNA, booking(MON, "-20"), FEE)],
        [(0, 2, 0), (0, 3, -5)],
    ),
}


@pytest.mark.parametrize("case", ORDERS)
def test_the_parts_are_in_the_order_of_time_whatever_the_order_of_the_files(case):
    files, expected = ORDERS[case]
    for shuffled in permutations(files):
        assert outline(*shuffled) == expected


def test_zip_files_are_unpacked_without_their_junk():
    junk = {"march/": b"", "__MACOSX/march/._a.xml": b"\0\5", "march/.DS_Store": b"\0", "Thumbs.db": b"\0"}
    first, second = zip_of({"march/a.xml": WEDNESDAY, **junk}), zip_of({"z": MONDAY}, zipfile.ZIP_STORED)
    upload = read(first, TUESDAY, second)
    assert [part.name for part in upload.parts] == ["file2/z", "file1", "file0/march/a.xml"]
    assert [entry.text for entry in upload.entries] == ["anna", "fee", "ben"]


def test_the_same_days_have_the_same_fingerprint_however_they_are_split():
    together = document(balanced(BEN, opening="25"), balanced(FEE, ANNA, opening="10"), name=REPORT)
    uploads = [WEEK], [together], [WEDNESDAY, TUESDAY, MONDAY], [zip_of({"a": WEEK, "b": MONDAY}), WEDNESDAY]
    assert len({fingerprint(read(*files)) for files in uploads}) == 1


def test_a_changed_debit_or_balance_changes_the_fingerprint():
    files = [
        WEEK,
        file_of(ANNA, booking(MON, "-5", "rent"), BEN, opening="10"),
        file_of(ANNA, ANNA, booking(MON, "-20"), FEE, BEN, opening="10"),
        file_of(ANNA, ANNA, FEE, BEN, opening="10", closing="55"),
        file_of(ANNA, FEE, BEN, opening="11", closing="55"),
        file_of(ANNA, FEE, BEN, opening="10", closing="56"),
        file_of(ANNA, FEE, BEN, opening="10", last="2026-03-09"),
    ]
    assert len({fingerprint(read(file)) for file in files}) == len(files)


@pytest.mark.parametrize("first", [{}, {"closing_balance_minor": 1000}])
def test_empty_parts_with_the_true_balances_do_not_hide_false_ones_from_the_fingerprint(first):
    forged = read(file_of(ANNA, FEE, BEN, opening="9010"))
    forged.parts.insert(0, StatementPart(currency="EUR", opening_balance_minor=1000, opening_date=MON, **first))
    forged.parts.add(currency="EUR", closing_balance_minor=5500, closing_date=WED)
    assert fingerprint(forged) != fingerprint(read(WEEK))


def patched(archive: bytes, offset: int, layout: str, value: int) -> bytes:
    """Change a field of the archive's last directory record."""
    changed = bytearray(archive)
    struct.pack_into(layout, changed, archive.rindex(b"PK\1\2") + offset, value)
    return bytes(changed)


def claiming(size_bytes: int) -> bytes:
    return patched(zip_of({"big.xml": MONDAY.ljust(30_000_000)}), 24, "<I", size_bytes)


REFUSED = {
    "one bad file": (lambda: zip_of({"a.xml": MONDAY, "b.xml": WEDNESDAY[:-9]}), "file1/b.xml: .*well-formed"),
    "a PDF beside": (lambda: zip_of({"a.xml": MONDAY, "b.pdf": b"%PDF-1.4"}), "file1/b.pdf: .*not XML"),
    "another account": (lambda: zip_of({"b.xml": MONDAY.replace(b"DE89", b"DE90")}), "accounts.*file1/b.xml"),
    "nested": (lambda: zip_of({"in.zip": zip_of({"a.xml": MONDAY})}), "file1/in.zip: .*another one"),
    "encrypted": (lambda: patched(zip_of({"a.xml": MONDAY}), 8, "<H", 1), "file1/a.xml: .*encrypted"),
    "bzip2": (lambda: zip_of({"a.xml": MONDAY}, zipfile.ZIP_BZIP2), "file1/a.xml: .*method"),
    "truncated": (lambda: zip_of({"a.xml": MONDAY})[:-30], "file1: .*damaged"),
    "empty": (lambda: zip_of({}), "file1: .*empty"),
    "workbook": (lambda: zip_of({"[Content_Types].xml": b"<a/>"}), "file1/.*not a bank statement"),
    "one huge file": (lambda: claiming(10 * UPLOAD_BYTES_MAX), "file1/big.xml: .*150 MB"),
    "a false size": (lambda: claiming(len(MONDAY)), "file1/big.xml: .*damaged"),
    "large together": (lambda: claiming(UPLOAD_BYTES_MAX), "file1/big.xml: .*150 MB"),
    "many statements": (lambda: zip_of({str(n): MONDAY for n in range(PARTS_MAX)}), "file1/999: .*more than"),
    "many entries": (lambda: zip_of(dict.fromkeys("0123", file_of(ANNA * 20_000))), "file1/2: .*entries"),
    "many transfers of one entry": (lambda: file_of(entry(detail("") * (ENTRIES_MAX + 1))), "file1: .*50,000"),
    "many entries in UTF-16": (lambda: file_of(ANNA * ENTRIES_MAX).decode().encode("utf-16"), "file1: .*50,000"),
    "many members": (lambda: zip_of({f"{n}/": b"" for n in range(4 * PARTS_MAX)}), "file1: .*too many"),
    "a hostile name": (lambda: zip_of({"a" * 5000 + "\x1b[2J": b""}), r"^\.\.\.a{80,99}\\x1b\[2J: "),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_bad_zip_file_is_refused_by_name_and_with_little_memory(case):
    make, message = REFUSED[case]
    content = make()
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=message):
            read(MONDAY, content)
        assert tracemalloc.get_traced_memory()[1] < 5_000_000
    finally:
        tracemalloc.stop()


def test_entries_that_the_quick_count_misses_are_counted_too(monkeypatch):
    monkeypatch.setattr("nodes.bank_statements.upload.ENTRIES_MAX", 3)
    assert len(read(MONDAY, WEDNESDAY).entries) == 3
    with pytest.raises(ValueError, match=r"file1: .*entries"):
        read(MONDAY, WEEK.replace(b"</Ntry>", b"</Ntry >").replace(b"</TxDtls>", b"</TxDtls >"))


def test_a_file_may_be_a_path_or_a_stream(tmp_path):
    (path := tmp_path / "week.zip").write_bytes(zip_of({"a": WEEK}))
    with path.open("rb") as stream:
        assert read(path) == read(stream) == read(path.read_bytes())


def test_damage_to_any_byte_of_a_zip_file_is_refused_or_harmless():
    archive = zip_of({"a.xml": MONDAY})
    for position in range(len(archive)):
        damaged = bytearray(archive)
        damaged[position] ^= 0xFF
        try:
            entries = read(bytes(damaged)).entries
        except ValueError as error:
            message = str(error)
        else:
            message = "file0" if entries == read(MONDAY).entries else "other entries"
        assert message.startswith("file0")


@pytest.mark.parametrize(("text", "minor"), [("4.90", 490), (" -€1.200,00", -120_000), ("+0", 0)])
def test_a_difference_may_have_a_sign(text, minor):
    assert parse_difference(text, "EUR") == minor


def test_every_state_has_words_of_its_own():
    assert len({describe_state(state, Reason.INSUFFICIENT_FUNDS) for state in State}) == len(State)


@pytest.mark.parametrize(("name", "expected"), [("camt.053.001.02", (71, MON)), (REPORT, (0, ""))])
@pytest.mark.parametrize(
    ("start", "from_date"), [(f"{TUE}T00:00:00+01:00", TUE), (f"{MON}T20:00:00", ""), ("?", "")]
)
def test_a_part_says_what_precedes_it(name, expected, start, from_date):
    head = tag("ElctrncSeqNb", "0071"), tag("FrToDt/FrDtTm", start)
    [part] = read(
        document(statement(*head, balance("PRCD", "1", MON), balance("CLBD", "1", WED)), name=name)
    ).parts
    assert (part.sequence_number, part.previous_closing_date, part.from_date) == (*expected, from_date)


def test_the_batches_of_joined_pages_have_different_numbers():
    batch = entry(tag("NtryDtls", tag("TxDtls", money("1")) * 2), amount="2")
    found = read(page(1, balance("OPBD", "0", MON), batch, ANNA), page(2, balance("CLBD", "24", MON), batch))
    assert [it.batch_number for it in found.entries] == [1, 1, 0, 2, 2]


@pytest.mark.parametrize(
    ("name", "code", "created", "is_interim"),
    [
        ("camt.053.001.02", "CLBD", "", False),
        ("camt.053.001.02", "CLBD", "2026-03-02T09:00:00+01:00", True),
        ("camt.053.001.02", "CLBD", "2026-03-02T22:00:00", False),
        ("camt.053.001.02", "CLBD", "2026-03-03T04:00:00Z", False),
        ("camt.053.001.02", "ITBD", "2026-03-03T04:00:00Z", True),
        ("camt.052.001.02", "CLBD", "", True),
        ("camt.052.001.02", "CLBD", "2026-03-02T22:00:00", True),
        ("camt.052.001.02", "CLBD", "2026-03-03T04:00:00", False),
    ],
)
@pytest.mark.parametrize("is_in_header", [False, True])
def test_a_balance_is_interim_unless_its_day_had_ended(name, code, created, is_interim, is_in_header):
    time, balances = camt.tag("CreDtTm", created), [camt.balance(it, "1", "2026-03-02") for it in ("OPBD", code)]
    content = (
        [camt.tag("GrpHdr", time), camt.statement(*balances)]
        if is_in_header
        else [camt.statement(time, *balances)]
    )
    [part] = read_upload([("file.xml", camt.document(*content, name=name))]).parts
    assert (part.is_interim, part.created_date) == (is_interim, created[:10])


@pytest.mark.parametrize(
    ("code", "direction", "expected"), [("RRTN", "DBIT", True), ("RRTN", "CRDT", False), ("ESCT", "DBIT", False)]
)
def test_a_debit_with_the_code_of_a_return_may_be_a_recall_but_is_no_reversal(code, direction, expected):
    file = camt.file_of(camt.entry(camt.tag("BkTxCd/Domn/Fmly/SubFmlyCd", code), direction=direction))
    [found] = read_upload([("file.xml", file)]).entries
    assert (found.may_be_recall, found.is_reversal, found.is_return) == (expected, False, False)
