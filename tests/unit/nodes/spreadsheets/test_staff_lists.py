"""The lists of members, deposits and leavers give the same rows as a CSV file and as a workbook."""

import pytest

from interbank.lists.rows import ListError
from nodes.core.funding.batches import normalize_row_id
from nodes.core.models import Kind
from nodes.spreadsheets.funding_file import read_funding_file
from nodes.spreadsheets.leavers_file import read_leavers
from nodes.spreadsheets.members_file import read_members
from tests.support.workbooks import xlsx

IBAN = "DE89 3704 0044 0532 0130 00"


def members(content, banks=("CAMPUS",)):
    return read_members(content, "EUR", has_mail=False, banks=banks)


def test_a_deposit_keeps_its_row_id_in_a_workbook_so_that_it_is_not_paid_again():
    def rows(content):
        file = read_funding_file(content, Kind.DEPOSIT, "EUR", "allowance", banks=["CAMPUS"])
        return [(row.account, row.amount_minor, normalize_row_id(row.row_id)) for row in file.rows]

    workbook = xlsx(["id", "account", "amount"], [42, 104821, 1.1], [400123456789, "bob", 1250])
    text = b"id;account;amount\n0042;104821;1,10\n400123456789;bob;1.250,00"
    assert rows(workbook) == rows(text) == [("104821@CAMPUS", 110, "42"), ("bob@CAMPUS", 125_000, "400123456789")]


def test_a_member_needs_a_bank_only_in_a_cluster_with_several():
    text = b"name;opening_balance;member_number\nanna;1.250,00;104821"
    workbook = xlsx(["name", "opening_balance", "member_number"], ["anna", 1250.0, 104821.0])
    for content in text, workbook:
        [(_, member, _)] = members(content).rows
        assert (member.bank, member.opening_minor, member.contact) == ("CAMPUS", 125_000, "104821")
        with pytest.raises(ListError, match="bank"):
            members(content, ["CAMPUS", "TOWN"])


@pytest.mark.parametrize(
    ("row", "cause"), [("bob;;4,00123E+11", "rounded"), ("bob;;4.00123e+11", "rounded"), ("Total;5;", "total")]
)
def test_a_rounded_number_and_a_total_are_no_members(row, cause):
    assert cause in members(f"name;opening_balance;member_number\nanna;5;1\n{row}".encode()).errors[3]


@pytest.mark.parametrize(
    "content",
    [
        f"m1\nm2, {IBAN}, Zoë Li".encode(),
        f"Leavers 2027\n\nHolder;Name;IBAN\n;m1\nZoë Li;m2;{IBAN}".encode(),
        xlsx(["m1"], ["m2", IBAN, "Zoë\xa0Li"]),
    ],
    ids=["pasted", "title", "workbook"],
)
def test_leavers_need_no_header(content):
    leavers, _ = read_leavers(content)
    assert [(it.name, it.iban, it.holder) for it in leavers] == [("m1", "", ""), ("m2", IBAN, "Zoë Li")]


@pytest.mark.parametrize("text", ["m3333, m4444, m6666", "m1;m2;m3;m4", "m1 m2", "m1\tm2"])
def test_several_leavers_in_one_line_are_refused(text):
    with pytest.raises(ListError, match="separate line"):
        read_leavers(text.encode())
