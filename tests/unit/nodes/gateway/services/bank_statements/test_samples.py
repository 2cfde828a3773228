"""Real banks' statements can be imported. Set SAMPLE_DATA to a folder with camt053/*.xml and camt052/*.xml."""

import os
from decimal import Decimal
from pathlib import Path

import pytest
from lxml import etree

from interbank.v1 import bank_statement_pb2 as pb
from nodes.bank_statements.transfers import closing_part, request_import
from nodes.bank_statements.upload import read_upload
from nodes.core.closed_loop.real_account import RealAccount, add_days
from nodes.core.closed_loop.skipped_days import find_skipped_days
from nodes.core.closed_loop.statement_parts import Part
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.rpc.context import set_caller
from tests.support.gateway.bank_statements import IBAN, give_iban
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import start_with_banks

FILES = sorted(Path(os.environ["SAMPLE_DATA"]).glob("camt05[23]/*.xml")) if "SAMPLE_DATA" in os.environ else []

pytestmark = [pytest.mark.slow, pytest.mark.skipif("SAMPLE_DATA" not in os.environ, reason="needs SAMPLE_DATA")]


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
async def test_a_real_statement_is_read_exactly_and_imported_if_need_be_with_a_correction(
    administered, tmp_path, file, record_property
):
    statement = read_upload([(file.name, file.read_bytes())])
    total = sum(
        Decimal(found.findtext("{*}Amt")) * (1 if found.findtext("{*}CdtDbtInd") == "CRDT" else -1)
        for found in etree.fromstring(file.read_bytes().lstrip()).iter("{*}Ntry")
    )
    assert sum(entry.amount_minor * (1 if entry.is_credit else -1) for entry in statement.entries) == total * 100

    statement.iban, currency = IBAN, statement.parts[0].currency or statement.entries[0].currency
    for message in (*statement.parts, *statement.entries):
        message.currency = "INR" if message.currency == currency else message.currency
    await start_with_banks(administered, tmp_path)
    await (engine := administered.engine).query(give_iban)
    service = BankStatementService(engine, administered.audit, Funder(engine, administered.submitter, "INR"))
    set_caller(OPERATOR)

    async def preview(correction=None):
        query = pb.PreviewStatementRequest(statement=statement, correction=correction)
        return await service.PreviewStatement(query, None)

    correction, refusal = None, (await preview()).refusal
    record_property("refusal", pb.StatementRefusalCode.Name(refusal.code))
    if refusal.code:
        assert refusal.is_correctable
        correction = pb.StatementCorrection(difference_minor=refusal.difference_minor, reason="It was trimmed")
    request = request_import(statement, (await preview(correction)).transfers, correction)
    request.actor = "dave"
    await service.ImportStatement(request, None)
    [account] = (await service.ListUnmatchedTransfers(pb.ListUnmatchedTransfersRequest(), None)).accounts
    if closing := closing_part(statement):
        assert account.imported_through == closing.closing_date
        assert account.balance_minor == closing.closing_balance_minor
    assert not (await preview(correction)).has_news


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
@pytest.mark.parametrize("quiet_days", [0, 1, 2, 4, 30])
def test_a_real_statement_skips_days_only_if_its_number_says_so(file, quiet_days):
    [message] = read_upload([(file.name, file.read_bytes())]).parts[:1]
    dates = {name: getattr(message, name) for name in ("closing_date", "previous_closing_date", "from_date")}
    # Some samples have stray booking dates, so each is taken for the statement of its last day.
    part = Part("", [], sequence_number=message.sequence_number, **dates)
    through = add_days(min(part.days[0], part.from_date or part.days[0]), -1 - quiet_days)

    def find(previous_number):
        return find_skipped_days(RealAccount(IBAN, "", through, 0, through, 0, 0, previous_number, through), part)

    if not part.sequence_number:
        pytest.skip("a report has no number")
    assert find(part.sequence_number - 1) is None
    skipped = find(part.sequence_number - 2)
    assert (skipped and skipped.first_date) == (add_days(through, 1) if quiet_days else None)
