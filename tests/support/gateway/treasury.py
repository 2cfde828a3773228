"""A gateway with a real account, whose statements a test uploads, and whose members are paid out."""

import asyncio
from datetime import date, timedelta
from functools import partial
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
from msgspec.structs import replace

from interbank.v1 import bank_statement_pb2, proposal_pb2
from nodes.bank_statements.transfers import request_import
from nodes.common.clock import clock
from nodes.core.closed_loop.payout_evidence import day_of
from nodes.core.closed_loop.payouts import (
    DestinationSource,
    Payout,
    PayoutDestination,
    PayoutResolution,
    PayoutRun,
    end_to_end_id,
    message_id_of,
    state_of,
)
from nodes.core.funding.payout_ids import first_payment_id, new_payout_id
from nodes.core.models import Kind
from nodes.core.users.webhooks import Truncation
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payouts.freezes import status_change
from nodes.gateway.services.reconciliation.books import Books, find_cut
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.books import PayoutScope
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.gateway_tables import ACCOUNT_CHECK, save_payouts, save_truncations
from tests.support.every_kind import new_id
from tests.support.gateway.bank_statements import IBAN, give_iban, statement_of, transfer
from tests.support.gateway.desk import DEPOSIT
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import OPENING_MINOR, LedgerConnection

IBANS = {"alice": "DE02120300000000202051", "bob": "DE02500105170137075030"}
WHY = {"actor": "root", "reason": "why"}
STOPPED = "PAYOUTS_STOPPED"
DAY_US = 86_400 * 10**6
DONE, REFUSED, CANCELLED = (
    getattr(proposal_pb2, f"PROPOSAL_STATE_{it}") for it in ("DONE", "REFUSED", "CANCELLED")
)


