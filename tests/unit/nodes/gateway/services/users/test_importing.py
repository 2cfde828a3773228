"""An import at the console does only what its approver has seen, does it once, and gives no operator a link."""

from unittest.mock import AsyncMock

import pytest

from interbank.v1 import admin_pb2, bank_pb2
from interbank.v1 import proposal_pb2 as pb
from nodes.gateway.services.users import importing
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied, Unavailable
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites
from tests.support.gateway.desk import AS_DAVE
from tests.support.gateway.desk import desk as desk

ANN = {"name": "ann", "bank": "HDFC", "opening_minor": 700, "display_name": "Ann Quill", "contact": "ann@x.org"}
BEN = {"name": "ben", "bank": "HDFC", "opening_minor": 500}
BOB = {"name": "bob", "bank": "HDFC", "contact": "quill@x.org"}


@pytest.fixture(autouse=True)
def _mail_and_no_banks(desk, monkeypatch):
    desk.gateway.registry.has_mail = True
    monkeypatch.setattr(desk.gateway.engine.banks, "sorted_connections", list)


async def accept(desk, proposal):
    return (await desk.call(desk.olga, "AcceptProposal", id=proposal.id)).proposal


async def steps_of(desk, proposal):
    return (await desk.call(desk.olga, "GetProposal", id=proposal.id)).proposal.steps


def warnings_of(proposal):
    return [detail.text for detail in proposal.details if detail.is_warning]


async def test_the_approver_sees_the_new_money_and_each_member_and_the_audit_log_no_personal_data(desk):
    await desk.gateway.add("cy", accounts=[{"bank": "HDFC", "opening_minor": 9}])
    members = [ANN, BEN, BOB, {"name": "cy", "bank": "HDFC", "opening_minor": 9}]
    proposal = await desk.propose("ImportUsers", members=members, **AS_DAVE)
    ann, _, bob, _ = await steps_of(desk, proposal)
    assert (ann.name, ann.note, ann.amount_minor, bob.note) == ("Ann Quill", "ann@x.org", 700, "quill@x.org")
    warning, overlap = warnings_of(proposal)
    assert "cy" in overlap
    assert ("12.00" in proposal.title, "bob" in warning, "ann" in await desk.gateway.users()) == (
        True,
        True,
        False,
    )
    assert (await accept(desk, proposal)).state == pb.PROPOSAL_STATE_DONE
    assert [step.state for step in await steps_of(desk, proposal)][:3] == [pb.STEP_STATE_DONE] * 3
    users = await desk.gateway.users()
    assert (users["ann"].mail_state, users["bob"].contact) == (admin_pb2.MAIL_STATE_QUEUED, "quill@x.org")
    assert "quill" not in str(desk.gateway.audit.mock_calls).lower()


async def test_a_bank_lists_only_the_accounts_around_the_names_and_learns_none_of_them(desk, monkeypatch):
    holders = [f"m{number:02}" for number in range(40)]
    for name in holders:
        await desk.gateway.add(name, accounts=[{"bank": "HDFC"}])
    opened = GatewayChanges(registry=RegistryWrites(opened=[(name, "HDFC") for name in holders]))
    await desk.gateway.engine.query(lambda state: state.store.commit(opened))
    forgotten = ["a", *(f"m05-{number}" for number in range(5)), "m30-0", "z"]

    def list_balances(after, limit):
        names = sorted(name for name in holders + forgotten if name > after)[:limit]
        return bank_pb2.ListBalancesResponse(balances=[{"account": f"{name}@HDFC"} for name in names])

    bank = AsyncMock(list_balances=AsyncMock(side_effect=list_balances))
    bank.name, bank.get_balances.return_value.has_own_ledger = "HDFC", False
    monkeypatch.setattr(desk.gateway.engine.banks, "sorted_connections", lambda: [bank])
    monkeypatch.setattr(importing, "_ACCOUNTS_PAGE", 2)
    names = ["z", "m30-new", "m30-0", "m05-4", "m05-new", "a"]
    members = [{"name": name, "bank": "HDFC"} for name in names]
    verdicts = (await desk.call(desk.dave, "PreviewUserImport", members=members)).verdicts
    assert [bool(verdict.error) for verdict in verdicts] == [name in forgotten for name in names]
    starts = [call.args[0] for call in bank.list_balances.call_args_list]
    assert len(starts) < len(holders) / 4
    assert {*starts} <= {"", *holders, *forgotten}


async def test_a_name_that_has_payments_but_no_user_is_refused(desk, monkeypatch):
    store = await desk.gateway.engine.query(AsyncMock(side_effect=lambda state: state.store))
    monkeypatch.setattr(store, "users_with_history", AsyncMock(side_effect=lambda users, _: {"ben"} & {*users}))
    verdicts = (await desk.call(desk.dave, "PreviewUserImport", members=[ANN, BEN])).verdicts
    assert [it.outcome for it in verdicts] == [admin_pb2.IMPORT_OUTCOME_ADDED, admin_pb2.IMPORT_OUTCOME_REFUSED]


@pytest.mark.parametrize("contact", ["Ann@x.org, 7", "ann+2@x.org", "quill@x.org"])
async def test_the_approver_is_warned_of_an_address_that_another_row_or_user_has(desk, contact):
    await desk.gateway.change("bob", contact="quill@x.org")
    [warning] = warnings_of(
        await desk.propose("ImportUsers", members=[ANN, BEN | {"contact": contact}], **AS_DAVE)
    )
    assert "ben" in warning


