"""See `tests.support.gateway.action_examples`."""

from tests.support.gateway.action_examples import Example


async def add_stalls(desk, _):
    accounts = [{"bank": "HDFC"}, {"bank": "ICICI"}]
    for name in "cafe", "kiosk":
        await desk.gateway.add(name, merchant={"name": name}, accounts=accounts)
    for bank in desk.gateway.engine.banks.connections.values():
        bank.balances = [{"status": "ACCOUNT_STATUS_ACTIVE"}]
    return {}


EXAMPLES = {
    "SetPayoutDestination": Example(
        {"user": "cafe", "iban": "DE02120300000000202051", "holder": "Ann", "bank": "HDFC", "reason": "why"},
        {"user": "kiosk", "iban": "AT611904300234573201", "holder": "Ben", "bank": "ICICI", "reason": "another"},
        prepare=add_stalls,
    ),
}
