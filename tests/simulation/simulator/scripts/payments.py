"""Two-phase commit of payments: attempts of several epochs, funds, consent and torn transactions."""

from typing import Any

from msgspec.structs import replace

from tests.simulation.simulator.gateway import TIMEOUT_MS
from tests.simulation.simulator.network import DOLLAR_USER, GATEWAY
from tests.simulation.simulator.scripts.cluster import ALICE, BOB, CAROL, Cluster, catches


def _restart_without_aborts(cluster: Cluster) -> None:
    """Restart the gateway, and lose its decisions on the attempts that the banks have in doubt."""
    cluster.restart(GATEWAY)
    cluster.intercept("receive")


@catches("counts a no of an older epoch")
def a_no_vote_of_an_older_epoch_does_not_decline_the_retry(cluster: Cluster) -> None:
    payment = cluster.prepare(cluster.payment(301))
    old_votes = cluster.intercept("receive_response")
    cluster.restart(GATEWAY)
    cluster.request(replace(payment, amount_minor=10))
    cluster.deliver(old_votes)


@catches("expires by the newest deadline")
def a_payment_times_out_while_a_newer_one_is_in_flight(cluster: Cluster) -> None:
    cluster.request(cluster.payment())
    cluster.world.advance_clock(1)
    cluster.request(cluster.payment())
    cluster.world.advance_clock(TIMEOUT_MS - 1)


@catches(
    "answers with the decision of another epoch",
    "answers with the decision of two epochs earlier",
    "reports an abort two epochs old as a contradiction",
    "shows an operator the decision of another epoch",
)
def a_late_inquiry_about_an_old_attempt_gets_an_abort_although_the_retry_has_committed(cluster: Cluster) -> None:
    payment = cluster.request(cluster.payment())
    prepares = cluster.intercept("receive")
    cluster.deliver(prepares)
    cluster.inquire("HDFC")
    inquiry = cluster.intercept("inquire")
    cluster.restart(GATEWAY)
    cluster.restart(GATEWAY)
    cluster.prepare(payment)
    cluster.deliver(prepares + inquiry)
    cluster.commit(payment)
    cluster.deliver(prepares + inquiry)


@catches("omits recorded decisions from its answers")
def a_commit_reaches_its_bank_although_the_gateway_crashes_before_answering_the_inquiry(cluster: Cluster) -> None:
    cluster.decide(cluster.payment())
    cluster.intercept("receive")
    cluster.inquire("HDFC")
    cluster.world.crash_rate = 1
    cluster.deliver_in_order("inquire")
    assert cluster.world.gateway is None


@catches("loads only three in-doubt transactions", "presumes abort for a commit three epochs old")
def every_commit_in_doubt_is_repeated_in_each_later_epoch(cluster: Cluster) -> None:
    for _ in range(4):
        cluster.decide(cluster.payment())
        cluster.intercept("receive")
    for _ in range(3):
        _restart_without_aborts(cluster)


@catches("resends no prepares if new ones are queued")
def a_new_stream_gets_both_the_unanswered_prepares_and_the_new_ones(cluster: Cluster) -> None:
    cluster.request(cluster.payment())
    cluster.intercept("receive", "HDFC")
    cluster.world.callers.send(cluster.payment())
    cluster.world.open_stream("HDFC")
    cluster.deliver_in_order("open")
    cluster.deliver(cluster.intercept("pay") + cluster.intercept("receive_opening"))


@catches("drops queued decisions on reconnect")
def a_new_stream_gets_the_decisions_of_the_batch_in_which_it_opens(cluster: Cluster) -> None:
    cluster.world.open_stream("HDFC")
    cluster.deliver_in_order("open")
    cluster.prepare(cluster.payment())
    cluster.deliver(cluster.intercept("receive_response") + cluster.intercept("receive_opening"))


@catches("reuses the amount of an older attempt", "restores an older hold after a no vote")
def a_retry_with_another_amount_replaces_the_hold_of_the_older_epoch(cluster: Cluster) -> None:
    first, second = cluster.prepare(cluster.payment()), cluster.prepare(cluster.payment())
    _restart_without_aborts(cluster)
    cluster.commit(replace(first, amount_minor=11))
    cluster.complete(replace(second, amount_minor=301))


@catches(
    "keeps a hold that a newer epoch aborted",
    "records an abort under the epoch of the hold",
    "does not record a newer abort",
)
def an_abort_that_overtakes_its_prepare_supersedes_the_older_attempt(cluster: Cluster) -> None:
    payment = cluster.prepare(cluster.payment(301))  # HDFC records its no, and ICICI places a hold.
    _restart_without_aborts(cluster)
    cluster.request(replace(payment, amount_minor=10))
    prepares = cluster.intercept("receive")
    cluster.world.advance_clock(TIMEOUT_MS)
    cluster.deliver_all()
    cluster.deliver(prepares)


