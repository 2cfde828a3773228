"""See `tests.support.gateway.action_examples`."""

from tests.support.gateway.action_examples import Example


async def close_two_windows(desk, _):
    for number in (1, 2):
        await desk.accept(await desk.propose("CloseWindow", number=number))
    return {}


EXAMPLES = {
    "CloseWindow": Example({"number": 3}, {}, {"number": 4}, close_two_windows),
    "SettleWindow": Example(
        {"number": 1, "reference": "RTGS 1"}, {"number": 2, "reference": "RTGS 2"}, prepare=close_two_windows
    ),
}
