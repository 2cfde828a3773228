"""The proposal that a release has stored can be accepted, and finished after a crash, by today's gateway.

A real cluster would find the recorded proposal expired, so its row is given to a gateway whose clock is set back.
"""

import sqlite3
from contextlib import closing
from hashlib import sha256

import pytest

from interbank.v1 import proposal_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.security.hmac_keys import COMMIT_LOG_KEY_NAME
from nodes.storage.gateway_changes import GatewayChanges, ProposalRow, RowChange
from nodes.storage.gateway_tables import PROPOSAL
from tests.compatibility import RECORDINGS
from tests.compatibility.assertions import has_closed_loop
from tests.compatibility.recording import read
from tests.support.gateway.desk import desk as desk


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize("recording", [*filter(has_closed_loop, RECORDINGS)], ids=lambda path: path.name)
async def test_a_recorded_proposal_moves_its_money_once(desk, recording, tmp_path, is_interrupted):
    (tmp_path / "recorded.db").write_bytes(read(recording / "sqlite/gateway.db.gz"))
    with closing(sqlite3.connect(tmp_path / "recorded.db")) as database:
        [row] = [ProposalRow(*columns) for columns in database.execute("SELECT id, sealed FROM proposal")]
    changes = GatewayChanges(rows=[RowChange(PROPOSAL, [row], ("sealed",))])
    await desk.gateway.engine.query(lambda state: state.store.commit(changes))
    desk.secret, desk.clock.now_s = sha256(COMMIT_LOG_KEY_NAME.encode()).digest(), 0.0
    await desk.restart()
    assert await desk.states() == [pb.PROPOSAL_STATE_WAITING]
    # This gateway's dave stands in for the recorded one.
    held, users = (
        desk.proposals._store.held[row.id],
        await desk.gateway.engine.query(lambda state: state.store.registry.load_users(["dave"])),
    )
    held.proposer_changed_at_us = users["dave"].changed_at_us
    if is_interrupted:
        await cancel_all(await desk.begin(desk.call(desk.olga, "AcceptProposal", id=row.id)))
        await desk.restart()
        assert await desk.states() == [pb.PROPOSAL_STATE_UNCONFIRMED]
    assert (await desk.accept(row)).state == pb.PROPOSAL_STATE_DONE
    [deposit] = await desk.transactions()
    assert (deposit.payee, deposit.amount_minor, deposit.actor) == ("bob", 500, "dave")
