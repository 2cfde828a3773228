"""Reading payment files, and their reports. SAMPLE_DATA names a folder with banks' files and ISO's schemas."""

import csv
import os
import re
import sys
import tracemalloc
from dataclasses import replace
from datetime import date
from hashlib import sha256
from pathlib import Path
from uuid import UUID

import pytest
import xmlschema
from lxml import etree
from sepaxml import SepaTransfer

from interbank import errors, file_reader
from interbank.file_reader import read_payment_file
from interbank.file_registration import file_payment_id
from interbank.file_results import FileResult
from interbank.models import PaymentResult
from interbank.payment_files import InvalidFile
from tests.support.example_files import CSV, pain001

SAMPLE_DATA = os.environ.get("SAMPLE_DATA", "")
needs_samples = pytest.mark.skipif(not SAMPLE_DATA, reason="needs SAMPLE_DATA, a folder with pain001/ and xsd/")
both_versions = pytest.mark.parametrize("version", ["03", "09"])
IBAN, OTHER_IBAN = "DE89370400440532013000", "GB82WEST12345698765432"
PAYMENTS = [
    (15, "alice@HDFC", "bob@bic:ICICINBB", 1050, "INR", "café for May", "E<1", "I1", "B1", "", "2020-01-01"),
    (
        21,
        "alice@HDFC",
        f"iban:{IBAN}",
        200,
        "INR",
        "RF18539007547034",
        "E2",
        "",
        "B1",
        "RF18539007547034",
        "2020-01-01",
    ),
    (30, "alice@SBI", "carol@SBI", 300, "INR", "", "E3", "", "B2", "", "2020-01-02"),
]
PAID = PaymentResult(file_payment_id("alice", "M", 0), "committed", "", replayed=False)
DECLINED = PaymentResult(file_payment_id("alice", "M", 1), "declined", "insufficient_funds", replayed=True)
UNKNOWN = errors.OutcomeUnknown("no <response> \x1b" + "x" * 200)


def refusal(content, key=""):
    with pytest.raises(InvalidFile) as caught:
        read_payment_file(content.encode() if isinstance(content, str) else content, key)
    return caught.value


def has_mistake(error, line, code, words):
    return any(each[:2] == (line, code) and words in each.message for each in error.mistakes)


def texts(report, path):
    return [each.text for each in etree.fromstring(report).iterfind(f".//{{*}}{path}")]


@both_versions
def test_a_pain001_is_read_from_a_path(version, tmp_path):
    (path := tmp_path / "file").write_bytes(content := pain001(version).encode())
    file = read_payment_file(path)
    assert file.instructions == PAYMENTS
    assert (file.name, file.format, file.sha256) == ("M&1", f"pain.001.001.{version}", sha256(content).digest())
    assert (file.count, file.total_minor, file.currency) == (3, 1550, "INR")


ENCODINGS = pytest.mark.parametrize(
    "encoding", ["utf-8-sig", "utf-16", "utf-16be", "utf-16le", "ISO-8859-1", "windows-1252"]
)


def encode(text, encoding):
    return text.replace("UTF-8", encoding.removesuffix("-sig")).encode(encoding)


@ENCODINGS
def test_the_encoding_makes_no_difference(encoding):
    assert read_payment_file(encode(pain001(), encoding)).instructions == PAYMENTS


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("\n", "\r\n"),
        ("\n", "\r"),
        (r"<(/?)(?=[A-Z])|xmlns", lambda match: "xmlns:p" if match[1] is None else f"<{match[1]}p:"),
        ("café", "ca<!-- <CdtTrfTxInf> --><![CDATA[f]]>&#233;"),
        ("for May", "for&#10;" + " " * 150 + "&#9;May "),
        (">10.50<", "> +010.5000 <"),
        ("M&amp;1", "M<!--" + "x" * 70_000 + "-->&amp;1"),
        (r"\A(.*)\n", r"\n  \1"),
        (IBAN, " de89 3704 0044 0532 0130 00 "),
        (">TRF<", ">TRA<"),
    ],
    ids=[
        "CRLF",
        "CR",
        "prefix",
        "comment",
        "wrapped memo",
        "padded amount",
        "split MsgId",
        "indented",
        "IBAN",
        "TRA",
    ],
)
def test_the_notation_makes_no_difference(old, new):
    file = read_payment_file(re.sub(old, new, pain001()).encode())
    assert (file.name, file.instructions) == ("M&1", PAYMENTS)


