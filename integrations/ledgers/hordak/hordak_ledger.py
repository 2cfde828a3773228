"""A connector (see `interbank.connector`) for django-hordak on PostgreSQL, served over HTTPS. See ../README.md.

Usage::

    hordak_ledger.py setup
    hordak_ledger.py serve HOST PORT CA CERTIFICATE KEY

``setup`` creates the tables and the internal accounts. ``serve`` listens on HOST and PORT with the server's
CERTIFICATE and KEY, and accepts clients whose certificates were issued by CA.

Both commands need two environment variables. Set DATABASE_URL to the URL of the database, and CURRENCY to the ISO
4217 code of the linked accounts' currency.
"""

import os
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import astuple
from decimal import Decimal
from typing import NamedTuple

import dj_database_url
import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import Error, connection
from django.db.backends.utils import CursorWrapper
from django.db.models import Sum
from django.db.transaction import atomic
from moneyed import Money, get_currency

from interbank.connector import OWN_ACCOUNTS, SUSPENSE, Account, Answer, Posting, Refusal, Status, Transfer
from interbank.connector_server import ConnectorServer

_SCHEMA = """
CREATE TABLE IF NOT EXISTS connector_link (
    user_name text PRIMARY KEY,
    account_id bigint NOT NULL UNIQUE REFERENCES hordak_account,
    status text NOT NULL DEFAULT 'active' CHECK (status IN ('active', 'frozen', 'closed'))
);
CREATE TABLE IF NOT EXISTS connector_transfer (
    position bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    id text NOT NULL UNIQUE, debit text NOT NULL, credit text NOT NULL, amount_minor bigint NOT NULL,
    currency text NOT NULL, reference text NOT NULL, refusal text
);
"""
_FIELDS = "id, debit, credit, amount_minor, currency, reference"
_LINKS = """
SELECT user_name, account_id, status FROM connector_link JOIN hordak_account ON hordak_account.id = account_id
WHERE user_name = ANY (%s)
"""
_LOCK = f"{_LINKS} ORDER BY starts_with(user_name, '@'), account_id FOR NO KEY UPDATE"
_INSERT = f"""
INSERT INTO connector_transfer ({_FIELDS}, refusal)
SELECT * FROM unnest(%s::text[], %s::text[], %s::text[], %s::bigint[], %s::text[], %s::text[], %s::text[])
"""
_BALANCE_MAX = 2**63 - 1


class _Link(NamedTuple):
    account_id: int
    status: Status


