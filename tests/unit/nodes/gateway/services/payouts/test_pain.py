"""The pain.001 file of a payout run, as other programs read it."""

import os
import subprocess
from importlib.resources import files

import pytest
import xmlschema
from msgspec.structs import replace

from interbank.file_reader import read_payment_file
from nodes.core.closed_loop.payouts import LeftOut, end_to_end_id
from nodes.gateway.services.payouts.pain import digest_file, write_file
from tests.support.payout_files import IBAN, RUN, withdrawn
from tests.support.tools import require_programs

PAID = sorted(
    [withdrawn("alice", 1), withdrawn("bob", 123_456, holder="O'Neill + Soehne")], key=lambda row: row.id
)
PAYOUTS = [*PAID, withdrawn("carol", 5, left_out=LeftOut.DECLINED, withdrawal_id="")]


@pytest.fixture(params=["09", "03"])
def run(request):
    return replace(RUN, pain_version=request.param)


@pytest.mark.parametrize(("stored", "day"), [("", "2027-01-15"), ("2027-01-18", "2027-01-18")])
def test_the_file_follows_its_schema_and_names_the_run(run, stored, day):
    run = replace(run, execution_date=stored)
    schema = xmlschema.XMLSchema(str(files("sepaxml") / f"schemas/pain.001.001.{run.pain_version}.xsd"))
    document = schema.to_dict(write_file(run, PAYOUTS).decode())["CstmrCdtTrfInitn"]
    header, [batch] = document["GrpHdr"], document["PmtInf"]
    assert (header["MsgId"], batch["PmtInfId"], str(header["CtrlSum"])) == ("MESSAGE1", "MESSAGE1", "1234.57")
    assert batch["Dbtr"] == {"Nm": "Studierendenwerk Muenchen"}
    assert batch["DbtrAgt"] == {"FinInstnId": {"Othr": {"Id": "NOTPROVIDED"}}}
    assert batch["ReqdExctnDt"] in (day, {"Dt": day})


@pytest.mark.skipif(
    not os.environ.get("SAMPLE_DATA"), reason="needs SAMPLE_DATA, a folder with the schemas in xsd"
)
def test_the_file_follows_the_published_schema(run):
    schema = xmlschema.XMLSchema(f"{os.environ['SAMPLE_DATA']}/xsd/pain.001.001.{run.pain_version}.xsd")
    schema.validate(write_file(replace(run, execution_date="2027-01-18"), PAYOUTS).decode())


def test_our_reader_finds_exactly_the_payouts_that_are_not_left_out(run):
    found = [row[1:7] for row in read_payment_file(write_file(run, PAYOUTS)).instructions]
    references = {payout: end_to_end_id(payout.id) for payout in PAID}
    assert found == [
        (f"iban:{run.debtor_iban}", f"iban:{IBAN}", payout.amount_minor, "EUR", f"Payout {reference}", reference)
        for payout, reference in references.items()
    ]


def test_aqbanking_finds_the_same_transfers(tmp_path):
    require_programs("aqbanking-cli")
    run = replace(RUN, pain_version="03")  # AqBanking has no importer for version 09.

    def aqbanking(*words):
        command = ["aqbanking-cli", "-D", tmp_path, *words, "-c", tmp_path / "context"]
        return subprocess.check_output(command, text=True, env=os.environ | {"LC_ALL": "C.UTF-8"})

    (tmp_path / "file.xml").write_bytes(write_file(run, PAYOUTS))
    aqbanking(
        "import", "--importer=xml", f"--profile=pain_001_001_{run.pain_version}", "-f", tmp_path / "file.xml"
    )
    rows = aqbanking("listtrans", "-T", "$(remoteName)|$(remoteIban)|$(valueAsString)|$(endToEndReference)")
    assert rows.splitlines() == [
        f"{payout.holder}|{IBAN}|{payout.amount_minor / 100:.2f}|{end_to_end_id(payout.id)}" for payout in PAID
    ]


def test_the_same_records_give_the_same_bytes_in_every_release(run):
    """If this fails, the runs that an earlier release has sealed can no longer be downloaded."""
    expected = {
        "09": "2239d51a85a8ebc636983cb01f75efa84796a08e7dc58da915e01302abfb184c",
        "03": "3372d539a870b186c04fa469c1ef6f7931a1ee9861b84d6929d7eed08f37195b",
    }
    assert digest_file(write_file(run, reversed(PAYOUTS))) == expected[run.pain_version]


@pytest.mark.parametrize("payouts", [[], [withdrawn("alice", 1, iban="")], [withdrawn("alice", 1, holder="")]])
def test_an_invalid_file_is_never_returned(run, payouts):
    with pytest.raises(ValueError, match="schema"):
        write_file(run, payouts)
