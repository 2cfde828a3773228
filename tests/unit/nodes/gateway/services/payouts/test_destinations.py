"""Only the member herself, with more than her session, or two operators can choose where money is paid out."""

from functools import partial

import pytest

from interbank.v1 import admin_pb2, proposal_pb2
from interbank.v1 import payout_pb2 as pb
from nodes.common.clock import clock
from nodes.core.closed_loop.payouts import LeftOut, Payout
from nodes.core.users.banks import Bank
from nodes.gateway.auth.login_limiter import PER_USER_AND_SOURCE
from nodes.gateway.services.payouts.destinations import Destinations
from nodes.gateway.services.payouts.erasure import erase_due
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from nodes.storage.gateway_tables import save_payouts
from tests.support.gateway.administered import BANKS, hash_cheaply
from tests.support.gateway.bank_statements import IBAN as OPERATORS
from tests.support.gateway.calling import Passkeys, refusal
from tests.support.gateway.desk import AS_DAVE
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.enrolling import CONSOLE
from tests.support.registry import banks_request

HERS, THIEFS = "DE02120300000000202051", "AT611904300234573201"
DAY_US = 86_400 * 10**6
PAYEE = {"iban": HERS, "holder": "Carol Müller"}
ASK = PAYEE | {"password": "carol123"}
SET = PAYEE | {"user": "bob", **AS_DAVE}


def open_account(gateway, status="ACTIVE", *, has_own_ledger=False):
    bank = gateway.engine.banks.connections["HDFC"]
    bank.balances, bank.has_own_ledger = [{"status": f"ACCOUNT_STATUS_{status}"}], has_own_ledger


async def stored(gateway, user="carol"):
    return await gateway.engine.query(lambda state: state.store.tables.payouts.load_destination(user))


async def store_payouts(gateway, *payouts):
    await gateway.engine.query(lambda state: state.store.commit(save_payouts(payouts)))


@pytest.fixture
async def wallet(enrolling):
    wallet = await Passkeys(enrolling).start()
    await wallet.gateway.add("carol", accounts=[{"bank": "HDFC"}])
    open_account(wallet.gateway)
    return wallet


# -- members --------------------------------------------------------------------


async def test_a_session_sets_no_iban_without_the_password_however_recent_it_is(wallet):
    stolen = await wallet.log_in("carol", CONSOLE)
    assert await refusal(wallet.call(stolen, "RequestPayout", **PAYEE)) == "PERMISSION_DENIED password"
    for _ in range(int(PER_USER_AND_SOURCE.burst)):
        guess = wallet.call(stolen, "RequestPayout", **PAYEE, password="a guess")
        assert await refusal(guess) == "PERMISSION_DENIED password"
    with pytest.raises(ResourceExhausted):
        await wallet.call(stolen, "RequestPayout", **ASK)
    assert await stored(wallet.gateway) is None


async def test_a_passkey_confirms_only_the_iban_and_the_holder_that_it_was_asked_for(wallet):
    carol, device = await wallet.add_first("carol")
    credential = device.sign(await wallet.challenge(carol, "RequestPayout", **PAYEE))
    for swapped in {"iban": THIEFS}, {"holder": "Mallory"}:
        forged = wallet.call(carol, "RequestPayout", credential, **PAYEE | swapped)
        assert await refusal(forged) == "PERMISSION_DENIED passkey"
    assert (await wallet.call(carol, "RequestPayout", credential, **PAYEE)).destination.iban == HERS


async def test_a_fresh_login_at_a_provider_is_not_enough_without_a_passkey(wallet):
    await wallet.enrolling.enrol("HDFC", erin="subject")
    stolen, _ = await wallet.log_in_to_add("HDFC")
    with pytest.raises(FailedPrecondition) as raised:
        await wallet.call(stolen, "RequestPayout", **PAYEE)
    assert raised.value.reason == "PASSKEY_NEEDED"
    erin, device = await wallet.add_first_at("HDFC")
    assert (await wallet.confirm(erin, device, "RequestPayout", **PAYEE)).destination.HasField("requested_at")


async def test_only_a_member_with_an_active_account_in_the_built_in_ledger_can_ask(wallet):
    assert await refusal(wallet.call("bob", "RequestPayout", **PAYEE, password="bob123")) == "PERMISSION_DENIED"
    assert await refusal(wallet.call("carol", "RequestPayout", **ASK, bank="ICICI")) == "INVALID_ARGUMENT bank"
    for status, has_own_ledger in ("FROZEN", False), ("CLOSED", False), ("ACTIVE", True):
        open_account(wallet.gateway, status, has_own_ledger=has_own_ledger)
        assert await refusal(wallet.call("carol", "RequestPayout", **ASK)) == "FAILED_PRECONDITION"


