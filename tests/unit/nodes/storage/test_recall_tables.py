"""The queries for payment recalls select the same rows in both databases."""

import pytest

from nodes.core.payment_recalls import PaymentRecall, RecallReason, RecallState
from nodes.storage import database_at
from nodes.storage.gateway_tables import save_rows
from nodes.storage.recall_tables import PAYMENT_RECALL, RecallFilter


def recall(name, payer_bank, at_us, state):
    parties = "alice", payer_bank, "bob", "HDFC"
    return PaymentRecall(name, f"txn_{name}", *parties, 5, "INR", RecallReason.FRAUD, "", at_us, state=state)


ROWS = [
    recall("a", "ICICI", 1, RecallState.ACCEPTED),
    recall("b", "ICICI", 2, RecallState.OPEN),
    recall("c", "ICICI", 2**51, RecallState.REFUSED),
    recall("d", "SBI", 2**51, RecallState.OPEN),
]


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgres", marks=[pytest.mark.slow, pytest.mark.ci])])
async def test_each_filter_selects_its_recalls_newest_first(kind, request, tmp_path):
    location = (
        tmp_path / "a.db" if kind == "sqlite" else request.getfixturevalue("postgres").create_database("gateway")
    )
    async with await database_at(location).open_gateway() as store:
        await store.begin_epoch()
        await store.commit(save_rows({PAYMENT_RECALL: ROWS}))
        reader = store.tables.recalls
        for wanted, before, expected in (
            (RecallFilter(), None, "dcba"),
            (RecallFilter("HDFC"), (2**51, "d"), "cba"),
            (RecallFilter("SBI"), None, "d"),
            (RecallFilter("SBI", "txn_a"), None, ""),
            (RecallFilter("HDFC", waiting_since_us=2**50), None, "da"),
        ):
            assert "".join(row.id for row in await reader.read_page(wanted, before, 9)) == expected
        assert (await reader.load("a"), await reader.count_unended("ICICI")) == (ROWS[0], 2)
        assert {*await reader.read_unended("ICICI")} == {*ROWS[:2]}
