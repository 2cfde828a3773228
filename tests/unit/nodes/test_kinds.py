"""Everything that cannot derive from the table in nodes/core/kinds.py is complete, and agrees with the table.

After you add a kind, the failures of this file list what the kind still lacks.
"""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import get_args

import pytest

from interbank import PaymentView, camt053
from interbank.enums import EVENT_TYPES, PAYMENT_KINDS
from interbank.v1 import operator_pb2, payment_pb2
from nodes import storage
from nodes.core import follow_ons, kinds, ledger, payment_requests
from nodes.core.kinds import TRAITS, names_of
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, THE_BANK, Kind, Outcome
from nodes.gateway.services.events import feed as events
from nodes.gateway.services.payments import expiry, request_codec, views
from nodes.gateway.services.payments.codec import payment_to_proto
from nodes.presentation import explain
from nodes.storage.kind_conditions import IS_ITEMIZED, IS_NOT_REQUEST, IS_OPEN, sql_list
from nodes.web.customers.app import create_app
from nodes.web.staff.app import ALL_SCREENS
from nodes.web.staff.money import accounts as account_pages
from orchestrator.cli.money import accounts as account_commands
from orchestrator.lab.harness import checker
from orchestrator.lab.harness import kinds as harness
from orchestrator.shell import rendering
from tests.simulation.simulator import rules
from tests.support.openapi import current_document
from tests.support.stored_records import decision

SEEN_BY_CUSTOMERS = TRAITS.keys() - kinds.HIDDEN - (kinds.FROM_BANK & kinds.TO_BANK)
ACCOUNT_CHANGES = kinds.FUNDING | kinds.STATUS_CHANGES
TEMPLATES = create_app(None, None, ALL_SCREENS).state.templates


def for_kinds(selected):
    return pytest.mark.parametrize("kind", sorted(selected), ids=lambda kind: kind.name)


def initiators_of(kind):
    names = {"payer": "alice", "payee": "bob", "operator": BY_OPERATOR, "gateway": BY_GATEWAY}
    return [names[party] for party in TRAITS[kind].ordered_by.split(" or ")]


def example(kind, outcome=Outcome.COMMITTED):
    """Return a decision from alice to bob with the fields that the traits of the kind require."""
    return decision(
        1,
        outcome,
        kind=kind,
        payer=THE_BANK if kind in kinds.FROM_BANK else "alice",
        payee=THE_BANK if kind in kinds.TO_BANK else "bob",
        other_initiator=initiators_of(kind)[0].removeprefix("alice"),
        amount_minor=0 if TRAITS[kind].amount == "zero" else 100,
        reference=(bytes(16), "bob") if kind in kinds.NEED_REFERENCE else None,
        mandate=(bytes(16), "alice") if kind in kinds.MANDATE_USES else None,
    )


def view_of(kind, user="alice"):
    return PaymentView.from_proto(payment_to_proto(example(kind), user))


def macros(template):
    return TEMPLATES.get_template(template).make_module(
        {"config": SimpleNamespace(bank_suffix=""), "session": None}
    )


# -- the rules ------------------------------------------------------------------


@for_kinds(Kind)
def test_a_kind_has_a_row_in_the_table(kind):
    assert kind in TRAITS, "add it to TRAITS in nodes/core/kinds.py; more checks apply once its traits are known"


@pytest.mark.parametrize(
    ("module", "name", "expected"),
    [
        (ledger, "_STATUS_AFTER", kinds.STATUS_CHANGES),
        (follow_ons, "_ALREADY", kinds.ENDINGS),
        (views, "_STATE_AFTER", kinds.ENDINGS),
        (payment_requests, "_UNPAID", kinds.REQUEST_ENDINGS - kinds.APPROVALS),
        (request_codec, "_STATUS_AFTER", kinds.REQUEST_ENDINGS - kinds.APPROVALS),
    ],
)
def test_a_kind_that_changes_a_state_names_the_next_state(module, name, expected):
    assert getattr(module, name).keys() == expected, f"update {name} in {module.__name__}"


