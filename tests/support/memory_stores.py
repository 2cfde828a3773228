"""In-memory stores, for tests that do not end a process."""

import apsw

from nodes.storage.sqlite import bank, gateway
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore


def make_gateway_store() -> GatewayStore:
    """Return the store of a gateway that has never served."""
    return GatewayStore(_connect(gateway.SCHEMA))


def make_bank_store(**accounts: int) -> BankStore:
    """Return the store of a bank where these accounts have been opened."""
    store = BankStore(_connect(bank.SCHEMA))
    store.open_accounts(accounts, "INR", now_us=0)
    return store


def _connect(schema: str) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute(schema)
    return connection