@both_versions
@pytest.mark.parametrize("batch", [True, False])
def test_a_file_written_by_sepaxml_is_read(version, batch):
    debtor = {"name": "A", "IBAN": IBAN, "BIC": "COBADEFFXXX", "batch": batch, "currency": "EUR"}
    transfer = SepaTransfer(debtor, schema=f"pain.001.001.{version}")
    for amount in (1, 123_456):
        payment = {"name": "B", "IBAN": OTHER_IBAN, "amount": amount, "description": "wages", "endtoend_id": "E"}
        transfer.add_payment(payment | {"execution_date": date(2020, 1, 1)})
    file = read_payment_file(transfer.export(validate=False, pretty_print=batch))
    expected = [(f"iban:{IBAN}", f"iban:{OTHER_IBAN}", amount, "EUR", "wages", "E") for amount in (1, 123_456)]
    assert [each[1:7] for each in file.instructions] == expected


XML_MISTAKES = [
    ("pain.001.001.0", "pain.008.001.0", 2, "FF01", "is a pain.008.001.0"),
    ("urn:iso:std:iso:20022:tech:xsd:pain", "urn:other:", 2, "FF01", "namespace 'urn:other"),
    ("M&amp;1", " ", 4, "FF01", "MsgId must not be blank"),
    ("<NbOfTxs>3", "<NbOfTxs>4", 5, "AM18", "NbOfTxs is 4, but the count of the file's payments is 3"),
    (">15.5<", ">15.51<", 6, "AM10", "CtrlSum is 15.51"),
    ("</GrpHdr>", "\n\n stray\n\n</GrpHdr>", 9, "FF01", "text between elements"),
    (">TRF<", ">CHK<", 9, "AG03", "use TRF"),
    ("<NbOfTxs>2", "<NbOfTxs>3", 10, "AM18", "PmtInf's payments is 2"),
    (">12.50<", ">15.50<", 11, "AM10", "PmtInf's payments is 12.5"),
    ("2020-01-01<", "2020-02-30<", 12, "FF01", "'2020-02-30' is not a valid"),
    (">Alice<", ">Al ice<", 13, "AC02", "a space"),
    ("E&lt;1", "E&#127;", 15, "FF01", "the end_to_end_id must be one line"),
    (">10.50<", ">10.505<", 16, "AM12", "2 decimals"),
    (">10.50<", ">0.00<", 16, "AM01", "zero"),
    (">10.50<", ">-1<", 16, "FF01", "less than the minimum"),
    (">10.50<", ">1000000000000.01<", 16, "AM02", "at most"),
    ('"INR"', '"ABC"', 16, "AM03", "ISO 4217"),
    ("<Amt>", "<Amount/><Amt>", 16, "FF01", "'Amount': This element is not expected"),
    ("café", "x" * 140, 19, "FF01", "at most 140 characters, but has 148"),
    ("café", "&#x202e;", 19, "FF01", "right-to-left override"),
    ("café", "A & B", 19, "FF01", "not well-formed"),
    ("café", "&secret;", 19, "FF01", "Entity 'secret' not defined"),
    ("café", "\udce9", 19, "FF01", "is not UTF-8 text; "),
    ('"INR">2', '"EUR">2', 22, "AM03", "in EUR, but the first payment is in INR"),
    ("DE89", "DE88", 23, "AC03", "check digits"),
    ("<NbOfTxs>1", "<NbOfTxs>3", 27, "AM18", "PmtInf's payments is 1"),
    (
        '<InstdAmt Ccy="INR">3</InstdAmt>',
        '<EqvtAmt><Amt Ccy="INR">3</Amt><CcyOfTrf>EUR</CcyOfTrf></EqvtAmt>',
        *(31, "AM03", "use InstdAmt"),
    ),
    ("carol@SBI", "ALICE@sbi", 32, "AC03", "also the payer"),
    ("carol@SBI", "carol", 32, "AC03", "ClrSysMmbId or BIC"),
    ("<CdtrAcct><Id><Othr><Id>carol@SBI</Id></Othr></Id></CdtrAcct>", "", 30, "AC03", "incomplete"),
    ("</Document>\n", "", 35, "FF01", "not well-formed"),
]


