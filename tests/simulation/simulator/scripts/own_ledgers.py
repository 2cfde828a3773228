"""A bank with its own ledger: slow calls, a faulty connector and corrections."""

from interbank.connector import CLEARING
from nodes.core.follow_ons import capture_of, refund_of, void_of
from nodes.core.mandates import revocation_of
from nodes.core.own_ledger import participant as own_ledger
from tests.simulation.simulator.gateway import TIMEOUT_MS, Gateway
from tests.simulation.simulator.institution import Institution
from tests.simulation.simulator.network import GATEWAY
from tests.simulation.simulator.own_ledger_bank import Reconciliation
from tests.simulation.simulator.scripts.cluster import ALICE, BOB, Cluster, catches

_RECONCILIATION_STEPS = 40
"""More steps than a reconciliation takes if it waits for no call."""


def _reconcile(cluster: Cluster) -> None:
    """Let the reconciliations that have begun take turns, as far as they get."""
    for _ in range(_RECONCILIATION_STEPS):
        for reconciliation in list(cluster.world.institutions["HDFC"].reconciliations):
            reconciliation.step()
        cluster.world.process_batch("HDFC")


@catches("looks up the accounts of a termination", is_mixed=True, has_checkout=True, has_own_ledgers=True)
def a_mandate_is_terminated_although_the_ledger_has_closed_its_account(cluster: Cluster) -> None:
    grant = cluster.grant_mandate()
    cluster.world.institutions["HDFC"].ledger.statuses["alice"] = "closed"
    cluster.commit(revocation_of(grant, "alice", cluster.now_us))


@catches("keeps the debit if the second check fails", is_mixed=True, has_own_ledgers=True)
def the_second_of_two_refunds_that_wait_for_the_ledger_is_reversed(cluster: Cluster) -> None:
    payment = cluster.commit(cluster.payment(10, BOB, ALICE))
    cluster.world.institutions["HDFC"].promptness = 0
    for _ in range(2):
        cluster.forge(refund_of(payment, cluster.new_id(), 10), has_consent=True)


@catches("orders a debit from before a restart again", has_own_ledgers=True)
def an_attempt_whose_debit_was_unanswered_at_a_restart_is_declined(cluster: Cluster) -> None:
    institution = cluster.world.institutions["HDFC"]
    institution.promptness = 0
    payment = cluster.prepare(cluster.payment(payee=("bob", "HDFC")))
    institution.heal()  # The ledger answers the lookup of the payee, and the bank orders the debit.
    cluster.deliver_all()
    cluster.restart("HDFC")
    cluster.deliver_all()
    institution.heal()
    cluster.deliver_all()
    assert not cluster.world.observer.decided[payment.key].is_committed


