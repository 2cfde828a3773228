"""The worker with a real outbox. The test answers each call to the gateway, so it decides every interleaving."""

import queue
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from interbank import (
    NotStarted,
    Outbox,
    OutboxState,
    OutcomeUnknown,
    PaymentOrder,
    PaymentResult,
    TlsError,
    Unauthenticated,
    new_payment_id,
)
from orchestrator.shell import outbox_worker
from orchestrator.shell.outbox_worker import TRANSITIONS, Event, OutboxWorker, State
from orchestrator.shell.pending import PendingPayments
from tests.support.shell import DEADLINE_S

DOWN, EXPIRED = NotStarted("down"), Unauthenticated("expired")


class Rig:
    """A worker and its client. Each call (``"ping"``, ``"renew"`` or a payment ID) blocks until it is answered."""

    api_key_id = ""

    def __init__(self, path, is_logged_in=True):
        self.calls, self.answers, self.outcomes = queue.Queue(), queue.Queue(), queue.Queue()
        self.outbox = Outbox(path / "outbox.db")
        self.pending = PendingPayments(self.outbox)
        self.pending.switch_user("alice")
        self.pending.on_final = lambda item: self.outcomes.put(item.request.payment_id)
        self.shell = ThreadPoolExecutor(1)
        self.worker = OutboxWorker(
            self.outbox,
            self,
            "alice",
            self.pending,
            is_logged_in=is_logged_in,
            ping=lambda: self.call("ping"),
            renew_session=lambda: self.call("renew"),
        )

    def call(self, name):
        self.calls.put(name)
        if isinstance(answer := self.answers.get(), Exception):
            raise answer
        return answer

    def send(self, request, **_):
        self.call(request.payment_id)
        return PaymentResult(request.payment_id, "committed", "", replayed=False)

    def daily_limit_left_minor(self):
        return 0

    def has_outcome(self, _):
        return False

    def save(self):
        order = PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", 100, "INR")
        self.outbox.save("alice", order)
        self.pending.refresh()
        return order.payment_id

    def expect(self, name):
        assert self.calls.get(timeout=DEADLINE_S) == name

    def serve(self, *steps):
        """Expect these calls in order. A step is the name of a call that succeeds, or a name and its answer."""
        for step in steps:
            name, answer = step if isinstance(step, tuple) else (step, True)
            self.expect(name)
            self.answers.put(answer)

    def flush(self, *steps, patience_s=2 * DEADLINE_S, **options):
        """Require that a flush makes exactly these calls, and then returns without running out of time."""
        flushing = self.shell.submit(self.worker.flush, patience_s=patience_s, **options)
        self.serve(*steps)
        flushing.result(DEADLINE_S)
        assert self.calls.empty()

    def reported(self, count):
        return [self.outcomes.get(timeout=DEADLINE_S) for _ in range(count)]

    def stop_during_call(self, answer):
        self.worker.stop(0)
        self.answers.put(answer)
        self.worker.stop(DEADLINE_S)

    def close(self):
        self.stop_during_call(DOWN)
        self.shell.shutdown(wait=False)


@pytest.fixture
def start(tmp_path, closed_at_end, monkeypatch):
    """Return a function that starts workers on one outbox. Only a wake-up ends the back-off of a probe."""
    monkeypatch.setattr(outbox_worker, "BACKOFF", lambda _: 3600)
    monkeypatch.setattr(outbox_worker, "_RECHECK_TIMEOUT_S", 2 * DEADLINE_S)
    monkeypatch.setattr("interbank.outbox_sender.BACKOFF", lambda _: 0)
    return lambda **options: closed_at_end(Rig(tmp_path, **options))


@pytest.fixture
def rig(start):
    return start()


def test_the_documented_table_is_the_one_that_runs():
    header, _, *rows = (line for line in outbox_worker.__doc__.splitlines() if line.startswith("    "))
    events = {match.start(): Event[match[0]] for match in re.finditer("[A-Z_]+", header)}
    documented = {}
    for row in rows:
        state, *cells = re.finditer("[A-Z_]+", row)
        documented |= {(State[state[0]], events[cell.start()]): State[cell[0]] for cell in cells}
        documented[State[state[0]], Event.STOP] = State.STOPPING
    assert documented | {(State.STOPPING, Event.DETACH): State.STOPPED} == TRANSITIONS


def test_payments_are_sent_and_reported_once_in_order_without_a_probe(rig):
    ids = [rig.save(), rig.save()]
    rig.flush(*ids)
    rig.flush()
    assert list(rig.outcomes.queue) == ids


