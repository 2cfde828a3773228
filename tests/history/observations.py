"""Everything that customers, banks and the operator can observe of the history, through public interfaces.

To observe something new, add a function with `@observation`. It must not change the cluster. It may return
dictionaries, lists, dataclasses and protobuf messages, of which every field is compared.
"""

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any
from uuid import UUID

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from interbank import ClientError, NewApiKey
from interbank.deadlines import deadlines
from interbank.feed import STATEMENT_TIMEOUT_S
from interbank.group_ids import list_leg_ids
from interbank.names import payment_id_from_key
from interbank.v1.account_pb2 import ListAccountsRequest
from interbank.v1.admin_pb2 import ListUsersRequest
from interbank.v1.bank_statement_pb2 import ListUnmatchedTransfersRequest
from interbank.v1.operator_pb2 import (
    CollectTotalsRequest,
    PaymentTrace,
    SearchPaymentsRequest,
    TracePaymentRequest,
)
from interbank.v1.payment_recall_pb2 import ListPaymentRecallsRequest
from interbank.v1.payout_pb2 import GetPayoutDestinationRequest, ListPayoutsRequest
from interbank.v1.reconciliation_pb2 import GetReconciliationRequest
from interbank.v1.settlement_pb2 import GetWindowRequest, ListWindowAccountsRequest
from nodes.core.models import Kind
from orchestrator.admin.money.accounts import list_accounts
from orchestrator.admin.money.payments import search_payments
from orchestrator.admin.money.payouts import list_payouts, list_runs
from orchestrator.admin.money.settlement import list_windows
from tests.history.cluster import Clients
from tests.history.steps import FIRST_PASSWORD, HISTORY, SECOND_PASSWORD, count_decisions
from tests.support.http_api import ENDPOINTS
from tests.support.own_ledger import wait_for_outbox
from tests.support.timing import wait_until

_NAMES = {payment_id_from_key(step.name): step.name for step in HISTORY}
_GROUPS = "group", "declined-group"
_NAMES |= {
    str(UUID(bytes=leg_id)): f"{name}-leg-{index}"
    for name in _GROUPS
    for index, leg_id in enumerate(list_leg_ids(UUID(payment_id_from_key(name)).bytes, 2))
}
_OBSERVATIONS: list[Callable[[Clients], Any]] = []


def observation(function: Callable[[Clients], Any]) -> Callable[[Clients], Any]:
    _OBSERVATIONS.append(function)
    return function


def observe(clients: Clients) -> dict[str, Any]:
    """Return the result of each observation under its name, as nested dictionaries."""
    wait_until(lambda: _is_idle(clients), "the gateway has recorded everything that is due")
    clients.alice.balances()  # This returns only after the banks have received all decisions.
    wait_for_outbox(clients.cluster.folder, "SBI")
    return {function.__name__: to_plain(function(clients)) for function in _OBSERVATIONS}


def _is_idle(clients: Clients) -> bool:
    expired = sum(request.status == "expired" for request in clients.shop.payment_requests())
    due = {Kind.REQUEST_EXPIRY: expired, Kind.TERMINATION: count_decisions(clients, Kind.REVOCATION)}
    return all(count_decisions(clients, kind) >= count for kind, count in due.items())


