"""A leaver's money becomes one owed payout, and her personal data lasts only as long as that payout needs it."""

import asyncio
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from interbank.v1 import admin_pb2, bank_pb2
from interbank.v1 import proposal_pb2 as pb
from nodes.bank.batch import open_accounts
from nodes.common.clock import clock
from nodes.common.tasks import cancel_all
from nodes.core.closed_loop.payout_plans import PLAN_LIFETIME_US
from nodes.core.closed_loop.payout_retention import RETENTION_US
from nodes.core.closed_loop.payouts import (
    DestinationSource,
    LeftOut,
    Note,
    Payout,
    PayoutDestination,
    PayoutRun,
    PayoutState,
    state_of,
)
from nodes.core.funding.batches import Row
from nodes.core.funding.payout_ids import payout_id_of
from nodes.core.ledger import AccountStatus
from nodes.core.models import Kind, Reason, Vote, VoteKind
from nodes.core.users.changes import lock
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.registry.idempotency import check_key
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.payouts.erasure import adopt_claims, erase_due
from nodes.gateway.services.users.claims import withdrawal_row_id
from nodes.gateway.services.users.offboarding import PAGE, Offboarder
from nodes.presentation.payouts import NOTE_TEXTS
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied, Unavailable
from nodes.storage.gateway_tables import delete_payouts, save_payouts
from nodes.storage.registry_change import store_registry_change
from nodes.wire.codec import votes_to_proto
from tests.support.gateway.desk import AS_DAVE
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import settle
from tests.support.gateway.funding import OPENING_MINOR, ReportingBank
from tests.support.timing import until

IBAN = "DE89370400440532013000"
BALANCES = [{"bank": "HDFC", "amount_minor": OPENING_MINOR}]
BOB = {"name": "bob", "balances": BALANCES}
PAYEE = {"iban": IBAN, "holder": "Robert Quill"}
WHY = {"idempotency_key": "form", **AS_DAVE}
BOTH = {"leavers": [{"name": "amy", "balances": BALANCES}, BOB | PAYEE], **WHY}
YEAR_US = 12 * RETENTION_US


@pytest.fixture(autouse=True)
async def bank(desk, tmp_path):
    await desk.gateway.change("bob", display_name="Bob Quill", contact="bob@example.org")
    await desk.gateway.add("amy", accounts=[{"bank": "HDFC"}])
    await desk.require(second_approver=False)
    bank = ReportingBank("HDFC", tmp_path)
    await open_accounts(bank.state, {"amy": OPENING_MINOR}, "INR", now_us=1)
    await bank.connect(desk.gateway)
    return bank


async def commit(desk, changes):
    await desk.gateway.engine.query(lambda state: state.store.commit(changes))


async def payouts(desk, name="bob"):
    return await desk.gateway.engine.query(lambda state: state.store.tables.payouts.of_users([name]))


async def states(desk, name="bob"):
    return [(state_of(payout), payout.amount_minor) for payout in await payouts(desk, name)]


async def pay_by_hand(desk):
    ids = [payout.id for payout in await payouts(desk)]
    resolution = "PAYOUT_RESOLUTION_PAID_BY_HAND"
    await desk.call(desk.dave, "ResolvePayouts", payout_ids=ids, resolution=resolution, reason="why")


async def withdrawals(desk):
    return [each for each in await desk.transactions() if each.kind is Kind.WITHDRAWAL]


async def personal_data(desk):
    bob = (await desk.gateway.users())["bob"]
    destination = await desk.gateway.engine.query(lambda state: state.store.tables.payouts.load_destination("bob"))
    found = {bob.display_name, bob.contact, destination and destination.iban}
    return (found | {payout.iban for payout in await payouts(desk)}) - {"", None}


def crash_once(monkeypatch, owner, step, *, afterwards=False):
    original = getattr(owner, step)

    async def fail(*arguments):
        monkeypatch.setattr(owner, step, original)
        if afterwards:
            await original(*arguments)
        raise ConnectionAbortedError

    monkeypatch.setattr(owner, step, fail)


OWED = [(PayoutState.OWED, OPENING_MINOR)]
EVERYTHING = {"Bob Quill", "bob@example.org", IBAN}


