"""Follow-ons, account statuses, limits, payment requests and mandates."""

from msgspec.structs import replace

from interbank.group_ids import list_leg_ids
from nodes.core.follow_ons import capture_of, expiry_of, refund_of, void_of
from nodes.core.mandates import charge_of, revocation_of
from nodes.core.models import Kind, Transaction
from nodes.core.payment_requests import cancellation_of
from tests.simulation.simulator.gateway import TIMEOUT_MS, Call, Gateway
from tests.simulation.simulator.network import CALLERS, GATEWAY, NEW_USER
from tests.simulation.simulator.rules import as_requested
from tests.simulation.simulator.scripts.cluster import ALICE, BOB, Cluster, catches


def _cap(cluster: Cluster, cap_minor: int) -> None:
    """Set the net debit cap of HDFC."""
    cluster.world.limits = {}, {"HDFC": cap_minor}
    cluster.operate(Gateway.reload_limits)


def _charge(cluster: Cluster, grant: Transaction, amount_minor: int = 10) -> Transaction:
    return charge_of(grant, cluster.new_id(), amount_minor, cluster.now_us)


@catches(
    "lets the payer capture",
    "lets the payer void",
    "lets a customer act as the operator",
    "lets anybody order an expiry",
    "lets a customer open an account",
    is_mixed=True,
)
def a_bank_refuses_an_order_from_the_wrong_initiator(cluster: Cluster) -> None:
    authorization = cluster.commit(cluster.authorization())
    cluster.world.advance_clock(30_000)
    for order in (
        capture_of(authorization, cluster.new_id(), 10),
        void_of(authorization, cluster.new_id(), "bob"),
        expiry_of(authorization, cluster.now_us),
        cluster.by_operator(Kind.OPEN, (NEW_USER, "HDFC")),
        cluster.by_operator(Kind.DEPOSIT, ALICE, 10),
    ):
        cluster.forge(replace(order, other_initiator="alice"), has_consent=False)


@catches(
    "trusts the gateway's check of a follow-on",
    "lets a follow-on name other accounts",
    "accepts an early expiry",
    "ignores the follow-ons in doubt",
    "does not load the follow-ons of a journal",
    "forgets the follow-ons in doubt at startup",
    is_mixed=True,
)
def a_bank_checks_a_follow_on_against_its_own_journal_and_holds(cluster: Cluster) -> None:
    cluster.forge(expiry_of(cluster.commit(cluster.authorization()), cluster.now_us), has_consent=True)
    payment = cluster.commit(cluster.payment(100))
    cluster.commit(refund_of(payment, cluster.new_id(), 60))
    cluster.forge(replace(refund_of(payment, cluster.new_id(), 10), payee="carol"), has_consent=True)
    cluster.forge(refund_of(payment, cluster.new_id(), 60), has_consent=True)
    cluster.prepare(refund_of(payment, cluster.new_id(), 30))
    cluster.restart("HDFC")
    cluster.forge(refund_of(payment, cluster.new_id(), 30), has_consent=True)


@catches("checks the deadline of a capture before it waits", "captures at the deadline", is_mixed=True)
def a_capture_that_waits_behind_another_until_the_deadline_is_declined(cluster: Cluster) -> None:
    authorization = cluster.commit(cluster.authorization())
    cluster.world.advance_clock(30_000 - TIMEOUT_MS)
    cluster.request(capture_of(authorization, cluster.new_id(), 10))
    cluster.world.advance_clock(1)
    cluster.request(capture_of(authorization, cluster.new_id(), 10))
    cluster.world.advance_clock(TIMEOUT_MS - 1)


@catches(
    "refunds no capture",
    "refunds up to the authorized amount",
    "applies a lowered cap to a capture",
    is_mixed=True,
)
def a_capture_ignores_a_lowered_cap_and_is_refundable_up_to_its_own_amount(cluster: Cluster) -> None:
    authorization = cluster.commit(cluster.authorization())
    _cap(cluster, 0)
    capture = cluster.commit(capture_of(authorization, cluster.new_id(), 40))
    cluster.complete(refund_of(capture, cluster.new_id(), 41))
    cluster.commit(refund_of(capture, cluster.new_id(), 40))


@catches(
    "declines a void for a frozen account",
    "lets a frozen account pay",
    "cannot unfreeze an account",
    "lets a frozen account be charged",
    is_mixed=True,
    has_checkout=True,
)
def a_frozen_account_allows_only_a_release_and_an_unfreeze(cluster: Cluster) -> None:
    grant, authorization = cluster.grant_mandate(), cluster.commit(cluster.authorization())
    cluster.commit(cluster.by_operator(Kind.FREEZE))
    cluster.complete(cluster.payment())
    cluster.complete(cluster.payment(10, BOB, ALICE))
    cluster.complete(as_requested(_charge(cluster, grant)))
    cluster.commit(void_of(authorization, cluster.new_id(), "bob"))
    cluster.commit(cluster.by_operator(Kind.UNFREEZE))


