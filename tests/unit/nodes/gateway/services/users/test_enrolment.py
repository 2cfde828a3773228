"""Enrolment: a bank manages its own customers, and gains nothing at another bank by the names that it chooses."""

from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest

from interbank.v1 import bank_pb2, payment_pb2
from interbank.v1 import customer_pb2 as pb
from nodes.core.coordinator import Request
from nodes.core.follow_ons import capture_of, refund_of, void_of
from nodes.core.models import BY_OPERATOR, Consent, Decision, Kind, Outcome, Reason, Transaction
from nodes.core.roles import Role
from nodes.core.users import enrolment
from nodes.core.users.registry_log import check_users
from nodes.gateway.services.payments.balances import read_accounts
from nodes.rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
)
from tests.support.gateway.administered import entry, hash_cheaply
from tests.support.gateway.engine import store_decisions
from tests.support.gateway.enrolling import USERS


def payment(payer, payee, **fields):
    return Transaction(uuid4().bytes, *payer.split("@"), *payee.split("@"), 1, "INR", "", **fields)


async def connect_banks(gateway):
    """Connect banks that never vote, and each of which has an account of any name."""
    engine = gateway.administered.engine
    for bank in "HDFC", "ICICI":
        balances = bank_pb2.GetBalancesResponse(balances=[payment_pb2.Balance(account=f"carol@{bank}")])
        connection = Mock(get_balances=AsyncMock(return_value=balances))
        connection.name = bank
        engine.banks.add(connection)
        engine.coordinator.connected[bank] = True
    engine.coordinator.opening.clear()
    return engine


async def names(gateway, bank, **fields):
    return [each.name for each in (await gateway.as_bank(bank, "ListCustomers", **fields)).customers]


async def test_a_bank_enrols_a_customer_once_with_an_account_and_a_chained_record_of_who_did(enrolling):
    [carol] = await enrolling.enrol("HDFC", carol="1")
    assert (carol.status, carol.issuer) == (pb.CUSTOMER_STATUS_ENROLLED, enrolling.provider.issuer)
    assert list(await enrolling.enrol("HDFC", carol="1")) == [carol]
    user = (await enrolling.administered.users())["carol"]
    assert (user.role, user.provider, user.changed_by) == (Role.CUSTOMER, "HDFC", "bank/HDFC")
    assert [(each.bank, each.opening_minor, each.is_pending) for each in user.accounts] == [("HDFC", 0, True)]
    reader = enrolling.administered.store.registry
    assert not list(check_users((await reader.changes())[0], await reader.read_rows(0, 100)))
    assert enrolling.administered.audit.record_user.call_args.args[2] == "enrolled"
    with pytest.raises(Unauthenticated):
        await enrolling.administered.log_in("carol")


async def test_a_bank_lists_and_removes_only_its_own_customers(enrolling):
    await enrolling.enrol("HDFC", carol="1", chris="2", cyril="3")
    await enrolling.enrol("ICICI", ivan="1")
    page = await enrolling.as_bank("HDFC", "ListCustomers", page_size=2)
    assert [each.name for each in page.customers] == ["carol", "chris"]
    assert await names(enrolling, "HDFC", page_token=page.next_page_token) == ["cyril"]
    for name in "carol", "alice", "dave", "nobody":
        with pytest.raises(NotFound, match="ICICI has not enrolled a customer named"):
            await enrolling.remove("ICICI", name)
    assert (await enrolling.remove("HDFC", "carol")).status == pb.CUSTOMER_STATUS_REMOVED


@pytest.mark.parametrize(
    ("bank", "customer", "problem"),
    [
        ("ICICI", {"carol": "1"}, "carol is taken"),
        ("ICICI", {"alice": "1"}, "alice is taken"),
        ("ICICI", {"dave": "1"}, "dave is taken"),
        ("HDFC", {"carol": "2"}, "enrolled with another subject"),
        ("HDFC", {"chris": "1"}, "already belongs to carol"),
    ],
)
async def test_a_name_or_a_subject_is_never_given_to_another_and_refuses_the_whole_call(
    enrolling, bank, customer, problem
):
    await enrolling.enrol("HDFC", carol="1")
    await enrolling.remove("HDFC", "carol")
    with pytest.raises(FailedPrecondition, match=problem):
        await enrolling.enrol(bank, adam="9", **customer)
    assert "adam" not in await enrolling.administered.users()