@catches("loads entries for the first prepares only")
def a_repeated_prepare_is_recognized_behind_another_message_of_its_batch(cluster: Cluster) -> None:
    cluster.request(cluster.payment())
    prepares = cluster.intercept("receive")
    cluster.deliver(prepares)
    cluster.deliver_all()
    cluster.request(cluster.payment())
    cluster.deliver(cluster.intercept("receive") + prepares)


@catches("applies prepares before decisions")
def a_payment_can_spend_the_money_that_a_decision_in_the_same_message_brings(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment(100, BOB, ALICE))
    cluster.enqueue(cluster.intercept("receive_response"))
    cluster.commit(cluster.payment(400))


@catches(
    "counts only the largest hold of an account", "loads its holds newest first", "dates an entry by its hold"
)
def the_holds_of_an_account_add_up_and_survive_a_restart(cluster: Cluster) -> None:
    for _ in range(3):
        cluster.prepare(cluster.payment(120))
        cluster.world.advance_clock(1)
    cluster.restart("HDFC")
    cluster.deliver_in_order("receive_response", "receive")


@catches("resets held to zero")
def the_end_of_one_hold_does_not_free_the_money_of_another(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment(120))
    cluster.intercept("receive_response")
    cluster.commit(cluster.payment(120))
    cluster.complete(cluster.payment(120))


@catches("ignores incoming in the balance limit", "lets incoming money be spent", choices={"BALANCE_MAX": 350})
def incoming_money_counts_towards_the_maximum_balance_but_cannot_be_spent(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment(30))
    cluster.prepare(cluster.payment(30))
    cluster.prepare(cluster.payment(301, BOB, CAROL))


@catches("debits an account in another currency", "credits an account in another currency")
def rupees_neither_leave_nor_reach_an_account_in_dollars(cluster: Cluster) -> None:
    cluster.complete(cluster.payment(payer=(DOLLAR_USER, "HDFC")))
    cluster.complete(cluster.payment(payee=(DOLLAR_USER, "SBI")))


@catches(
    "omits the payee's bank from the fingerprint",
    "omits the payer's bank from the fingerprint",
    "omits the payment id from the fingerprint",
    "omits the payee from the fingerprint",
    "omits the currency from the fingerprint",
    "reveals the funds to an unauthorized caller",
)
def consent_covers_every_field_of_a_payment(cluster: Cluster) -> None:
    changes: dict[str, Any] = {
        "payment_id": cluster.new_id(),
        "payer": "carol",
        "payer_bank": "SBI",
        "payee": "carol",
        "payee_bank": "SBI",
        "amount_minor": 1,
        "currency": "USD",
        "reference": cluster.payment().key,
    }
    for field, value in changes.items():
        payment = cluster.payment()
        cluster.forge(payment, has_consent=False, ordered=replace(payment, **{field: value}))
    cluster.forge(cluster.payment(301), has_consent=False, ordered=cluster.payment())


@catches("commits a decision and the counters separately")
def a_crash_at_any_statement_leaves_all_or_nothing_of_a_decision(cluster: Cluster) -> None:
    for statement in range(9):
        cluster.prepare(cluster.payment())
        cluster.world.disks[GATEWAY].arm(statement)
        cluster.deliver(cluster.intercept("receive_response"))
        cluster.settle()


@catches("commits a released and a new hold separately", "commits entries and accounts separately")
def a_crash_at_any_statement_leaves_all_or_nothing_of_a_banks_batch(cluster: Cluster) -> None:
    for statement in range(9):
        cluster.decide(cluster.payment())
        cluster.request(cluster.payment())
        cluster.world.disks["HDFC"].arm(statement)
        cluster.deliver(cluster.intercept("receive"))
        cluster.settle()
        cluster.deliver_all()


@catches("votes under the wrong epoch", "votes on an attempt that is older than an abort")
def a_late_prepare_of_an_older_epoch_gets_no_hold_after_the_retry_was_aborted(cluster: Cluster) -> None:
    payment = cluster.request(cluster.payment())
    prepares = cluster.intercept("receive")
    cluster.deliver(prepares)
    cluster.restart(GATEWAY)
    cluster.request(payment)
    cluster.world.advance_clock(TIMEOUT_MS)
    cluster.deliver_all()
    cluster.deliver(prepares)


@catches("treats the newest committed id as the newest")
def a_restarted_bank_finds_the_tombstone_of_its_highest_id(cluster: Cluster) -> None:
    cluster.request(cluster.payment())
    prepares = cluster.intercept("receive")
    cluster.world.advance_clock(TIMEOUT_MS)
    cluster.deliver_all()
    cluster.restart("HDFC")
    cluster.deliver(prepares)
