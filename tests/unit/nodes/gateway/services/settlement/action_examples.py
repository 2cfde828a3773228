"""See `tests.support.gateway.action_examples`."""

from nodes.core.totals import Flow
from tests.support.gateway.action_examples import Example


async def close_two_windows(desk, _):
    for number in (1, 2):
        await desk.accept(await desk.propose("CloseWindow", number=number))
    return {}


async def close_two_windows_with_debts(desk, _):
    flows = desk.gateway.engine.coordinator.totals.flows
    flows.update(ICICI={"HDFC": Flow("INR", 1, 5), "SBI": Flow("INR", 1, 6)}, SBI={"HDFC": Flow("INR", 1, 7)})
    return await close_two_windows(desk, _)


EXAMPLES = {
    "SettleDebt": Example(
        {"number": 1, "debtor": "ICICI", "creditor": "HDFC", "reference": "RTGS 1"},
        {"debtor": "SBI", "creditor": "SBI", "reference": "RTGS 2"},
        {"number": 2},
        close_two_windows_with_debts,
    ),
    "CloseWindow": Example({"number": 3}, {}, {"number": 4}, close_two_windows),
    "SettleWindow": Example(
        {"number": 1, "reference": "RTGS 1"}, {"number": 2, "reference": "RTGS 2"}, prepare=close_two_windows
    ),
}