async def test_only_an_admitted_bank_with_a_provider_enrols(enrolling):
    await enrolling.declare(HDFC=None)
    with pytest.raises(FailedPrecondition, match=r"banks\.HDFC\.oidc"):
        await enrolling.enrol("HDFC", carol="1")
    for call in enrolling.enrol("AXIS", carol="1"), enrolling.remove("AXIS", "carol"), names(enrolling, "AXIS"):
        with pytest.raises(PermissionDenied):
            await call


@pytest.mark.parametrize(
    "subjects", [{}, {"a": ""}, {"a": "1\n"}, {"@a": "1"}, {"a": "1", "A": "2"}, {"a": "1", "b": "1"}]
)
async def test_malformed_customers_are_refused(enrolling, subjects):
    with pytest.raises(InvalidArgument):
        await enrolling.enrol("HDFC", **subjects)


async def test_bank_and_operator_cannot_undo_what_the_other_did(enrolling):
    await enrolling.enrol("HDFC", carol="1")
    await enrolling.remove("HDFC", "carol")
    with pytest.raises(FailedPrecondition, match="only that bank can reinstate the user"):
        await enrolling.administered.change("carol", is_disabled=False)
    await enrolling.administered.change("carol", is_disabled=True)
    [carol] = await enrolling.enrol("HDFC", carol="1")
    assert carol.status == pb.CUSTOMER_STATUS_DISABLED
    await enrolling.administered.change("carol", is_disabled=False)
    await enrolling.log_in("HDFC", "1")


async def test_after_a_change_of_issuer_the_bank_must_enrol_a_subject_again(enrolling):
    await enrolling.declare(HDFC={"issuer": "https://old.example"})
    await enrolling.enrol("HDFC", carol="1")
    assert await enrolling.declare() == {"HDFC": "login provider changed"}
    with pytest.raises(Unauthenticated, match="user"):
        await enrolling.log_in("HDFC", "1")
    await enrolling.enrol("HDFC", carol="1")
    await enrolling.log_in("HDFC", "1")


async def test_a_relinked_customer_logs_in_only_with_the_new_subject_and_no_earlier_session_returns(enrolling):
    await enrolling.enrol("HDFC", carol="1")
    token = await enrolling.log_in("HDFC", "1")
    [carol] = await enrolling.relink("HDFC", carol=("1", "2"))
    assert enrolling.administered.audit.record_user.call_args.args[2:] == (
        "relinked by the bank, from sub '1'",
        "why",
    )
    new_token = await enrolling.log_in("HDFC", "2")
    assert list(await enrolling.relink("HDFC", carol=("1", "2"))) == [carol]
    assert enrolling.authenticate(new_token).user == "carol"
    with pytest.raises(Unauthenticated, match="user"):
        await enrolling.log_in("HDFC", "1")
    await enrolling.relink("HDFC", carol=("2", "1"))
    with pytest.raises(Unauthenticated):
        enrolling.authenticate(token)


@pytest.mark.parametrize(
    ("customer", "problem"),
    [
        ({"ivan": ("3", "9")}, "HDFC has not enrolled a customer named ivan"),
        ({"alice": ("", "9")}, "HDFC has not enrolled a customer named alice"),
        ({"dave": ("4", "9")}, "HDFC has not enrolled a customer named dave"),
        ({"nobody": ("", "9")}, "HDFC has not enrolled a customer named nobody"),
        ({"chris": ("7", "9")}, "does not have the old subject"),
        ({"chris": ("2", "1")}, "already belongs to carol"),
        ({"chris": ("2", "8")}, "must not contain the same name"),
    ],
)
async def test_a_bank_relinks_only_its_own_customers_to_free_subjects_and_all_or_none(
    enrolling, customer, problem
):
    await enrolling.enrol("HDFC", carol="1", chris="2")
    await enrolling.enrol("ICICI", ivan="3")
    await enrolling.administered.change("dave", subject="4")
    before = await enrolling.administered.users()
    with pytest.raises((NotFound, FailedPrecondition, InvalidArgument), match=problem):
        await enrolling.relink("HDFC", carol=("1", "8"), **customer)
    assert await enrolling.administered.users() == before


