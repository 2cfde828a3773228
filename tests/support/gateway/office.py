"""An operator who imports bank statements and resolves their transfers, at a gateway without a network."""

from itertools import count

import pytest

from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1.account_pb2 import ChangeAccountRequest
from interbank.v1.payment_pb2 import TRANSACTION_KIND_FREEZE, TRANSACTION_KIND_UNFREEZE
from nodes.bank_statements.transfers import request_import
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.bank_statements.import_action import IMPORT_STATEMENT
from nodes.gateway.services.bank_statements.resolution_action import RESOLVE_TRANSFER
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.proposals.action import Scope
from nodes.rpc.context import set_caller
from tests.support.gateway.bank_statements import give_iban, statement_of
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import start_with_banks


class Office:
    def __init__(self, gateway, banks):
        self.gateway, self.banks, self.bank = gateway, banks, banks["HDFC"]
        self.numbers, self.booked = count(1), []
        self.open()

    def open(self):
        engine = self.gateway.engine
        self.service = BankStatementService(
            engine, self.gateway.audit, Funder(engine, self.gateway.submitter, "INR")
        )

    async def call(self, method, request=None, **fields):
        set_caller(OPERATOR)
        return await getattr(self.service, method)(request or getattr(pb, f"{method}Request")(**fields), None)

    def whole(self, *entries):
        """Book the new ones of the entries, and return a statement of the whole account, with them first."""
        for entry in entries:
            if entry in self.booked:
                self.booked.remove(entry)
        self.booked[:0] = entries
        return statement_of(*self.booked, opening_date="2026-12-31")

    async def request_for(self, statement, **fields):
        """Return the request that imports a statement as the preview shows it."""
        preview = await self.call("PreviewStatement", statement=statement, **fields)
        request = request_import(pb.BankStatement(**statement), preview.transfers)
        request.MergeFrom(pb.ImportStatementRequest(actor="dave", **fields))
        return request

    async def prepare(self, *entries, **fields):
        return await self.request_for(self.whole(*entries) | fields)

    async def account(self):
        [account] = (await self.call("ListUnmatchedTransfers")).accounts
        return account.imported_through, account.balance_minor

    async def store(self, changes):
        await self.gateway.engine.query(lambda state: state.store.commit(changes))

    async def describe(self, request):
        """Return the title and the details that an approver would read."""
        action = IMPORT_STATEMENT if isinstance(request, pb.ImportStatementRequest) else RESOLVE_TRANSFER
        return (await action.describe(request, Scope(self.gateway.engine, self.gateway.access, None)))[:2]

    async def upload(self, *entries):
        response = await self.call("ImportStatement", await self.prepare(*entries))
        return [found.state for found in response.transfers[: len(entries)]]

    async def unmatched(self):
        return list((await self.call("ListUnmatchedTransfers")).transfers)

    async def resolve(self, found, account="", **fields):
        return (
            await self.call("ResolveTransfer", id=found.id, account=account, reason="why", actor="dave", **fields)
        ).transfer

    async def resolve_several(self, listed, *, is_credit=False, **fields):
        chosen = [{"id": found.id, "account": found.entry.account if is_credit else ""} for found in listed]
        return await self.call("ResolveTransfers", transfers=chosen, reason="why", actor="dave", **fields)

    async def change_alice(self, kind):
        fields = {
            "payment_id": f"{next(self.numbers):08}-0000-4000-8000-000000000000",
            "memo": "why",
            "actor": "dave",
        }
        request = ChangeAccountRequest(kind=kind, account="alice@HDFC", currency="INR", **fields)
        await AccountService(self.gateway.engine, self.gateway.submitter).ChangeAccount(request, None)

    async def rows(self):
        return await self.gateway.engine.query(
            lambda state: state.store.tables.bank_transfers.read_rows(0, 10_000)
        )


@pytest.fixture
async def office(administered, tmp_path):
    banks = await start_with_banks(administered, tmp_path)
    await administered.engine.query(give_iban)
    return Office(administered, banks)


async def decline(office, *entries):
    """Upload Alice's transfers while her account is frozen, and return them."""
    await office.change_alice(TRANSACTION_KIND_FREEZE)
    await office.upload(*entries)
    await office.change_alice(TRANSACTION_KIND_UNFREEZE)
    return await office.unmatched()
