"""Acts as the institution behind ``ledger: example``: creates its tables, and links and funds its accounts.

``python -m orchestrator.lab.examples.institution`` reads a JSON object such as
``{"dsn": "...", "balances_minor": {"alice": 500}}`` from its standard input. An account that is already linked is
left unchanged.
"""

import json
import sys

import psycopg

from orchestrator.lab.examples.plain_ledger import SCHEMA

_LINK = """
INSERT INTO accounts (user_name, balance) SELECT * FROM unnest(%s::text[], %s::bigint[]) ON CONFLICT DO NOTHING
"""


def link_accounts(dsn: str, balances_minor: dict[str, int]) -> None:
    """Create the tables if they are missing, and add the accounts, in one transaction. Raises `psycopg.Error`."""
    with psycopg.connect(dsn, connect_timeout=10) as database:
        if database.execute("SELECT to_regclass('accounts')").fetchone() == (None,):
            database.execute(SCHEMA)
        database.execute(_LINK, [list(balances_minor), list(balances_minor.values())])


if __name__ == "__main__":
    try:
        link_accounts(**json.load(sys.stdin))
    except psycopg.Error as error:
        sys.exit(str(error).splitlines()[0])