async def test_the_operators_own_iban_is_refused(wallet):
    banks = BANKS | {"ICICI": Bank("ICICI", iban=OPERATORS, account_holder="Union")}
    await wallet.gateway.call("ApplyBanks", banks_request(banks))
    with pytest.raises(InvalidArgument) as raised:
        await wallet.call("carol", "RequestPayout", **ASK | {"iban": OPERATORS})
    assert raised.value.reason == "IBAN_OF_OPERATOR"


async def test_a_repeat_changes_nothing_and_does_not_hide_a_changed_iban(wallet):
    first, repeated = [(await wallet.call("carol", "RequestPayout", **ASK)).destination for _ in range(2)]
    assert (first, first.is_changed) == (repeated, False)
    for holder in "Mallory", "Carol":
        changed = await wallet.call("carol", "RequestPayout", **ASK | {"iban": THIEFS, "holder": holder})
        assert changed.destination.is_changed
        assert changed.destination.requested_at != first.requested_at
    assert THIEFS not in str(wallet.gateway.audit.mock_calls)


async def test_cancelling_or_securing_erases_the_members_iban(wallet):
    for undo in lambda: wallet.call("carol", "CancelPayoutRequest"), lambda: wallet.secure("carol"):
        await wallet.call("carol", "RequestPayout", **ASK)
        await undo()
        kept = str(await stored(wallet.gateway))
        assert (HERS in kept, "Müller" in kept) == (False, False)


async def cancel(wallet):
    await wallet.call("carol", "CancelPayoutRequest")


async def secure(wallet):
    await wallet.secure("carol")
    await wallet.gateway.change("carol", password_hash=hash_cheaply("carol123"))


async def remove(wallet):
    await Destinations(wallet.gateway.engine, wallet.gateway.access).set(as_administrator(user="carol"))


def as_administrator(**fields):
    set_caller(OPERATOR)
    return pb.SetPayoutDestinationRequest(actor="root", reason="why", **fields)


async def tidy_up(wallet):
    await erase_due(wallet.gateway.engine, clock.now_us() + 29 * DAY_US)


@pytest.mark.parametrize("end", [cancel, secure, remove])
@pytest.mark.parametrize(
    ("ibans", "is_changed"),
    [
        ([HERS, HERS], False),
        ([HERS, THIEFS], True),
        ([HERS, THIEFS, THIEFS], True),
        ([HERS, THIEFS, THIEFS, THIEFS], True),
    ],
)
async def test_ending_a_request_and_asking_again_hides_no_change_and_invents_none(wallet, end, ibans, is_changed):
    for iban in ibans[:-1]:
        await wallet.call("carol", "RequestPayout", **ASK | {"iban": iban})
        await end(wallet)
        await tidy_up(wallet)
    asked = await wallet.call("carol", "RequestPayout", **ASK | {"iban": ibans[-1]})
    assert asked.destination.is_changed == is_changed


async def test_nothing_is_left_of_a_cancelled_request_after_30_days(wallet):
    await wallet.call("carol", "RequestPayout", **ASK)
    await cancel(wallet)
    await erase_due(wallet.gateway.engine, clock.now_us() + 30 * DAY_US + 1)
    assert await stored(wallet.gateway) is None


@pytest.mark.parametrize(("end", "must_ask_again"), [(cancel, False), (secure, True), (remove, True)])
async def test_a_member_is_told_of_a_request_that_somebody_else_has_ended(wallet, end, must_ask_again):
    await wallet.call("carol", "RequestPayout", **ASK)
    await end(wallet)
    assert (await wallet.call("carol", "GetPayoutStatus")).HasField("voided_request_at") == must_ask_again
    await wallet.call("carol", "RequestPayout", **ASK)
    assert not (await wallet.call("carol", "GetPayoutStatus")).HasField("voided_request_at")


async def test_a_request_that_a_recovery_revives_after_securing_stays_void(wallet):
    await wallet.call("carol", "RequestPayout", **ASK)
    revival = save_payouts(destinations=[await stored(wallet.gateway)])
    await wallet.secure("carol")
    await wallet.gateway.change("carol", password_hash=hash_cheaply("carol123"))
    await wallet.gateway.engine.query(lambda state: state.store.commit(revival))
    assert not (await wallet.call("carol", "GetPayoutStatus")).HasField("destination")
    await wallet.call("carol", "RequestPayout", **ASK)
    assert (await wallet.call("carol", "GetPayoutStatus")).destination.HasField("requested_at")