@catches("votes however old the backlog is", has_own_ledgers=True)
def a_bank_votes_no_while_an_old_transfer_is_unanswered(cluster: Cluster) -> None:
    cluster.world.institutions["HDFC"].promptness = 0
    cluster.complete(cluster.payment())
    cluster.world.advance_clock(own_ledger.BACKLOG_AGE_MAX_US // 1000)
    cluster.complete(cluster.payment())


@catches("accepts a transfer with another amount", has_own_ledgers=True)
def a_transfer_that_the_ledger_has_miscounted_is_noticed_and_corrected(cluster: Cluster) -> None:
    cluster.world.institutions["HDFC"].miscounts = True
    cluster.complete(cluster.payment())


@catches("completes a correction that another has replaced", has_own_ledgers=True)
def two_corrections_at_once_repair_a_restored_ledger_once(cluster: Cluster) -> None:
    institution = cluster.world.institutions["HDFC"]
    backup = institution.ledger.copy()
    cluster.commit(cluster.payment())
    cluster.world.advance_clock(1000)
    institution.ledger = backup
    for _ in range(2):
        Reconciliation(cluster.world.banks["HDFC"], institution, correct=True)
    _reconcile(cluster)


@catches(
    "looks up the accounts of a void",
    "returns the money of an aborted capture",
    is_mixed=True,
    has_own_ledgers=True,
)
def an_authorization_survives_an_aborted_capture_and_is_voided_despite_a_freeze(cluster: Cluster) -> None:
    authorization = cluster.commit(cluster.authorization())
    cluster.prepare(capture_of(authorization, cluster.new_id(), 10))
    cluster.world.advance_clock(TIMEOUT_MS)
    cluster.deliver_all()
    cluster.world.institutions["HDFC"].ledger.statuses["alice"] = "frozen"
    cluster.commit(void_of(authorization, cluster.new_id(), "bob"))


@catches("settles clearing against itself", is_mixed=True, has_own_ledgers=True)
def a_settlement_empties_the_clearing_account(cluster: Cluster) -> None:
    cluster.commit(cluster.payment())
    cluster.operate(Gateway.close_window)
    cluster.operate(Gateway.settle)


@catches("replaces a hold without reversing its debit", has_own_ledgers=True)
def a_retry_that_overtakes_the_abort_reverses_the_older_debit(cluster: Cluster) -> None:
    payment = cluster.prepare(cluster.payment())
    cluster.restart(GATEWAY)
    cluster.intercept("receive")
    cluster.commit(payment)


@catches("ignores a refusal among its own accounts", has_own_ledgers=True)
def a_transfer_that_the_clearing_account_refuses_is_noticed_and_corrected(cluster: Cluster) -> None:
    cluster.world.institutions["HDFC"].ledger.declining.add(CLEARING)
    cluster.commit(cluster.payment())


@catches("votes with any backlog", choices={"BACKLOG_MAX": 1}, has_own_ledgers=True)
def a_bank_votes_no_while_its_outbox_is_full(cluster: Cluster) -> None:
    cluster.world.institutions["HDFC"].promptness = 0
    for _ in range(2):
        cluster.complete(cluster.payment())


@catches("does not miss an applied transfer", has_own_ledgers=True)
def a_restore_is_noticed_although_the_lost_transfers_were_never_listed(cluster: Cluster) -> None:
    institution = cluster.world.institutions["HDFC"]
    backup = institution.ledger.copy()
    cluster.commit(cluster.payment())
    institution.ledger = backup
    institution.checks.disturb()


@catches("counts an unanswered debit as a difference", "reconciles beyond the cursor", has_own_ledgers=True)
def unlisted_transfers_and_unanswered_debits_are_no_difference(cluster: Cluster) -> None:
    institution = cluster.world.institutions["HDFC"]
    cluster.commit(cluster.payment())
    institution.promptness = 0
    cluster.complete(cluster.payment())
    Reconciliation(cluster.world.banks["HDFC"], institution, correct=False)
    _reconcile(cluster)


def _restore_during_debit(cluster: Cluster) -> Institution:
    """Have the ledger lose a payment, and the node notice that and stop while another debit is under way."""
    institution = cluster.world.institutions["HDFC"]
    backup = institution.ledger.copy()
    cluster.commit(cluster.payment())
    cluster.world.advance_clock(1000)
    institution.promptness = 0
    cluster.complete(cluster.payment())
    institution.promptness, institution.ledger = 1, backup
    institution.checks.disturb()
    cluster.world.advance_clock(1000)
    return institution


@catches("votes yes while it is stopped", has_own_ledgers=True)
def a_stopped_bank_votes_no_although_the_ledger_applies_the_debit(cluster: Cluster) -> None:
    _restore_during_debit(cluster).heal()


@catches("reconciles while calls are under way", "keeps waiting in a new generation", has_own_ledgers=True)
def a_correction_waits_for_a_debit_that_is_under_way_and_drops_its_attempt(cluster: Cluster) -> None:
    institution = _restore_during_debit(cluster)
    Reconciliation(cluster.world.banks["HDFC"], institution, correct=True)
    _reconcile(cluster)
