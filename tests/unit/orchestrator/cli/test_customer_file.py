"""The file with which a bank enrols its customers, as a spreadsheet saves it."""

import json
from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from interbank.v1.customer_pb2 import Customer
from orchestrator.cli import customers


@pytest.fixture
def enrol(tmp_path, monkeypatch):
    """Return a function that returns the customers that the command sends for a file, or else its error."""
    gateway = MagicMock()
    gateway.__enter__().customers.return_value = [Customer(name="known", subject="k-1")]
    monkeypatch.setattr(customers, "_connect", lambda **_: gateway)

    def run(content, *options):
        (tmp_path / "new.csv").write_bytes(content)
        result = CliRunner().invoke(customers.customer, ["enrol", "--csv", str(tmp_path / "new.csv"), *options])
        return str(result.exception) if result.exception else gateway.__enter__().enrol.call_args.args[0]

    return run


@pytest.mark.parametrize(
    "content",
    [
        b"name,subject\ncarol,auth0|17\n",
        b"sep=;\r\nSubject;Name;\r\nauth0|17; Carol;;\r\n;;\r\n",
        "NAME\tSUBJECT\r\ncarol\xa0\tauth0|17".encode("utf-16"),
    ],
    ids=["plain", "semicolons", "Unicode text"],
)
def test_the_habits_of_spreadsheets_are_accepted(enrol, content):
    assert enrol(content) == [{"name": "carol", "subject": "auth0|17"}]


def test_an_unknown_column_is_refused_until_it_is_named(enrol):
    content = b"name,subject,status\ncarol,17,left\n"
    assert "'status'" in enrol(content)
    assert enrol(content, "--ignore-column", "Status") == [{"name": "carol", "subject": "17"}]


def test_another_encoding_must_be_stated(enrol):
    content = b"name,subject\ncarol\xa0,17\n"
    assert "line 2: the file is not UTF-8 text; " in enrol(content)
    assert enrol(content, "--encoding", "windows-1252") == [{"name": "carol", "subject": "17"}]


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        (b"carol", "a name and a subject"),
        (b"carol,1,7", "one value for each column"),
        (b"carol,2.48289E+11", "rounded"),
    ],
)
def test_a_subject_that_is_missing_split_or_rounded_is_refused(enrol, row, problem):
    assert problem in enrol(b"name,subject\n" + row)


def test_a_display_name_is_optional_and_is_validated_before_anybody_is_enrolled(enrol):
    content = b"name;subject;Display name\ncarol;17;Carol Berg\ndan;18;\n"
    assert [customer.get("display_name") for customer in enrol(content)] == ["Carol Berg", None]
    assert "line 4" in enrol(content + b"erin;19;Berg, Erin\n")


@pytest.mark.parametrize("row", [b"known,k-2", b"other,k-1", b"Carol,c-2", b"other,c-1"])
def test_a_name_or_subject_of_another_person_is_reported_with_its_line(enrol, row):
    assert "line 3" in enrol(b"name,subject\ncarol,c-1\n" + row)
    assert enrol(b"name,subject\nknown,k-1") == [{"name": "known", "subject": "k-1"}]


@pytest.mark.slow
def test_one_customer_is_relinked_and_all_are_listed_without_a_file(run, monkeypatch):
    connection = MagicMock()
    monkeypatch.setattr(customers, "_connect", lambda **_: connection)
    gateway = connection.__enter__()
    run("customer", "relink", "Carol", "--old-subject=c-1", "--subject=c-2", "--reason=moved")
    gateway.relink.assert_called_once_with([{"name": "carol", "old_subject": "c-1", "subject": "c-2"}], "moved")
    known = {"subject": "c-2", "issuer": "https://id", "status": "CUSTOMER_STATUS_REMOVED"}
    gateway.customers.return_value = [Customer(name="carol", **known), Customer(name="dan", claim="oid", **known)]
    rows = [" ".join(row.values()) for row in json.loads(run("customer", "ls", "-o", "json").stdout)["customers"]]
    assert rows == ["carol removed c-2 https://id sub", "dan removed c-2 https://id oid"]
