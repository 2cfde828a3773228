"""Valid requests of PayoutService, and the records that they need."""

from datetime import date
from typing import Any

from msgspec.structs import replace

from nodes.common.clock import clock
from nodes.core.closed_loop.bank_transfers import BankTransfer, State
from nodes.core.closed_loop.payouts import DestinationSource, Payout, PayoutDestination, PayoutRun
from nodes.core.closed_loop.real_account import AccountCheck, Correction
from nodes.core.funding.payout_ids import new_payout_id
from nodes.gateway.services.payouts.pain import digest_file, write_file
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import ACCOUNT_CHECK, save_bank_transfers, save_payouts, save_rows
from tests.support.gateway.bank_statements import IBAN

_PLANNED, _SEALED, _OWED = (new_payout_id(bytes([number]) * 12) for number in (1, 2, 3))
_PAYEE = {"iban": "DE02120300000000202051", "holder": "Bob Roe", "bank": "HDFC"}
_DEBIT = "d" * 32
_BY_STAFF = {"actor": "priya", "reason": "why"}

OF_MEMBERS = "GetPayoutStatus", "RequestPayout", "CancelPayoutRequest"
REQUESTS: dict[str, dict[str, Any]] = {
    "GetPayoutStatus": {},
    "RequestPayout": _PAYEE | {"password": "alice123"},
    "CancelPayoutRequest": {},
    "GetPayoutDestination": {"user": "bob"},
    "SetPayoutDestination": _PAYEE | _BY_STAFF | {"user": "alice"},
    "PreviewPayoutRun": {"bank": "HDFC", "excluded_accounts": ["alice@HDFC"]},
    "PlanPayoutRun": {"bank": "HDFC", "excluded_accounts": ["alice@HDFC"], "actor": "priya"},
    "StartPayoutRun": {"run_id": _PLANNED, "actor": "priya"},
    "AbandonPayoutRun": {"run_id": _PLANNED, "actor": "priya"},
    "ListPayoutRuns": {},
    "GetPayoutRun": {"run_id": _SEALED},
    "ListPayouts": {"run_id": _SEALED, "user": "bob", "states": ["PAYOUT_STATE_OPEN"]},
    "DownloadPayoutFile": {"run_id": _SEALED, "actor": "priya"},
    "GetPayoutEvidence": {"bank": "HDFC"},
    "ConfirmAccount": {"bank": "HDFC", "actor": "priya"},
    "ConfirmCorrection": _BY_STAFF | {"id": _DEBIT},
    "ResolveDebits": _BY_STAFF
    | {"entry_ids": [_DEBIT], "withdrawals": [{"account": "alice@ICICI", "amount_minor": 1}], "loss_minor": 1},
    "RecordShipment": {"timeline": 1, "serial": 1},
    "CompareHistory": {"marks": [{"is_from_copy": True}], "is_owner": True, "serial": 1},
    "ReleasePayoutFiles": {"actor": "priya"},
    "ResolvePayouts": _BY_STAFF | {"payout_ids": [_SEALED], "resolution": "PAYOUT_RESOLUTION_PAID_BY_HAND"},
}


def make_records() -> GatewayChanges:
    """Return a started run, a sealed one and an owed payout for bob. Each run shares its payout's ID."""
    now_us, iban, holder = clock.now_us(), _PAYEE["iban"], _PAYEE["holder"]
    request = PayoutDestination(
        "bob", iban, holder, DestinationSource.MEMBER, now_us, "bob", "HDFC", False, now_us
    )
    planned = Payout(_PLANNED, _PLANNED, "bob", "HDFC", 1, now_us, iban, holder, requested_at_us=now_us)
    paid = replace(planned, id=_SEALED, run_id=_SEALED, withdrawal_id="paid")
    owed = Payout(_OWED, "", "bob", "HDFC", 1, now_us, withdrawal_id="owed")
    plan = PayoutRun(_PLANNED, "HDFC", 0, "INR", now_us, "priya", 1, started_at_us=now_us)
    sealed = replace(plan, id=_SEALED, currency="EUR", sealed_at_us=now_us, message_id="RUN", pain_version="09")
    sealed = replace(sealed, debtor_iban="DE89370400440532013000")
    sealed = replace(sealed, file_digest=digest_file(write_file(sealed, [paid])))
    # It belongs to another bank, so that it stops none of the other requests.
    debit = BankTransfer(_DEBIT, iban, "ICICI", "2027-01-05", 2, "INR", False, False, "", "", "")
    debit = replace(debit, payout_reference="lost", payout_state=int(State.PAYOUT_MISMATCH))
    correction = Correction(_DEBIT, iban, "2027-01-05", 2, "lost", "priya")
    payouts = save_payouts([planned, paid, owed], [plan, sealed], [request])
    check = save_rows({ACCOUNT_CHECK: [AccountCheck(IBAN, date.max.isoformat(), "priya", False, 0)]})
    return GatewayChanges(rows=[*payouts.rows, *check.rows, *save_bank_transfers([debit], (), [correction]).rows])
