"""A camt.053 file yields exactly the transfers that the bank booked, or an error."""

import os
import tracemalloc
from decimal import Decimal
from pathlib import Path

import pytest
from lxml import etree

from interbank.v1.bank_statement_pb2 import BankStatementEntry
from nodes.bank_statements.camt import FILE_BYTES_MAX, read_bank_statement
from nodes.bank_statements.transfers import fingerprint
from nodes.core.closed_loop.top_up import find_references, reference_of
from tests.support.camt import IBAN, detail, document, entry, file_of, money, statement, tag

OTHER_IBAN = "NL91ABNA0417164300"
ANNA, BEN = reference_of("anna@UNI"), reference_of("ben@UNI")

RETURNED = tag("RtrInf/Rsn/Cd", "AC04")


def read(*entries: str, **options: str) -> list[BankStatementEntry]:
    return list(read_bank_statement(file_of(*entries, **options)).entries)


@pytest.mark.parametrize(
    ("version", "status", "day", "amount", "party"),
    [
        ("02", "BOOK", tag("Dt", "2026-03-02"), tag("AmtDtls/TxAmt", money("25")), "Dbtr/Nm"),
        ("04", "BOOK", tag("Dt", "2026-03-02+01:00"), money("25.0", "CRDT"), "Dbtr/Nm"),
        ("08", tag("Cd", "BOOK"), tag("DtTm", "2026-03-02T00:15:00+01:00"), money("25.00"), "Dbtr/Pty/Nm"),
    ],
)
def test_every_version_yields_the_same_transfer(version, status, day, amount, party):
    remittance = tag("Ustrd", "for\n  lunch") + tag("Ustrd", "in May") + tag("Strd/CdtrRefInf/Ref", ANNA)
    details = tag("NtryDtls/TxDtls", amount + tag(f"RltdPties/{party}", "Anna Groß") + tag("RmtInf", remittance))
    content = tag("AcctSvcrRef", "B1"), details, tag("AddtlNtryInf", f"Version {version}")
    assert read(entry(*content, status=status, day=day), name=f"camt.053.001.{version}") == [
        BankStatementEntry(
            booking_date="2026-03-02",
            amount_minor=2500,
            currency="EUR",
            is_credit=True,
            is_booked=True,
            bank_reference="B1",
            text=f"{ANNA} for lunch in May",
            counterparty="Anna Groß",
        )
    ]


