"""Finds a user's sales by the reference on a receipt, or by the payer's name.

Neither is a term of the search index, so the sales are examined one by one. A name is matched only in the form in
which the user sees it, and a full name that is typed is shortened to that form. Otherwise, a series of searches
would reveal the rest of the name.
"""

from collections.abc import Sequence
from functools import cache

from msgspec.structs import replace

from interbank.names import format_transaction_id
from nodes.core.display_names import shorten_name
from nodes.core.kinds import REFUNDABLE
from nodes.core.models import Decision, Kind
from nodes.core.name_search import NameSearch
from nodes.core.short_references import parse_short_reference, short_reference
from nodes.gateway.queries.views import find_merchant_names, find_person_names
from nodes.rpc.errors import invalid_fields
from nodes.storage.interface import GatewayStore
from nodes.storage.search import terms

_TEXT_MAX = 100
_KINDS = REFUNDABLE | {Kind.AUTHORIZATION}
"""The receipt of a sale that is captured later shows the reference of its authorization."""


def restrict_to_sales(query: terms.Query, text: str) -> terms.Query:
    """Narrow a query of a user's history to the candidates for `choose_sales`. Raises `RpcError`."""
    if len(text) > _TEXT_MAX:
        raise invalid_fields(("sale_search", f"must have at most {_TEXT_MAX} characters"))
    categories = query.categories & terms.categories_where(lambda it: it.is_committed and it.kind in _KINDS)
    return replace(query, clauses=(*query.clauses, terms.by_payee(query.user)), categories=categories)


async def choose_sales(store: GatewayStore, read: Sequence[Decision], user: str, text: str) -> list[Decision]:
    """Return the decisions in which another user paid ``user``, and whose reference or payer matches ``text``."""
    sales = {
        format_transaction_id(*decision.transaction.key): decision
        for decision in read
        if decision.transaction.payee == user != decision.transaction.payer
    }
    if reference := parse_short_reference(text):
        return [sale for transaction_id, sale in sales.items() if short_reference(transaction_id) == reference]
    names = await find_merchant_names(store, sales.values(), user)
    names |= await find_person_names(store, sales.values(), user)
    typed = NameSearch(text.partition("@")[0])
    shortened = shorten_name(text).casefold() if " " in text.strip() else None

    @cache
    def matches(name: str, payer: str) -> bool:
        return typed.matches(name, payer) or name.casefold() == shortened

    return [
        sale
        for transaction_id, sale in sales.items()
        if matches(names.get(transaction_id, ""), sale.transaction.payer)
    ]
