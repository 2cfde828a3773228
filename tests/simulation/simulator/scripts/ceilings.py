"""A bank's ceiling. Unless a script chooses otherwise, each bank starts with room for 50 minor units."""

from nodes.core.follow_ons import capture_of, refund_of
from nodes.core.models import Kind
from tests.simulation.simulator.network import NEW_USER
from tests.simulation.simulator.scripts.cluster import ALICE, BOB, Cluster, catches


@catches(
    "ignores its ceiling",
    "declines an inflow that reaches the ceiling exactly",
    "lets racing inflows pass the ceiling",
    "forgets the held inflows at startup",
    "keeps the room of an aborted inflow",
    is_mixed=True,
    has_ceilings=True,
)
def forged_inflows_share_the_room_even_across_a_restart(cluster: Cluster) -> None:
    cluster.forge(cluster.by_operator(Kind.DEPOSIT, ALICE, 30), has_consent=True)
    cluster.forge(cluster.payment(21, BOB, ALICE), has_consent=True)
    cluster.forge(cluster.payment(20, BOB, ALICE), has_consent=True)
    cluster.restart("HDFC")
    cluster.forge(cluster.by_operator(Kind.DEPOSIT, ALICE, 1), has_consent=True)


@catches(
    "makes room before an outflow commits",
    "makes no room when an outflow commits",
    "exempts a refund from the ceiling",
    "exempts a capture from the ceiling",
    "exempts an opening balance from the ceiling",
    is_mixed=True,
    has_opens=True,
    has_ceilings=True,
)
def no_kind_of_inflow_passes_the_ceiling(cluster: Cluster) -> None:
    payment = cluster.commit(cluster.payment(50))
    cluster.commit(cluster.by_operator(Kind.DEPOSIT, ALICE, 100))
    cluster.complete(refund_of(payment, cluster.new_id(), 1))
    cluster.complete(cluster.by_operator(Kind.OPEN, (NEW_USER, "HDFC"), 1))
    authorization = cluster.commit(cluster.authorization())
    cluster.complete(capture_of(authorization, cluster.new_id(), 10))
    cluster.commit(cluster.by_operator(Kind.WITHDRAWAL, BOB, 10))
    cluster.commit(capture_of(authorization, cluster.new_id(), 10))


@catches("declines everything above its ceiling", choices={"room": -100}, is_mixed=True, has_ceilings=True)
def a_bank_above_its_ceiling_still_pays_internally_and_pays_out(cluster: Cluster) -> None:
    cluster.commit(cluster.payment(10, ALICE, ("bob", "HDFC")))
    cluster.commit(cluster.by_operator(Kind.WITHDRAWAL, ALICE, 10))


@catches("has no ceiling with its own ledger", has_own_ledgers=True, has_ceilings=True)
def inflows_that_wait_for_an_own_ledger_share_the_room(cluster: Cluster) -> None:
    cluster.request(cluster.payment(30, BOB, ALICE))
    cluster.complete(cluster.payment(30, BOB, ALICE))
