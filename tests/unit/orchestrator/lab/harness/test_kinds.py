"""The model accepts a correct history of every kind, and each of its checks fails on a forged one."""

from dataclasses import replace
from uuid import UUID

import pytest

from interbank import Balance, new_payment_id
from interbank.v1.settlement_pb2 import Debt, Window, WindowPosition
from nodes.core import models, settlement
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, Decision, Kind, Outcome, Reason
from orchestrator.lab.harness.kinds import OPENING_MINOR, Model, check_responses, check_windows
from orchestrator.lab.harness.workload import COMMITTED, DECLINED, Transaction


def bought(kind, amount_minor, **more):
    accounts = "buyer@HDFC", "shop@SBI"
    return Transaction(kind, new_payment_id(), "buyer", *accounts, amount_minor, outcome=COMMITTED, **more)


def follow(original, kind, amount_minor, reason=""):
    order = original.follow_on(kind, "shop", amount_minor)
    return replace(order, outcome=DECLINED if reason else COMMITTED, reason=reason)


def operate(kind, account, amount_minor=0):
    accounts = ("@HDFC", account) if kind == "deposit" else (account, "@HDFC")
    return Transaction(kind, new_payment_id(), BY_OPERATOR, *accounts, amount_minor, outcome=COMMITTED)


PAID, CAPTURED, OPEN = bought("payment", 100), bought("authorization", 50), bought("authorization", 7)
TOLD = [
    PAID,
    PAID,
    follow(PAID, "refund", 60),
    follow(PAID, "refund", 41, "exceeds_refundable"),
    CAPTURED,
    follow(CAPTURED, "capture", 20),
    follow(CAPTURED, "void", 50, "already_captured"),
    OPEN,
    bought("authorization", 9, expires=True),
    operate("deposit", "buyer@HDFC", 5),
    operate("withdrawal", "buyer@HDFC", 2),
    operate("freeze", "buyer@HDFC"),
    operate("close", "leaver@HDFC"),
]
BUYER = Balance("buyer@HDFC", OPENING_MINOR["buyer"] - 57, 0, 0, "INR", 7, "frozen")
SHOP = Balance("shop@SBI", OPENING_MINOR["shop"] + 60, 0, 0, "INR")
DEBT = settlement.Debt(1, "HDFC", "SBI", 60, "INR")


def payment(told):
    accounts = *told.payer_account.split("@"), *told.payee_account.split("@")
    reference = (UUID(told.original_id).bytes, "buyer") if told.original_id else None
    terms = "INR", "", Kind[told.kind.upper()], reference, told.initiator
    return models.Transaction(UUID(told.payment_id).bytes, *accounts, told.amount_minor, *terms), told.outcome


def decisions(*more):
    payments = [*map(payment, TOLD[1:]), *((each, COMMITTED) for each in more)]
    return [
        Decision(sequence, 1, each, Outcome[outcome.upper()], Reason.NONE, 0, 0)
        for sequence, (each, outcome) in enumerate(payments, 1)
    ]


def window(until=12, debt_minor=60, out_minor=120):
    banks = [WindowPosition(out_minor=str(minor), within_minor="0") for minor in (out_minor, 60)]
    debts = [Debt(debtor="HDFC", creditor="SBI", amount_minor=str(debt_minor))]
    return Window(number=1, until_sequence=until, banks=banks, debts=debts)


def settled(times=1):
    return decisions(*(DEBT.settlement(bytes([n]) * 16, "eve", "") for n in range(times)))


def test_a_correct_history_passes():
    model = Model(TOLD)
    assert [*model.check_rules(), *model.check_declines(), *model.check_balances([BUYER, SHOP])] == []
    assert [*check_responses(TOLD, settled()), *check_windows([window()], settled())] == []
    assert model.paid_in_minor() == 3


@pytest.mark.parametrize(
    ("forged", "finding"),
    [
        (follow(PAID, "refund", 41), "has follow-ons of 101"),
        (follow(OPEN, "capture", 8), "has follow-ons of 8"),
        (follow(CAPTURED, "capture", 1), "ended 2 times"),
        (bought("payment", 901), "exceeds the limit"),
        (operate("withdrawal", "buyer@HDFC", 1), "was frozen"),
        (operate("unfreeze", "leaver@HDFC"), "was closed"),
    ],
)
def test_a_commit_that_breaks_a_rule_is_found(forged, finding):
    [found] = Model([*TOLD, forged]).check_rules()
    assert finding in found


@pytest.mark.parametrize(
    "forged",
    [
        follow(PAID, "refund", 40, "exceeds_refundable"),
        follow(PAID, "refund", 0, "exceeds_refundable"),
        follow(PAID, "refund", 1, "not_authorized"),
        follow(OPEN, "capture", 7, "exceeds_authorized"),
        follow(OPEN, "capture", 7, "authorization_expired"),
        follow(OPEN, "void", 7, "already_captured"),
        follow(CAPTURED, "void", 50, "already_voided"),
        replace(bought("payment", 900), outcome=DECLINED, reason="user_limit_exceeded"),
    ],
    ids=lambda each: each.reason,
)
def test_a_decline_for_a_false_reason_is_found(forged):
    assert list(Model([*TOLD, forged]).check_declines()) == [str(forged)]


@pytest.mark.parametrize(
    "forged", [{"posted_minor": BUYER.posted_minor + 1}, {"reserved_minor": 16}, {"status": "active"}]
)
def test_an_account_that_differs_from_the_model_is_found(forged):
    [found] = Model(TOLD).check_balances([replace(BUYER, **forged), SHOP])
    assert found.startswith("buyer@HDFC")


def test_an_account_that_was_closed_with_money_in_it_is_found():
    model = Model([operate("deposit", "leaver@HDFC", 5), operate("close", "leaver@HDFC")])
    assert list(model.check_balances([Balance("leaver@HDFC", 5, 0, 5, "INR", 0, "closed")]))


@pytest.mark.parametrize(
    "forged", [{"outcome": DECLINED}, {"amount_minor": 99}, {"payee_account": "shop@HDFC"}, {"initiator": "shop"}]
)
def test_a_response_that_is_not_on_record_is_found(forged):
    [found] = check_responses([*TOLD, replace(PAID, **forged)], decisions())
    assert "but the gateway recorded" in found


def test_the_expiry_of_a_captured_authorization_is_found():
    expiry, _ = payment(CAPTURED.follow_on("expiry", BY_GATEWAY, 50))
    assert list(check_responses(TOLD, decisions(expiry))) == ["decision 13 ends an authorization that had ended"]


@pytest.mark.parametrize(
    ("reported", "times", "finding"),
    [
        (window(until=2), 1, "reports"),
        (window(debt_minor=61), 1, "reports"),
        (window(out_minor=121), 1, "reports"),
        (window(), 0, "but settled"),
        (window(), 2, "but settled"),
    ],
)
def test_a_window_that_does_not_add_up_or_was_not_settled_once_is_found(reported, times, finding):
    assert finding in next(check_windows([reported], settled(times)))