class Treasury:
    """alice and bob have `OPENING_MINOR` each at HDFC, and have asked for it. dave has checked the account."""

    def __init__(self, desk, bank):
        self.desk, self.bank, self.engine, self.booked = desk, bank, desk.gateway.engine, []

    async def call(self, method, request=None, /, **fields):
        return await self.desk.call(OPERATOR, method, request, **fields)

    async def commit(self, changes):
        await self.engine.query(lambda state: state.store.commit(changes))

    def day(self, days_ago=0):
        today = date.fromisoformat(day_of(clock.now_us(), self.engine.coordinator.time_zone))
        return str(today - timedelta(days_ago))

    def credit(self, amount_minor, user="alice", days_ago=0, **fields):
        return transfer(user, amount_minor, booking_date=self.day(days_ago), **fields)

    def debit(self, amount_minor, text="", **fields):
        return self.credit(amount_minor, is_credit=False, text=text, **fields)

    def recall(self, credit):
        return credit | {"is_credit": False, "is_reversal": True}

    async def upload(self, *entries, days_ago=0, **fields):
        self.booked += entries
        dates = {
            "opening_date": self.day(9),
            "closing_date": self.day(days_ago),
            "created_date": self.day() if days_ago else "",
        } | fields
        statement = bank_statement_pb2.BankStatement(**statement_of(*self.booked, opening_minor=10**6, **dates))
        request = request_import(statement, (await self.call("PreviewStatement", statement=statement)).transfers)
        request.actor = "root"
        await self.call("ImportStatement", request)

    async def lose_records(self, days_ago=1):
        """Record the recovery of a history that ended three days ago."""
        times_us = (clock.now_us() - days * DAY_US for days in (days_ago, 3))
        await self.commit(save_truncations([Truncation(1, 1, *times_us)]))
        await self.forget_check()

    async def forget_check(self):
        await self.commit(GatewayChanges(rows=[RowChange(ACCOUNT_CHECK, deleted=[IBAN])]))

    async def confirm(self, **fields):
        return await self.desk.call(self.desk.dave, "ConfirmAccount", bank="HDFC", **fields)

    async def evidence(self):
        return await self.call("GetPayoutEvidence", bank="HDFC")

    async def plan(self, **fields):
        return (await self.desk.call(self.desk.dave, "PlanPayoutRun", bank="HDFC", **fields)).run.id

    async def start(self, run_id, **fields):
        return (await self.call("StartPayoutRun", run_id=run_id, actor="root", **fields)).run

    async def accept(self, proposal):
        await self.desk.call(self.desk.olga, "AcceptProposal", id=proposal.id)
        await asyncio.gather(*self.desk.proposals._runs)
        return await self.open(proposal)

    async def open(self, proposal):
        return (await self.desk.call(self.desk.olga, "GetProposal", id=proposal.id)).proposal

    async def move(self, user, kind, amount_minor=0, bank="HDFC"):
        fields = {
            "payment_id": str(uuid4()),
            "account": f"{user}@{bank}",
            "kind": kind,
            "amount_minor": amount_minor,
        }
        await self.call("ChangeAccount", **DEPOSIT | fields, actor="root")

    async def pay_cash(self, user, amount_minor):
        fields = {"payment_id": str(uuid4()), "account": f"{user}@HDFC", "amount_minor": amount_minor}
        await self.call(
            "ChangeAccount", **DEPOSIT | fields | {"kind": Kind.WITHDRAWAL}, is_cash=True, actor="root"
        )

    async def books(self):
        """Return the reconciliation, whose explanation must lead to its surplus."""
        books = await Books.open(self.engine, await self.engine.query(partial(find_cut, "HDFC", 0)))
        found = await books.add_up(dict.fromkeys(IBANS, OPENING_MINOR), None)
        assert found.sections().is_explained
        return found

    async def payout_debts(self):
        """Return what the reconciliation lists as owed for each payout."""
        scope = PayoutScope("HDFC", date.max.isoformat(), 2**62, 2**62)
        debts, _ = await self.engine.read(lambda state: state.store.books.list_payout_debts(scope, ""))
        return sorted(amount_minor for _, amount_minor in debts)

    async def explain(self, *, method=None, **fields):
        """Resolve all listed entries. Further arguments are fields, or the amounts to withdraw by user."""
        found = await self.evidence()
        parts = [{"account": f"{user}@HDFC", "amount_minor": fields.pop(user)} for user in IBANS if user in fields]
        self.request = {"entry_ids": [it.id for it in (*found.entries, *found.credits)], "withdrawals": parts}
        self.request |= fields | WHY
        return await (method or self.call)("ResolveDebits", **self.request)

    async def withdraw(self, amount_minor, **fields):
        """Return a payout of alice in a sealed run."""
        run = PayoutRun("c" * 24, "HDFC", 0, "INR", 1, "eve", 1, 2, "eve", 3, message_id_of("c" * 24))
        payout = Payout(new_payout_id(new_id()), run.id, "alice", "HDFC", amount_minor, 1, IBANS["alice"])
        funder = Funder(self.engine, self.desk.gateway.submitter, "INR")
        await funder.order_payouts(Kind.WITHDRAWAL, [payout], "Payout", "eve")
        await self.commit(save_payouts([payout := replace(payout, withdrawal_id="some", **fields)], [run]))
        return payout

    async def send_and_return(self, amount_minor, **fields):
        payout = await self.withdraw(amount_minor, **fields)
        named = {"text": end_to_end_id(payout.id)}
        back = self.credit(amount_minor, days_ago=4, is_return=True, **named)
        await self.upload(self.debit(amount_minor, days_ago=5, **named), back, days_ago=4)
        return payout

    async def doubt(self, amount_minor):
        """Return a payout of alice as a step back leaves it."""
        payout = Payout(new_payout_id(new_id()), "", "alice", "HDFC", amount_minor, 1, is_in_doubt=True)
        await self.commit(save_payouts([payout]))
        freeze = status_change(payout, Kind.FREEZE, first_payment_id(payout.id, Kind.FREEZE), "INR", "eve")
        await self.desk.gateway.submitter.submit(freeze)
        return payout

    async def resolve(self, resolution, payout, *, method=None, **fields):
        fields |= {"payout_ids": [payout.id], "resolution": PayoutResolution[resolution], **WHY}
        return await (method or self.call)("ResolvePayouts", **fields)

    async def state(self, payout):
        return state_of(await self.engine.query(lambda state: state.store.tables.payouts.load(payout.id)))


async def reason_of(call):
    with pytest.raises(FailedPrecondition) as raised:
        await call
    return raised.value.reason


@pytest.fixture
async def treasury(desk, tmp_path, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.payouts.run_action._describe_books", AsyncMock(return_value=[]))
    await desk.gateway.change("alice", accounts=[{"bank": "HDFC"}])
    await desk.gateway.engine.query(give_iban)
    await desk.restart()  # which loads that IBAN into the live registry
    banks = [LedgerConnection(name, tmp_path) for name in ("HDFC", "ICICI")]
    for bank in banks:
        await bank.connect(desk.gateway)
    treasury, now_us = Treasury(desk, banks[0]), clock.now_us()
    terms = DestinationSource.MEMBER, now_us, "self", "HDFC", False, now_us
    rows = [PayoutDestination(user, iban, user, *terms) for user, iban in IBANS.items()]
    await treasury.commit(save_payouts(destinations=rows))
    await treasury.confirm()
    yield treasury
    for bank in banks:
        await bank.state.store.close()
