"""See `tests.support.gateway.action_examples`."""

from uuid import uuid4

from interbank.v1.cash_pb2 import Drawer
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


_USUAL = {"account": "bob@HDFC", "reason": "why"}
_VARIANTS = {"account": "bob@ICICI", "reason": "another"}

EXAMPLES = {
    "HandInCash": Example(
        _USUAL | {"amount_minor": 5},
        _VARIANTS | {"amount_minor": -5, "previous_id": "another", "write_off_minor": 3},
        prepare=accept_any_drawer,
    ),
    "ResizeFloat": Example(
        _USUAL | {"payment_id": str(uuid4()), "previous_minor": 5, "float_minor": 7},
        _VARIANTS | {"payment_id": str(uuid4()), "previous_minor": 6, "float_minor": 8},
        prepare=accept_any_drawer,
    ),
}
