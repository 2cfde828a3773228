"""The real streams: replacements, barriers and split requests."""

from functools import partial

from nodes.gateway.banks import stream
from tests.simulation.simulator.gateway import Gateway
from tests.simulation.simulator.network import GATEWAY
from tests.simulation.simulator.scripts.cluster import ALICE, BOB, CAROL, STREAMS, Cluster, catches


def _start_snapshot(cluster: Cluster) -> None:
    cluster.operate(partial(Gateway.start_snapshot, retain_state=True))


@catches("hides a replaced stream from the engine", choices=STREAMS)
def a_query_ends_on_a_stream_that_has_replaced_another(cluster: Cluster) -> None:
    cluster.world.open_stream("HDFC")
    cluster.deliver_all()
    cluster.flush()


@catches("flushes without the lingering decisions", choices=STREAMS)
def a_query_waits_for_a_decision_that_has_not_been_sent(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment())
    cluster.deliver(cluster.intercept("receive_response", "HDFC"))
    cluster.request(cluster.payment(payee=CAROL))  # This request fills the window of HDFC's stream.
    cluster.deliver_in_order("receive_response")
    cluster.flush()
    cluster.deliver(cluster.intercept("receive", "HDFC"))
    cluster.deliver(cluster.intercept("receive_response", "HDFC"))


@catches("flushes only the oldest two requests in flight", choices=STREAMS | {"pipelining": 0})
def a_query_waits_for_a_decision_at_the_end_of_a_pipeline(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment())
    cluster.deliver(cluster.intercept("receive_response", "HDFC"))
    for _ in range(2):
        cluster.request(cluster.payment(payee=CAROL))
    cluster.deliver_in_order("receive_response")
    cluster.flush()
    *prepares, decision = cluster.intercept("receive", "HDFC")
    assert len(prepares) == 2
    cluster.deliver(prepares)
    cluster.deliver(cluster.intercept("receive_response", "HDFC"))
    cluster.deliver([decision])


@catches(
    "sets no timer for a paced request", "sets the pacing timer only once", choices=STREAMS | {"pipelining": 0.001}
)
def each_prepare_is_sent_although_no_earlier_one_is_acknowledged(cluster: Cluster) -> None:
    for _ in range(3):
        cluster.request(cluster.payment())


@catches("merges the totals of two snapshots", choices=STREAMS)
def a_bank_that_answers_two_barriers_at_once_reports_the_totals_of_the_second(cluster: Cluster) -> None:
    cluster.commit(cluster.payment())
    cluster.request(cluster.payment())
    _start_snapshot(cluster)
    _start_snapshot(cluster)


@catches("accepts the response to the barrier before last", choices=STREAMS)
def the_responses_to_abandoned_barriers_are_ignored(cluster: Cluster) -> None:
    for _ in range(3):
        _start_snapshot(cluster)


@catches("packs later decisions in front of a barrier", choices=STREAMS)
def a_decision_stays_behind_a_barrier_that_waits_in_the_stream(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment())
    cluster.deliver(cluster.intercept("receive_response", "HDFC"))
    cluster.request(cluster.payment(payee=CAROL))  # This request fills the window of HDFC's stream.
    _start_snapshot(cluster)
    cluster.deliver_in_order("receive_response")


@catches("lets prepares overtake the decisions of a split batch", choices=STREAMS)
def a_payment_can_spend_the_money_of_every_decision_in_a_split_batch(cluster: Cluster) -> None:
    cluster.world.set_constant(stream, "_MESSAGE_ITEMS_MAX", 1)
    for _ in range(2):
        cluster.world.callers.send(cluster.payment(50, BOB, ALICE))
    cluster.deliver(cluster.intercept("pay"))
    cluster.deliver_in_order("receive")
    cluster.enqueue(cluster.intercept("receive_response"))
    cluster.commit(cluster.payment(400))


@catches(
    "answers an inquiry during a snapshot",
    "answers an inquiry while one barrier is pending",
    "defers only two inquiries",
    "lets the answer to an inquiry overtake the barrier",
    choices=STREAMS,
)
def no_answer_to_an_inquiry_overtakes_the_last_barrier(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment())
    _start_snapshot(cluster)
    for _ in range(2):
        cluster.deliver_in_order("receive_response", "receive", except_to="HDFC")
    for _ in range(3):
        cluster.inquire("HDFC")
    cluster.deliver_in_order("inquire", "receive_decisions")


@catches("puts the barrier in the first part of a batch", choices=STREAMS)
def a_barrier_follows_every_decision_of_a_split_batch(cluster: Cluster) -> None:
    cluster.world.set_constant(stream, "_MESSAGE_ITEMS_MAX", 1)
    for payee in (BOB, CAROL):
        cluster.world.callers.send(cluster.payment(payee=payee))
    cluster.deliver(cluster.intercept("pay"))
    cluster.deliver_in_order("receive")
    cluster.enqueue(cluster.intercept("receive_response"))
    _start_snapshot(cluster)


def _suspend_during_decision(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment())
    cluster.enqueue(cluster.intercept("receive_response"))
    cluster.suspend(GATEWAY, "before commit")


@catches("sends the barrier while a stream changes", choices=STREAMS)
def a_stream_that_opens_during_a_commit_gets_the_decision_before_the_barrier(cluster: Cluster) -> None:
    _suspend_during_decision(cluster)
    cluster.gateway.start_snapshot(retain_state=True)
    cluster.world.open_stream("HDFC")
    cluster.deliver_in_order("open")
    cluster.enqueue(cluster.intercept("receive_opening"))


@catches("overlooks that a stream has closed", "drops the decisions that it should withhold", choices=STREAMS)
def a_barrier_is_not_lost_with_a_stream_that_breaks_during_a_commit(cluster: Cluster) -> None:
    _suspend_during_decision(cluster)
    cluster.world.break_stream("HDFC")
    cluster.gateway.start_snapshot(retain_state=True)
    cluster.deliver_all()