class HordakLedger:
    """A connector for the linked hordak accounts, which must all be in ``currency``. Set up Django first."""

    def __init__(self, currency: str) -> None:
        self._currency, self._minor_per_unit = currency, get_currency(currency).sub_unit
        self._legs, self._transactions = (apps.get_model("hordak", name) for name in ("Leg", "Transaction"))
        if self._minor_per_unit > 100:
            raise ValueError(f"hordak has two decimal places, and {currency} needs more")

    def transfer(self, transfers: Sequence[Transfer]) -> list[Answer]:
        """Apply or refuse all the transfers in one database transaction."""
        names = {name for each in transfers for name in (each.debit, each.credit)}
        with _cursor() as cursor, atomic():
            # Every call locks suspense until it commits. That orders the calls, their ids and their positions.
            links = _read_links(cursor, _LOCK, {*names, SUSPENSE})
            balances = self._add_up({name: link for name, link in links.items() if name in names})
            query = f"SELECT {_FIELDS}, refusal FROM connector_transfer WHERE id = ANY (%s)"
            cursor.execute(query, [[each.id for each in transfers]])
            answered, new = {row[0]: (Transfer(*row[:-1]), row[-1]) for row in cursor.fetchall()}, []
            for each in transfers:
                if each.id not in answered:
                    if (refusal := self._check(each, links, balances)) is None:
                        balances[each.debit] -= each.amount_minor
                        balances[each.credit] += each.amount_minor
                    answered[each.id] = each, refusal
                    new.append((each, refusal))
                elif answered[each.id][0] != each:
                    raise ValueError(f"transfer {each.id} was first sent with different content")
            if new:
                self._book([each for each, refusal in new if refusal is None], links)
                rows = [(*astuple(each), refusal) for each, refusal in new]
                cursor.execute(_INSERT, [list(column) for column in zip(*rows, strict=True)])
        return [Answer(each.id, answered[each.id][1]) for each in transfers]

    def accounts(self, names: Sequence[str]) -> list[Account]:
        """Return the linked accounts with these names."""
        with _cursor() as cursor:
            balances = self._add_up(links := _read_links(cursor, _LINKS, names))
        return [Account(name, self._currency, links[name].status, each, each) for name, each in balances.items()]

    def transfers(self, after: int, limit: int) -> list[Posting]:
        """Return a page of the applied transfers."""
        query = f"SELECT position, {_FIELDS} FROM connector_transfer WHERE position > %s AND refusal IS NULL"
        with _cursor() as cursor:
            cursor.execute(f"{query} ORDER BY position LIMIT %s", [after, limit])
            return [Posting(row[0], Transfer(*row[1:])) for row in cursor.fetchall()]

    def _check(self, transfer: Transfer, links: dict[str, _Link], balances: dict[str, int]) -> Refusal | None:
        debit, credit, amount_minor = transfer.debit, transfer.credit, transfer.amount_minor
        if debit not in links or credit not in links:
            return "account_not_found"
        if transfer.currency != self._currency:
            return "currency_mismatch"
        if "closed" in (links[debit].status, links[credit].status):
            return "account_closed"
        if links[debit].status == "frozen":
            return "account_frozen"
        if balances[debit] < amount_minor and (debit == SUSPENSE or debit not in OWN_ACCOUNTS):
            return "insufficient_funds"
        is_too_large = max(amount_minor - balances[debit], balances[credit] + amount_minor) > _BALANCE_MAX
        return "declined" if is_too_large else None

    def _add_up(self, links: dict[str, _Link]) -> dict[str, int]:
        """Return the balances in minor units. A credit raises that of a liability account."""
        legs = self._legs.objects.filter(account__in=[each.account_id for each in links.values()])
        sums = legs.filter(currency=self._currency).values_list("account").annotate(Sum("credit"), Sum("debit"))
        totals = {key: (credit or 0) - (debit or 0) for key, credit, debit in sums}
        return {name: int(totals.get(each.account_id, 0) * self._minor_per_unit) for name, each in links.items()}

    def _book(self, transfers: list[Transfer], links: dict[str, _Link]) -> None:
        entries = [self._transactions(description=each.reference) for each in transfers]
        legs = []
        for entry, each in zip(self._transactions.objects.bulk_create(entries), transfers, strict=True):
            money = Money(Decimal(each.amount_minor) / self._minor_per_unit, self._currency)
            legs.append(self._legs(transaction=entry, account_id=links[each.debit].account_id, debit=money))
            legs.append(self._legs(transaction=entry, account_id=links[each.credit].account_id, credit=money))
        self._legs.objects.bulk_create(legs)


def _read_links(cursor: CursorWrapper, query: str, names: Collection[str]) -> dict[str, _Link]:
    cursor.execute(query, [list(names)])
    return {name: _Link(*rest) for name, *rest in cursor.fetchall()}


@contextmanager
def _cursor() -> Iterator[CursorWrapper]:
    """Outside of a request, Django would keep using a connection that has been lost."""
    try:
        with connection.cursor() as cursor:
            yield cursor
    except Error:
        connection.close()
        raise


def set_up(currency: str) -> None:
    """Create hordak's tables, the connector's tables and the four internal accounts, unless they already exist."""
    call_command("migrate", verbosity=0)
    with _cursor() as cursor, atomic():
        cursor.execute(_SCHEMA)
        for name in sorted({*OWN_ACCOUNTS} - {*_read_links(cursor, _LINKS, OWN_ACCOUNTS)}):
            account = apps.get_model("hordak", "Account").objects.create(
                name=name, type="LI", currencies=[currency]
            )
            cursor.execute("INSERT INTO connector_link VALUES (%s, %s)", [name, account.id])


def main() -> None:
    """Run the command in ``sys.argv``."""
    if not (os.environ.get("DATABASE_URL") and (currency := os.environ.get("CURRENCY"))):
        sys.exit(__doc__)
    settings.configure(
        INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "mptt", "hordak"],
        DATABASES={"default": dj_database_url.config()},
        DEFAULT_CURRENCY=currency,
        CURRENCIES=[currency],
        HORDAK_MAX_DIGITS=20,  # as its migrations create the columns
    )
    django.setup()
    match sys.argv[1:]:
        case ["setup"]:
            set_up(currency)
        case ["serve", host, port, ca, certificate, key]:
            ConnectorServer(HordakLedger(currency), (host, int(port)), ca, certificate, key).serve_forever()
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
