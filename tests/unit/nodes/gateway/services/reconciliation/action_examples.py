"""See `tests.support.gateway.action_examples`."""

from unittest.mock import AsyncMock

from tests.support.gateway.action_examples import Example
from tests.support.gateway.engine import OPERATOR


async def close_two_windows(desk, monkeypatch):
    """Also fake the banks' totals, because the desk's banks have no ledgers."""
    monkeypatch.setattr(
        "nodes.gateway.services.reconciliation.books.read_closing_total", AsyncMock(return_value=0)
    )
    for number in (1, 2):
        await desk.call(OPERATOR, "CloseWindow", number=number, actor="root")
    return {"fingerprint": (await desk.call(OPERATOR, "GetReconciliation", bank="HDFC", window=1)).fingerprint}


EXAMPLES = {
    "SignReconciliation": Example(
        {"bank": "HDFC", "window": 1, "fingerprint": "0" * 32},
        {"allow_unresolved": True},
        {"bank": "ICICI", "window": 2, "fingerprint": "1" * 32},
        close_two_windows,
    )
}