@pytest.mark.parametrize(
    ("trait", "value", "only"),
    [
        ("effect", "reserve", Kind.AUTHORIZATION),
        ("refers_to", "transfer", Kind.REFUND),
        ("refers_to", "debt", Kind.SETTLEMENT),
        ("refers_to", "allowance", Kind.CHARGE),
        ("shown_as", None, Kind.OPEN),
    ],
)
def test_a_trait_whose_rules_name_one_kind_belongs_to_no_other_kind(trait, value, only):
    found = [kind for kind, traits in TRAITS.items() if getattr(traits, trait) == value]
    assert found == [only], f"extend the rules that name Kind.{only.name} to the other kinds, and remove this case"


def test_the_gateway_orders_each_of_its_own_kinds_when_it_is_due():
    due = [decision(1, kind=kind, reference=(bytes(16), "bob")).transaction for kind in expiry._ENDINGS]
    ordered = {expiry._ENDINGS[original.kind](original, 0).kind for original in due}
    assert ordered == kinds.ORDERED_BY_GATEWAY, (
        "update nodes/gateway/services/payments/expiry.py and nodes/storage/gateway_rows.py"
    )


def test_only_money_between_customers_is_marked_as_spending_or_refundable():
    assert kinds.SPENDING - kinds.RESERVATIONS | kinds.REFUNDABLE <= kinds.CUSTOMER_TRANSFERS


# -- the databases --------------------------------------------------------------


@pytest.mark.parametrize("node", ["gateway", "bank"])
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_the_constraints_and_indexes_of_a_schema_agree_with_the_table(store, node):
    folder = Path(storage.__file__).parent / store / "migrations" / node
    sql = re.sub("--.*", "", "".join(path.read_text() for path in sorted(folder.glob("*.sql"))))
    conditions = re.findall(r"\bkind (?:(?:NOT )?IN \(.*?\)|(?:[<>=!]+|(?:NOT )?BETWEEN) \d+)", sql)
    is_funding = f"kind IN {sql_list(kinds.ACCOUNT_OPERATIONS & kinds.TRANSFERS)}"
    indexed = {IS_OPEN, IS_NOT_REQUEST, IS_ITEMIZED, is_funding} if node == "gateway" else set()
    # Each other list replaces the one before it, in the CHECK constraint on the amount 0.
    lists = [condition for condition in conditions if condition.startswith("kind IN") and condition not in indexed]
    allowed = kinds.MAY_BE_ZERO if node == "gateway" else kinds.MAY_BE_ZERO - kinds.GATEWAY_ONLY
    assert lists[-1] == f"kind IN {sql_list(allowed)}", f"add a migration to {folder} that allows the amount 0"
    assert set(conditions) - set(lists) == indexed


def test_no_query_names_a_kind_by_its_number():
    number = re.compile(r"\bkind (?:NOT )?(?:IN \(|BETWEEN |[<>=!]+ )\d")
    found = [path for path in Path(storage.__file__).parent.rglob("*.py") if number.search(path.read_text())]
    assert not found, "use nodes/storage/kind_conditions.py"


# -- the wire and the client library, which cannot import the table -------------


def test_the_wire_contract_has_the_same_kinds():
    expected = {f"TRANSACTION_KIND_{kind.name}": kind.value for kind in Kind}
    found = {name: number for name, number in payment_pb2.TransactionKind.items() if number}
    assert found == expected, "update TransactionKind in payment.proto, and run `make proto`"


def test_openapi_names_every_kind():
    kinds = current_document()["components"]["schemas"]["TransactionKind"]["enum"]
    assert tuple(kinds) == names_of(Kind), "it follows payment.proto"


@for_kinds(TRAITS)
def test_the_client_knows_whether_a_kind_moves_money(kind):
    moves_money = bool(view_of(kind, BY_OPERATOR).moved_minor)
    assert moves_money == (kind in kinds.TRANSFERS), "update _TRANSFERS in client/interbank/models.py"


def test_the_client_filters_by_the_kinds_that_the_gateway_accepts():
    assert PAYMENT_KINDS.keys() == kinds.FILTERABLE, "update it in client/interbank/enums.py"


