"""A recovery keeps the payment recalls, and going back undoes their later requests and acceptances."""

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from interbank.names import format_transaction_id
from nodes.core.follow_ons import refund_of
from nodes.core.models import BY_OPERATOR
from nodes.core.payment_recalls import PaymentRecall, RecallReason, recall_id_of
from nodes.core.payment_recalls import RecallState as State
from nodes.gateway.services.recall_cases.cases import load_cases, payment_key
from nodes.storage.gateway_tables import save_rows
from nodes.storage.recall_tables import PAYMENT_RECALL
from tests.support.recovery import open_store
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

HOUR_US = 3600 * 1_000_000


def tell_story(site):
    """Recall three payments in hour 2, and answer in hour 4. In hour 6, one is confirmed and one rejected."""
    with site.running() as nodes:
        store, recalls = nodes.gateway.store, []
        for note in "returned", "rejected", "refused":
            paid = format_transaction_id(nodes.pay(10).bytes, "alice")
            facts = "alice", "ICICI", "bob", "HDFC", 10, "INR", RecallReason.FRAUD, note, 2 * HOUR_US
            recalls.append(PaymentRecall(recall_id_of(paid, 0), paid, *facts, answered_at_us=4 * HOUR_US))
        by_operator = {"needs_operator": True, "operator": "eve", "operator_at_us": 6 * HOUR_US}
        rows = [
            replace(recalls[0], state=State.RETURNED, accepted_minor=4, **by_operator),
            replace(recalls[1], state=State.REJECTED, refusal="unknown", **by_operator),
            replace(recalls[2], state=State.REFUSED, refusal="delivered"),
        ]
        run_without_loop(store.commit(save_rows({PAYMENT_RECALL: rows})))
        [case], key = run_without_loop(load_cases(store, rows[:1], 0)), payment_key(rows[0])
        payment = run_without_loop(store.load_decisions([key]))[key].transaction
        nodes.now_us = 6 * HOUR_US
        nodes.submit(replace(refund_of(payment, case.next_payment_id, 4), other_initiator=BY_OPERATOR))
        nodes.now_us = 8 * HOUR_US
        nodes.pay()


def read_states(site):
    with open_store(site.paths["gateway"]) as store:
        rows = run_without_loop(store.tables.read_page(PAYMENT_RECALL))
    return [recall.state for recall in sorted(rows, key=lambda recall: recall.note, reverse=True)]


def test_a_lost_database_gets_its_recalls_back_from_the_commit_log(site):
    tell_story(site)
    site.suffer(gateway="lost")
    site.recover()
    assert read_states(site) == [State.RETURNED, State.REJECTED, State.REFUSED]


@pytest.mark.parametrize(
    ("hour", "states"),
    [
        (1, []),
        (3, [State.OPEN, State.REJECTED, State.REFUSED]),
        (5, [State.ACCEPTED, State.REJECTED, State.REFUSED]),
        (7, [State.RETURNED, State.REJECTED, State.REFUSED]),
    ],
)
def test_going_back_undoes_what_was_granted_later_and_keeps_what_was_refused(site, hour, states):
    tell_story(site)
    site.recover(to_us=hour * HOUR_US)
    assert read_states(site) == states