def test_a_lost_response_is_retried_before_the_next_payment_and_the_next_round_probes(rig):
    first, second = rig.save(), rig.save()
    rig.flush((first, OutcomeUnknown("lost")), first, second)
    assert (list(rig.outcomes.queue), rig.worker.error.message) == ([first, second], "")
    rig.flush("ping", rig.save())


def test_during_an_outage_each_flush_probes_once_and_payments_can_be_cancelled(start):
    rig = start(is_logged_in=False)
    cancelled, kept = rig.save(), rig.save()
    for _ in range(2):
        rig.flush(("ping", DOWN), patience_s=0)
        assert rig.worker.error.message == "down"
    rig.pending.cancel(cancelled)
    rig.flush("ping", kept, patience_s=0)
    assert rig.outbox.waiting("alice") == []


def test_a_caller_waits_for_a_new_probe_instead_of_reporting_an_outage_that_is_over(start):
    rig = start(is_logged_in=False)
    rig.flush(("ping", DOWN), patience_s=0)
    error = rig.shell.submit(lambda: rig.worker.flush(patience_s=0) or rig.worker.error.message)
    rig.serve("ping")
    assert error.result(DEADLINE_S) == ""


def test_the_probe_is_retried_without_a_caller(start, monkeypatch):
    monkeypatch.setattr(outbox_worker, "BACKOFF", lambda _: 0)
    rig = start(is_logged_in=False)
    rig.flush(("ping", DOWN), ("ping", OutcomeUnknown("late")), "ping")
    assert rig.worker.error.message == ""


def test_an_expired_session_is_renewed_without_an_error(rig):
    payment = rig.save()
    rig.flush((payment, EXPIRED), ("ping", EXPIRED), "renew", "ping", payment, patience_s=0)
    assert list(rig.outcomes.queue) == [payment]


def test_a_failed_renewal_needs_a_login_until_a_probe_passes(rig):
    payment = rig.save()
    rig.flush((payment, EXPIRED), ("ping", EXPIRED), ("renew", False))
    rig.worker.wake()
    assert rig.worker.needs_login
    rig.serve("ping", payment)
    assert (rig.reported(1), rig.worker.needs_login) == ([payment], False)


def test_a_certificate_error_keeps_the_payment_and_is_not_retried(rig):
    rig.flush((rig.save(), TlsError("revoked")))
    assert (rig.worker.error.message, rig.worker.needs_login) == ("revoked", False)
    assert [item.state for item in rig.outbox.waiting("alice")] == [OutboxState.NEVER_SENT]


def test_a_caller_waits_only_for_its_own_payment(rig):
    own, later = rig.save(), rig.save()
    flushing = rig.shell.submit(rig.worker.flush, own, patience_s=DEADLINE_S)
    rig.serve(own)
    rig.expect(later)
    flushing.result(DEADLINE_S)
    assert rig.outcomes.empty(), "the caller reports it"


def test_only_a_new_payment_is_sent_beyond_the_daily_limit_of_an_api_key(rig):
    rig.api_key_id, payment = "key_1", rig.save()
    rig.flush(payment_id=payment)
    rig.flush("ping", payment, payment_id=payment, is_new=True)


def test_a_payment_saved_during_a_round_is_sent_without_a_wake_up(rig):
    first = rig.save()
    rig.worker.wake()
    rig.expect(first)
    second = rig.save()
    rig.answers.put(True)
    rig.serve(second)
    assert rig.reported(2) == [first, second]


def test_two_shells_send_a_payment_once_and_both_report_it(rig, start):
    payment, other = rig.save(), start()
    other.pending.refresh()
    rig.worker.wake()
    rig.expect(payment)
    other.worker.wake()
    rig.answers.put(True)
    assert rig.reported(1) == other.reported(1) == [payment]
    assert other.calls.empty()


def test_after_a_stop_the_payment_in_flight_is_recorded_but_not_shown_and_no_other_is_sent(rig):
    first, _ = rig.save(), rig.save()
    rig.worker.wake()
    rig.expect(first)
    rig.stop_during_call(True)
    assert [item.state for item in rig.outbox.items("alice")] == [OutboxState.COMMITTED, OutboxState.NEVER_SENT]
    assert rig.outcomes.empty()


@pytest.mark.parametrize("answer", [True, DOWN, EXPIRED])
def test_a_stop_during_a_probe_is_followed_by_no_payment_login_or_retry(start, answer):
    rig = start(is_logged_in=False)
    rig.save()
    rig.worker.wake()
    rig.expect("ping")
    rig.stop_during_call(answer)
    assert rig.calls.empty()
