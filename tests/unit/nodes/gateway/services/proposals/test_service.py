"""Where a second approver is required, no operator at the console moves money or grants access alone."""

import asyncio
import re
from functools import partial
from uuid import uuid4

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import ParseDict
from google.protobuf.message_factory import GetMessageClass

from interbank.v1 import access_pb2, admin_pb2
from interbank.v1 import proposal_pb2 as pb
from interbank.v1.operator_pb2 import GetStatusResponse
from interbank.v1.payment_pb2 import TRANSACTION_KIND_FREEZE, TRANSACTION_KIND_WITHDRAWAL
from nodes.core.models import Reason, VoteKind
from nodes.core.roles import Role
from nodes.core.short_references import short_reference
from nodes.core.totals import Flow
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.proposals.action import collect_rows
from nodes.gateway.services.proposals.gate import may_need_approval
from nodes.gateway.services.proposals.service import WAITING_PER_OPERATOR_MAX, AwaitingApproval
from nodes.gateway.services.proposals.store import LIFETIME_S
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from tests.support.gateway.action_examples import Refused, load_examples
from tests.support.gateway.desk import AS_DAVE, DEPOSIT, KNOWN_HASH, METHODS, path_of
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.switch import Switch

# -- what waits -----------------------------------------------------------------


def test_these_are_all_the_changes_that_one_operator_can_make_alone():
    def roles_of(method):
        rule = method.GetOptions().Extensions[access_pb2.access]
        return {*rule.roles, *rule.console.roles}

    changes = {
        name
        for name, method in METHODS.items()
        if access_pb2.ROLE_OPERATOR in roles_of(method) and access_pb2.ROLE_AUDITOR not in roles_of(method)
    }
    assert {name for name in changes if not may_need_approval(path_of(name))} == {
        *("RetryInDoubt", "AuthorizeChaos"),
        *("AcceptProposal", "RejectProposal"),
        *("ConfirmAccount", "PlanPayoutRun", "DownloadPayoutFile"),
        "RejectPaymentRecall",
    }


async def test_every_method_that_may_need_approval_runs_an_action_for_its_own_request(desk):
    declared = {kind.DESCRIPTOR: row.method.__name__ for kind, row in collect_rows(desk.services).items()}
    assert declared == {
        method.input_type: name for name, method in METHODS.items() if may_need_approval(path_of(name))
    }


@pytest.mark.parametrize("second_approver", [True, False])
async def test_a_method_without_an_action_neither_runs_nor_waits(desk, monkeypatch, second_approver):
    monkeypatch.delattr(AccountService.ChangeAccount, "action")
    await desk.require(second_approver=second_approver)
    await desk.restart()
    for caller in desk.dave, OPERATOR:
        with pytest.raises(FailedPrecondition):
            await desk.call(caller, "ChangeAccount", **DEPOSIT, actor="root")
    assert (await desk.states(), await desk.transactions()) == ([], [])


async def test_a_deposit_runs_once_as_proposed_and_under_both_names(desk):
    proposal = await desk.propose("ChangeAccount", **DEPOSIT | {"account": "BOB@hdfc", "actor": "olga"})
    assert (proposal.title, proposal.proposer) == ("Deposit ₹500.00 into bob@HDFC", "dave")
    assert await desk.transactions() == []
    first = await desk.begin(desk.call(desk.olga, "AcceptProposal", id=proposal.id))
    meanwhile = await desk.call(desk.olga, "AcceptProposal", id=proposal.id)
    assert meanwhile.proposal.state == pb.PROPOSAL_STATE_RUNNING
    accepted = (await desk.finish(first)).proposal
    assert (accepted.state, accepted.decided_by) == (pb.PROPOSAL_STATE_DONE, "olga")
    assert await desk.accept(proposal) == accepted
    [deposit], [recorded] = await desk.transactions(), desk.gateway.audit.record_request.call_args_list
    assert (deposit.payee, deposit.amount_minor, deposit.actor) == ("bob", 50_000, "dave")
    assert {"user": "dave", "approver": "olga"}.items() <= recorded.args[0].audit_fields.items()