async def test_a_repeated_departure_has_one_claim_which_its_withdrawal_names(desk):
    for _ in range(2):
        await desk.call(desk.dave, "OffboardUser", **BOB, **PAYEE, **WHY)
    [claim], [withdrawal] = await payouts(desk), await withdrawals(desk)
    assert (await states(desk), payout_id_of(withdrawal.payment_id)) == (OWED, claim.id)
    assert await personal_data(desk) == EVERYTHING


async def test_a_withdrawal_that_a_crash_has_not_recorded_becomes_owed_without_a_repeat(desk, monkeypatch):
    crash_once(monkeypatch, Funder, "order_payouts", afterwards=True)
    with pytest.raises(ConnectionAbortedError):
        await desk.call(desk.dave, "OffboardUser", **BOB, **WHY)
    assert await states(desk) == [(PayoutState.PLANNED, OPENING_MINOR)]
    await erase_due(desk.gateway.engine, clock.now_us() + YEAR_US)
    assert await states(desk) == OWED


@pytest.mark.parametrize(("method", "fields"), [("OffboardUser", BOB | PAYEE | WHY), ("OffboardUsers", BOTH)])
async def test_a_session_alone_cannot_enter_an_iban(desk, method, fields):
    with pytest.raises(PermissionDenied):
        await desk.call(desk.dave, method, **fields | {"operator_password": "wrong"})
    assert not await withdrawals(desk)


@pytest.mark.parametrize(("method", "fields"), [("OffboardUser", BOB | PAYEE | WHY), ("OffboardUsers", BOTH)])
async def test_the_approver_is_warned_if_staff_replace_a_leavers_iban(desk, method, fields):
    async def count_warnings(key):
        proposal = await desk.propose(method, **fields | {"idempotency_key": key})
        return sum(detail.is_warning for detail in proposal.details)

    await desk.require(second_approver=True)
    before = await count_warnings("first")
    own = [PayoutDestination(it, "OWN", it, DestinationSource.MEMBER, 1, it, "HDFC") for it in ("alice", "bob")]
    await desk.gateway.engine.query(lambda state: state.store.commit(save_payouts(destinations=own)))
    assert await count_warnings("second") == before + 1


# -- release 3.1 ----------------------------------------------------------------


async def begin_as_in_3_1(desk, *, is_listed):
    """Lock bob and withdraw his balance under the row ID's own series. 3.1.0 did not list that row ID."""
    gateway, request = desk.gateway, admin_pb2.OffboardUserRequest(**BOB, **WHY)

    async def begin(state):
        use, bob = await check_key(request, state), (await state.store.registry.load_users(["bob"]))["bob"]
        row_id = withdrawal_row_id(use.fingerprint, "bob@HDFC")
        bob = replace(lock(bob, 1), fingerprint=use.partial_fingerprint, unpaid_withdrawals=(row_id,) * is_listed)
        await store_registry_change(
            state.store, state.chain, RegistryChange(0, "dave", "why", clock.now_us()), [bob]
        )
        return Row("bob@HDFC", OPENING_MINOR, "why", row_id)

    row = await gateway.engine.query(begin)
    set_caller(desk.dave)
    await Funder(gateway.engine, gateway.submitter, "INR").order(Kind.WITHDRAWAL, [row], "dave")


@pytest.mark.parametrize("is_listed", [False, True])
async def test_a_departure_of_3_1_is_owed_once_however_often_it_is_adopted_or_repeated(desk, is_listed):
    await begin_as_in_3_1(desk, is_listed=is_listed)
    assert [user.owed_minor for user in (await desk.gateway.users(only_owed=True)).values()] == [OPENING_MINOR]
    for _ in range(2):
        await adopt_claims(desk.gateway.engine)
        assert await states(desk) == OWED
        assert (await desk.call(desk.dave, "OffboardUser", **BOB, **WHY)).user.task.is_finished
    assert (await states(desk), len(await withdrawals(desk))) == (OWED, 1)


