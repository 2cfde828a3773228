"""The example ledger as if it were far away. The benchmark copies this module beside its cluster.yaml."""

import json
import time
from collections.abc import Sequence
from pathlib import Path

from interbank.connector import Account, Answer, Posting, Transfer
from orchestrator.example.plain_ledger import PlainLedger

DELAY_S = 0.05
SCHEMA_NAME = "slow"


def in_own_schema(dsn: str) -> str:
    """Return a connection string for other tables in the database of an example ledger."""
    return f"{dsn}&options=-csearch_path%3D{SCHEMA_NAME}"


class SlowLedger(PlainLedger):
    """Adds `DELAY_S` to each call. It shares the server of the example ledger with the options in ``example``."""

    def __init__(self, example: str) -> None:
        options = json.loads(Path(example).read_bytes())
        super().__init__(in_own_schema(options["dsn"]), options["currency"])

    def transfer(self, transfers: Sequence[Transfer]) -> list[Answer]:
        """Wait, and then answer the transfers."""
        time.sleep(DELAY_S)
        return super().transfer(transfers)

    def accounts(self, names: Sequence[str]) -> list[Account]:
        """Wait, and then return the accounts."""
        time.sleep(DELAY_S)
        return super().accounts(names)

    def transfers(self, after: int, limit: int) -> list[Posting]:
        """Wait, and then return a page."""
        time.sleep(DELAY_S)
        return super().transfers(after, limit)