@pytest.mark.parametrize(
    ("xml", "field", "value"),
    [
        (entry(direction="DBIT"), "is_credit", False),
        (entry(detail("", money("25", "CRDT")), direction="DBIT"), "is_credit", False),
        (entry(status="PDNG", day=""), "is_booked", False),
        (entry(status=tag("Cd", "INFO")), "is_booked", False),
        (entry(tag("RvslInd", "true")), "is_reversal", True),
        (entry(tag("RvslInd", "1")), "is_reversal", True),
        (entry(tag("RvslInd", "false")), "is_reversal", False),
        (entry(detail(ANNA, RETURNED), direction="DBIT"), "is_return", True),
        (entry(detail(ANNA, RETURNED)), "is_reversal", False),
        (entry(tag("RvslInd", "false"), detail(ANNA, "<RtrInf/>")), "is_return", True),
        (entry(RETURNED), "is_return", True),
        (entry(detail(ANNA, tag("RvslInd", "true"))), "is_return", True),
        (entry(detail(ANNA)), "is_return", False),
        (entry(detail(ANNA), detail(BEN, RETURNED), direction="DBIT"), "is_return", True),
        (entry(detail(ANNA), detail(BEN, RETURNED)), "is_return", False),
        (entry(detail(ANNA, RETURNED), detail(BEN, RETURNED)), "is_return", True),
        (entry(detail("<![CDATA[<!DOCTYPE a>]]>")), "text", "<!DOCTYPE a>"),
        (entry().replace("EUR", "CHF"), "currency", "CHF"),
        (entry(amount=" 1.50000 "), "amount_minor", 150),
        (entry(amount=".5"), "amount_minor", 50),
        (entry(amount="1<!-- -->0"), "amount_minor", 1000),
        (entry(detail("", tag("AmtDtls/InstdAmt", money("30", currency="USD")))), "amount_minor", 2500),
        (entry(detail("less charges", tag("AmtDtls/TxAmt", money("27")))), "amount_minor", 2500),
        (entry(detail("", tag("Refs/AcctSvcrRef", "T1"))), "bank_reference", "T1"),
        (entry(detail("", tag("RltdPties/Cdtr/Nm", "Baker")), direction="DBIT"), "counterparty", "Baker"),
        (entry(tag("AddtlNtryInf", ANNA)), "text", ANNA),
        (entry(detail("", tag("AddtlTxInf", ANNA)), tag("AddtlNtryInf", "Credit")), "text", ANNA),
        (entry(detail("a\u202e \x9bb")), "text", "a b"),
    ],
)
def test_an_entry_is_read_as_the_bank_booked_it(xml, field, value):
    [transfer] = read(xml)
    assert getattr(transfer, field) == value


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (money("10", "CRDT"), money("15", "CRDT"), [1000, 1500]),
        (tag("AmtDtls/TxAmt", money("10")), tag("AmtDtls/TxAmt", money("15")), [1000, 1500]),
        (money("10"), money("17", currency="USD") + tag("AmtDtls/CntrValAmt", money("15")), [1000, 1500]),
        (money("30", "CRDT"), money("5", "DBIT"), [3000, -500]),
    ],
)
def test_a_combined_entry_is_split_if_its_parts_add_up(first, second, expected):
    parts = read(entry(detail(ANNA, first), detail("", second), tag("AddtlNtryInf", ANNA)))
    assert [part.amount_minor if part.is_credit else -part.amount_minor for part in parts] == expected
    assert [part.text for part in parts] == [ANNA, ""]


@pytest.mark.parametrize(
    "details",
    [
        detail(ANNA, money("10")) + detail(BEN, money("16")),
        detail(ANNA, money("10", "CRDT")) + detail(BEN, money("15", "DBIT")),
        detail(ANNA, money("10")) + detail(BEN, money("15", currency="USD")),
        detail(ANNA, money("25")) + detail(BEN),
        detail(ANNA, money("10")),
        tag("NtryDtls/Btch/NbOfTxs", "2") + detail(ANNA, money("25")),
        tag("NtryDtls/Btch/NbOfTxs", "2"),
    ],
)
def test_a_combined_entry_whose_parts_do_not_add_up_names_nobody(details):
    [transfer] = read(entry(details, tag("AddtlNtryInf", ANNA)))
    assert (transfer.amount_minor, find_references(transfer.text)) == (2500, set())


@pytest.mark.parametrize("version", ["02", "04", "08", "13"])
@pytest.mark.parametrize("direction", ["CRDT", "DBIT"])
def test_only_the_marked_transfer_of_a_combined_entry_is_a_return(version, direction):
    combined = entry(detail(ANNA, money("10"), RETURNED), detail(BEN, money("15")), direction=direction)
    assert [part.is_return for part in read(combined, name=f"camt.053.001.{version}")] == [True, False]


def test_removing_the_mark_of_a_return_changes_the_fingerprint():
    files = (file_of(entry(detail(ANNA, mark), direction="DBIT")) for mark in ("", RETURNED))
    assert len({fingerprint(read_bank_statement(file)) for file in files}) == 2


def test_exchanging_the_mark_of_a_returned_payout_changes_the_fingerprint():
    returned = read_bank_statement(file_of(entry(detail(ANNA, RETURNED))))
    original = fingerprint(returned)
    returned.entries[0].is_return, returned.entries[0].is_reversal = False, True
    assert fingerprint(returned) != original