@both_versions
@pytest.mark.parametrize("case", XML_MISTAKES, ids=[case[-1] for case in XML_MISTAKES])
def test_a_mistake_in_a_pain001_has_its_line_and_reason(version, case):
    error = refusal(pain001(version).replace(*case[:2], 1).encode(errors="surrogateescape"))
    assert has_mistake(error, *case[2:]), error


@pytest.mark.parametrize(("amount", "code"), [("0", "AM01"), ("ten", "FF01"), ("<", "FF01")])
def test_a_line_beyond_65535_is_exact(amount, code):
    text = pain001().replace("</GrpHdr>", "</GrpHdr>" + "\n" * 140_000).replace(">10.50<", f">{amount}<")
    assert refusal(text).mistakes[-1][:2] == (140_016, code)


@ENCODINGS
@pytest.mark.parametrize(
    "doctype",
    [
        '[<!ENTITY a "ha"><!ENTITY b "&a;&a;&a;&a;"><!ENTITY x "&b;&b;&b;&b;">]',
        '[<!ENTITY x SYSTEM "file:///etc/passwd">]',
        '[<!ENTITY % p SYSTEM "http://127.0.0.1:9/">%p;]',
        'SYSTEM "file:///dev/zero"',
    ],
    ids=["expansion", "external", "parameter", "subset"],
)
def test_a_doctype_is_refused(doctype, encoding):
    text = pain001().replace("<Document", f"<!DOCTYPE Document {doctype}><Document").replace("café", "&x;")
    content = encode(text, encoding)
    assert refusal(content).mistakes == [(2, "FF01", "a DOCTYPE is not allowed; remove it")]


def test_a_doctype_cannot_hide_behind_a_long_comment():
    assert refusal(pain001().replace("<Document", f"<!--{'x' * 70_000}--><!DOCTYPE Document><Document"))


@pytest.mark.parametrize("encoding", ["klingon", "punycode", "utf-7", "unicode_escape", "zlib"])
def test_an_encoding_that_is_no_character_set_is_refused(encoding):
    assert "save it as UTF-8" in refusal(pain001().replace("UTF-8", encoding).replace("é", "e")).message


@pytest.mark.parametrize(
    ("declared", "actual"), [("UTF-8", "cp1252"), ("ISO-8859-1", "utf-8"), ("IBM037", "latin-1")]
)
def test_a_pain001_that_contradicts_its_declaration_is_refused(declared, actual):
    assert refusal(pain001().replace("UTF-8", declared).encode(actual)).mistakes[0].code == "FF01"


def test_size_payments_and_mistakes_are_capped(monkeypatch):
    assert len(refusal(CSV + "alice@HDFC,bob@HDFC,0,INR,,\n" * 100, "k").mistakes) == 20
    monkeypatch.setattr(file_reader, "FILE_PAYMENTS_MAX", 2)
    assert has_mistake(refusal(pain001()), 30, "AM18", "more than 2 payments")
    assert has_mistake(refusal(CSV + "a@A,b@B,1,INR,,\n", "k"), 4, "AM18", "more than 2 rows")
    monkeypatch.setattr(file_reader, "FILE_BYTES_MAX", 1000)
    assert has_mistake(refusal(pain001()), 1, "FF01", "larger than")


def test_the_start_of_a_large_file_decides_only_that_it_has_too_many_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(file_reader, "FILE_PAYMENTS_MAX", 20)
    monkeypatch.setattr(file_reader, "START_BYTES", 1000)
    header, row = b"payer,payee,amount\n", b"a@A,b@B,1\n"
    (path := tmp_path / "file.csv").write_bytes(header + (row + b"\n" * 90) * 20)
    assert len(file_reader.read_payment_file(path, "k", "INR").instructions) == 20
    path.write_bytes(header + row * 1_000_000)
    tracemalloc.start()
    try:
        with pytest.raises(InvalidFile, match="more than 20 rows"):
            file_reader.read_payment_file(path, "k", "INR")
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


