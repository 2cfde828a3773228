"""Batches at the console, and runs that overlap. The commands' tests cover the rules of a preview."""

import asyncio

import pytest

from interbank.v1 import funding_pb2 as pb
from interbank.v1 import proposal_pb2
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, TRANSACTION_KIND_DEPOSIT, TRANSACTION_KIND_FREEZE
from nodes.gateway.services.bulk_funding.actions import RUN_BATCH
from nodes.rpc.errors import InvalidArgument
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR, settle
from tests.support.gateway.funding import LedgerConnection

LEFT, DONE, DECLINED = proposal_pb2.STEP_STATE_LEFT, proposal_pb2.STEP_STATE_DONE, proposal_pb2.STEP_STATE_DECLINED


def run(*rows, kind=TRANSACTION_KIND_DEPOSIT, key="may"):
    """Return a request whose rows are amounts for bob, or the fields that differ from such a row."""
    usual = {"account": "bob@HDFC", "amount_minor": 1, "reason": "why"}
    rows = [usual | (row if isinstance(row, dict) else {"amount_minor": row}) for row in rows]
    return pb.RunBatchRequest(batch={"kind": kind, "key": key, "rows": rows}, actor="eve")


@pytest.fixture
async def hdfc(desk, tmp_path):
    bank = LedgerConnection("HDFC", tmp_path)
    await bank.connect(desk.gateway)
    yield bank
    await bank.state.store.close()


async def test_a_batch_waits_for_approval_and_its_steps_show_what_a_repeat_completes(desk, hdfc):
    async def states():
        return [step.state for step in await RUN_BATCH.list_steps(request, desk.gateway.engine, 0)]

    async def accept(proposal):
        return (await desk.call(desk.olga, "AcceptProposal", id=proposal.id)).proposal.state

    request, participant = run(5, 5, 700), hdfc.state.participant
    proposal = await desk.propose("RunBatch", request)
    assert (await states(), hdfc.gains()) == ([LEFT] * 3, [0, 0])
    participant.ceiling_minor = participant.ledger.owed_minor + 100
    assert await accept(proposal) == proposal_pb2.PROPOSAL_STATE_DONE
    assert (await states(), hdfc.gains()) == ([DONE, DONE, DECLINED], [0, 10])
    participant.ceiling_minor = None
    assert await accept(await desk.propose("RunBatch", request)) == proposal_pb2.PROPOSAL_STATE_DONE
    assert (await states(), hdfc.gains()) == ([DONE] * 3, [0, 710])
    assert {transaction.actor for transaction in await desk.transactions()} == {"dave"}


async def test_concurrent_runs_in_different_orders_commit_each_row_once(desk, hdfc):
    hdfc.is_silent = True
    requests = run(1, 20, 1, 300), run(300, 1, 1, 20), run(1, 20, 1, 300)
    runs = asyncio.gather(*(desk.call(OPERATOR, "RunBatch", request) for request in requests))
    for _ in range(10):
        await settle(desk.gateway.engine)
    hdfc.respond()
    assert {result.outcome for response in await runs for result in response.results} == {OUTCOME_COMMITTED}
    assert hdfc.gains() == [0, 322]


async def test_a_preview_names_the_owners_and_no_command(desk, hdfc):
    await desk.gateway.change("bob", display_name="Bob Quillfeather")
    batch = run(1, {"account": "nobody@HDFC"}, {"account": "nobody"}).batch
    known, unknown, malformed = (await desk.call(desk.dave, "PreviewBatch", batch=batch)).results
    assert (known.name, known.error) == ("Bob Quillfeather", "")
    assert (bool(unknown.error), "cluster" in unknown.error, bool(malformed.error)) == (True, False, True)


@pytest.mark.parametrize(
    "request_",
    [
        run(),
        run(1, key=" "),
        run(1, kind=TRANSACTION_KIND_FREEZE),
        run(1, 0, kind=TRANSACTION_KIND_DEPOSIT + 1),
        run(1, -1),
        run(1, {"reason": ""}),
        run(1, {"row_id": "a"}),
        run({"row_id": "A 1"}, {"row_id": "a1"}),
        run({"row_id": "a\0"}),
    ],
)
async def test_an_invalid_batch_is_neither_proposed_nor_run(desk, hdfc, request_):
    for caller in (desk.dave, OPERATOR):
        with pytest.raises(InvalidArgument):
            await desk.call(caller, "RunBatch", request_)
    assert hdfc.gains() == [0, 0]


@pytest.mark.parametrize(
    ("first", "second"),
    [("104821.0", "104821"), ("104821", "104821.0"), ("007", "7"), ("42.00", "42"), ("42,00", "42.0")],
)
async def test_a_row_id_that_a_spreadsheet_has_read_as_a_number_is_not_paid_again(desk, hdfc, first, second):
    await desk.call(OPERATOR, "RunBatch", run({"row_id": first}))
    await desk.call(OPERATOR, "RunBatch", run({"row_id": second}, {"row_id": "9", "amount_minor": 20}, key="june"))
    assert hdfc.gains() == [0, 21]
    changed = run({"row_id": second, "amount_minor": 2}, key="july").batch
    assert (await desk.call(OPERATOR, "PreviewBatch", batch=changed)).results[0].error