async def test_a_deposit_that_is_proposed_again_with_its_currency_in_lower_case_is_one_proposal(desk):
    first, again = [await desk.propose("ChangeAccount", **DEPOSIT | {"currency": code}) for code in ("inr", "INR")]
    assert first.id == again.id


async def test_a_proposer_cannot_accept_from_any_session_but_can_withdraw(desk):
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    for session in (desk.dave, await desk.log_in("DAVE", "dave123")):
        with pytest.raises(PermissionDenied, match="your own proposal"):
            await desk.call(session, "AcceptProposal", id=proposal.id)
    await desk.call(desk.dave, "RejectProposal", id=proposal.id)
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_REJECTED
    assert await desk.transactions() == []


async def test_protective_changes_and_the_certificate_need_nobody_else(desk):
    freeze = DEPOSIT | {"payment_id": str(uuid4()), "kind": TRANSACTION_KIND_FREEZE, "amount_minor": 0}
    for caller, order in ((desk.dave, freeze), (OPERATOR, DEPOSIT | {"actor": "root"})):
        await desk.finish(await desk.begin(desk.call(caller, "ChangeAccount", **order)))
    await desk.call(desk.dave, "ChangeUser", name="olga", is_disabled=True, end_sessions=True, reason="why")
    await desk.call(OPERATOR, "SecureUser", name="bob", actor="root", reason="why")
    users = await desk.gateway.users()
    assert (len(await desk.transactions()), users["olga"].is_disabled, users["bob"].needs_password) == (
        2,
        True,
        True,
    )


@pytest.mark.parametrize(
    "hidden",
    [
        {"invite": True},
        {"role": Role.AUDITOR},
        {"accounts": [{"bank": "ICICI", "opening_minor": 10**9}]},
        {"limits": {"per_day_minor": 10**9}},
        {"remove_per_day_limit": True},
        {"merchant": {"name": "The Tax Office"}},
        {"subject": ""},
        {"is_disabled": False},
    ],
    ids=lambda fields: next(iter(fields)),
)
async def test_a_protective_request_that_also_does_something_else_waits_as_a_whole(desk, hidden):
    before = await desk.gateway.users()
    await desk.propose("ChangeUser", name="bob", **{"is_disabled": True, "end_sessions": True} | hidden, **AS_DAVE)
    assert await desk.gateway.users() == before


async def test_unknown_fields_neither_make_another_proposal_nor_reach_the_method(desk):
    request = admin_pb2.ChangeUserRequest(name="bob", is_disabled=False, **AS_DAVE)
    padded = admin_pb2.ChangeUserRequest.FromString(request.SerializeToString() + b"\xf8\x7f\x01")
    assert await desk.propose("ChangeUser", padded) == await desk.propose("ChangeUser", request)


async def test_an_invalid_request_or_a_wrong_password_makes_no_proposal(desk):
    for error, method, fields in (
        (InvalidArgument, "ChangeAccount", DEPOSIT | {"amount_minor": -1}),
        (InvalidArgument, "ChangeAccount", DEPOSIT | {"memo": "one\ntwo"}),
        (NotFound, "ChangeUser", {"name": "nobody", "is_disabled": False, **AS_DAVE}),
        (PermissionDenied, "ChangeUser", {"name": "bob", "is_disabled": False, "reason": "why"}),
        (
            PermissionDenied,
            "ChangeUser",
            {"name": "bob", "is_disabled": False, **AS_DAVE, "operator_password": "x"},
        ),
        (FailedPrecondition, "SettleWindow", {"number": 1, "reference": "while its debts can grow"}),
    ):
        with pytest.raises(error):
            await desk.call(desk.dave, method, **fields)
    assert await desk.states() == []


