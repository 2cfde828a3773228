"""A camt.053 or camt.052 file yields exactly the transfers and balances that the bank booked, or an error."""

import re
import tracemalloc

import pytest

from interbank.v1.bank_statement_pb2 import BankStatement, BankStatementEntry
from nodes.bank_statements.transfers import fingerprint
from nodes.bank_statements.upload import read_upload
from nodes.core.funding.top_up import find_references, reference_of
from tests.support import camt
from tests.support.camt import REPORT, balance, detail, document, entry, file_of, money, statement, tag

OTHER_IBAN = "NL91ABNA0417164300"
ANNA, BEN = reference_of("anna@UNI"), reference_of("ben@UNI")

RETURNED = tag("RtrInf/Rsn/Cd", "AC04")


def read_bank_statement(data: bytes) -> BankStatement:
    return read_upload([("statement.xml", data)])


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
        (entry(amount="100.0000000000005"), "amount_minor", 10000),
        (entry(amount="99.9899999999999"), "amount_minor", 9999),
        (entry(detail("a &amp; b&#252;")), "text", "a & bü"),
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


@pytest.mark.parametrize("name", [REPORT, "camt.052.001.08"])
def test_a_report_yields_the_same_as_a_statement(name):
    entries = entry(detail(ANNA)), entry(direction="DBIT", amount="40"), entry(status="PDNG")
    report = read_bank_statement(file_of(*entries, name=name))
    report.parts[0].ClearField("is_interim")
    assert report == read_bank_statement(file_of(*entries))


@pytest.mark.parametrize(
    ("balances", "expected"),
    [
        ("OPBD 1 2, CLBD -3 2, CLAV 9 2, FWAV 9 3", (100, "02", -300, "02")),
        ("CLBD 3 4, PRCD 1 1", (100, "01", 300, "04")),
        ("PRCD 1 2, CLBD 3 2", (100, "02", 300, "02")),
        ("PRCD 9 1, OPBD 1 1, CLBD 3 2", (100, "01", 300, "02")),
        ("OPBD 1 2, ITBD 3 2", (100, "02", 300, "02")),
        ("ITBD 3 2, ITBD 1 2", (300, "02", 100, "02")),
        ("CLBD 3 2, ITBD 1 2", (100, "02", 300, "02")),
        ("CLBD 1 1, ITBD 3 2", (100, "01", 300, "02")),
        ("OPBD 1 2, ITBD 9 2, CLBD 3 2, ITBD 9 3", (100, "02", 300, "02")),
        ("OPBD 1 1, CLBD 9 1, ITBD 3 2", (100, "01", 300, "02")),
        ("ITBD 0 2", (None, "02", 0, "02")),
        ("OPBD 0 2, ITAV 9 2", (0, "02", None, "02")),
        ("CLAV 9 5", (None, "02", None, "02")),
    ],
)
def test_the_booked_balances_around_the_entries_are_chosen(balances, expected):
    stated = (
        balance(code, amount, f"2026-03-0{day}") for code, amount, day in map(str.split, balances.split(","))
    )
    [part] = read_bank_statement(document(statement(*stated, entry()))).parts
    fields = {field.name: value for field, value in part.ListFields()}
    opening, closing = fields.get("opening_balance_minor"), fields.get("closing_balance_minor")
    assert (opening, part.opening_date[-2:], closing, part.closing_date[-2:]) == expected


def test_an_account_without_an_iban_or_a_closing_balance_is_read():
    plain = read_bank_statement(document(statement(account=tag("Othr/Id", "12345"))))
    assert (plain.iban, plain.parts[0].HasField("closing_balance_minor")) == ("12345", False)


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
    ("name", "codec"),
    [("UTF-16", "utf-16le"), ("UTF-16", "utf-16be"), ("ISO-8859-1", "utf-8-sig"), ("UTF-8", "utf-16")],
)
def test_a_byte_order_mark_is_optional_and_overrides_the_declaration(name, codec):
    assert read_bank_statement(declaring(name, codec, entry(detail("Grüße")))).entries[0].text == "Grüße"