async def test_a_member_sees_only_her_own_withdrawn_payouts_without_the_approvers_notes(wallet):
    await store_payouts(
        wallet.gateway,
        Payout("01", "run", "carol", "HDFC", 1, 1, withdrawal_id="a", sent_date="2027-01-05", notes=1),
        Payout("02", "run", "carol", "HDFC", 2, 2, withdrawal_id="b"),
        Payout("03", "run", "carol", "HDFC", 3, 3),
        Payout("04", "run", "carol", "HDFC", 4, 4, left_out=LeftOut.DECLINED),
        Payout("05", "run", "bob", "HDFC", 5, 5, withdrawal_id="c"),
    )
    shown = [
        (each.id, each.state, *each.notes) for each in (await wallet.call("carol", "GetPayoutStatus")).payouts
    ]
    assert shown == [("02", pb.PAYOUT_STATE_OPEN), ("01", pb.PAYOUT_STATE_SENT)]


# -- staff ----------------------------------------------------------------------


@pytest.fixture
async def office(desk):
    await desk.gateway.change("bob", merchant={"name": "Cafe"})
    open_account(desk.gateway)
    return desk


async def test_a_stalls_iban_changes_only_after_an_approver_has_seen_the_old_and_the_new_one(office):
    await office.accept(await office.propose("SetPayoutDestination", **SET))
    assert (await office.call(office.dave, "SetPayoutDestination", **SET)).destination.set_by == "dave"
    proposal = await office.propose("SetPayoutDestination", **SET | {"iban": THIEFS})
    assert {HERS, THIEFS} <= {detail.text.replace(" ", "") for detail in proposal.details}
    assert (await stored(office.gateway, "bob")).iban == HERS
    await office.accept(proposal)
    changed = await stored(office.gateway, "bob")
    assert (changed.iban, changed.is_changed, changed.requested_at_us) == (THIEFS, True, 0)
    logged = str(office.gateway.audit.mock_calls).replace(" ", "")
    assert not any(private in logged for private in (HERS, THIEFS, "Müller"))


async def test_a_repeat_that_a_correction_overtakes_writes_nothing(office, monkeypatch):
    await office.accept(await office.propose("SetPayoutDestination", **SET | {"iban": THIEFS}))
    correction, set_destination = await office.propose("SetPayoutDestination", **SET), Destinations.set

    async def set_after_the_correction(self, request):
        if request.iban == THIEFS:
            await office.accept(correction)
        return await set_destination(self, request)

    monkeypatch.setattr(Destinations, "set", set_after_the_correction)
    with pytest.raises(FailedPrecondition):
        await office.call(office.dave, "SetPayoutDestination", **SET | {"iban": THIEFS})
    assert (await stored(office.gateway, "bob")).iban == HERS


@pytest.mark.parametrize("second_approver", [False, True])
@pytest.mark.parametrize("password", ["", "wrong"])
async def test_an_operators_session_alone_cannot_set_an_iban(office, second_approver, password):
    await office.require(second_approver=second_approver)
    call = office.call(office.dave, "SetPayoutDestination", **SET | {"operator_password": password})
    assert await refusal(call) == "PERMISSION_DENIED password"
    assert (await stored(office.gateway, "bob"), await office.states()) == (None, [])


async def test_only_staff_remove_a_stalls_iban(office):
    await office.accept(await office.propose("SetPayoutDestination", **SET))
    await office.call(await office.log_in("bob"), "CancelPayoutRequest")
    await office.gateway.call("SecureUser", admin_pb2.SecureUserRequest(name="bob", actor="eve", reason="theft"))
    removal = await office.propose("SetPayoutDestination", user="bob", reason="why")
    assert await stored(office.gateway, "bob")
    await office.accept(removal)
    assert not (await stored(office.gateway, "bob")).iban
    await office.accept(await office.propose("SetPayoutDestination", **SET | {"iban": THIEFS}))
    assert (await stored(office.gateway, "bob")).is_changed


async def test_the_removal_of_an_iban_is_cancelled_if_its_member_enters_another(desk):
    open_account(desk.gateway)
    ask = partial(desk.call, await desk.log_in("bob"), "RequestPayout", holder="Bob", password="bob123")
    await ask(iban=THIEFS)
    removal = await desk.propose("SetPayoutDestination", user="bob", reason="why")
    await ask(iban=HERS)
    assert (await desk.accept(removal)).state == proposal_pb2.PROPOSAL_STATE_CANCELLED
    assert (await stored(desk.gateway, "bob")).iban == HERS


async def test_staff_cannot_set_the_iban_of_a_cashier_or_of_a_member_unless_she_has_left_and_is_owed(office):
    for change in (
        {"merchant": {"name": "Desk", "is_cashier": True}},
        {"remove_merchant": True},
        {"is_disabled": True},
    ):
        await office.gateway.change("bob", **change)
        assert await refusal(office.call(office.dave, "SetPayoutDestination", **SET)) == "FAILED_PRECONDITION"
    assert await office.states() == []
    await store_payouts(office.gateway, Payout("01", "", "bob", "HDFC", 5, 1, withdrawal_id="a"))
    accepted = await office.accept(await office.propose("SetPayoutDestination", **SET))
    assert accepted.state == proposal_pb2.PROPOSAL_STATE_DONE