# -- one operator tries to become two -------------------------------------------


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("AddUser", {"name": "twin", "role": Role.OPERATOR, "invite": True}),
        ("AddUser", {"name": "twin", "role": Role.OPERATOR, "subject": "mine"}),
        ("ChangeUser", {"name": "eve", "role": Role.OPERATOR}),
        ("ChangeUser", {"name": "OLGA", "invite": True}),
        ("ChangeUser", {"name": "olga", "invite": True, "is_disabled": True}),
        ("ChangeUser", {"name": "olga", "invite": True, "role": Role.AUDITOR}),
        ("ChangeUser", {"name": "olga", "remove_passkeys": True}),
        ("ChangeUser", {"name": "olga", "subject": "mine"}),
        ("ChangeUser", {"name": "olga", "subject": ""}),
        ("ChangeUser", {"name": "olga", "is_disabled": False}),
    ],
)
async def test_the_console_cannot_even_propose_to_make_an_operator_or_to_set_their_credentials(
    desk, method, fields
):
    with pytest.raises(FailedPrecondition, match="with the operator's certificate"):
        await desk.call(desk.dave, method, **fields, **AS_DAVE)
    assert await desk.states() == []


async def test_an_invitation_ends_when_its_user_is_promoted(desk):
    proposal = await desk.propose("ChangeUser", name="eve", invite=True, **AS_DAVE)
    await desk.gateway.change("eve", role=Role.OPERATOR)
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_CANCELLED
    assert not (await desk.gateway.users())["eve"].HasField("link_expires_at")


@pytest.mark.parametrize("change", [{"limits": {"per_day_minor": 10}}, {"is_disabled": True}, "secure"], ids=str)
async def test_a_proposal_ends_when_its_user_is_no_longer_as_described(desk, change):
    reset = partial(desk.propose, "ChangeUser", name="bob", invite=True, **AS_DAVE)
    proposal = await reset(remove_per_day_limit=True)
    if change == "secure":
        await desk.call(OPERATOR, "SecureUser", name="bob", actor="root", reason="why")
    else:
        await desk.gateway.change("bob", **change)
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_CANCELLED
    assert ("has secured this account" in str(await reset())) == (change == "secure")


@pytest.mark.parametrize(
    ("method", "fields"),
    [("AddUser", {"name": "frank", "role": Role.CUSTOMER, "invite": True}), ("ChangeUser", {"name": "eve"})],
)
async def test_the_approver_of_a_new_account_sees_the_money_that_an_own_ledger_holds_in_it(desk, method, fields):
    banks = desk.gateway.engine.banks.connections
    banks["HDFC"].has_own_ledger, banks["ICICI"].error = True, ConnectionError("down")
    banks["HDFC"].balances = [{"account": "frank@HDFC", "available_minor": 5_000_000, "currency": "INR"}]
    proposal = await desk.propose(method, accounts=[{"bank": "HDFC"}, {"bank": "ICICI"}], **fields, **AS_DAVE)
    held, unknown = (detail.text for detail in proposal.details if detail.label == "Existing account")
    assert "₹50,000.00 that HDFC already holds" in held
    assert unknown.startswith("ICICI is not responding")


async def test_an_invitation_is_refused_if_its_user_is_promoted_while_it_runs(desk, monkeypatch):
    async def promote(*_):
        monkeypatch.undo()
        await asyncio.create_task(desk.gateway.change("eve", role=Role.OPERATOR))

    proposal = await desk.propose("ChangeUser", name="eve", invite=True, **AS_DAVE)
    monkeypatch.setattr("nodes.gateway.services.users.new_accounts.NewAccounts.require_openable", promote)
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_REFUSED
    assert not (await desk.gateway.users())["eve"].HasField("link_expires_at")