def test_supplementary_data_is_ignored_unless_it_is_nested_without_end():
    def supplemented(xml):
        return pain001("09").replace("</Cstmr", f"<SplmtryData><Envlp>{xml}</Envlp></SplmtryData></Cstmr").encode()

    assert read_payment_file(supplemented("<PmtInf><CdtTrfTxInf/></PmtInf>")).instructions == PAYMENTS
    assert has_mistake(refusal(supplemented("<a>" * 50_000 + "</a>" * 50_000)), 35, "FF01", "nested too deeply")


@pytest.mark.parametrize("defect", [">10.50<", "<PmtMtd>TRF</PmtMtd>", "</Document>"])
@pytest.mark.slow
def test_a_schema_error_at_the_edge_of_a_chunk_is_found(defect):
    text = pain001().replace(defect, {">10.50<": ">x<"}.get(defect, ""), 1)
    for shift in range(-30, 30, 3):
        padding = " " * (65_535 - pain001().index(defect) + shift)
        assert refusal(text.replace("</GrpHdr>", f"</GrpHdr>{padding}")).mistakes == refusal(text).mistakes


def test_only_a_pain001_needs_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "lxml", None)
    assert read_payment_file(CSV.encode(), "k").count == 2
    with pytest.raises(errors.FailedPrecondition, match="pip install lxml sepaxml"):
        read_payment_file(pain001().encode())


@pytest.mark.parametrize("amount", ["1,200.00", "₹12,000.5", "1,200", "1,200.00 INR "])
def test_an_amount_that_is_split_at_its_comma_is_not_paid_in_part(amount):
    row = "payer,payee,amount,memo\nalice@ICICI,bob@HDFC,"
    with pytest.raises(InvalidFile, match="split at its comma"):
        read_payment_file(f"{row}{amount}".encode(), "key", "INR")
    assert read_payment_file(f'{row}"{amount}",200.00'.encode(), "key", "INR").total_minor > 100_000
    assert read_payment_file(f"{row}1.00,200".encode(), "key", "INR").total_minor == 100


def test_an_account_and_its_agent_must_name_the_same_bank():
    assert read_payment_file(pain001("03").replace(">Alice<", ">Alice@hdfc<").encode()).instructions == PAYMENTS
    assert refusal(pain001("03").replace(">Alice<", ">Alice@SBI<")).mistakes[0].code == "AC02"


@pytest.mark.parametrize("form", ["<a{}/>", ' a{}=""'], ids=["elements", "attributes"])
def test_a_file_with_endless_names_is_refused_before_it_takes_much_memory(form):
    names = "".join(map(form.format, range(300_000)))
    data = f"<a>{names}</a>" if "<" in form else f"<a{names}/>"
    end = "</CstmrCdtTrfInitn>"
    error = refusal(pain001("09").replace(end, f"<SplmtryData><Envlp>{data}</Envlp></SplmtryData>{end}"))
    assert "too many different XML names" in error.message


def test_a_csv_needs_a_key_and_a_pain001_takes_none():
    assert "needs a key" in refusal(CSV).message
    assert "at most 140" in refusal(CSV, "k" * 141).message
    assert has_mistake(refusal(pain001(), "other"), 4, "FF01", "omit the key")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_csv_is_read_as_excel_writes_it(encoding):
    text = 'Amount;Payee;Payer;Memo;\r\n1234,5;Bob@icici;alice@HDFC;"é;\r\nb";\r\n;;;;\r\n'
    file = read_payment_file(f"{text}7;{IBAN};alice@HDFC;;\r\n".encode(encoding), "May", "INR")
    assert (file.name, file.format) == ("May", "csv")
    assert [each[:6] for each in file.instructions] == [
        (2, "alice@HDFC", "bob@ICICI", 123_450, "INR", "é; b"),
        (5, "alice@HDFC", f"iban:{IBAN}", 700, "INR", ""),
    ]


