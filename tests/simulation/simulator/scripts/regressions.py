"""Bugs that long runs of the simulator have found. Each script's mutant puts the bug back."""

from nodes.core.follow_ons import refund_of
from tests.simulation.simulator.network import GATEWAY
from tests.simulation.simulator.scripts.cluster import STREAMS, Cluster, catches


@catches("asserts that no successor has ended a hold", is_replicated=True)
def a_deposed_bank_survives_reading_its_successors_entry_for_one_of_its_holds(cluster: Cluster) -> None:
    # The bug: an assertion ended the process, where the fence would only have ended the term.
    cluster.request(cluster.payment())
    prepare = cluster.intercept("receive", "HDFC")
    cluster.deliver(prepare)
    cluster.deliver_in_order("receive", "receive_response")
    commit = cluster.intercept("receive", "HDFC")
    deposed = cluster.take_over("HDFC")
    cluster.deliver(commit)
    # The repeated prepare makes the deposed leader load the entry, while the hold is still in its memory.
    cluster.wake(deposed, prepare + commit)


@catches("votes twice on a repeated prepare", choices=STREAMS, has_own_ledgers=True)
def a_prepare_that_is_repeated_just_as_the_ledger_answers_gets_one_vote(cluster: Cluster) -> None:
    # The bug: the gateway took the second vote for a protocol error, and dropped the stream.
    institution = cluster.world.institutions["HDFC"]
    institution.promptness = 0
    cluster.complete(cluster.payment())
    cluster.world.open_stream("HDFC")
    cluster.deliver_in_order("open", "receive_opening")
    repeated = cluster.intercept("receive", "HDFC")
    institution.heal()
    cluster.deliver(repeated)


@catches("hides the attempts that wait from a new stream", choices=STREAMS, is_mixed=True, has_own_ledgers=True)
def a_restarted_gateway_aborts_the_attempts_that_wait_for_a_ledger(cluster: Cluster) -> None:
    # The bug: the abandoned refund got a hold, for which the bank declined the next refund.
    institution = cluster.world.institutions["HDFC"]
    payment = cluster.commit(cluster.payment())
    institution.promptness = 0
    cluster.complete(refund_of(payment, cluster.new_id(), 10))
    cluster.restart(GATEWAY)
    cluster.deliver_all()
    institution.promptness = 1
    institution.heal()
    cluster.deliver_all()
    cluster.commit(refund_of(payment, cluster.new_id(), 10))


@catches("sends a forged prepare past the engine", "flushes a new stream before its first batch", choices=STREAMS)
def a_query_waits_for_the_first_decisions_of_a_stream_despite_a_forged_prepare(cluster: Cluster) -> None:
    # The bug: the simulator wrote the forgery to the stream, and the query took it for the engine's first batch.
    cluster.decide(cluster.payment())
    cluster.world.break_stream("HDFC")
    cluster.world.open_stream("HDFC")
    cluster.deliver_in_order("open")
    cluster.enqueue(cluster.intercept("receive_opening"))
    cluster.forge(cluster.payment(), has_consent=False, ordered=cluster.payment())
    cluster.flush()