@pytest.mark.parametrize("change", [{"is_disabled": True}, {"password_hash": KNOWN_HASH}, {"role": Role.AUDITOR}])
async def test_a_proposal_ends_when_its_proposer_is_changed_even_if_that_is_undone(desk, change):
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    await desk.gateway.change("dave", **change)
    await desk.gateway.change("dave", is_disabled=False, role=Role.OPERATOR)
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_CANCELLED
    assert await desk.transactions() == []


async def test_a_proposal_ends_when_its_proposers_provider_is_withdrawn(desk):
    await desk.enrolling.declare()
    await desk.gateway.change("dave", subject="d")
    desk.dave = Switch(desk.enrolling).as_token(await desk.enrolling.log_in("staff", "d"))
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    await desk.enrolling.declare(staff=None)
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_CANCELLED


# -- the life of a proposal -----------------------------------------------------


async def test_a_form_sent_twice_makes_one_proposal_which_outlasts_its_session(desk):
    reset = partial(desk.propose, "ChangeUser", name="bob", idempotency_key="form", **AS_DAVE)
    first, second = [await reset(invite=True) for _ in range(2)]
    assert first == second
    assert "dave123" not in str(first)
    await desk.gateway.access.sessions.log_out(desk.dave.principal)
    assert (await desk.accept(first)).state == pb.PROPOSAL_STATE_DONE
    assert (await desk.gateway.users())["bob"].HasField("link_expires_at")


async def test_a_proposal_expires_after_a_day_and_is_forgotten_after_another(desk):
    proposal = await desk.propose("ChangeAccount", **DEPOSIT)
    desk.clock.now_s += LIFETIME_S
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_EXPIRED
    desk.clock.now_s += LIFETIME_S
    with pytest.raises(NotFound):
        await desk.accept(proposal)
    assert await desk.transactions() == []


async def test_one_operators_limit_leaves_room_for_the_others(desk):
    for _ in range(WAITING_PER_OPERATOR_MAX):
        await desk.propose("ChangeAccount", **DEPOSIT | {"payment_id": str(uuid4())})
    with pytest.raises(FailedPrecondition, match="which is the limit"):
        await desk.call(desk.dave, "ChangeAccount", **DEPOSIT)
    with pytest.raises(AwaitingApproval):
        await desk.call(desk.olga, "ChangeAccount", **DEPOSIT)


async def test_a_decline_is_reported_as_a_refusal(desk):
    proposal = await desk.accept(
        await desk.propose("ChangeAccount", **DEPOSIT), VoteKind.NO, Reason.ACCOUNT_CLOSED
    )
    assert proposal.state == pb.PROPOSAL_STATE_REFUSED
    assert proposal.explanation == "the transaction was declined (the account was closed)"


async def test_after_a_restart_the_same_request_gets_its_outcome_and_no_other_does(desk):
    await desk.accept(await desk.propose("ChangeAccount", **DEPOSIT))
    await desk.restart()
    assert (await desk.call(desk.dave, "ChangeAccount", **DEPOSIT)).replayed
    with pytest.raises(FailedPrecondition):
        await desk.call(desk.dave, "ChangeAccount", **DEPOSIT | {"amount_minor": 10**9})
    assert (await desk.states(), len(await desk.transactions())) == ([pb.PROPOSAL_STATE_DONE], 1)


async def test_only_an_apply_that_says_so_turns_the_setting_off_which_cancels_the_proposals(desk):
    await desk.propose("ChangeAccount", **DEPOSIT)
    assert not (await desk.require()).changes
    await desk.require(second_approver=False, dry_run=True)
    assert await desk.states() == [pb.PROPOSAL_STATE_WAITING]
    [change] = (await desk.require(second_approver=False)).changes
    assert (change.name, change.description) == ("second approver", "no longer required")
    assert await desk.states() == [pb.PROPOSAL_STATE_CANCELLED]
    await desk.call(desk.dave, "AddUser", name="twin", role=Role.OPERATOR, invite=True, **AS_DAVE)


# -- what the approver reads ----------------------------------------------------