async def test_a_leaver_of_3_1_who_has_been_paid_is_not_adopted_again(desk):
    await begin_as_in_3_1(desk, is_listed=True)
    await adopt_claims(desk.gateway.engine)
    await pay_by_hand(desk)
    await adopt_claims(desk.gateway.engine)
    assert await states(desk) == [(PayoutState.PAID_BY_HAND, OPENING_MINOR)]


async def test_money_that_is_in_a_run_is_not_adopted_again(desk):
    await begin_as_in_3_1(desk, is_listed=True)
    await adopt_claims(desk.gateway.engine)
    [claim] = await payouts(desk)
    await commit(desk, save_payouts([replace(claim, id="1" * 24, run_id="run", replaces=claim.id)]))
    await commit(desk, delete_payouts([claim.id]))
    await adopt_claims(desk.gateway.engine)
    assert await states(desk) == [(PayoutState.OPEN, OPENING_MINOR)]


# -- many leavers ---------------------------------------------------------------


async def test_the_approver_sees_everybody_and_a_changed_balance_stops_only_its_owner(desk):
    await desk.require(second_approver=True)
    changed = {"name": "amy", "balances": [{"bank": "HDFC", "amount_minor": 1}]}
    proposal = await desk.propose("OffboardUsers", **BOTH | {"leavers": [changed, BOB | PAYEE]})
    assert IBAN not in str(proposal)
    await desk.call(desk.olga, "AcceptProposal", id=proposal.id)
    shown = (await desk.call(desk.olga, "GetProposal", id=proposal.id)).proposal
    assert (shown.state, "amy" in shown.explanation) == (pb.PROPOSAL_STATE_DONE, True)
    assert [(step.name, step.amount_minor, IBAN in step.note, step.state) for step in shown.steps] == [
        ("amy", 1, False, pb.STEP_STATE_LEFT),
        ("Bob Quill", OPENING_MINOR, True, pb.STEP_STATE_DONE),
    ]
    assert (await states(desk), await states(desk, "amy")) == (OWED, [])
    assert not (await desk.gateway.users())["amy"].is_disabled


@pytest.mark.parametrize("step", ["_withdraw", "_close", "_finish"])
async def test_an_interrupted_list_is_finished_without_a_second_withdrawal(desk, monkeypatch, step):
    crash_once(monkeypatch, Offboarder, step)
    with pytest.raises(ConnectionAbortedError):
        await desk.call(desk.dave, "OffboardUsers", **BOTH)
    assert not (await desk.call(desk.dave, "OffboardUsers", **BOTH)).left_out
    assert (await states(desk), await states(desk, "amy"), len(await withdrawals(desk))) == (OWED, OWED, 2)


async def repeat_as_the_command_does(desk):
    rows = (await desk.call(desk.dave, "PreviewOffboarding", leavers=BOTH["leavers"])).rows
    assert not [row.obstacle for row in rows if row.obstacle and not row.has_left]
    if leavers := [row.leaver for row in rows if not row.has_left]:
        again = await desk.call(desk.dave, "OffboardUsers", leavers=leavers, **WHY | {"idempotency_key": "again"})
        assert not again.left_out


async def repeat_the_request(desk):
    assert not (await desk.call(desk.dave, "OffboardUsers", **BOTH)).left_out


async def assert_both_have_left(desk, bank):
    rows = (await desk.call(desk.dave, "PreviewOffboarding", leavers=BOTH["leavers"])).rows
    assert [(row.has_left, bank.account(row.leaver.name).status) for row in rows] == [
        (True, AccountStatus.CLOSED)
    ] * 2
    owed = {name: user.owed_minor for name, user in (await desk.gateway.users(only_owed=True)).items()}
    assert (owed, await personal_data(desk)) == ({"amy": OPENING_MINOR, "bob": OPENING_MINOR}, EVERYTHING)


@pytest.mark.parametrize("step", ["_withdraw", "_close", "_finish"])
async def test_a_new_list_finishes_an_interrupted_one(desk, bank, monkeypatch, step):
    crash_once(monkeypatch, Offboarder, step)
    with pytest.raises(ConnectionAbortedError):
        await desk.call(desk.dave, "OffboardUsers", **BOTH)
    await repeat_as_the_command_does(desk)
    await assert_both_have_left(desk, bank)