@for_kinds(SEEN_BY_CUSTOMERS)
def test_a_customer_can_subscribe_to_the_events_of_a_kind(kind):
    decisions = example(kind), example(kind, Outcome.DECLINED)
    types = {position.type for decided in decisions for position in events._positions(decided, "bob")}
    assert types - {""} <= EVENT_TYPES, (
        "update EVENT_TYPES in client/interbank/enums.py, or _TYPES in nodes/gateway/services/events/feed.py"
    )


@for_kinds(SEEN_BY_CUSTOMERS & kinds.TRANSFERS)
def test_a_transfer_has_a_bank_transaction_code_and_an_initiator_in_camt053(kind):
    assert kind.name.lower() in camt053._CODES, "add it to _CODES in client/interbank/camt053.py"
    initiator = initiators_of(kind)[0]
    assert camt053._ordering_user(view_of(kind)) == ("" if initiator.startswith("@") else initiator)


# -- the shell, the commands and the pages --------------------------------------


@for_kinds(SEEN_BY_CUSTOMERS & (kinds.FILTERABLE | kinds.APPROVALS))
def test_the_shell_has_a_word_for_a_committed_kind(kind):
    assert kind.name.lower() in rendering._DONE, "add it to _DONE in orchestrator/shell/rendering.py"


@for_kinds(TRAITS)
def test_the_explanation_of_a_kind_mentions_an_amount_only_if_it_has_one(kind):
    trace = operator_pb2.PaymentTrace(payment=payment_to_proto(example(kind), BY_OPERATOR), kind=kind)
    has_amount = "₹" in explain.describe_transaction(trace)[0]
    assert has_amount == (TRAITS[kind].amount != "zero"), "add a heading in nodes/presentation/explain.py"


@for_kinds(TRAITS)
def test_the_pages_have_a_badge_for_a_committed_kind(kind):
    """If this fails, add a word to the macro ``state`` in nodes/web/base/templates/parts.html.j2."""
    assert "badge" in macros("parts.html.j2").state(view_of(kind, BY_OPERATOR))


@for_kinds(SEEN_BY_CUSTOMERS)
def test_the_pages_summarize_a_kind_for_customers(kind):
    """If this fails although the client knows whether the kind moves money, extend the macro ``summary``."""
    assert re.search("alice|bob", macros("parts.html.j2").summary(view_of(kind)))


@for_kinds(ACCOUNT_CHANGES)
def test_an_operator_can_order_a_change_of_an_account(kind):
    verb = "withdraw" if kind is Kind.WITHDRAWAL else kind.name.lower()
    assert verb in account_commands.account.commands, "add a command to orchestrator/cli/money/accounts.py"
    assert verb in get_args(account_pages._Change.model_fields["verb"].annotation), "add it to the console's form"
    for template, key in (("accounts_details.html.j2", verb), ("accounts_receipt.html.j2", kind.name.lower())):
        assert f'"{key}":' in TEMPLATES.loader.get_source(TEMPLATES, template)[0], f"add its text to {template}"


# -- the oracles, which state the rules again without the table -----------------


@for_kinds(Kind)
def test_the_simulator_knows_who_orders_a_kind_and_whether_it_moves_money(kind):
    authorities = rules.list_authorities(decision(1, kind=kind).transaction)
    assert list(authorities) == ([] if kind in kinds.GATEWAY_ONLY else initiators_of(kind))
    assert (kind in rules.MOVE_MONEY) == (kind in kinds.TRANSFERS)


@for_kinds(kinds.ORDERED_BY_GATEWAY)
def test_the_chaos_harness_expects_no_client_to_request_a_kind_of_the_gateway(kind):
    assert kind in checker._GATEWAYS_KINDS, "add it in orchestrator/lab/harness/checker.py"


@for_kinds(Kind)
def test_the_chaos_harness_knows_whether_a_window_counts_a_kind(kind):
    is_counted = harness._IS_IN_WINDOW.get(kind)
    assert is_counted == (kind in kinds.CUSTOMER_TRANSFERS), "update orchestrator/lab/harness/kinds.py"
