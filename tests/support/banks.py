"""A bank in the test's own event loop."""

from pathlib import Path

from nodes.bank.batch import BankState, load_state, open_accounts
from tests.support.templates import from_template


async def open_bank(folder: Path, name: str = "HDFC", **opening_minor: int) -> BankState:
    """Return the state of a bank with these accounts. The caller closes its store."""
    state = await load_state(name, await from_template(folder / f"{name}.db", "bank").open_bank(name))
    await open_accounts(state, opening_minor, "INR", now_us=0)
    return state