@pytest.mark.parametrize("repeat", [repeat_as_the_command_does, repeat_the_request])
async def test_a_repeat_waits_for_the_withdrawals_that_the_interruption_has_left_in_flight(desk, bank, repeat):
    bank.is_silent, engine = True, desk.gateway.engine
    first = asyncio.create_task(desk.call(desk.dave, "OffboardUsers", **BOTH))
    await until(lambda: len(engine.coordinator.in_flight) == 2)
    await cancel_all(first)
    bank.reported = {"held_minor": OPENING_MINOR}
    second = asyncio.create_task(repeat(desk))
    for _ in range(50):
        await settle(engine)
    bank.reported = {}
    bank.respond()
    await second
    await assert_both_have_left(desk, bank)


@pytest.mark.parametrize("kind", [Kind.WITHDRAWAL, Kind.CLOSE])
async def test_a_step_that_an_outage_has_declined_interrupts_the_list_and_leaves_nobody_out(
    desk, bank, monkeypatch, kind
):
    def abort(batch):
        if any(prepare.transaction.kind is kind for prepare in batch.prepares):
            keys = [prepare.transaction.key for prepare in batch.prepares]
            votes = [Vote(*key, engine.epoch, VoteKind.NO, Reason.ABORTED_BY_BANK) for key in keys]
            engine.bank_responded("HDFC", bank_pb2.TransactResponse(votes=votes_to_proto(votes)))
            batch = SimpleNamespace(prepares=[], decisions=batch.decisions, barrier=None)
        send(batch)

    engine, send = desk.gateway.engine, bank.send
    with monkeypatch.context() as patch:
        patch.setattr(bank, "send", abort)
        with pytest.raises(Unavailable):
            await desk.call(desk.dave, "OffboardUsers", **BOTH)
    await repeat_the_request(desk)
    await assert_both_have_left(desk, bank)


async def test_a_leaver_who_has_been_paid_since_has_still_left(desk):
    await desk.call(desk.dave, "OffboardUsers", **BOTH)
    await pay_by_hand(desk)
    rows = (await desk.call(desk.dave, "PreviewOffboarding", leavers=BOTH["leavers"])).rows
    assert [row.has_left for row in rows] == [True, True]


async def test_a_finished_list_needs_no_approver_and_its_key_serves_no_other_amount(desk):
    await desk.call(desk.dave, "OffboardUsers", **BOTH)
    await desk.require(second_approver=True)
    assert not (await desk.call(desk.dave, "OffboardUsers", **BOTH)).left_out
    with pytest.raises(FailedPrecondition) as raised:
        await desk.call(desk.dave, "OffboardUsers", leavers=[{"name": "bob"}], **WHY)
    assert [*dict(raised.value.violations)] == ["idempotency_key"]


async def test_a_list_can_be_repeated_if_the_bank_is_down(desk, bank):
    bank.error = ConnectionError()
    with pytest.raises(Unavailable):
        await desk.call(desk.dave, "OffboardUsers", **BOTH)


@pytest.mark.parametrize(
    ("other", "error"),
    [
        ({"name": "olga"}, FailedPrecondition),
        ({"name": "eve"}, FailedPrecondition),
        ({"name": "nobody"}, FailedPrecondition),
        ({"name": "Bob"}, InvalidArgument),
        ({"name": "amy", "balances": BALANCES, "iban": IBAN[:-1] + "1", "holder": "Amy"}, InvalidArgument),
    ],
)
async def test_a_list_with_staff_or_a_mistake_changes_nothing(desk, other, error):
    with pytest.raises(error):
        await desk.call(desk.dave, "OffboardUsers", leavers=[BOB, other], **WHY)
    assert not await payouts(desk)


async def test_a_preview_has_the_balances_and_the_obstacles(desk):
    await desk.call(desk.dave, "OffboardUser", name="amy", balances=BALANCES, **WHY)
    leavers = [{"name": name} for name in ("Bob", "amy", "olga", "nobody", "?")]
    bob, *others = (await desk.call(desk.dave, "PreviewOffboarding", leavers=leavers)).rows
    assert (bob.leaver, bob.obstacle) == (admin_pb2.Leaver(**BOB), "")
    assert [bool(row.obstacle) for row in others] == [True] * 4


