"""Leases and fences: what a deposed leader must not say."""

from functools import partial

from nodes.core.models import Transaction
from tests.simulation.simulator.database import Failure
from tests.simulation.simulator.gateway import Gateway
from tests.simulation.simulator.network import GATEWAY, Message
from tests.simulation.simulator.replicas import LEASE_MS
from tests.simulation.simulator.scripts.cluster import STREAMS, Cluster, catches
from tests.simulation.simulator.world import SPARE_DISKS

_UNACKNOWLEDGED = {"kind of failed write": Failure.unacknowledged}


def _call(cluster: Cluster, payment: Transaction) -> list[Message]:
    cluster.world.callers.send(payment)
    return cluster.intercept("pay")


def _fail_commit(cluster: Cluster, payment: Transaction) -> None:
    """Have the gateway's leader decide a payment, and fail the write of that decision."""
    primary = cluster.world.replicas[GATEWAY].primary
    primary.fails_commits = True
    cluster.decide(payment)
    primary.fails_commits = False


@catches(
    "does not fence a step that writes nothing",
    "does not fence answers to clients",
    "reports not started without a fence",
    is_replicated=True,
)
def a_deposed_gateway_does_not_report_its_successors_payment_as_not_started(cluster: Cluster) -> None:
    deposed = cluster.take_over(GATEWAY)
    payment = cluster.request(cluster.payment())
    deposed.lose_stream("HDFC")
    cluster.wake(deposed, _call(cluster, payment))


@catches(
    "replays a decision without a fence",
    "fences a step before its read",
    choices=_UNACKNOWLEDGED,
    is_replicated=True,
)
def a_deposed_gateway_does_not_replay_a_decision_that_a_failover_can_take_back(cluster: Cluster) -> None:
    payment = cluster.payment()
    cluster.enqueue(_call(cluster, payment))
    cluster.suspend(GATEWAY, "before load_decisions")
    deposed = cluster.take_over(GATEWAY)
    _fail_commit(cluster, payment)
    cluster.wake(deposed, [])


@catches("does not fence lookups", is_replicated=True)
def a_deposed_gateway_does_not_report_its_successors_payment_as_not_found(cluster: Cluster) -> None:
    deposed = cluster.take_over(GATEWAY)
    cluster.request(cluster.payment())
    deposed.read()
    cluster.wake(deposed, [])


@catches("does not fence answers to inquiries", choices=_UNACKNOWLEDGED, is_replicated=True)
def a_deposed_gateway_sends_no_commit_that_a_failover_can_take_back(cluster: Cluster) -> None:
    deposed = cluster.take_over(GATEWAY)
    _fail_commit(cluster, cluster.payment())
    cluster.inquire("HDFC")
    cluster.wake(deposed, cluster.intercept("inquire"))


@catches("reports a newer epoch without a fence", is_replicated=True)
def a_deposed_gateway_does_not_report_its_successors_attempt_as_a_contradiction(cluster: Cluster) -> None:
    deposed = cluster.take_over(GATEWAY)
    cluster.prepare(cluster.payment())
    cluster.inquire("HDFC")
    cluster.wake(deposed, cluster.intercept("inquire"))


@catches("raises the stale-database alarm without a fence", is_replicated=True)
def a_gateway_on_a_former_primary_does_not_report_its_database_as_stale(cluster: Cluster) -> None:
    bank = cluster.world.banks["HDFC"]
    assert bank is not None
    cluster.operate(partial(Gateway.start_handshake, bank="HDFC"))
    challenge = bank.inbox.pop()
    cluster.world.replicas[GATEWAY].fail_over(SPARE_DISKS[GATEWAY])
    deposed = cluster.take_over(GATEWAY)
    cluster.commit(cluster.payment())
    bank.inbox.append(challenge)
    cluster.world.run(bank)
    cluster.wake(deposed, [])


@catches("does not fence a bank's step that writes nothing", is_replicated=True)
def a_deposed_bank_does_not_open_a_stream_from_its_outdated_ledger(cluster: Cluster) -> None:
    deposed = cluster.take_over("HDFC")
    cluster.commit(cluster.payment())
    cluster.gateway.connections["HDFC"].open()
    cluster.wake(deposed, cluster.intercept("open"))


@catches("does not fence the totals at a barrier", choices=STREAMS, is_replicated=True)
def a_deposed_bank_does_not_answer_a_barrier_with_its_successors_totals(cluster: Cluster) -> None:
    cluster.prepare(cluster.payment())
    cluster.request(
        cluster.payment()
    )  # This prepare waits in the stream, and then shares a request with the barrier.
    cluster.operate(partial(Gateway.start_snapshot, retain_state=False))
    cluster.deliver_in_order("receive_response")
    cluster.enqueue(cluster.intercept("receive", "HDFC"))
    cluster.suspend("HDFC", "before own_accounts")
    deposed = cluster.take_over("HDFC")
    cluster.world.open_stream("HDFC")
    cluster.deliver_all()
    cluster.wake(deposed, [])


@catches("takes a lease that is being renewed", "takes a lease before it has expired", is_replicated=True)
def a_renewal_in_the_last_millisecond_keeps_the_lease(cluster: Cluster) -> None:
    _, follower = cluster.world.replicas[GATEWAY].members
    follower.poll(0)
    follower.poll(LEASE_MS - 1)
    cluster.commit(cluster.payment())
    follower.poll(1)


@catches("uses its name as the fencing token", choices={"kind of failed write": Failure.late}, is_replicated=True)
def a_late_write_from_an_earlier_term_of_the_same_replica_is_refused(cluster: Cluster) -> None:
    _fail_commit(cluster, cluster.payment())
    cluster.settle()
    cluster.deliver_all()
    cluster.world.replicas[GATEWAY].apply_late_write()


@catches("does not fence decisions on reconnect", choices=_UNACKNOWLEDGED, is_replicated=True)
def a_deposed_gateway_begins_no_stream_with_a_commit_that_a_failover_can_take_back(cluster: Cluster) -> None:
    deposed = cluster.take_over(GATEWAY)
    _fail_commit(cluster, cluster.payment())
    deposed.connections["HDFC"].open()
    cluster.deliver_in_order("open")
    cluster.wake(deposed, cluster.intercept("receive_opening"))


@catches("opens a stream for a deposed gateway", choices=STREAMS, is_replicated=True)
def a_bank_refuses_the_stream_of_a_gateway_whose_successor_is_connected(cluster: Cluster) -> None:
    cluster.take_over(GATEWAY).connections["HDFC"].open()
    cluster.deliver_all()
