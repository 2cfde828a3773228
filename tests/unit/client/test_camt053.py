"""Statements as camt.053, judged by ISO's schemas and by other people's readers."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest
from lxml import etree
from pycamt.parser import Camt053Parser

from interbank import InvalidArgument, Movement, NotFound, PaymentView, Statement, statements_to_camt053
from interbank.feed import statements_from_proto
from interbank.sanitize import validate_memo
from interbank.v1.feed_pb2 import GetStatementsResponse
from tests.support.camt053 import find, load_schemas

START = datetime(2020, 3, 31, 18, 30, tzinfo=UTC)  # the first moment of April in India
ID = "01890a5d-ac96-774b-bcce-b302099a8057"
IBAN = "DE89370400440532013000"
MEMO = "</Ustrd> &amp; ]]> \"'<!-- किराया \U0001ffff".ljust(140, "&")
LONG = "x" * 63
SHOP_IBAN = "GB82WEST12345698765432"
REGISTERED = {
    "shop@SBI": {"counterparty_iban": SHOP_IBAN, "counterparty_bic": "SBININBB", "counterparty_name": "A & B"}
}


@pytest.fixture(params=["02", "08"])
def version(request):
    return request.param


def payment(kind, payer, payee, minor, **fields):
    view = PaymentView(ID, payer, payee, minor, "INR", "", "committed", "", "", START, START, kind)
    return replace(view, **fields)


def statement(account, payments=(), opening=100_000, currency="INR", **fields):
    movements, balance = [], opening
    for each in payments:
        if account in (each.payer_account, each.payee_account):
            change = -each.amount_minor if each.payer_account == account else each.amount_minor
            other = each.payee_account if change < 0 else each.payer_account
            movements.append(Movement(each, change, balance := balance + change, **REGISTERED.get(other, {})))
    period = START, START + timedelta(days=30)
    return Statement(account, currency, "Asia/Kolkata", *period, opening, balance, tuple(movements), **fields)


# All have one id, as they may if each was ordered by somebody else.
PAYMENTS = [
    payment("payment", "alice@HDFC", "alice@SBI", 12_345_678, memo="savings", end_to_end_id="<E2E & 1>"),
    payment("payment", f"{LONG}a@SBI", "alice@HDFC", 5, memo=MEMO),
    payment("refund", f"{LONG}b@SBI", "alice@HDFC", 200, memo=" "),
    payment("capture", "alice@HDFC", "shop@SBI", 300),
    payment("deposit", "@HDFC", "alice@HDFC", 400),
    payment("withdrawal", "alice@HDFC", "@HDFC", 600, payment_id=str(UUID(int=1))),
]
STATEMENTS = [
    statement("alice@HDFC", PAYMENTS, 20_000_000, iban=IBAN, bic="HDFCINBBXXX"),
    statement("alice@SBI", PAYMENTS),
    statement("alice@ICICI"),
]
AMOUNTS = ["-123456.78", "0.05", "2.00", "-3.00", "4.00", "-6.00", "123456.78"]


def documents(version="02"):
    return [statements_to_camt053([each], version) for each in STATEMENTS]


def test_both_validators_accept_every_kind_name_and_currency(version):
    account = f"{LONG}a@{'B' * 32}"
    largest = [
        payment(
            "kind_99",
            account,
            "bob@SBI",
            10**15,
            end_to_end_id="e" * 35,
            creditor_reference="RF18".ljust(35, "<"),
            memo=MEMO,
            **dict.fromkeys(
                ("transaction_id", "original_transaction_id", "request_transaction_id", "mandate_id"), "t" * 115
            ),
        )
    ]
    others = [statement(account, largest, 10**15, currency) for currency in ("JPY", "KWD")]
    first, second = load_schemas(version)
    for each in (*STATEMENTS, *others):
        document = statements_to_camt053([each], version)
        first.assertValid(etree.fromstring(document))
        second.validate(document.decode())


def test_pycamt_reads_the_entries_and_the_balances(version):
    validate_memo(MEMO)
    readers = [Camt053Parser(document) for document in documents(version)]
    assert [tuple(each.values()) for reader in readers for each in reader.get_statement_info()] == [
        (IBAN, "INR", "200000.00", "76540.27", "2020-04-01", "2020-04-30"),
        (None, "INR", "1000.00", "124456.78", "2020-04-01", "2020-04-30"),
        (None, "INR", "1000.00", "1000.00", "2020-04-01", "2020-04-30"),
    ]
    entries = [entry for reader in readers for entry in reader.get_transactions()]

    def column(name):
        return [each.get(name) for each in entries]

    assert ["-" * (each["CreditDebitIndicator"] == "DBIT") + each["Amount"] for each in entries] == AMOUNTS
    assert {*column("BookingDate"), *column("ValueDate")} == {"2020-04-01"}
    assert column("RemittanceInformation")[:4] == ["savings", MEMO, " ", None]
    assert column("EndToEndId")[:2] == ["<E2E & 1>", "NOTPROVIDED"]
    assert column("DebtorName") == ["alice", f"{LONG}a", f"{LONG}b", "alice", "HDFC", "alice", "alice"]
    assert column("CreditorName")[3:6] == ["A & B", "alice", "HDFC"]
    assert column("TransactionFamilyCode") == ["ICDT", "RCDT", "ICDT", "RDDT", "CNTR", "CNTR", "RCDT"]
    assert column("TransactionSubFamilyCode") == ["DMCT", "DMCT", "RRTN", "PMDD", "CDPT", "CWDL", "DMCT"]


def test_several_accounts_are_refused_with_the_choices():
    with pytest.raises(InvalidArgument, match="bank: must be one of HDFC, SBI, ICICI"):
        statements_to_camt053(STATEMENTS)


def test_the_accounts_of_one_user_have_different_ids():
    assert [find(document, "Acct/Id/Othr/Id") for document in documents()] == [[], ["alice@SBI"], ["alice@ICICI"]]


@pytest.mark.parametrize(
    ("role", "accounts"), [("Cdtr", ("a@HDFC", "shop@SBI")), ("Dbtr", ("shop@SBI", "a@HDFC"))]
)
def test_a_counterparty_has_its_iban_bic_and_name_and_nothing_is_invented(version, role, accounts):
    document = statements_to_camt053([statement("a@HDFC", [payment("payment", *accounts, 5)])], version)
    bic = "BIC" if version == "02" else "BICFI"
    paths = f"{role}Acct/Id/IBAN", f"{role}Agt/FinInstnId/{bic}", f"{role}//Nm"
    assert [find(document, path) for path in paths] == [[SHOP_IBAN], ["SBININBB"], ["A & B"]]
    assert find(document, "IBAN") + find(document, bic) == [SHOP_IBAN, "SBININBB"]


def test_the_text_of_a_transaction_begins_with_its_memo_and_ends_with_its_ids():
    paid = payment("payment", "bob@SBI", "a@HDFC", 5, memo="May | txn_x", transaction_id="txn_a", mandate_id="m")
    document = statements_to_camt053([statement("a@HDFC", [paid])])
    assert find(document, "AddtlTxInf") + find(document, "MndtId") == ["May | txn_x | txn_a mandate=m", "m"]


def test_the_summary_counts_and_sums_the_entries(version):
    summaries = (etree.fromstring(document).find(".//{*}TxsSummry") for document in documents(version))
    assert [" ".join(summary.itertext()) for summary in summaries] == [
        "6 123471.83 123459.73 DBIT 3 6.05 3 123465.78",
        "1 123456.78 123456.78 CRDT 1 123456.78 0 0.00",
        "0 0.00 0.00 CRDT 0 0.00 0 0.00",
    ]


@pytest.mark.parametrize(("currency", "amount"), [("JPY", "12345678"), ("KWD", "12345.678")])
def test_an_amount_has_the_decimals_of_its_currency(currency, amount):
    document = statements_to_camt053([statement("alice@SBI", PAYMENTS, 0, currency)])
    assert find(document, f"Ntry/Amt[@Ccy='{currency}']") == [amount]


def test_references_differ_between_entries_and_never_change(version):
    references = [text for document in documents(version) for text in find(document, "Ntry/AcctSvcrRef")]
    assert len(set(references)) == len(AMOUNTS)
    assert references[0] == "e3187fc97ad0424c8e21eb34fcaa3220D"


def test_both_parties_see_one_uetr():
    documents = (statements_to_camt053([statement(each, PAYMENTS)], "08") for each in ("alice@HDFC", "shop@SBI"))
    payers, payees = (find(each, "UETR") for each in documents)
    assert payees == [payers[3]]


def test_the_iban_and_the_bic_come_from_the_gateway():
    part = GetStatementsResponse(account="alice@HDFC", currency="INR", time_zone="UTC", iban=IBAN, bic="HDFCINBB")
    document = statements_to_camt053(statements_from_proto([part]))
    assert find(document, "Acct/Id/IBAN") + find(document, "Svcr/FinInstnId/BIC") == [IBAN, "HDFCINBB"]


def test_long_names_keep_different_account_ids():
    first, second = find(documents()[0], "DbtrAcct/Id/Othr/Id")
    assert first != second


def test_an_open_period_closes_today_and_gets_a_new_id_with_each_movement():
    end = datetime(2999, 1, 1, tzinfo=UTC)
    early, same, late = (
        statements_to_camt053([replace(statement("alice@HDFC", PAYMENTS[:count]), end=end)]) for count in (1, 1, 2)
    )
    assert find(early, "Stmt/Id") == find(same, "Stmt/Id") != find(late, "Stmt/Id")
    assert find(late, "Bal/Dt/Dt")[1] == find(late, "Stmt/CreDtTm")[0][:10]


def test_no_invalid_document_is_written():
    with pytest.raises(NotFound):
        statements_to_camt053([])
    with pytest.raises(InvalidArgument, match="version"):
        statements_to_camt053(STATEMENTS, "04")


@pytest.mark.parametrize(("reference", "codes"), [("RF18539007547034", ["SCOR"]), ("12000023", [])])
def test_a_creditor_reference_is_structured_and_beside_the_memo(version, reference, codes):
    paid = payment("payment", "bob@SBI", "alice@HDFC", 5, memo="May", creditor_reference=reference)
    document = statements_to_camt053([statement("alice@HDFC", [paid])], version)
    paths = "Ustrd", "Strd/CdtrRefInf/Ref", "CdtrRefInf/Tp/CdOrPrtry/Cd", "AddtlNtryInf"
    assert [find(document, each) for each in paths] == [["May"], [reference], codes, [f"bob@SBI May {reference}"]]


def test_an_account_without_balances_is_left_out_by_name_or_else_refused():
    unknown = replace(statement("alice@COOP"), opening_minor=None, closing_minor=None)
    document = statements_to_camt053([unknown, STATEMENTS[2]])
    assert find(document, "Acct/Svcr/FinInstnId/ClrSysMmbId/MmbId") == ["ICICI"]
    assert b"<!-- Left out: COOP keeps its own ledger" in document
    with pytest.raises(InvalidArgument, match="COOP keeps its own ledger"):
        statements_to_camt053([unknown])


@pytest.mark.slow
def test_a_charge_is_a_direct_debit_that_the_merchant_has_initiated(version):
    charge = payment("payment", "a@HDFC", "shop@SBI", 5, mandate_id="m", description="Club")
    document = statements_to_camt053([statement("shop@SBI", [charge], owner_name="Gym")], version)
    paths = "Ntry/BkTxCd/Domn/Fmly/Cd", "InitgPty//Nm", "Ownr/Nm", "Ustrd"
    assert [find(document, path) for path in paths] == [["IDDT"], ["Gym"], ["Gym"], ["Club"]]


@pytest.mark.slow
def test_a_refund_is_booked_when_it_was_decided_and_names_what_it_returns():
    ids = {"transaction_id": "t", "original_transaction_id": "o", "request_transaction_id": "r"}
    refund = payment("refund", "shop@SBI", "a@HDFC", 5, created_at=START - timedelta(seconds=1), **ids)
    document = statements_to_camt053([statement("a@HDFC", [refund])])
    assert find(document, "BookgDt/Dt") + find(document, "AddtlTxInf") == ["2020-04-01", "t original=o request=r"]
    assert find(document, "FrDtTm") + find(document, "ToDtTm") == [
        "2020-04-01T00:00:00+05:30",
        "2020-04-30T23:59:59+05:30",
    ]


@pytest.mark.slow
def test_each_account_and_each_period_has_its_own_statement_id():
    first = statement("a@HDFC")
    others = (
        statement("a@SBI"),
        replace(first, start=START + timedelta(1)),
        replace(first, end=START + timedelta(1)),
    )
    assert len({find(statements_to_camt053([each]), "Stmt/Id")[0] for each in (first, *others)}) == 4