WITHOUT_EFFECT = {"actor", "operator_password", "idempotency_key", "is_pending", "refusal", "line"}
"""The gateway replaces the actor, drops the password, and only compares the key. It ignores the rest."""


def list_fields(message, prefix=""):
    for field in message.fields:
        if field.type == FieldDescriptor.TYPE_MESSAGE:
            yield from list_fields(field.message_type, f"{prefix}{field.name}.")
        elif field.name not in WITHOUT_EFFECT:
            yield prefix + field.name


async def test_a_reversal_names_both_parties_to_the_approver_but_no_person_to_the_audit_log(desk):
    paid = await load_examples()["ReversePayment"].prepare(desk, None)
    await desk.gateway.change("alice", display_name="Alice Quillfeather")
    await desk.gateway.change("bob", merchant={"name": "Shop"})
    proposal = await desk.propose("ReversePayment", payment_id=str(uuid4()), memo="why", **paid)
    expected = {"Alice Quillfeather", "Shop", short_reference(paid["original_id"])}
    assert expected <= {detail.text for detail in proposal.details}
    assert "Quillfeather" not in str(desk.gateway.audit.mock_calls)


@pytest.mark.parametrize(("available_minor", "warnings"), [(0, 1), (10**9, 0)])
async def test_the_approver_is_warned_if_the_payee_cannot_cover_a_reversal(desk, available_minor, warnings):
    paid = await load_examples()["ReversePayment"].prepare(desk, None)
    for connection in desk.gateway.engine.banks.connections.values():
        connection.balances = [{"available_minor": available_minor}]
    proposal = await desk.propose("ReversePayment", payment_id=str(uuid4()), memo="why", **paid)
    assert sum(detail.is_warning for detail in proposal.details) == warnings


def with_field(fields, path, value):
    if isinstance(fields, list):
        return [with_field(fields[0], path, value)]
    name, _, rest = path.partition(".")
    return fields | {name: with_field(fields.get(name, {}), rest, value) if rest else value}


SHOWN_AS_STEPS = "ImportStatement", "ResolveTransfer", "ResolveTransfers", "OffboardUsers", "ImportUsers"
"""The tests of their subjects check what the approver reads of these."""


@pytest.mark.parametrize(
    "method", [name for name in METHODS if may_need_approval(path_of(name)) and name not in SHOWN_AS_STEPS]
)
async def test_every_field_that_takes_effect_changes_what_the_approver_reads(desk, method, monkeypatch):
    assert method in load_examples(), "add an example to action_examples.py among the subject's unit tests"
    usual, variants, mismatched, prepare = load_examples()[method]
    usual, mismatched = usual | (await prepare(desk, monkeypatch) if prepare else {}), mismatched or {}
    input_type = METHODS[method].input_type
    assert set(list_fields(input_type)) == {*variants, *mismatched}, (
        "describe the field, and add it to the example"
    )

    async def read(fields):
        if method.endswith("User"):
            fields = fields | {"idempotency_key": uuid4().hex}
        proposal = await desk.propose(method, ParseDict(fields, GetMessageClass(input_type)()))
        await desk.call(desk.dave, "RejectProposal", id=proposal.id)
        return proposal.title, list(proposal.details)

    assert await read(usual)
    for path, value in mismatched.items():
        with pytest.raises((NotFound, FailedPrecondition)):
            await read(usual | {path: value})
    for path, value in variants.items():
        fields = with_field(usual, path, value.value if isinstance(value, Refused) else value)
        if method == "AddUser" and path in ("subject", "invite"):  # each takes the place of the other
            fields |= {"subject": "mine", "invite": None}
        if path.endswith("float_minor") and method.endswith("User"):  # only a cashier has a float
            fields = with_field(fields, "merchant.is_cashier", True)
            assert await read(fields) != await read(with_field(fields, path, 8))
        elif isinstance(value, Refused):
            with pytest.raises(InvalidArgument):
                await read(fields)
        else:
            assert await read(fields) != await read(usual), path