def test_the_statements_of_one_account_are_joined_without_their_overlap():
    def closing(day: str, amount: str, direction: str) -> str:
        return tag("Bal", tag("Tp/CdOrPrtry/Cd", "CLBD") + money(amount, direction) + tag("Dt/Dt", day))

    anna, ben = entry(detail(ANNA)), entry(detail(BEN))
    ours = read_bank_statement(
        document(
            statement(closing("2026-03-03", "7", "DBIT"), anna, anna),
            statement(closing("2026-03-02", "9", "CRDT"), anna, ben),
        )
    )
    assert [transfer.text for transfer in ours.entries] == [ANNA, ANNA, BEN]
    assert (ours.iban, ours.closing_balance_minor, ours.closing_date) == (IBAN, -700, "2026-03-03")


def test_equal_transfers_on_two_pages_both_count_if_any_reference_tells_them_apart():
    pages = [statement(entry(detail(ANNA, tag("Refs/EndToEndId", name)))) for name in "AB"]
    assert len(read_bank_statement(document(*pages)).entries) == 2


def test_an_entry_that_two_statements_number_differently_counts_once():
    blocks = [statement(entry(tag("NtryRef", number), tag("AcctSvcrRef", "B1"), detail(ANNA))) for number in "12"]
    assert len(read_bank_statement(document(*blocks)).entries) == 1


def test_an_account_without_an_iban_or_a_closing_balance_is_read():
    plain = read_bank_statement(document(statement(account=tag("Othr/Id", "12345"))))
    assert (plain.iban, plain.HasField("closing_balance_minor")) == ("12345", False)


def test_a_file_with_several_accounts_is_refused():
    with pytest.raises(ValueError, match="several accounts"):
        read_bank_statement(document(statement(entry()), statement(entry(), account=tag("IBAN", OTHER_IBAN))))


@pytest.mark.parametrize("encoding", ["UTF-8", "ISO-8859-1", "ISO-8859-15", "windows-1252", "UTF-16", "UTF-16BE"])
def test_a_file_is_read_in_its_declared_encoding(encoding):
    text = file_of(entry(detail("Grüße")), prolog=f'<?xml version="1.0" encoding="{encoding}"?>').decode()
    assert read_bank_statement(text.encode(encoding)).entries[0].text == "Grüße"


def declaring(name: str, codec: str, *entries: str) -> bytes:
    return file_of(*entries, prolog=f'<?xml version="1.0" encoding="{name}"?>').decode().encode(codec)


@pytest.mark.parametrize(
    ("name", "codec"), [("UTF-16", "utf-8"), ("ISO-8859-1", "utf-8-sig"), ("UTF-8", "utf-16")]
)
def test_a_usual_declaration_that_the_bytes_disprove_is_ignored(name, codec):
    assert read_bank_statement(declaring(name, codec, entry(detail("Grüße")))).entries[0].text == "Grüße"