@pytest.mark.parametrize(
    ("like", "namespace"),
    [
        ("03", "http://www.six-interbank-clearing.com/de/pain.001.001.03.ch.02.xsd"),
        ("03", "pain.001.001.03.ch.02"),
        ("03", "urn:iso:std:iso:20022:tech:xsd:pain.001.003.03"),
        ("03", "ISO:pain.001.001.03:APC:STUZZA:payments:004"),
        *(
            ("09", f"urn:iso:std:iso:20022:tech:xsd:pain.001.001.{each}")
            for each in ("08", "09.ch.03", "10", "11")
        ),
    ],
)
def test_national_subsets_and_other_versions_are_read_and_validated(like, namespace):
    text = re.sub('xmlns="[^"]*"', f'xmlns="{namespace}"', pain001(like))
    assert read_payment_file(text.encode()).instructions == PAYMENTS
    assert has_mistake(refusal(text.replace("<Amt>", "<A/><Amt>")), 16, "FF01", "'A': This element is not")


def test_the_versions_between_03_and_08_have_a_bicfi_and_a_plain_date():
    text = pain001().replace("001.03", "001.05").replace("BIC>", "BICFI>")
    assert read_payment_file(text.encode()).instructions == PAYMENTS


def memo_csv(memo):
    return f"payer;payee;amount;memo\r\na@A;b@B;1\xa0200,50;{memo}\r\n"


@pytest.mark.parametrize(
    ("encoding", "memo"),
    [("windows-1252", "Café \u2013 5 €"), ("cp1251", "Аренда"), ("macintosh", "Müller"), ("UTF-16LE", "किराया")],
    ids=["windows-1252", "cp1251", "macintosh", "UTF-16LE"],
)
def test_a_csv_in_another_encoding_is_read_only_if_that_is_stated(encoding, memo):
    content = memo_csv(memo).encode(encoding)
    [payment] = read_payment_file(content, "k", "INR", encoding=encoding).instructions
    assert (payment.amount_minor, payment.memo) == (120_050, memo)
    assert 'specify its encoding, as in encoding="windows-1252"' in refusal(content, "k").message