@catches("closes an account with incoming money", "pays an account that is closing", is_mixed=True)
def a_closure_and_an_incoming_payment_exclude_each_other(cluster: Cluster) -> None:
    cluster.commit(cluster.by_operator(Kind.WITHDRAWAL, ALICE, 300))
    cluster.prepare(cluster.payment(10, BOB, ALICE))
    cluster.prepare(cluster.by_operator(Kind.CLOSE))
    cluster.deliver_all()
    cluster.commit(cluster.by_operator(Kind.WITHDRAWAL, ALICE, 10))
    cluster.prepare(cluster.by_operator(Kind.CLOSE))
    cluster.prepare(cluster.payment(10, BOB, ALICE))


@catches("reopens a closed account", is_mixed=True)
def an_unfreeze_that_commits_after_a_closure_leaves_the_account_closed(cluster: Cluster) -> None:
    cluster.commit(cluster.by_operator(Kind.WITHDRAWAL, ALICE, 300))
    cluster.prepare(cluster.by_operator(Kind.UNFREEZE))
    vote = cluster.intercept("receive_response")
    cluster.commit(cluster.by_operator(Kind.CLOSE))
    cluster.deliver(vote)


@catches("exempts refunds from the cap", "exempts a charge from the cap", is_mixed=True, has_checkout=True)
def a_cap_applies_to_refunds_and_charges(cluster: Cluster) -> None:
    grant, payment = cluster.grant_mandate(), cluster.commit(cluster.payment(10, BOB, ALICE))
    _cap(cluster, 0)
    cluster.complete(refund_of(payment, cluster.new_id(), 10))
    cluster.complete(as_requested(_charge(cluster, grant)))


@catches(
    "covers an authorization with the open window's credit",
    "commits on the credit of a window that has closed",
    "counts a closed window's credit towards the cap",
    is_mixed=True,
)
def the_credit_of_a_window_covers_only_what_commits_in_that_window(cluster: Cluster) -> None:
    _cap(cluster, 0)
    cluster.commit(cluster.payment(100, BOB, ALICE))
    cluster.complete(cluster.authorization())
    cluster.prepare(cluster.payment(100))
    cluster.operate(Gateway.close_window)
    cluster.deliver_all()
    cluster.complete(cluster.payment(100))


@catches("rechecks only the last leg against the cap", is_mixed=True, has_groups=True)
def a_closed_window_declines_a_group_whose_last_leg_stays_within_its_bank(cluster: Cluster) -> None:
    _cap(cluster, 0)
    cluster.commit(cluster.payment(100, BOB, ALICE))
    first, last = list_leg_ids(key_id := cluster.new_id(), 2)
    legs = cluster.payment(100, payment_id=first), cluster.payment(payee=("bob", "HDFC"), payment_id=last)
    cluster.world.callers.submit_group(Call(CALLERS, 0, legs[0], legs, (key_id, "alice")))
    cluster.deliver_in_order("pay", "receive")
    cluster.operate(Gateway.close_window)
    cluster.deliver_all()


@catches(
    "omits payments in flight from the limit of an API key",
    "omits authorizations from the limit of an API key",
    is_mixed=True,
    has_checkout=True,
)
def the_limit_of_an_api_key_counts_authorizations_and_payments_in_flight(cluster: Cluster) -> None:
    cluster.commit(cluster.authorization(60, api_key_id="shop"))
    for _ in range(2):
        cluster.request(cluster.payment(60, api_key_id="shop"))


@catches(
    "accepts an approval for another payee",
    "accepts an approval for another bank",
    "accepts an authorization for a payment",
    "cancels a request during its approval",
    is_mixed=True,
    has_checkout=True,
)
def a_request_ends_with_the_first_approval_that_matches_it(cluster: Cluster) -> None:
    request = cluster.commit(cluster.payment_request())
    cluster.complete(replace(cluster.approval(request), payee="carol"))
    cluster.complete(replace(cluster.approval(request), payee_bank="SBI"))
    cluster.complete(replace(cluster.approval(request), amount_minor=5))
    cluster.complete(replace(cluster.approval(request), kind=Kind.AUTHORIZATION, duration_s=30))
    cluster.request(cluster.approval(request))
    cluster.request(cancellation_of(request, cluster.now_us))


