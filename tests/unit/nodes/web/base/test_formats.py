"""A customer reads a payout in her own language, whatever its memo says."""

import re
from pathlib import Path

import pytest
from babel import Locale

from interbank import PaymentView
from interbank.v1 import payment_pb2 as pb
from nodes.web import customers
from nodes.web.base.formats import describe_memo
from nodes.web.base.i18n import current_locale

WITHDRAWAL, DEPOSIT = pb.TRANSACTION_KIND_WITHDRAWAL, pb.TRANSACTION_KIND_DEPOSIT


@pytest.mark.parametrize(
    ("language", "fields", "shown"),
    [
        ("en", {"kind": WITHDRAWAL, "is_payout": True, "payout_month": "2027-01"}, "Payout for January 2027"),
        ("de", {"kind": WITHDRAWAL, "is_payout": True, "payout_month": "2027-01"}, "Auszahlung für Januar 2027"),
        ("de", {"kind": WITHDRAWAL, "is_payout": True}, "Auszahlung"),
        ("en", {"kind": DEPOSIT, "is_payout": True, "payout_month": "2027-01"}, "Payout put back"),
        ("de", {"kind": WITHDRAWAL}, "Payout for window 1"),
    ],
)
def test_only_a_marked_payout_is_named_in_the_readers_language(language, fields, shown):
    payment = pb.Payment(memo="Payout for window 1", outcome=pb.OUTCOME_COMMITTED, **fields)
    token = current_locale.set(Locale(language))
    try:
        assert describe_memo(PaymentView.from_proto(payment)) == shown
    finally:
        current_locale.reset(token)


def test_the_pages_for_customers_write_no_date_in_the_format_of_the_staff():
    templates = Path(customers.__file__).parent.glob("*/templates/*.j2")
    assert [path.name for path in templates if re.search(r"\|time(?![(\w])|%Y-%m-%d", path.read_text())] == []
