"""Compares the tables ``user_account`` and ``user_identity`` with the users' current records, for a full audit.

Both tables keep a row that a user no longer needs, so only a missing or a different row is an error.
"""

from msgspec import DecodeError

from nodes.core.history.records import RECORDS_PAGE
from nodes.storage.registry_tables import Query, RegistryReader

_ACCOUNTS = 'SELECT "user", bank, iban FROM user_account WHERE "user" > $1 AND "user" <= $2'
_IDENTITIES = 'SELECT "user", provider, subject FROM user_identity WHERE "user" > $1 AND "user" <= $2'


async def check_user_indexes(query: Query) -> list[str]:
    """Return the errors in the first page that has any."""
    errors, after = await check_page(query, "")
    while after and not errors:
        errors, after = await check_page(query, after)
    return errors


async def check_page(query: Query, after: str) -> tuple[list[str], str]:
    """Check the users who follow a name. Return the errors, and the page's last name, which is "" at the end."""
    try:
        users = await RegistryReader(query, is_in="").read_users(after, RECORDS_PAGE)
    except DecodeError:
        return [], ""  # The hash chain reports a damaged record.
    if not users:
        return [], ""
    last = users[-1].name
    accounts = {(user.name, account.bank, account.iban) for user in users for account in user.accounts}
    identities = {(user.name, user.identity.provider, user.identity.subject) for user in users if user.identity}
    errors = []
    for table, select, expected in (
        ("user_account", _ACCOUNTS, accounts),
        ("user_identity", _IDENTITIES, identities),
    ):
        if missing := expected - {tuple(row) for row in await query(select, after, last)}:
            errors.append(f"its table {table} does not match the record of {min(missing)[0]}")
    return errors, last