LAUGHS = "".join(f'<!ENTITY e{level + 1} "{f"&e{level};" * 10}">' for level in range(9))
EXTERNAL = file_of(entry(detail("&e;")), prolog='<!DOCTYPE Document [<!ENTITY e SYSTEM "file:///etc/passwd">]>')
REFUSED = {
    "empty": (b"", "is empty"),
    "CSV": (b'"Buchungstag";"Betrag"\r\n', "not XML.* camt.053"),
    "MT940": (b"\r\n:20:STARTUMSE\r\n:25:37040044/0532013000\r\n:60F:C260302EUR0,00", "not XML"),
    "PDF": (b"%PDF-1.7\n\xe2\xe3", "not XML"),
    "truncated": (file_of(entry())[:-20], "not well-formed"),
    "other XML": (b"<html/>", "not a bank statement"),
    "notification": (file_of(entry(), name="camt.054.001.08"), "a camt.054"),
    "payment file": (file_of(entry(), name="pain.001.001.09"), "a pain.001"),
    "no statement": (document(), "no statement"),
    "no account": (document(statement(account="")), "its account"),
    "external entity": (EXTERNAL, "DOCTYPE"),
    "external entity in UTF-16": (EXTERNAL.decode().encode("utf-16"), "DOCTYPE"),
    "external DTD": (file_of(prolog='<!DOCTYPE Document SYSTEM "http://localhost:1/a.dtd">'), "DOCTYPE"),
    "entity bomb": (file_of("&e9;", prolog=f'<!DOCTYPE Document [<!ENTITY e0 "ha">{LAUGHS}]>'), "DOCTYPE"),
    "undeclared entity": (file_of(entry(detail("&e;"))), "not well-formed"),
    "unbound prefix": (file_of(entry("<x:RvslInd>true</x:RvslInd>")), "not well-formed"),
    "deep": (file_of("<a>" * 300_000 + "</a>" * 300_000), "not well-formed|too many"),
    "many elements": (file_of("<a/>" * 300_000), "too many XML elements"),
    "many elements in UTF-16": (declaring("UTF-16", "utf-16", "<a/>" * 300_000), "too many XML elements"),
    "DOCTYPE of a broken file": (b"<!DOCTYPE a [<!ELEMENT a (b|c)>]><a", "DOCTYPE"),
    "DOCTYPE after a long comment": (f"<!--{' ' * 70_000}--><!DOCTYPE a><a".encode(), "DOCTYPE"),
    "DOCTYPE in UTF-16 without a mark": (
        f'<?xml version="1.0" encoding="UTF-16"?>{EXTERNAL.decode()}'.encode("utf-16be"),
        "DOCTYPE",
    ),
    "DOCTYPE in UTF-7": (b'<?xml version="1.0" encoding="UTF-7"?>+ADw-!DOCTYPE a+AD4-<a/>', "DOCTYPE|unknown enc"),
    "Latin-1 declared as UTF-8": (declaring("UTF-8", "latin-1", "\n\n", entry(detail("ü"))), "line 3 .* encoding"),
    "undeclared Latin-1": (b"\n" + file_of(entry(detail("ü"))).decode().encode("latin-1"), "line 2 .* encoding"),
    **{
        f"UTF-8 declared as {name}": (
            b"\n" + declaring(name, "utf-8", " " * 70_000, "\n", entry(detail("ü"))),
            "line 3 .* encoding",
        )
        for name in ("ISO-8859-1", "windows-1252")
    },
    "UTF-8 declared as UTF-16": (declaring("utf-16", "utf-8", entry()), "line 1 .* encoding"),
    "unknown encoding": (declaring("Klingon", "utf-8", entry()), "unknown encoding"),
    "no direction": (file_of(entry(), entry(direction="")), "entry 2 of statement 1, the direction"),
    "no status": (file_of(entry(status="")), "status"),
    "no date": (file_of(entry(day="")), "booking date"),
    "undated balance": (document(statement(balance("CLBD", "1", ""))), "date .* is missing"),
    "amount with an element": (file_of(entry(amount="1<a/>0")), "amount"),
    "impossible date": (file_of(entry(day=tag("Dt", "2026-02-30"))), "not a valid date"),
    "unknown currency": (file_of(entry().replace("EUR", "EURO")), "ISO 4217"),
    **{
        f"amount {amount[:9]}": (file_of(entry(amount=amount)), "not a valid amount")
        for amount in ("", "-5", "1e3", "NaN", "1.005", "1.00001", "1,000", "1_0", "\u0665", "9" * 5000)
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


@pytest.mark.parametrize(
    ("content", "days"),
    [
        (entry() + entry(day=tag("Dt", "2026-03-04")), ("2026-03-02", "2026-03-04")),
        (tag("CreDtTm", "2026-03-06T01:00:00") + tag("FrToDt/ToDtTm", "2026-03-05T23:59:59"), ("2026-03-05",) * 2),
        (tag("CreDtTm", "2026-03-06T01:00:00"), ("2026-03-06",) * 2),
    ],
)
def test_balances_without_a_date_take_the_days_of_their_statement(content, days):
    file = document(statement(balance("CLBD", "100.0000000000005", ""), balance("PRCD", "50", ""), content))
    [part] = read_bank_statement(file).parts
    assert (part.opening_balance_minor, part.closing_balance_minor) == (5000, 10000)
    assert (part.opening_date, part.closing_date, part.previous_closing_date) == (*days, "")


def test_a_prefix_for_the_namespace_changes_nothing():
    plain = file_of(entry(detail(ANNA)))
    prefixed = re.sub(rb"<(/?)", rb"<\1ns2:", plain).replace(b"xmlns", b"xmlns:ns2")
    assert read_bank_statement(prefixed) == read_bank_statement(plain)


def test_a_debit_and_a_return_say_which_order_and_whose_account_they_concern():
    swapped = tag("RltdPties", tag("DbtrAcct/Id/IBAN", OTHER_IBAN) + tag("CdtrAcct/Id/IBAN", camt.IBAN))
    found = read(
        camt.payout_debit(camt.DAY, "5", "E1", OTHER_IBAN.lower()),
        camt.payout_debit(camt.DAY, "5", ""),
        camt.batch_debit(camt.DAY, "9", "M1", "P1"),
        camt.payout_return(camt.DAY, "5", "E1", OTHER_IBAN),
        camt.booking(camt.DAY, "5", "", swapped, RETURNED),
        camt.booking(camt.DAY, "5", "A top-up's IBAN is not needed", swapped),
    )
    assert [(it.end_to_end_id, it.counterparty_iban, it.file_ids) for it in found] == [
        ("E1", OTHER_IBAN, ""),
        ("", "", ""),
        ("", "", "M1 P1"),
        ("E1", OTHER_IBAN, ""),
        ("", OTHER_IBAN, ""),
        ("", "", ""),
    ]


def test_the_fingerprint_covers_what_marks_a_payout():
    debits = [camt.payout_debit(camt.DAY, "5", *it) for it in (("E1", ""), ("E2", ""), ("E1", OTHER_IBAN))]
    debits += [camt.batch_debit(camt.DAY, "5", message_id) for message_id in ("M1", "M2")]
    assert len({fingerprint(read_bank_statement(file_of(debit))) for debit in debits}) == len(debits)