async def test_a_display_name_needs_approval_is_not_logged_and_survives_a_lock(desk):
    async def name_of_bob():
        return (await desk.gateway.users())["bob"].display_name

    proposal = await desk.propose("ChangeUser", name="bob", display_name="Bob Quillfeather", **AS_DAVE)
    assert "Bob Quillfeather" in [detail.text for detail in proposal.details]
    assert await name_of_bob() == ""
    await desk.accept(proposal)
    await desk.propose("ChangeUser", name="bob", display_name="", **AS_DAVE)
    await desk.call(desk.dave, "ChangeUser", name="bob", is_disabled=True, reason="why")
    await desk.accept(await desk.propose("SecureUser", name="bob", reason="why"))
    assert await name_of_bob() == "Bob Quillfeather"
    assert "Quillfeather" not in str(desk.gateway.audit.mock_calls)
    await desk.gateway.change("bob", is_disabled=True)
    assert await name_of_bob() == "Bob Quillfeather"


async def test_the_approver_of_a_contact_sees_the_old_and_the_new_one_and_the_audit_log_neither(desk):
    await desk.gateway.change("bob", contact="quill@old.example")
    proposal = await desk.propose("ChangeUser", name="bob", contact="quill@new.example", **AS_DAVE)
    assert any("@old" in detail.text and "@new" in detail.text for detail in proposal.details)
    assert (await desk.gateway.users())["bob"].contact == "quill@old.example"
    await desk.accept(proposal)
    assert (await desk.gateway.users())["bob"].contact == "quill@new.example"
    assert "quill" not in str(desk.gateway.audit.mock_calls)


async def test_a_merchant_name_is_checked_when_it_is_proposed_and_again_when_it_is_accepted(desk):
    fields = {"name": "bob", "merchant": {"name": "Kiosk"}, **AS_DAVE}
    proposal = await desk.propose("ChangeUser", **fields)
    await desk.gateway.add("kiosk", merchant={"name": "KIOSK"})
    assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_REFUSED
    with pytest.raises(FailedPrecondition):
        await desk.call(desk.dave, "ChangeUser", **fields)
    assert await desk.states() == [pb.PROPOSAL_STATE_REFUSED]


# -- idempotency keys -----------------------------------------------------------

KEYED = [
    ("AddUser", {"name": "frank", "role": Role.CUSTOMER, "invite": True, **AS_DAVE}),
    ("ChangeUser", {"name": "bob", "limits": {"per_day_minor": 900}, **AS_DAVE}),
    ("ChangeUser", {"name": "bob", "limits": {"per_day_minor": 1}, **AS_DAVE}),
    ("ChangeUser", {"name": "bob", "remove_per_day_limit": True, **AS_DAVE}),  # This changes nothing.
    ("ChangeUser", {"name": "eve", "role": Role.CUSTOMER, **AS_DAVE}),
    ("SecureUser", {"name": "bob", "reason": "why"}),
    ("OffboardUser", {"name": "zoe", "reason": "why"}),
]


def test_every_method_with_a_key_is_tested_below_or_derives_a_transaction_id_from_it():
    fields = {name: {*method.input_type.fields_by_name} for name, method in METHODS.items()}
    keyed = {name for name in fields if "idempotency_key" in fields[name]}
    keyed.remove("OffboardUsers")  # It derives the key of an `OffboardUser` for each member.
    keyed -= {"PayGroup", "GetPaymentGroup"}  # The key determines the transaction IDs of the legs.
    keyed.remove("RecallPayment")  # It is a bank's call, whose key is stored in the recall.
    assert {name for name in keyed if not fields[name] & {"payment_id", "request_id"}} == {*dict(KEYED)}