# -- erasure --------------------------------------------------------------------

SENT = {"sent_date": "2090-01-01"}
SENT_US = int(datetime(2090, 1, 1, tzinfo=UTC).timestamp()) * 1_000_000


async def leave_and_enter_a_run(desk, **fields):
    await desk.call(desk.dave, "OffboardUser", **BOB, **PAYEE, **WHY)
    [claim] = await payouts(desk)
    transfer = replace(claim, id="1" * 24, run_id="run", replaces=claim.id, **PAYEE, **fields)
    await commit(desk, save_payouts([replace(claim, replaced_by=transfer.id), transfer]))


async def test_a_leavers_data_is_erased_30_days_after_her_money_was_sent(desk, bank):
    await leave_and_enter_a_run(desk, **SENT)
    assert await erase_due(desk.gateway.engine, SENT_US + RETENTION_US - 1)
    assert await personal_data(desk) == EVERYTHING
    bank.error = ConnectionError()
    assert not await erase_due(desk.gateway.engine, SENT_US + RETENTION_US)
    bank.error = None
    assert await erase_due(desk.gateway.engine, SENT_US + RETENTION_US)
    assert not await personal_data(desk)


@pytest.mark.parametrize("fields", [{}, SENT | {"returned_date": "2090-01-03"}, SENT | {"is_in_doubt": True}])
async def test_an_unsettled_payout_keeps_its_data(desk, fields):
    await leave_and_enter_a_run(desk, **fields)
    await erase_due(desk.gateway.engine, SENT_US + YEAR_US)
    assert await personal_data(desk) == EVERYTHING


@pytest.mark.parametrize(
    ("source", "requested_at_us", "is_kept"),
    [
        (DestinationSource.MEMBER, 0, False),
        (DestinationSource.MEMBER, 2, True),
        (DestinationSource.STAFF, 0, True),
    ],
)
async def test_a_destination_outlasts_its_payout_only_for_a_stall_or_a_new_request(
    desk, source, requested_at_us, is_kept
):
    if source is DestinationSource.STAFF:
        await desk.gateway.change("bob", merchant={"name": "Stall"})
    destination = PayoutDestination("bob", IBAN, "Bob", source, 2, "bob", "HDFC", False, requested_at_us)
    sent = Payout("1" * 24, "run", "bob", "HDFC", 1, 1, withdrawal_id="id", **PAYEE, **SENT)
    await commit(desk, save_payouts([sent], destinations=[destination]))
    await erase_due(desk.gateway.engine, SENT_US + RETENTION_US)
    assert [(payout.iban, payout.holder, payout.is_erased) for payout in await payouts(desk)] == [("", "", True)]
    assert await personal_data(desk) == (EVERYTHING if is_kept else EVERYTHING - {IBAN})


async def test_an_old_plan_is_deleted_and_a_left_out_row_is_erased(desk):
    runs = [PayoutRun(name, "HDFC", 0, "INR", 1, "dave", 1) for name in ("plan", "started")]
    runs[1] = replace(runs[1], started_at_us=2)
    rows = [Payout(str(number) * 24, run.id, "bob", "HDFC", 1, number, **PAYEE) for number, run in enumerate(runs)]
    await commit(desk, save_payouts([*rows, replace(rows[1], id="2" * 24, left_out=LeftOut.DECLINED)], runs))
    await erase_due(desk.gateway.engine, PLAN_LIFETIME_US)
    assert [payout.iban for payout in await payouts(desk)] == ["", IBAN, IBAN]
    await erase_due(desk.gateway.engine, PLAN_LIFETIME_US + 1)
    assert [payout.run_id for payout in await payouts(desk)] == ["started"] * 2
    assert await desk.gateway.engine.query(lambda state: state.store.tables.payouts.runs()) == runs[1:]


async def test_the_next_run_pays_a_leaver_without_another_withdrawal(desk):
    await desk.call(desk.dave, "OffboardUser", **BOB, **PAYEE, **WHY)
    run = (await desk.call(desk.dave, "PlanPayoutRun", bank="HDFC")).run
    await desk.call(desk.dave, "StartPayoutRun", run_id=run.id)
    found = {state_of(payout): payout.iban for payout in await payouts(desk)}
    assert (found, len(await withdrawals(desk))) == ({PayoutState.REPLACED: "", PayoutState.OPEN: IBAN}, 1)
    assert not await desk.gateway.users(only_owed=True)