@pytest.mark.parametrize("actual", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_outweighs_the_stated_encoding(actual):
    content = memo_csv("Café").encode(actual)
    assert read_payment_file(content, "k", "INR", encoding="latin-1") == read_payment_file(content, "k", "INR")


@pytest.mark.parametrize("stated", ["klingon", "zlib", "punycode", "a\0", "ascii"], ids=ascii)
def test_a_stated_encoding_that_is_unknown_or_does_not_fit_is_refused(stated):
    with pytest.raises(InvalidFile, match=r"unknown encoding|line 2: the file is not ASCII"):
        read_payment_file(memo_csv("Café").encode("cp1252"), "k", "INR", encoding=stated)


def test_a_pain001_in_utf8_may_claim_to_be_in_utf16_as_dotnet_writes_it():
    assert read_payment_file(pain001().replace("UTF-8", "utf-16").encode()).instructions == PAYMENTS


@pytest.mark.parametrize(
    "text",
    [
        "payer,payee,amount,memo,,\na@A,{iban},1200.50,May rent,,\n",
        "payer;payee;amount;memo;;\na@A;{iban};1200,50;May rent;;\n;;;;;\n\n",
        "SEP=;\nPAYER\xa0;Payee;Amount;End\xa0to\xa0end ID\n\xa0a@A;{iban}\xa0;1200,50\xa0;\n",
        "payer,payee,amount\r\na@A,{iban},1200.50\r\n\x1a",
    ],
    ids=["empty columns", "empty rows", "non-breaking spaces", "end-of-file mark"],
)
@pytest.mark.parametrize("iban", ["de89 3704 0044 0532 0130 00", "IBAN DE89\xa03704\xa000440532013000"], ids=ascii)
def test_unambiguous_habits_of_other_programs_are_accepted(text, iban):
    [payment] = read_payment_file(text.format(iban=iban).encode(), "k", "INR").instructions
    assert payment[1:4] == ("a@A", f"iban:{IBAN}", 120_050)


@pytest.mark.parametrize(
    "text",
    [
        "amount,memo\na@A,b@B,1,50,",
        "amount,memo,end_to_end_id\na@A,b@B,1,50 €,rent,",
        "memo,amount,end_to_end_id\na@A,b@B,Invoices 1,2,500.00,",
        "memo,amount\na@A,b@B,Invoices 17,18,",
        "amount,memo\na@A,b@B,1,50 rupees,",
        "amount,memo,,\na@A,b@B,1,50,",
        "amount,memo\na@A,b@B,12",
    ],
    ids=["split", "split with a symbol", "moved", "missing", "split with a word", "short", "truncated"],
)
def test_a_row_of_another_length_is_refused_if_its_amount_is_in_doubt(text):
    assert "do not match the header" in refusal(f"payer,payee,{text}", "k").message


def amount_csv(amount, delimiter):
    return ("payer;payee;amount;currency\na@A;b@B;".replace(";", delimiter) + f'"{amount}"{delimiter}EUR').encode()


@pytest.mark.parametrize("delimiter", ",;\t|")
def test_an_amount_is_accepted_if_it_can_be_read_in_only_one_way(delimiter):
    same = "1.200,50", "1 200,5", "1\u202f200,50 €", "1'200.50", "1,200.50", "EUR 1200,50", "+1200.5000"
    for text, minor in (dict.fromkeys(same, 120_050) | {"1.200.000": 120_000_000, ".5": 50, "10,0": 1000}).items():
        assert read_payment_file(amount_csv(text, delimiter), "k").total_minor == minor, text
    for text in (
        "1.200",
        "1.20,50",
        "1.200.50",
        "1,200,50",
        "1.200,505",
        "12 50",
        "-1,50",
        "1,50-",
        "(1,50)",
        "1E3",
        "1,0000",
    ):
        assert refusal(amount_csv(text, delimiter), "k").mistakes[0].code == "AM12", text


def test_a_csv_may_have_a_hint_for_excel_and_its_column_names_in_any_style():
    text = b"sep=;\r\nPayer;Payee;Amount;EndToEndId;Creditor reference\r\na@A;b@B;1;E;RF18"
    [payment] = read_payment_file(text, "k", "INR").instructions
    assert (payment.line, payment.end_to_end_id, payment.creditor_reference) == (3, "E", "RF18")


def test_every_element_whose_content_is_not_used_is_listed():
    assert read_payment_file(pain001().encode()).ignored == []
    more = "<UltmtCdtr><Nm>X</Nm></UltmtCdtr>\n<Purp><Cd>SALA</Cd></Purp><RmtInf>"
    text = pain001().replace("<RmtInf>", more).replace("</Strd>", "<Invcr><Nm>Y</Nm></Invcr></Strd>")
    assert read_payment_file(text.encode()).ignored == ["Purp", "RmtInf/Strd/Invcr", "UltmtCdtr"]


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("café", "&amp;" * 20_000, "more than 10,000"),
        ("café", "</Ustrd><Ustrd>a" * 20_000, "more than 10,000"),
        ("<Dbtr/>", f"<Dbtr><Nm>{'&amp;' * 100_000}</Nm></Dbtr>", "a tag or text that is too long"),
        ("rent", "," * 70_000, "more than 65,535"),
    ],
    ids=["entities", "elements", "ignored element", "line"],
)
def test_reading_stops_within_an_endless_text(old, new, words):
    assert words in refusal((CSV if old in CSV else pain001()).replace(old, new)).message


def test_accounts_that_invite_backtracking_are_refused():
    """In quadratic time, these would take minutes."""
    payee = "@bic:" * 13_000 + "\nx"
    assert len(refusal(CSV + f'"{payee}",b@B,1,INR,,\n' * 20, "k").mistakes) == 20