def to_plain(value: Any) -> Any:
    """Convert records, and lists of records, to dictionaries."""
    if isinstance(value, Message):
        value = MessageToDict(value, always_print_fields_with_no_presence=True, preserving_proto_field_name=True)
    elif dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {str(key): to_plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        items = [to_plain(item) for item in value]
        return to_plain(dict(enumerate(items))) if any(isinstance(item, dict) for item in items) else items
    return value


def _attempt(function: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Return the result of a call, or the class of its error."""
    try:
        return function(*args, **options)
    except ClientError as error:
        return type(error).__name__


def _name(payment_id: str) -> str:
    return _NAMES.get(payment_id, payment_id)


def _listing(items: Iterable[Any], name_of: Callable[[Any], str]) -> dict[str, Any]:
    """Return the items by name, so that a missing or moved item is not a difference in all later ones."""
    pairs = [(name_of(item), item) for item in items]
    assert len(dict(pairs)) == len(pairs), f"an item is listed twice: {[name for name, _ in pairs]}"
    return dict(pairs)


def _customers(clients: Clients) -> Iterable[tuple[str, Any]]:
    return {"alice": clients.alice, "bob": clients.bob, "shop": clients.shop}.items()


# -- what customers see -------------------------------------------------------------


@observation
def balances(clients):
    return {user: client.balances() for user, client in _customers(clients)}


@observation
def history(clients):
    listed = {user: client.history() for user, client in _customers(clients)}
    listed |= {user: clients.auditor.history(user) for user in ("charlie", "frank", "grace")}
    return {user: _listing(views, lambda view: _name(view.payment_id)) for user, views in listed.items()}


@observation
def payments(clients):
    """Unlike the list, a single payment names its refunds and the transaction that ended it."""
    return {_name(view.payment_id): clients.alice.payment(view.transaction_id) for view in clients.alice.history()}


@observation
def payment_groups(clients):
    return {name: clients.alice.get_payment_group(name) for name in _GROUPS}


@observation
def statements(clients):
    return {
        statement.account: to_plain(statement)
        | {"movements": _listing(statement.movements, lambda movement: _name(movement.payment.payment_id))}
        for _, client in _customers(clients)
        for statement in client.statements()
    }


@observation
def real_account(clients):
    return clients.operator.call(ListUnmatchedTransfersRequest())


@observation
def events(clients):
    def name_of(event):
        subject = event.payment_request or event.mandate
        return f"{_name(subject.request_id if subject else event.payment.payment_id)}:{event.type}"

    return {user: _listing(client.events(), name_of) for user, client in _customers(clients)}


@observation
def events_after_cursor(clients):
    return _attempt(lambda: [event.event_id for event in clients.bob.events(clients.results["cursor"])])


@observation
def requests(clients):
    return _listing(clients.shop.payment_requests(), lambda request: _name(request.request_id))


@observation
def links(clients):
    urls = {name: result.url for name, result in clients.results.items() if name.endswith("-request")}
    return {name: _attempt(clients.alice.checkout, url, as_payer=True) for name, url in urls.items()}


@observation
def mandates(clients):
    return {
        user: _listing(client.mandates(), lambda mandate: _name(mandate.request_id))
        for user, client in _customers(clients)
    }


@observation
def api_keys(clients):
    # An observation uses the keys, so the time of their last use advances.
    keys = (to_plain(key) | {"last_used_at": bool(key.last_used_at)} for key in clients.alice.api_keys())
    return _listing(keys, lambda key: key["name"])


@observation
def sessions(clients):
    return [session for session in clients.bob.sessions() if not session.is_current]


@observation
def webhooks(clients):
    # The log of attempts is not compared, because only the API's own database contains it.
    return {"endpoints": clients.shop_http.call("GET", ENDPOINTS)["data"]}


# -- what the operator and the banks see --------------------------------------------


@observation
def users(clients):
    return _listing(clients.operator.call(ListUsersRequest()).users, lambda user: user.name)


@observation
def enrolled_customers(clients):
    return _listing(clients.hdfc.customers(), lambda customer: customer.name)


@observation
def accounts(clients):
    return _listing(
        list_accounts(clients.operator, ListAccountsRequest()).accounts, lambda balance: balance.account
    )


@observation
def transactions(clients):
    """Return what `cluster payment show` and `cluster payment explain` know of every transaction."""
    traces = []
    for found in search_payments(clients.operator, SearchPaymentsRequest()):
        [trace] = clients.operator.call(TracePaymentRequest(payment_id=found.payment.payment_id)).traces
        banks = {bank.bank: bank.error or list(bank.transactions) for bank in trace.banks}
        traces.append(to_plain(trace) | {"name": _describe(trace), "sequence": found.sequence, "banks": banks})
    return _listing(traces, lambda trace: trace["name"])


def _describe(trace: PaymentTrace) -> str:
    """Name a transaction after its step, or else after its original's step, or else after its terms."""
    payment, reference = trace.payment, trace.reference.payment_id
    step = _NAMES.get(payment.payment_id) or (reference and _NAMES.get(str(UUID(bytes=reference))))
    terms = f"{payment.payer_account}:{payment.payee_account}:{payment.amount_minor}"
    return f"{Kind(trace.kind).name.lower()}:{step or terms}"


@observation
def windows(clients):
    return {
        window.number: clients.operator.call(GetWindowRequest(number=window.number)).window
        for window in list_windows(clients.operator)
    }


@observation
def window_accounts(clients):
    """Also check that the windows continue each other, and end with the balances that the banks report."""
    found, closing = {}, {}
    for number in sorted(window.number for window in list_windows(clients.operator)):
        rows = [
            row
            for page in clients.operator.pages(ListWindowAccountsRequest(number=number), STATEMENT_TIMEOUT_S)
            for row in page.accounts
        ]
        assert closing.items() <= {row.account: row.opening_minor for row in rows}.items()
        closing = {row.account: row.closing_minor for row in rows}
        found[number] = {row.account: row for row in rows}
    for balance in list_accounts(clients.operator, ListAccountsRequest()).accounts:
        assert balance.account.endswith("@SBI") or closing[balance.account] == str(balance.posted_minor)
    return found


@observation
def reconciliations(clients):
    """Also check that the two ways to the surplus agree."""
    found = {
        bank: clients.operator.call(GetReconciliationRequest(bank=bank), deadlines.slow_call_s)
        for bank in ("HDFC", "ICICI")
    }
    assert all(books.surplus_minor == books.explained_minor for books in found.values()), found
    return {bank: {line.code: line.amount_minor for line in books.lines} for bank, books in found.items()}


@observation
def signed_reconciliation(clients):
    books = clients.operator.call(GetReconciliationRequest(bank="ICICI", window=3), deadlines.slow_call_s)
    assert books.signature.signed_by == "priya"
    return {"date": books.signature.date, "lines": {line.code: line.amount_minor for line in books.lines}}


@observation
def payouts(clients):
    operator = clients.operator
    return {
        "runs": _listing(list_runs(operator), lambda run: f"window {run.window}"),
        "payouts": {
            user: list(list_payouts(operator, ListPayoutsRequest(user=user))) for user in ("cafe", "lena", "mia")
        },
        "destinations": {
            user: operator.call(GetPayoutDestinationRequest(user=user)).destination
            for user in ("cafe", "lena", "mia")
        },
    }


@observation
def payment_recalls(clients):
    return list(clients.operator.call(ListPaymentRecallsRequest()).recalls)


@observation
def bank_totals(clients):
    return clients.operator.call(CollectTotalsRequest(), deadlines.slow_call_s)


@observation
def own_ledger(clients):
    return {"balances": clients.cluster.ledger.balances, "transfers": clients.cluster.ledger.applied}


# -- which credentials work, and what a repeated order returns ----------------------


@observation
def credentials(clients):
    def try_password(user, password):
        return _attempt(lambda: clients.log_in(user, password) and "works")

    def try_key(step):
        return _attempt(lambda: clients.with_key(step).balances() and "works")

    def try_session(step):
        response = clients.shop_http.get("/v1/events", headers=clients.results[step])
        return {200: "works", 401: "Unauthenticated"}[response.status_code]

    return {
        **{user: try_password(user, FIRST_PASSWORD) for user in ("frank", "grace", "heidi", "kim")},
        **{f"{user}-old": try_password(user, f"{user}123") for user in ("charlie", "dave")},
        **{f"{user}-new": try_password(user, SECOND_PASSWORD) for user in ("charlie", "dave")},
        **{step: try_key(step) for step, result in clients.results.items() if isinstance(result, NewApiKey)},
        **{step: try_session(step) for step in ("live-session", "ended-session")},
    }


@observation
def repeats(clients):
    """Repeat the orders. This comes last, because a repeat could put back something that was lost."""
    return {step.name: _attempt(step.action, clients, step.name) for step in HISTORY if step.is_idempotent}