async def test_a_list_may_have_ten_thousand_members_and_no_more(desk):
    leavers = [{"name": f"m{number}"} for number in range(10_001)]
    assert len((await desk.call(desk.dave, "PreviewOffboarding", leavers=leavers[1:])).rows) == 10_000
    with pytest.raises(InvalidArgument):
        await desk.call(desk.dave, "PreviewOffboarding", leavers=leavers)
    with pytest.raises(InvalidArgument):
        await desk.call(desk.dave, "OffboardUsers", leavers=leavers, **WHY)


async def test_a_list_of_more_members_than_may_read_at_once_leaves(desk, bank):
    names = [f"m{number}" for number in range(PAGE + 1)]
    for name in names:
        await desk.gateway.add(name, accounts=[{"bank": "HDFC"}])
    await open_accounts(bank.state, dict.fromkeys(names, OPENING_MINOR), "INR", now_us=1)
    leavers = [{"name": name, "balances": BALANCES} for name in names]
    assert not (await desk.call(desk.dave, "OffboardUsers", leavers=leavers, **WHY)).left_out
    assert (await desk.gateway.users(only_owed=True)).keys() == {*names}


@pytest.mark.parametrize(("method", "fields"), [("OffboardUser", BOB | PAYEE | WHY), ("OffboardUsers", BOTH)])
async def test_the_approver_is_warned_if_the_last_transfer_to_a_leavers_iban_failed(desk, method, fields):
    returned = Payout(
        "1" * 24, "run", "bob", "HDFC", 1, 1, withdrawal_id="id", returned_date="2090-01-03", **PAYEE
    )
    await commit(desk, save_payouts([returned]))
    await desk.require(second_approver=True)
    details = (await desk.propose(method, **fields)).details
    assert [it for it in details if it.is_warning and NOTE_TEXTS[Note.FAILED_BEFORE] in str(it)]


async def test_a_departure_does_not_hide_that_the_member_has_changed_her_iban(desk):
    changed = PayoutDestination("bob", IBAN, "Bob", DestinationSource.MEMBER, 2, "bob", "HDFC", True, 2)
    await commit(desk, save_payouts(destinations=[changed]))
    await desk.call(desk.dave, "OffboardUser", **BOB, **PAYEE, **WHY)
    [payout] = (await desk.call(desk.dave, "PreviewPayoutRun", bank="HDFC")).payouts
    assert Note.CHANGED_IBAN.bit_length() in payout.notes


@pytest.mark.parametrize(("has_own_iban", "payee"), [(True, {}), (True, PAYEE), (False, PAYEE), (False, {})])
async def test_a_leavers_pages_show_a_hold_exactly_if_the_run_applies_it(desk, has_own_iban, payee):
    async def use_link(state):
        [old] = (await state.store.registry.load_users(["bob"])).values()
        new = replace(old, mail_reset_at_us=clock.now_us() - 1)
        await desk.gateway.registry.commit_users(state, desk.dave, ("bob", "link"), [(old, new)], {})

    await desk.gateway.engine.query(use_link)
    if has_own_iban:
        own = PayoutDestination("bob", IBAN, "Bob", DestinationSource.MEMBER, clock.now_us(), "bob", "HDFC")
        await commit(desk, save_payouts(destinations=[own]))
    await desk.call(desk.dave, "OffboardUser", **BOB, **payee, **WHY)
    [previewed] = (await desk.call(desk.dave, "PreviewPayoutRun", bank="HDFC")).payouts
    [owed] = (await desk.call(desk.dave, "ListPayouts", user="bob")).payouts
    assert (previewed.left_out == LeftOut.MAIL_RESET) == (has_own_iban and not payee)
    assert previewed.HasField("held_until") == (has_own_iban and not payee)
    assert (await desk.gateway.users())["bob"].payouts_held_until == owed.held_until == previewed.held_until