LAUGHS = "".join(f'<!ENTITY e{level + 1} "{f"&e{level};" * 10}">' for level in range(9))
EXTERNAL = file_of(entry(detail("&e;")), prolog='<!DOCTYPE Document [<!ENTITY e SYSTEM "file:///etc/passwd">]>')
REFUSED = {
    "empty": (b"", "not well-formed"),
    "csv": (b"account,amount\n", "not well-formed"),
    "truncated": (file_of(entry())[:-20], "not well-formed"),
    "other XML": (b"<html/>", "not a bank statement"),
    "report": (file_of(entry(), name="camt.052.001.02"), "a camt.052"),
    "notification": (file_of(entry(), name="camt.054.001.08"), "a camt.054"),
    "payment file": (file_of(entry(), name="pain.001.001.09"), "a pain.001"),
    "no statement": (document(), "no statement"),
    "no account": (document(statement(account="")), "its account"),
    "external entity": (EXTERNAL, "DOCTYPE"),
    "external entity in UTF-16": (EXTERNAL.decode().encode("utf-16"), "DOCTYPE"),
    "external DTD": (file_of(prolog='<!DOCTYPE Document SYSTEM "http://localhost:1/a.dtd">'), "DOCTYPE"),
    "entity bomb": (file_of("&e9;", prolog=f'<!DOCTYPE Document [<!ENTITY e0 "ha">{LAUGHS}]>'), "DOCTYPE|formed"),
    "deep": (file_of("<a>" * 5000 + "</a>" * 5000), "not well-formed"),
    "many elements": (file_of("<a/>" * 1_000_000), "too large"),
    "many elements with texts": (file_of("<a/>b" * 500_000), "too large"),
    "many attributes": (file_of('<a b="" c=""></a>' * 200_000), "too large"),
    "many elements in UTF-16": (declaring("UTF-16", "utf-16", "<a/>" * 500_000), "too large"),
    "DOCTYPE of a broken file": (b"<!DOCTYPE a [<!ELEMENT a (b|c)>]><a", "DOCTYPE"),
    "DOCTYPE after a long comment": (f"<!--{' ' * 70_000}--><!DOCTYPE a><a".encode(), "not a bank statement"),
    **{
        f"{name[:9]} in {codec}": (declaring(name, codec, entry()), "save it as UTF-8")
        for name, codec in [
            *(("UTF-7", codec) for codec in ("ascii", "utf-8-sig", "utf-16", "utf-16le")),
            *(("UTF-32", codec) for codec in ("utf-32", "utf-32le", "utf-32be")),
            *((name, "ascii") for name in ("IBM037", "ISO-2022-JP", "HZ", "JAVA", "UTF-16LE")),
            ("IBM037", "cp037"),
            ("UTF-8", "utf-32"),
        ]
    },
    "UTF-7 after much space": (b" " * 999 + declaring("UTF-7", "ascii", entry()), "save it as UTF-8"),
    "no direction": (file_of(entry(), entry(direction="")), "entry 2 of statement 1, the direction"),
    "no status": (file_of(entry(status="")), "status"),
    "no date": (file_of(entry(day="")), "booking date"),
    "impossible date": (file_of(entry(day=tag("Dt", "2026-02-30"))), "not a valid date"),
    "unknown currency": (file_of(entry().replace("EUR", "EURO")), "ISO 4217"),
    **{
        f"amount {amount[:9]}": (file_of(entry(amount=amount)), "not a valid amount")
        for amount in ("", "-5", "1e3", "NaN", "1.005", "1,000", "1_0", "\u0665", "1<a/>0", "9" * 5000)
    },
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_malformed_or_hostile_file_is_refused(case):
    data, message = REFUSED[case]
    with pytest.raises(ValueError, match=message):
        read_bank_statement(data)


def test_a_text_of_very_many_words_needs_little_memory():
    data = file_of(entry(detail("ab " * 1_000_000)))
    tracemalloc.start()
    try:
        read_bank_statement(data)
        assert tracemalloc.get_traced_memory()[1] < 5 * len(data)
    finally:
        tracemalloc.stop()


def test_a_huge_file_is_refused():
    with pytest.raises(ValueError, match="too large"):
        read_bank_statement(file_of(entry()).ljust(FILE_BYTES_MAX + 1))


@pytest.mark.skipif("SAMPLE_DATA" not in os.environ, reason="needs SAMPLE_DATA, a folder with camt053/*.xml")
def test_the_transfers_of_real_banks_statements_add_up_to_their_entries():
    files = sorted(Path(os.environ["SAMPLE_DATA"], "camt053").glob("*.xml"))
    assert files
    for file in files:
        booked = sum(
            Decimal(found.findtext("{*}Amt")) * (1 if found.findtext("{*}CdtDbtInd") == "CRDT" else -1)
            for found in etree.fromstring(file.read_bytes().lstrip()).iter("{*}Ntry")
        )
        transfers = read_bank_statement(file.read_bytes()).entries
        assert sum(it.amount_minor * (1 if it.is_credit else -1) for it in transfers) == booked * 100, file.name
