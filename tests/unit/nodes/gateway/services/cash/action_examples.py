"""See `tests.support.gateway.action_examples`."""

from uuid import uuid4

from interbank.names import format_transaction_id, parse_transaction_id
from interbank.v1.cash_pb2 import Drawer
from nodes.core.closed_loop.cash_marks import CashMark
from nodes.core.models import BY_OPERATOR, LOST_MEMO, THE_BANK, Decision, Kind, Outcome, Reason, Transaction
from nodes.storage.gateway_tables import CASH_MARK, save_rows
from tests.support.gateway.action_examples import Example


async def accept_any_drawer(_, monkeypatch):
    """Skip the checks that refuse an outdated view of the drawer, which test_service.py proves."""

    async def find(_, request, *_hand_in):
        previous_minor = getattr(request, "previous_minor", 0) or len(getattr(request, "previous_id", ""))
        return Drawer(
            account=request.account, currency="INR", float_minor=previous_minor, cash_minor=previous_minor
        )

    async def find_drawer(_, account):
        return Drawer(account=account)

    monkeypatch.setattr("nodes.gateway.services.cash.drawers.find_drawer", find_drawer)
    for check in "hand_ins.check_hand_in", "drawers.check_resizing":
        monkeypatch.setattr(f"nodes.gateway.services.cash.{check}", find)
    return {}


_MARKED, _FIRST, _SECOND = _RESCUED_IDS = [format_transaction_id(uuid4().bytes, BY_OPERATOR) for _ in range(3)]


async def accept_any_transaction(desk, monkeypatch):
    """Skip the search for the rescued deposits, which test_rescued.py proves. One is marked already."""

    def rescue(transaction_id):
        payment_id, _ = parse_transaction_id(transaction_id)
        terms = payment_id, THE_BANK, "HDFC", "bob", "HDFC", 5, "INR", LOST_MEMO, Kind.DEPOSIT
        deposit = Transaction(*terms, other_initiator=BY_OPERATOR)
        return Decision(1 + _RESCUED_IDS.index(transaction_id), 1, deposit, Outcome.COMMITTED, Reason.NONE, 1, 1)

    async def load(_, request):
        return [*map(rescue, request.transaction_ids)]

    monkeypatch.setattr("nodes.gateway.services.cash.rescued.load_chosen", load)
    marks = save_rows({CASH_MARK: [CashMark(1, is_cash=True, actor="root", marked_at_us=1)]})
    await desk.gateway.engine.query(lambda state: state.store.commit(marks))
    return {}


_USUAL = {"account": "bob@HDFC", "reason": "why"}
_VARIANTS = {"account": "bob@ICICI", "reason": "another"}

EXAMPLES = {
    "HandInCash": Example(
        _USUAL | {"amount_minor": 5},
        _VARIANTS | {"amount_minor": -5, "previous_id": "another", "write_off_minor": 3},
        prepare=accept_any_drawer,
    ),
    "MarkCash": Example(
        {"transaction_ids": [_MARKED, _FIRST], "is_cash": True, "reason": "why"},
        {"transaction_ids": [_MARKED, _SECOND], "is_cash": False, "reason": "another"},
        prepare=accept_any_transaction,
    ),
    "ResizeFloat": Example(
        _USUAL | {"payment_id": str(uuid4()), "previous_minor": 5, "float_minor": 7},
        _VARIANTS | {"payment_id": str(uuid4()), "previous_minor": 6, "float_minor": 8},
        prepare=accept_any_drawer,
    ),
}