CSV_MISTAKES = [
    (CSV, "", 1, "AM18", "empty"),
    ("payee,", "", 1, "FF01", "header must contain"),
    ("currency", "curency", 1, "FF01", "curency"),
    ("memo", "amount", 1, "FF01", "'amount' is repeated"),
    ("memo", "Debit/credit", 1, "FF01", "'Debit/credit' is unknown"),
    ("10.50", "1,000.50", 2, "FF01", "quote a value"),
    ("10.50", '"1050,000"', 2, "AM12", "decimal mark"),
    ("10.50", "-1", 2, "AM12", "negative"),
    ("INR", "", 2, "AM03", "currency is missing"),
    ("bob@ICICI", "bob", 2, "AC03", "user@BANK"),
    ("E1", "E" * 36, 2, "FF01", "at most 35"),
    ("rent", "\x01", 2, "FF01", "a control character"),
    ('two"', "two", 3, "FF01", "quotation marks"),
    ("two", "\udce9", 3, "FF01", "save it as UTF-8"),
    (CSV, "payer;payee;amount;currency\na@A;b@B;1,234;INR", 2, "AM12", "'1,234' is an ambiguous"),
]


@pytest.mark.parametrize("case", CSV_MISTAKES, ids=[case[-1] for case in CSV_MISTAKES])
def test_a_mistake_in_a_csv_has_its_line_and_reason(case):
    error = refusal(CSV.replace(*case[:2], 1).encode(errors="surrogateescape"), "k")
    assert has_mistake(error, *case[2:]), error
    assert error.report() is None


def test_payment_ids_depend_on_user_name_and_position_and_never_change():
    assert file_payment_id("alice", "M", 258) == "abe17683-cfa2-82be-945b-48e500000102"
    assert UUID(file_payment_id("alice", "M", 0)).version == 8
    assert len({file_payment_id(*each, 0) for each in [("a", "bc"), ("ab", "c"), ("a", "c")]}) == 3


@pytest.mark.parametrize(
    ("outcomes", "statuses", "codes"),
    [
        ([PAID, PAID, PAID], "ACSC ACSC ACSC ACSC ACSC ACSC", ""),
        ([PAID, DECLINED, UNKNOWN], "PART PART PDNG ACSC RJCT PDNG", "AM04 NARR"),
        ([DECLINED, DECLINED, errors.PermissionDenied("no")], "RJCT RJCT RJCT RJCT RJCT RJCT", "AM04 AM04 AG01"),
        ([DECLINED, UNKNOWN, errors.NotStarted("down")], "PDNG PDNG PDNG RJCT PDNG PDNG", "AM04 NARR NARR"),
    ],
)
def test_a_pain002_has_the_status_of_the_group_each_batch_and_each_payment(outcomes, statuses, codes):
    report = FileResult(read_payment_file(pain001().encode()), outcomes).report()
    assert [each for tag in ("GrpSts", "PmtInfSts", "TxSts") for each in texts(report, tag)] == statuses.split()
    assert texts(report, "Cd") == codes.split()
    given_back = "OrgnlMsgId", "OrgnlPmtInfId", "OrgnlInstrId", "OrgnlEndToEndId", "InstdAmt"
    assert " ".join(each for tag in given_back for each in texts(report, tag)) == (
        "M&1 B1 B2 I1 E<1 E2 E3 10.50 2.00 3.00"
    )


@needs_samples
@pytest.mark.parametrize(("version", "answer"), [("03", "03"), ("09", "10")])
@pytest.mark.slow
def test_a_pain002_is_valid_by_its_schema(version, answer):
    path = Path(SAMPLE_DATA, f"xsd/pain.002.001.{answer}.xsd")
    first, second = etree.XMLSchema(file=str(path)), xmlschema.XMLSchema(path)
    reports = [FileResult(read_payment_file(pain001(version).encode()), [PAID, DECLINED, UNKNOWN]).report()]
    reports += [refusal(pain001(version).replace(*case[:2], 1)).report() for case in XML_MISTAKES[3:20]]
    for report in reports:
        first.assertValid(etree.fromstring(report))
        second.validate(report.decode())


def test_a_refusal_is_reported_under_the_msgid():
    report = refusal(pain001().replace(">15.5<", ">1<")).report()
    assert [texts(report, tag) for tag in ("OrgnlMsgId", "GrpSts", "Cd")] == [["M&1"], ["RJCT"], ["AM10"]]
    assert refusal("<Document/>").report() is None


