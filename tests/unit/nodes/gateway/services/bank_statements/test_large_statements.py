"""A day with more entries than one page of any loop is recorded in one commit, while the event loop runs."""

import asyncio
from unittest import mock

import pytest

from interbank.v1.proposal_pb2 import PROPOSAL_STATE_DONE
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from tests.support.gateway.bank_statements import give_iban, statement_of, transfer
from tests.support.gateway.calling import refusal
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.office import office as office

pytestmark = pytest.mark.slow


async def test_a_day_with_5001_entries_is_one_commit_during_which_other_tasks_run(office, monkeypatch):
    write, commits = SqliteGatewayStore.write, []

    async def observe(store, changes):
        other_task = asyncio.create_task(asyncio.sleep(0))
        await write(store, changes)
        if rows := [len(change.rows) for change in changes.rows if change.table == "bank_transfer"]:
            commits.append((*rows, other_task.done()))

    monkeypatch.setattr(SqliteGatewayStore, "write", observe)
    debits = [transfer(amount_minor=1, is_credit=False, text=f"payout {number}") for number in range(5000)]
    await office.call("ImportStatement", await office.request_for(statement_of(transfer(), *debits)))
    assert commits[0] == (5001, True)
    assert (len(await office.rows()), office.bank.gains()) == (5001, [20, 0])


async def test_the_gateway_counts_the_entries_itself(office):
    statement = statement_of(transfer()) | {"entries": [{}] * (ENTRIES_MAX + 1)}
    assert (
        await refusal(office.call("PreviewStatement", statement=statement)) == "INVALID_ARGUMENT statement.entries"
    )


async def test_a_large_proposal_lists_its_steps_except_while_it_runs(desk):
    async def count_steps():
        return len((await desk.call(desk.olga, "GetProposal", id=proposal.id)).proposal.steps)

    async def pause(*_):
        is_paused.set()
        await may_continue.wait()

    await desk.gateway.engine.query(give_iban)
    debits = [transfer(is_credit=False, text="x" * 1000)] * 1100
    proposal = await desk.propose("ImportStatement", statement=statement_of(*debits))
    is_paused, may_continue = asyncio.Event(), asyncio.Event()
    assert await count_steps() == 1100
    with mock.patch.object(BankStatementService, "_deposit", pause):
        accepting = asyncio.create_task(desk.call(desk.olga, "AcceptProposal", id=proposal.id))
        await is_paused.wait()
        assert await count_steps() == 0
        may_continue.set()
        await accepting
    while await desk.states() != [PROPOSAL_STATE_DONE]:  # noqa: ASYNC110 - each call waits for the engine
        await asyncio.sleep(0)
    assert await count_steps() == 1100
