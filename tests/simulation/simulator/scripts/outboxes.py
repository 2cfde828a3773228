"""A shell's outbox: calls that arrive late, and retries that are rejected."""

from functools import partial

from msgspec.structs import replace

from interbank.outbox import EXPIRES_AFTER_S, IN_FLIGHT_MAX_S
from tests.simulation.simulator.network import GATEWAY, Message
from tests.simulation.simulator.scripts.cluster import CAROL, Cluster, catches

_DAYS_MS = 2 * EXPIRES_AFTER_S * 1000


def _time_out(cluster: Cluster) -> list[Message]:
    """Have the shell give up on a call, and return the call, which may still arrive."""
    cluster.send_outbox(lambda: None)
    return cluster.intercept("pay")


def _answer(cluster: Cluster) -> None:
    """Have the gateway answer the shell, without any message to or from a bank."""
    cluster.deliver_in_order("pay", "look_up", "answer")


def _deny(cluster: Cluster) -> None:
    """Suspend Alice for one call."""
    cluster.world.suspended.add("alice")
    _answer(cluster)
    cluster.world.suspended.clear()


@catches("cancels other users' payments with the same id")
def a_cancellation_leaves_another_users_payment_with_the_same_id(cluster: Cluster) -> None:
    payment = cluster.save(cluster.payment())
    cluster.save(cluster.payment(payer=CAROL, payment_id=payment.payment_id))
    cluster.world.shells["alice"].cancel(payment)


@catches("sends a payment that expired during an attempt")
def a_payment_that_expires_between_two_refused_connections_is_never_sent(cluster: Cluster) -> None:
    cluster.save(cluster.payment())
    cluster.kill(GATEWAY)
    cluster.send_outbox(partial(cluster.world.advance_clock, _DAYS_MS))


@catches(
    "treats a denied lookup as a rejection",
    "treats a failed lookup as a rejection",
    "treats a pending payment as declined",
)
def a_rejected_retry_does_not_end_a_payment_that_is_in_flight(cluster: Cluster) -> None:
    cluster.save(cluster.payment())
    cluster.deliver(_time_out(cluster))
    cluster.send_outbox(partial(_deny, cluster), partial(_deny, cluster))
    cluster.send_outbox(partial(_deny, cluster), partial(_answer, cluster))


@catches(
    "does not record the time of a send",
    "forgets the send time after a rejected attempt",
    "keeps the time of the first send",
    "assumes after 30 s that a call is lost",
    "assumes that no earlier attempt is in flight",
    "measures time in flight from the save",
    "checks too late whether a call is in flight",
    "assumes that an overdue call is lost",
)
def a_rejected_retry_does_not_end_a_payment_whose_earlier_call_may_still_arrive(cluster: Cluster) -> None:
    cluster.save(cluster.payment())
    _time_out(cluster)
    cluster.world.advance_clock(_DAYS_MS)
    late_call = _time_out(cluster)
    cluster.world.advance_clock(int(IN_FLIGHT_MAX_S * 1000 / 2))
    cluster.send_outbox(partial(_deny, cluster), partial(_answer, cluster))

    def read_the_lookup_days_later() -> None:
        _answer(cluster)
        cluster.deliver(late_call)
        cluster.deliver_all()
        cluster.world.advance_clock(_DAYS_MS)

    cluster.send_outbox(partial(_deny, cluster), read_the_lookup_days_later)
    cluster.deliver(late_call)  # A shell that has wrongly ended the payment never gets as far as that lookup.


@catches("lets a rejected attempt extend an unanswered one")
def a_payment_that_is_always_rejected_ends_once_its_lost_call_cannot_arrive(cluster: Cluster) -> None:
    cluster.save(cluster.payment(payee=("bob", "NOWHERE")))
    _time_out(cluster)


@catches("treats another pending payment as a rejection")
def a_payment_can_commit_after_another_pending_payment_has_released_its_id(cluster: Cluster) -> None:
    payment = cluster.save(cluster.payment())
    late_call = _time_out(cluster)
    cluster.request(replace(payment, amount_minor=11))
    cluster.send_outbox(partial(_answer, cluster), partial(_answer, cluster))
    cluster.restart(GATEWAY)
    cluster.deliver(late_call)


@catches("accepts a payment with another memo as its own")
def a_payment_with_the_same_id_and_another_memo_is_not_taken_for_the_saved_one(cluster: Cluster) -> None:
    payment = cluster.save(cluster.payment())
    _time_out(cluster)
    cluster.commit(replace(payment, memo="rent"))


@catches("continues past an unknown outcome after a final one")
def no_payment_is_sent_behind_one_whose_outcome_is_unknown(cluster: Cluster) -> None:
    for _ in range(3):
        cluster.save(cluster.payment())
    # The user gives up on the second call and then on its payment, but would wait for the third.
    cluster.send_outbox(cluster.deliver_all, lambda: None, None, None, cluster.deliver_all)


@catches("updates other users' payments with the same id", "treats another user's id as used")
def two_users_can_send_payments_with_the_same_id(cluster: Cluster) -> None:
    payment = cluster.save(cluster.payment())
    cluster.save(cluster.payment(payer=CAROL, payment_id=payment.payment_id))


@catches("reports a cancelled payment as expired")
def a_payment_that_is_cancelled_behind_a_slow_call_stays_cancelled(cluster: Cluster) -> None:
    cluster.save(cluster.payment())
    cancel = partial(cluster.world.shells["alice"].cancel, cluster.save(cluster.payment()))

    def read_the_answer_days_later() -> None:
        cluster.deliver_all()
        cluster.world.advance_clock(_DAYS_MS)

    cluster.send_outbox(cancel, read_the_answer_days_later, cluster.deliver_all)