@catches(
    "lets the payer's bank accept another user's charge",
    "lets anybody order a charge",
    "lets a bank ignore the end of a mandate",
    "charges a mandate at its end",
    is_mixed=True,
    has_checkout=True,
)
def only_the_merchant_can_charge_a_mandate_and_only_before_its_end(cluster: Cluster) -> None:
    grant = cluster.grant_mandate(ends_at_us=cluster.now_us + 100_000_000)
    cluster.forge(replace(_charge(cluster, grant), payee="carol", other_initiator="carol"), has_consent=True)
    cluster.forge(replace(_charge(cluster, grant), payee="carol"), has_consent=False)
    cluster.world.advance_clock(100_000)
    cluster.forge(_charge(cluster, grant), has_consent=True)
    cluster.complete(as_requested(_charge(cluster, grant)))


@catches(
    "repeats the id of a declined termination",
    "lets a bank ignore a termination",
    "does not load the termination of a mandate",
    is_mixed=True,
    has_checkout=True,
)
def a_termination_is_repeated_after_a_timeout_and_then_stops_charges_at_the_bank(cluster: Cluster) -> None:
    grant = cluster.grant_mandate()
    cluster.commit(revocation_of(grant, "alice", cluster.now_us))
    cluster.operate(Gateway.expire)
    cluster.world.process_batch(GATEWAY)
    cluster.world.advance_clock(TIMEOUT_MS)
    cluster.operate(Gateway.expire)
    cluster.deliver_all()
    cluster.forge(_charge(cluster, grant), has_consent=True)


@catches("refunds a refund", is_mixed=True)
def a_refund_cannot_be_refunded(cluster: Cluster) -> None:
    refund = cluster.commit(refund_of(cluster.commit(cluster.payment()), cluster.new_id(), 10))
    cluster.complete(refund_of(refund, cluster.new_id(), 10))


@catches("ends an authorization by a capture that timed out", is_mixed=True)
def a_capture_can_commit_behind_one_that_has_timed_out(cluster: Cluster) -> None:
    authorization = cluster.commit(cluster.authorization())
    for _ in range(2):
        cluster.request(capture_of(authorization, cluster.new_id(), 10))
        cluster.world.advance_clock(TIMEOUT_MS // 2)


@catches(
    "settles a debt twice",
    "forgets the cancelled debts at startup",
    "forgets the closed windows at startup",
    "subtracts a window again when it is settled",
    "repeats earlier windows in the next one",
    "settles the newest window first",
    is_mixed=True,
)
def closed_windows_are_settled_once_and_in_order_across_restarts(cluster: Cluster) -> None:
    for amount_minor in (10, 20):
        cluster.commit(cluster.payment(amount_minor))
        cluster.operate(Gateway.close_window)
    for _ in range(2):
        cluster.operate(Gateway.settle)
        cluster.deliver_all()
        cluster.restart(GATEWAY)
        cluster.operate(Gateway.settle)  # This requests the debt again, and marks its window as settled.
        cluster.commit(cluster.payment())
        cluster.operate(Gateway.close_window)


@catches("cancels a request after its deadline", is_mixed=True, has_checkout=True)
def a_request_cannot_be_cancelled_at_its_deadline(cluster: Cluster) -> None:
    request = cluster.commit(cluster.payment_request())
    cluster.world.advance_clock(30_000)
    cluster.complete(cancellation_of(request, cluster.now_us))


@catches(
    "checks the deadline of an approval before it waits",
    is_mixed=True,
    has_checkout=True,
)
def an_approval_that_waits_behind_another_until_the_deadline_loses_to_the_expiry(cluster: Cluster) -> None:
    request = cluster.commit(cluster.payment_request())
    cluster.world.advance_clock(30_000 - TIMEOUT_MS + 1)
    cluster.request(cluster.approval(request))
    cluster.world.advance_clock(TIMEOUT_MS - 2)
    cluster.request(cluster.approval(request))
    cluster.world.advance_clock(1)
    cluster.operate(Gateway.expire)
    cluster.world.process_batch(GATEWAY)
    cluster.world.advance_clock(1)


@catches("lets a refund restore the allowance", "ignores the charges in doubt", is_mixed=True, has_checkout=True)
def refunded_charges_and_charges_in_doubt_count_towards_the_allowance(cluster: Cluster) -> None:
    grant = cluster.grant_mandate()
    charge = cluster.commit(as_requested(_charge(cluster, grant, 60)))
    cluster.commit(refund_of(charge, cluster.new_id(), 60))
    cluster.complete(as_requested(_charge(cluster, grant, 60)))
    for _ in range(2):
        cluster.forge(_charge(cluster, grant, 30), has_consent=True)


@catches("expires a request during its approval", is_mixed=True, has_checkout=True)
def an_expiry_waits_for_an_approval_that_started_in_time(cluster: Cluster) -> None:
    request = cluster.commit(cluster.payment_request())
    cluster.world.advance_clock(30_000 - 1)
    cluster.request(cluster.approval(request))
    cluster.world.advance_clock(1)
    cluster.operate(Gateway.expire)
    cluster.world.process_batch(GATEWAY)