def test_a_csv_report_has_each_outcome_and_no_formula():
    file = read_payment_file(CSV.replace("rent for May,E1", "=cmd();@x,+1").encode(), "k")
    result = FileResult(file, [PAID, DECLINED])
    first, second = csv.DictReader(result.report().decode().splitlines())
    assert (first["memo"], first["end_to_end_id"], first["status"]) == ("'=cmd();'@x", "'+1", "ACSC")
    assert (second["line"], second["payment_id"], second["reason_code"]) == ("3", DECLINED.payment_id, "AM04")
    assert (result.committed, result.rejected, result.pending, result.replayed) == (1, 1, 0, 1)


SAMPLES = {
    "goldman_v08": [],
    "goldman_sepa": [
        ("'YYYY-MM-DD'", ("YYYY-MM-DD", "2024-05-10")),
        ("'Bank BIC'", ("Bank BIC", "COBADEFF")),
        ("'IBAN'", (">IBAN<", f">{IBAN}<")),
        ("also the payer", (rf"(?s)(<CdtrAcct>.*){IBAN}", rf"\g<1>{OTHER_IBAN}")),
    ],
    "crossriver_rtp": [
        ("no-break space", ("\xa0", " ")),
        ("'JOHNDOE99'", ("JOHNDOE99", "JOHNDOE9")),
        ("also the payer", (r"(?s)(<CdtrAcct>.*)1123456789", r"\g<1>2")),
    ],
    "postfinance_musterfile": [
        ("NbOfTxs is 7", ("<NbOfTxs>7", "<NbOfTxs>8")),
        ("EqvtAmt", (r"(?s)<EqvtAmt>.*</EqvtAmt>", '<InstdAmt Ccy="CHF">1</InstdAmt>')),
        ("incomplete", ("014295803", "robert@POST")),
        ("check digits", (r"IT11\d+|CH010023512312312365L", IBAN)),
        ("also the payer", (r"(?s)(.*)CH5109000000250092291", rf"\g<1>{IBAN}")),
    ],
}


@needs_samples
@pytest.mark.parametrize("name", SAMPLES)
def test_a_banks_sample_is_refused_for_each_defect_and_accepted_when_mended(name):
    text = Path(SAMPLE_DATA, f"pain001/{name}.xml").read_text("utf-8")
    for words, mend in SAMPLES[name]:
        assert words in refusal(text).message
        text = re.sub(*mend, text)
    assert read_payment_file(text.encode()).count == text.count("<CdtTrfTxInf>")


@pytest.mark.slow
def test_a_csv_report_repeats_each_column_of_its_file_and_adds_the_transaction_id():
    row = {"payer": "a@A", "payee": "b@B", "amount": "1234.500", "currency": "KWD", "creditor_reference": "RF18"}
    file = read_payment_file(f"{','.join(row)}\n{','.join(row.values())}".encode(), "k", "INR")
    [reported] = csv.DictReader(
        FileResult(file, [replace(PAID, transaction_id="t")]).report().decode().splitlines()
    )
    assert (row | {"transaction_id": "t"}).items() <= reported.items()


@pytest.mark.slow
def test_each_of_three_batches_is_checked_against_its_own_totals():
    head, _, last = pain001().rpartition("<PmtInf>")
    head = head.replace("<NbOfTxs>3", "<NbOfTxs>4").replace(">15.5<", ">18.5<")
    text = f"{head}<PmtInf>{last.partition('</PmtInf>')[0]}</PmtInf><PmtInf>{last}"
    assert read_payment_file(text.encode()).total_minor == 1850


@pytest.mark.slow
def test_each_payment_has_its_own_creditor_reference():
    text = pain001().replace("</RmtInf>", "<Strd><CdtrRefInf><Ref>RF19</Ref></CdtrRefInf></Strd></RmtInf>", 1)
    references = [each.creditor_reference for each in read_payment_file(text.encode()).instructions]
    assert references == ["RF19", "RF18539007547034", ""]


@pytest.mark.parametrize("key", ["", "salaries"])
@pytest.mark.parametrize("content", [b"", b"\n", "\r\n".encode("utf-8-sig"), " \n".encode("utf-16")])
def test_an_empty_file_is_called_empty(content, key):
    with pytest.raises(InvalidFile, match="the file is empty"):
        read_payment_file(content, key, "INR")
