"""Which payments count as sales, and which as top-ups."""

import pytest

from nodes.core.models import Kind
from nodes.core.roles import Role
from nodes.core.users.figures import Roster
from nodes.core.users.registry import Merchant, User

STALL, CASHIER = Merchant("Cafe"), Merchant("Desk", is_cashier=True)


def classify(payer, payee, kind=Kind.PAYMENT, at_us=100):
    roster = Roster()
    for name, merchant, since_us in [
        ("anna", None, 0),
        ("cafe", STALL, 0),
        ("bar", STALL, 0),
        ("desk", CASHIER, 0),
        ("gate", CASHIER, 0),
        ("kiosk", STALL, 10),
        ("kiosk", CASHIER, 20),
        ("kiosk", None, 30),
    ]:
        roster.add(
            User(
                name=name,
                role=Role.CUSTOMER,
                password_digest="",
                credential_digest="",
                merchant=merchant,
                set_at_us={"merchant": since_us},
            )
        )
    return roster.classify(at_us, int(kind), payer, payee)


@pytest.mark.parametrize(
    ("payer", "payee", "figure"),
    [
        ("anna", "cafe", "sales"),
        ("bar", "cafe", "sales"),
        ("desk", "anna", "top_ups"),
        ("anna", "desk", None),
        ("cafe", "desk", None),
        ("gate", "desk", None),
    ],
)
def test_a_payment_to_a_cashier_is_no_sale_and_its_refund_is_no_refunded_sale(payer, payee, figure):
    assert classify(payer, payee) == figure
    assert classify(payee, payer, Kind.REFUND) == (figure and f"refunded_{figure}")


def test_a_payment_counts_by_what_its_payee_was_at_the_time():
    assert [classify("anna", "kiosk", at_us=at_us) for at_us in (5, 15, 25, 35)] == [None, "sales", None, None]