async def test_relinking_admits_nobody_who_is_locked_out_and_a_merchant_needs_the_operator(enrolling):
    await enrolling.enrol("HDFC", carol="1", chris="2")
    await enrolling.remove("HDFC", "chris")
    await enrolling.administered.change("carol", merchant={"name": "Carol's Cakes"})
    with pytest.raises(FailedPrecondition, match="carol is a merchant"):
        await enrolling.relink("HDFC", carol=("1", "8"))
    await enrolling.administered.change("carol", is_disabled=True)
    await enrolling.relink("HDFC", carol=("1", "8"), chris=("2", "9"))
    for subject in "8", "9":
        with pytest.raises(Unauthenticated, match="disabled or removed"):
            await enrolling.log_in("HDFC", subject)
    await enrolling.administered.change("carol", is_disabled=False)
    await enrolling.log_in("HDFC", "8")


@pytest.mark.parametrize(
    "change",
    [
        {"role": Role.OPERATOR},
        {"password_hash": hash_cheaply("carol123")},
        {"accounts": [{"bank": "ICICI"}]},
        {"subject": "2"},
        {"subject": ""},
    ],
)
async def test_an_operator_cannot_make_more_of_an_enrolled_customer(enrolling, change):
    await enrolling.enrol("HDFC", carol="1")
    with pytest.raises(FailedPrecondition, match="carol was enrolled by HDFC"):
        await enrolling.administered.change("carol", **change)


async def test_users_json_neither_takes_over_nor_removes_an_enrolled_customer(enrolling):
    await enrolling.enrol("HDFC", carol="1")
    with pytest.raises(FailedPrecondition, match="carol already exists"):
        await enrolling.administered.apply_page([entry("carol", accounts={"ICICI": 5})])
    assert not (await enrolling.administered.apply_page(USERS)).changes


async def test_a_bank_is_limited_in_rate_and_in_names_and_other_banks_are_not_affected(enrolling, monkeypatch):
    hundred = {f"user{number}": str(number) for number in range(100)}
    await enrolling.enrol("HDFC", **hundred)
    with pytest.raises(ResourceExhausted, match="has not yet opened"):
        await enrolling.enrol("HDFC", carol="c")
    monkeypatch.setattr(enrolment, "NAMES_MAX", 100)
    await enrolling.remove("HDFC", "user0")
    with pytest.raises(FailedPrecondition, match="cannot enrol more than 100 customers"):
        await enrolling.enrol("HDFC", carol="c")

    async def flood():
        for _ in range(50):
            await enrolling.enrol("HDFC", **hundred)

    with pytest.raises(ResourceExhausted, match="10 customers per second"):
        await flood()
    await enrolling.enrol("ICICI", carol="c")


async def test_a_name_with_a_history_is_free_only_for_the_bank_at_which_it_has_received(enrolling):
    paid = [payment("alice@ICICI", "carol@ICICI"), payment("chris@HDFC", "alice@ICICI")]
    decisions = [Decision(n, 1, each, Outcome.COMMITTED, Reason.NONE, 5, 6) for n, each in enumerate(paid, 1)]
    state = enrolling.administered.state
    await store_decisions(state.store, decisions, state.chain)
    state.coordinator.last_sequence = len(paid)
    for name in "carol", "chris":
        with pytest.raises(FailedPrecondition, match=f"{name} is taken"):
            await enrolling.enrol("HDFC", **{name: "1"})
    await enrolling.enrol("ICICI", carol="1")


async def decline_reason(engine, transaction):
    """Return the reason that the gateway records by itself, or None if it asks the banks."""
    engine.begin([Request(transaction, Mock(), Consent("", 0, 0))])
    stored = await engine.query(lambda state: state.store.load_decisions([transaction.key]))
    assert stored or transaction.key in engine.coordinator.in_flight
    return stored[transaction.key].reason if stored else None


