"""See `tests.support.gateway.action_examples`."""

from unittest.mock import AsyncMock

from msgspec.structs import replace

from nodes.common.clock import clock
from nodes.core.closed_loop.bank_transfers import BankTransfer, State
from nodes.core.closed_loop.payouts import Payout, PayoutRun
from nodes.core.closed_loop.real_account import Correction
from nodes.storage.gateway_tables import save_bank_transfers, save_payouts
from tests.support.gateway.action_examples import Example, Refused
from tests.support.gateway.desk import AS_DAVE


async def add_stalls(desk, _):
    accounts = [{"bank": "HDFC"}, {"bank": "ICICI"}]
    for name in "cafe", "kiosk":
        await desk.gateway.add(name, merchant={"name": name}, accounts=accounts)
    for bank in desk.gateway.engine.banks.connections.values():
        bank.balances = [{"status": "ACCOUNT_STATUS_ACTIVE"}]
    return {}


async def add_open_payouts(desk, _):
    payouts = [Payout(key, "run", "bob", "HDFC", int(key), 1, withdrawal_id="some") for key in ("01", "02")]
    changes = save_payouts(payouts, [PayoutRun("run", "HDFC", 0, "INR", 1, "eve", sealed_at_us=1)])
    await desk.gateway.engine.query(lambda state: state.store.commit(changes))
    return {}


async def add_plans(desk, monkeypatch):
    """Store two planned runs. The banks of a `Desk` take no snapshots, so leave out the reconciliation."""
    monkeypatch.setattr("nodes.gateway.services.payouts.run_action._describe_books", AsyncMock(return_value=[]))
    runs = [PayoutRun(key * 24, "HDFC", 0, "INR", clock.now_us(), "dave", payout_count=1) for key in "12"]
    changes = save_payouts([Payout(run.id, run.id, "bob", "HDFC", 5, 1) for run in runs], runs)
    await desk.gateway.engine.query(lambda state: state.store.commit(changes))
    return {}


async def add_started_runs(desk, _):
    runs = [PayoutRun(key * 24, "HDFC", 0, "INR", 1, "eve", payout_count=1, started_at_us=2) for key in "12"]
    changes = save_payouts([Payout(run.id, run.id, "bob", "HDFC", 5, 1) for run in runs], runs)
    await desk.gateway.engine.query(lambda state: state.store.commit(changes))
    return {}


async def add_debits(desk, _):
    """Store two debits of a lost run, and two claims that they may have paid."""
    debit = BankTransfer("", "OURS", "HDFC", "2027-01-05", 20, "INR", False, False, "", "", "")
    debit = replace(debit, payout_reference="lost", payout_state=int(State.PAYOUT_MISMATCH))
    debits = [replace(debit, id=key * 32, booking_date=f"2027-01-0{key}") for key in "12"]
    claims = [Payout(user, "", user, "HDFC", 5, 1, withdrawal_id="some") for user in ("ann", "ben")]
    for changes in save_bank_transfers(debits), save_payouts(claims):
        await desk.gateway.engine.query(lambda state, changes=changes: state.store.commit(changes))
    desk.gateway.engine.banks.connections["HDFC"].balances = [
        {"status": "ACCOUNT_STATUS_ACTIVE", "available_minor": 20}
    ]
    return {}


async def add_corrections(desk, _):
    changes = save_bank_transfers(
        (), (), [Correction(key * 32, "OURS", "2027-01-05", int(key), "lost", "eve") for key in "12"]
    )
    await desk.gateway.engine.query(lambda state: state.store.commit(changes))
    return {}


EXAMPLES = {
    "ConfirmCorrection": Example(
        {"id": "1" * 32, "reason": "why"}, {"id": "2" * 32, "reason": "another"}, prepare=add_corrections
    ),
    "ResolveDebits": Example(
        {
            "entry_ids": ["1" * 32],
            "withdrawals": [{"account": "bob@HDFC", "amount_minor": 10}],
            "payout_ids": ["ann"],
            "loss_minor": 5,
            "reason": "why",
        },
        {
            "entry_ids": ["2" * 32],
            "withdrawals.account": "alice@HDFC",
            "withdrawals.amount_minor": Refused(9),
            "payout_ids": ["ben"],
            "loss_minor": Refused(6),
            "reason": "another",
        },
        prepare=add_debits,
    ),
    "AbandonPayoutRun": Example({"run_id": "1" * 24}, {"run_id": "2" * 24}, prepare=add_started_runs),
    "StartPayoutRun": Example(
        {"run_id": "1" * 24}, {"run_id": "2" * 24, "recovery_confirmation": Refused("x")}, prepare=add_plans
    ),
    "ResolvePayouts": Example(
        {"payout_ids": ["01"], "resolution": "PAYOUT_RESOLUTION_PAID_BY_HAND", "reason": "why"},
        {
            "payout_ids": ["02"],
            "run_id": Refused("run"),
            "resolution": "PAYOUT_RESOLUTION_PUT_BACK",
            "is_cash": True,
            "accept_loss": Refused(True),
            "loss_minor": Refused(-1),
            "unrelated_debit_ids": ["some"],
            "reason": "another",
        },
        {"undownloaded_run_ids": ["unknown"]},
        add_open_payouts,
    ),
    "SetPayoutDestination": Example(
        {"user": "cafe", "iban": "DE02120300000000202051", "holder": "Ann", "bank": "HDFC", **AS_DAVE},
        {"user": "kiosk", "iban": "AT611904300234573201", "holder": "Ben", "bank": "ICICI", "reason": "another"},
        prepare=add_stalls,
    ),
}