@pytest.mark.slow
@pytest.mark.parametrize("second_approver", [True, False])
@pytest.mark.parametrize(("method", "fields"), KEYED)
async def test_a_key_belongs_to_one_request_even_after_other_changes_and_a_restart(
    desk, method, fields, second_approver
):
    await desk.gateway.add("zoe")  # She has no account, and can therefore leave without a bank.
    await desk.require(second_approver=second_approver)
    if second_approver:
        proposal = await desk.propose(method, idempotency_key="k", **fields)
        assert (await desk.accept(proposal)).state == pb.PROPOSAL_STATE_DONE
    else:
        await desk.call(desk.dave, method, idempotency_key="k", **fields)
    await desk.gateway.change(fields["name"], limits={"per_day_minor": 7}, idempotency_key="later")
    await desk.enrolling.start()
    await desk.open()
    before = await desk.gateway.users()
    for other_method, other in [*KEYED, ("ChangeUser", {"name": "bob", "is_disabled": True, "reason": "why"})]:
        if other != fields:
            with pytest.raises(FailedPrecondition) as raised:
                await desk.call(desk.dave, other_method, idempotency_key="k", **other)
            assert [*dict(raised.value.violations)] == ["idempotency_key"]
    assert (await desk.call(desk.dave, method, idempotency_key="k", **fields)).user == before[fields["name"]]
    assert (await desk.gateway.users(), await desk.states()) == (
        before,
        [pb.PROPOSAL_STATE_DONE] * second_approver,
    )


async def test_of_two_waiting_proposals_with_one_key_only_the_first_is_done(desk):
    proposals = [await desk.propose(method, idempotency_key="k", **fields) for method, fields in KEYED[:2]]
    proposals += [await desk.propose("ChangeAccount", **DEPOSIT | {"amount_minor": minor}) for minor in (1, 2)]
    states = [(await desk.accept(proposal)).state for proposal in proposals]
    assert states == [pb.PROPOSAL_STATE_DONE, pb.PROPOSAL_STATE_REFUSED] * 2


@pytest.mark.slow
async def test_the_approver_reads_the_right_accounts_debtors_and_limits(desk):
    withdrawal = await desk.propose("ChangeAccount", **DEPOSIT | {"kind": TRANSACTION_KIND_WITHDRAWAL})
    assert "bob@HDFC" in withdrawal.title

    await desk.gateway.change("bob", limits={"per_payment_minor": 100, "per_day_minor": 200})
    raised = await desk.propose(
        "ChangeUser", name="bob", limits={"per_payment_minor": 0, "per_day_minor": 900}, **AS_DAVE
    )
    assert re.findall(r"\d\.00", str(raised.details)) == ["0.00", "1.00", "9.00", "2.00"]

    desk.gateway.engine.coordinator.totals.flows["SBI"] = {
        "HDFC": Flow("INR", 1, 300),
        "ICICI": Flow("INR", 1, 400),
    }
    await desk.call(OPERATOR, "CloseWindow", number=1, actor="root")
    settlement = await desk.propose("SettleWindow", number=1, reference="wire")
    assert re.findall(r"[A-Z]{3,}|\d\.00", str(settlement.details)) == [
        "SBI",
        "HDFC",
        "3.00",
        "SBI",
        "ICICI",
        "4.00",
    ]
    assert (await desk.accept(settlement)).state == pb.PROPOSAL_STATE_UNCONFIRMED  # SBI is not there to vote.
    desk.proposals.describe(status := GetStatusResponse())
    assert status.gateway.waiting_proposals == 3


@pytest.mark.slow
async def test_a_declined_closure_keeps_the_display_name(desk):
    await desk.gateway.change("bob", display_name="Bob Berg")
    closure = await desk.propose(
        "ChangeAccount", **DEPOSIT | {"kind": "TRANSACTION_KIND_CLOSE", "amount_minor": 0}
    )
    await desk.accept(closure, VoteKind.NO, Reason.ACCOUNT_NOT_EMPTY)
    assert (await desk.gateway.users())["bob"].display_name == "Bob Berg"
