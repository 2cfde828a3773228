"""The records of a sealed payout run, for the tests of its file and its spreadsheet."""

from hashlib import sha256
from uuid import UUID

from msgspec.structs import replace

from nodes.core.closed_loop.payouts import Payout, PayoutRun
from nodes.core.funding.payout_ids import first_payment_id, new_payout_id

IBAN = "NL91ABNA0417164300"
SEALED_AT_US = 1_800_000_000_123_456
RUN = PayoutRun(
    *("run1", "UNI", 0, "EUR", 1, "dave"),
    started_at_us=2,
    sealed_at_us=SEALED_AT_US,
    message_id="MESSAGE1",
    debtor_name="Studierendenwerk München",
    debtor_iban="DE89370400440532013000",
    pain_version="09",
)


def withdrawn(user, amount_minor, **fields):
    """Return an open payout of `RUN`."""
    payout_id = new_payout_id(sha256(user.encode()).digest())
    withdrawal = {"withdrawal_id": str(UUID(bytes=first_payment_id(payout_id))), "withdrawn_at_us": SEALED_AT_US}
    return replace(
        Payout(payout_id, RUN.id, user, "UNI", amount_minor, 1, IBAN, user.title(), **withdrawal), **fields
    )
