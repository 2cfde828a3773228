"""One bank's trouble: its recovery, snapshots without it, and its false claims. Bob's bank recovers."""

from functools import partial

from nodes.core.models import Kind
from tests.simulation.simulator.bank_host import EMPTY
from tests.simulation.simulator.claims import LIES, claim_falsely
from tests.simulation.simulator.network import GATEWAY, RECOVERING
from tests.simulation.simulator.oracle import require
from tests.simulation.simulator.recovery_faults import ALL_READS, RecoveryFaults, falsify
from tests.simulation.simulator.scripts.cluster import BOB, CAROL, STREAMS, Cluster, catches

_NEIGHBOUR = "carol", RECOVERING


def _begin(cluster: Cluster) -> RecoveryFaults:
    cluster.commit(cluster.payment(memo="rent"))
    return RecoveryFaults(cluster.world, cluster)


def _rebuild(recovery: RecoveryFaults, copy: bytes = EMPTY) -> None:
    recovery.host.replace_database(EMPTY)
    recovery.host.start_rebuild(copy)
    recovery.host.continue_rebuild(ALL_READS)


def _readmit(recovery: RecoveryFaults) -> None:
    recovery.host.continue_rebuild(ALL_READS)
    recovery.host.readmit()
    recovery.connect()
    require(not recovery.host.is_detached, "I34 a rebuilt ledger is readmitted", recovery.host.refusal)


@catches(
    "accepts a replaced chain without a readmission",
    "readmits a bank without storing its new head",
    "readmits a bank without a record",
    "readmits a former database",
    "reveals the payments of other banks",
    "reveals memos to a bank",
    "rolls a ledger forward without a checkpoint of the gateway",
    "leaves deposits out of a bank's totals",
    has_recoveries=True,
    is_mixed=True,
)
def only_an_operator_replaces_a_history_and_the_former_database_stays_refused(cluster: Cluster) -> None:
    recovery = _begin(cluster)
    cluster.commit(cluster.payment(payee=CAROL))
    cluster.world.advance_clock(10_000)
    cluster.commit(cluster.by_operator(Kind.DEPOSIT, BOB, 5))
    former = recovery.host.back_up()
    _rebuild(recovery)
    recovery.connect()
    _readmit(recovery)
    cluster.restart(GATEWAY)
    recovery.host.replace_database(former)
    recovery.host.readmit()
    recovery.connect()
    require(recovery.host.is_detached, "I34 a former database is refused", recovery.host.refusal)
    recovery.recover()


@catches("readmits a ledger with wrong debts", "readmits a ledger with extra money", has_recoveries=True)
def a_difference_of_one_unit_prevents_a_readmission(cluster: Cluster) -> None:
    recovery = _begin(cluster)
    _rebuild(recovery)
    for creditor in ("", "HDFC", "SBI"):
        recovery.host.readmit(partial(falsify, creditor, 1))
    _readmit(recovery)


@catches(
    "readmits an old copy with the right totals",
    "accepts a copy that lacks the newest commit",
    "takes a copy without the newest commit for current",
    has_recoveries=True,
)
def a_copy_that_lacks_a_payment_within_the_bank_must_be_rolled_forward(cluster: Cluster) -> None:
    recovery = _begin(cluster)
    copy = recovery.host.back_up()
    cluster.decide(cluster.payment(payer=_NEIGHBOUR))
    recovery.host.replace_database(copy)
    recovery.host.readmit()
    recovery.connect()
    recovery.recover()


@catches("accepts a copy that lacks a vote in flight", has_recoveries=True)
def a_copy_without_the_hold_of_a_payment_in_flight_is_refused(cluster: Cluster) -> None:
    recovery = _begin(cluster)
    copy = recovery.host.back_up()
    cluster.prepare(cluster.payment())
    cluster.deliver(cluster.intercept("receive_response", RECOVERING))
    recovery.host.replace_database(copy)
    recovery.connect()
    recovery.recover()


@catches("accepts a copy that lacks a commit with a later vote", has_recoveries=True)
def a_copy_without_a_payment_that_overtook_the_newest_commit_is_refused(cluster: Cluster) -> None:
    recovery = _begin(cluster)
    cluster.prepare(cluster.payment())
    late_vote = cluster.intercept("receive_response", "HDFC")
    cluster.deliver(cluster.intercept("receive_response", RECOVERING))
    copy = recovery.host.back_up()
    cluster.decide(cluster.payment(payer=_NEIGHBOUR))
    cluster.deliver(late_vote)
    recovery.host.replace_database(copy)
    recovery.connect()
    recovery.recover()


@catches("readmits a bank whose vote still counts", has_recoveries=True)
def a_readmission_waits_for_the_payments_in_flight(cluster: Cluster) -> None:
    recovery = _begin(cluster)
    cluster.world.advance_clock(10_000)
    cluster.commit(cluster.payment())
    copy = recovery.host.back_up()
    cluster.prepare(cluster.payment())
    cluster.deliver(cluster.intercept("receive_response", RECOVERING))
    recovery.host.replace_database(copy)
    recovery.host.readmit()
    cluster.world.process_batch(GATEWAY)
    recovery.recover()


@catches("serves a history while the bank's payments are in flight", has_recoveries=True)
def a_rebuild_includes_a_payment_that_commits_after_the_loss(cluster: Cluster) -> None:
    recovery = _begin(cluster)
    cluster.prepare(cluster.payment())
    cluster.deliver(cluster.intercept("receive_response", RECOVERING))
    _rebuild(recovery, recovery.host.back_up())
    cluster.deliver_all()
    recovery.host.continue_rebuild(3)
    cluster.restart(GATEWAY)
    _readmit(recovery)


@catches(
    "does not name a bank that a snapshot lacks",
    "does not name a bank that is too slow for a snapshot",
    "leaves every pending bank out of a snapshot when one disconnects",
    choices=STREAMS,
)
def a_snapshot_leaves_out_exactly_the_absent_banks(cluster: Cluster) -> None:
    cluster.commit(cluster.payment(payee=CAROL))
    for fault in (partial(cluster.kill, "SBI"), cluster.gateway.time_out_snapshot):
        cluster.operate(lambda gateway: gateway.start_snapshot(retain_state=True))
        fault()
        cluster.deliver_all()


@catches(
    "believes a proof without its HMAC",
    "believes any proof of a head",
    "suspends presumed abort for one bank's claim",
    "stops for the claims of two banks",
)
def two_liars_stop_nobody_else(cluster: Cluster) -> None:
    cluster.commit(cluster.payment())
    for lie in LIES:
        for bank in ("ICICI", "SBI"):
            claim_falsely(cluster.world, bank, lie)
    cluster.commit(cluster.payment(payee=("bob", "HDFC")))


@catches("ignores a proof of lost records", "does not store the gateway's proof", choices=STREAMS)
def one_bank_stops_a_gateway_that_lacks_only_its_last_commit(cluster: Cluster) -> None:
    cluster.commit(cluster.payment())
    cluster.world.copy_disks()
    cluster.commit(cluster.payment())