async def test_the_second_of_two_overlapping_lists_warns_and_records_only_what_it_adds(desk):
    first = await desk.propose("ImportUsers", members=[ANN], **AS_DAVE)
    second = await desk.propose("ImportUsers", members=[ANN, BEN], **AS_DAVE)
    assert ("12.00" in second.title, "ann" in warnings_of(second)[0]) == (True, True)
    done = [await accept(desk, proposal) for proposal in (first, second)]
    assert [(it.state, it.explanation) for it in done] == [(pb.PROPOSAL_STATE_DONE, "")] * 2
    assert [it.title for it in done] == [f"Import 1 new member, and create ₹{it}.00" for it in (7, 5)]
    assert "ann" in warnings_of(done[1])[0]
    await desk.restart()
    steps = [(step.amount_minor, step.state == pb.STEP_STATE_DONE) for step in await steps_of(desk, second)]
    assert steps == [(0, False), (500, True)]


async def test_a_list_that_another_import_overtakes_while_it_runs_reports_those_rows(desk, monkeypatch):
    async def run_late(self, why):
        await desk.gateway.add("ben", accounts=[{"bank": "HDFC", "opening_minor": 500}])
        return await run(self, why)

    proposal, run = await desk.propose("ImportUsers", members=[ANN, BEN], **AS_DAVE), importing.Importer.run
    monkeypatch.setattr(importing.Importer, "run", run_late)
    assert (await accept(desk, proposal)).explanation.startswith("1 of the rows")


async def test_a_member_who_was_added_after_the_proposal_gets_no_address_from_it(desk):
    proposal = await desk.propose(
        "ImportUsers", members=[ANN | {"proposed": {"gets_contact": True}}, BEN], **AS_DAVE
    )
    await desk.gateway.add("ann", accounts=[{"bank": "HDFC", "opening_minor": 700}])
    assert (await accept(desk, proposal)).explanation
    users = await desk.gateway.users()
    assert (users["ann"].contact, "ben" in users) == ("", True)


@pytest.mark.parametrize("second_approver", [True, False])
async def test_a_console_can_change_no_staff_and_ask_for_no_link(desk, second_approver):
    await desk.require(second_approver=second_approver)
    await desk.gateway.change("olga", accounts=[{"bank": "HDFC"}])
    desk.olga = await desk.log_in("olga")
    for error, fields in (
        (FailedPrecondition, {"members": [ANN, BOB | {"name": "olga"}]}),
        (InvalidArgument, {"members": [BEN | {"link_key": "mine"}]}),
        (InvalidArgument, {"members": [BEN], "renew": True}),
        (PermissionDenied, {"members": [BEN], "operator_password": "wrong"}),
    ):
        with pytest.raises(error):
            await desk.call(desk.dave, "ImportUsers", **AS_DAVE | fields)
    assert (await desk.states(), {"ann", "ben"} & {*await desk.gateway.users()}) == ([], set())


async def test_a_member_who_cannot_be_mailed_has_no_link_until_the_administrator_renews(desk):
    desk.gateway.registry.second_approver = False
    verdicts = (await desk.call(desk.dave, "ImportUsers", members=[ANN, BEN], **AS_DAVE)).verdicts
    assert not any(verdict.HasField("link") for verdict in verdicts)
    assert not (await desk.gateway.users())["ben"].HasField("link_expires_at")
    members = [ANN | {"link_key": "a"}, BEN | {"link_key": "b"}]
    request = admin_pb2.ImportUsersRequest(members=members, renew=True, actor="priya", reason="why")
    assert [bool(it.link.token) for it in (await desk.gateway.call("ImportUsers", request)).verdicts] == [
        False,
        True,
    ]


async def test_an_interrupted_import_is_finished_without_changing_anybody_twice(desk, monkeypatch):
    async def fail_for_ben(self, page, *arguments):
        if page[0].name == "ben":
            raise Unavailable("the gateway is busy")
        return await commit(self, page, *arguments)

    proposal, commit = await desk.propose("ImportUsers", members=[ANN, BEN], **AS_DAVE), importing.Importer._commit
    with monkeypatch.context() as patch:
        patch.setattr(importing, "PAGE", 1)
        patch.setattr(importing.Importer, "_commit", fail_for_ben)
        assert (await accept(desk, proposal)).can_finish
    assert [step.state for step in await steps_of(desk, proposal)] == [pb.STEP_STATE_DONE, pb.STEP_STATE_LEFT]
    before = await desk.gateway.users()
    await desk.restart()
    desk.gateway.registry.has_mail = True
    assert (await accept(desk, proposal)).state == pb.PROPOSAL_STATE_DONE
    after = await desk.gateway.users()
    assert (after["ann"].changed_at, after["ben"].accounts[0].opening_minor) == (before["ann"].changed_at, 500)


async def test_finishing_an_import_restores_no_address_that_was_removed_since(desk, monkeypatch):
    async def fail_for_cy(self, page, *arguments):
        if page[0].name == "cy":
            raise Unavailable("the gateway is busy")
        return await commit(self, page, *arguments)

    await desk.gateway.change("bob", contact="4711")
    members, commit = [BOB | {"contact": "4711, quill@x.org"}, BEN | {"name": "cy"}], importing.Importer._commit
    proposal = await desk.propose("ImportUsers", members=members, **AS_DAVE)
    with monkeypatch.context() as patch:
        patch.setattr(importing, "PAGE", 1)
        patch.setattr(importing.Importer, "_commit", fail_for_cy)
        assert (await accept(desk, proposal)).can_finish
    assert (await desk.gateway.users())["bob"].contact == "4711, quill@x.org"
    await desk.gateway.change("bob", contact="4711")
    await accept(desk, proposal)
    users = await desk.gateway.users()
    assert (users["bob"].contact, "cy" in users) == ("4711", True)