@pytest.mark.parametrize("name", ["alice", "dave", "nobody"], ids=["customer", "operator", "unknown"])
async def test_no_name_is_valid_at_a_bank_that_the_registry_does_not_list_for_it(enrolling, name):
    engine, unlisted = await connect_banks(enrolling), f"{name}@HDFC"
    for kind, other in (
        (Kind.PAYMENT, "alice@ICICI"),
        (Kind.AUTHORIZATION, "alice@ICICI"),
        (Kind.WITHDRAWAL, "@HDFC"),
    ):
        assert await decline_reason(engine, payment(unlisted, other, kind=kind)) is Reason.PAYER_ACCOUNT_NOT_FOUND
    for kind, other in (Kind.PAYMENT, "alice@ICICI"), (Kind.AUTHORIZATION, "alice@ICICI"), (Kind.DEPOSIT, "@HDFC"):
        assert await decline_reason(engine, payment(other, unlisted, kind=kind)) is Reason.PAYEE_ACCOUNT_NOT_FOUND


async def test_earlier_transactions_of_an_unlisted_account_are_replayed_and_released_but_move_no_more_money(
    enrolling,
):
    paid = payment("alice@ICICI", "cafe@HDFC")
    reserved = payment("alice@ICICI", "cafe@HDFC", kind=Kind.AUTHORIZATION, expires_at_us=2**60)
    decisions = [
        Decision(n, 1, old, Outcome.COMMITTED, Reason.NONE, 5, 6) for n, old in enumerate([paid, reserved], 1)
    ]
    await store_decisions(enrolling.administered.store, decisions)
    await enrolling.start()
    engine = await connect_banks(enrolling)
    assert (await engine.pay(paid, Consent("", 0, 0))).decision == decisions[0]
    refund = refund_of(paid, uuid4().bytes, amount_minor=1, memo="")
    capture = capture_of(reserved, uuid4().bytes, amount_minor=1, memo="")
    assert await decline_reason(engine, refund) is Reason.PAYER_ACCOUNT_NOT_FOUND
    assert await decline_reason(engine, capture) is Reason.PAYEE_ACCOUNT_NOT_FOUND
    assert await decline_reason(engine, void_of(reserved, uuid4().bytes, BY_OPERATOR, "")) is None


@pytest.mark.parametrize("has_failed_over", [False, True])
async def test_an_enrolled_name_neither_pays_nor_receives_nor_shows_a_balance_at_another_bank(
    enrolling, has_failed_over
):
    await enrolling.enrol("HDFC", carol="1")
    await enrolling.remove("HDFC", "carol")
    if has_failed_over:
        await enrolling.start()
    engine = await connect_banks(enrolling)
    deposit = {"kind": Kind.DEPOSIT, "other_initiator": BY_OPERATOR}
    for transaction, reason in [
        (payment("carol@ICICI", "carol@HDFC"), Reason.PAYER_ACCOUNT_NOT_FOUND),
        (payment("carol@ICICI", "alice@ICICI", kind=Kind.AUTHORIZATION), Reason.PAYER_ACCOUNT_NOT_FOUND),
        (payment("alice@ICICI", "carol@ICICI"), Reason.PAYEE_ACCOUNT_NOT_FOUND),
        (payment("@ICICI", "carol@ICICI", **deposit), Reason.PAYEE_ACCOUNT_NOT_FOUND),
    ]:
        assert await decline_reason(engine, transaction) is reason
    [accounts], _ = await read_accounts(engine, "carol", "")
    assert [each.account for each in accounts.balances] == ["carol@HDFC"]
    with pytest.raises(NotFound):
        await read_accounts(engine, "carol", "ICICI")
    engine.banks.connections["ICICI"].get_balances.assert_not_called()


@pytest.mark.slow
async def test_a_batch_that_repeats_a_disabled_customer_still_enrols_and_names_the_others(enrolling):
    await enrolling.enrol("HDFC", carol="carol")
    await enrolling.administered.change("carol", is_disabled=True)
    customers = [
        {"name": name, "subject": name.lower(), "display_name": f"{name} Berg"} for name in ("Carol", "Chris")
    ]
    enrolled = await enrolling.as_bank("HDFC", "EnrolCustomers", customers=customers, reason="why")
    users = await enrolling.administered.users()
    assert [users[customer.name].display_name for customer in enrolled.customers] == ["", "Chris Berg"]
