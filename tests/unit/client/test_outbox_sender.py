"""How a sent item ends: for good and only once, in order; nothing is given up for lost."""

import math
import os
import time
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime
from threading import Event

import pytest

from interbank import (
    ClientClosed,
    DataLoss,
    DeliveryError,
    InvalidArgument,
    NotFound,
    Outbox,
    OutboxError,
    OutboxSender,
    OutboxState,
    OutcomeUnknown,
    PaymentOrder,
    PaymentResult,
    PaymentView,
    PermissionDenied,
    TlsError,
    Unauthenticated,
    Unavailable,
    new_payment_id,
)
from interbank import outbox_sender as sender_module
from interbank.errors import IdempotencyConflict, Internal, NotStarted, ResourceExhausted
from interbank.names import split_transaction_id
from interbank.outbox import EXPIRES_AFTER_S, IN_FLIGHT_MAX_S
from interbank.outbox_sender import classify, lock_path

COMMITTED = PaymentResult("id", "committed", "", replayed=False)
DECLINED = PaymentResult("id", "declined", "insufficient_funds", replayed=False)
PENDING = PaymentResult("id", "pending", "", replayed=False)


class Gateway:
    """Answers each send with the next of the given answers."""

    api_key_id = ""

    def __init__(self, *answers, looked_up=None):
        self.answers = list(answers)
        self.looked_up = looked_up
        self.meanwhile = lambda: None
        self.sent = []

    def send(self, request, *, as_user):
        assert as_user == request.payer_account.partition("@")[0], "whose it is, says so with each send"
        self.sent.append(request.payment_id)
        self.meanwhile()
        return _give(self.answers.pop(0))

    def payment(self, transaction_id, user):
        payment_id, initiator = split_transaction_id(transaction_id)
        assert initiator == user, "others may have paid the user under the same id"
        found = _give(self.looked_up)
        return replace(found, payment_id=found.payment_id or payment_id)


def recorded(outcome, payment_id="", **fields):
    """Return what the gateway shows of a payment, under the requested id unless another is given."""
    accounts = "alice@ICICI", "bob@HDFC"
    view = PaymentView(payment_id, *accounts, 100, "INR", "", outcome, "", "outgoing", datetime.now(UTC), None)
    return replace(view, **fields)


def _give(answer):
    if isinstance(answer, Exception):
        raise answer
    return answer


@pytest.fixture
def outbox(tmp_path, monkeypatch):
    monkeypatch.setattr(sender_module, "sleep_using_event", lambda _: lambda _: None)
    return Outbox(tmp_path / "outbox.db")


def save(outbox, count=1):
    requests = [PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", 100, "INR") for _ in range(count)]
    return [outbox.save("alice", each) for each in requests]


def deliver(outbox, gateway, **options):
    return OutboxSender(outbox, gateway, "alice").deliver_all(until=options.pop("until", Event()), **options)


def test_an_item_whose_sends_started_nothing_can_still_be_cancelled(outbox):
    [item] = save(outbox)
    reported = []
    delivery = OutboxSender(
        outbox,
        Gateway(*[NotStarted("SBI is unavailable")] * 9),
        "alice",
        lambda each, _: reported.append(each.state),
    )
    assert delivery.deliver_all(until=Event(), patience_s=0.0) == []
    assert reported == [OutboxState.NEVER_SENT]
    assert outbox.cancel("alice", item.request.payment_id).state is OutboxState.CANCELLED


def test_an_item_stays_unknown_even_if_the_next_send_starts_nothing(outbox):
    [item] = save(outbox)
    for error in (OutcomeUnknown("late"), NotStarted("SBI is unavailable")):
        deliver(outbox, Gateway(error, error), patience_s=0.0)
    assert outbox.find("alice", item.request.payment_id).state is OutboxState.UNKNOWN


def test_users_do_not_wait_for_the_items_of_others(outbox):
    save(outbox)
    of_bob = outbox.save("bob", PaymentOrder(new_payment_id(), "bob@HDFC", "alice@ICICI", 100, "INR"))
    gateway, ended = Gateway(COMMITTED), []
    gateway.meanwhile = lambda: ended.extend(
        OutboxSender(outbox, Gateway(COMMITTED), "bob").deliver_all(until=Event(), patience_s=0.0)
    )
    deliver(outbox, gateway)
    assert [each.request for each in ended] == [of_bob.request]


@pytest.mark.parametrize(
    ("answer", "state"),
    [
        (COMMITTED, OutboxState.COMMITTED),
        (DECLINED, OutboxState.DECLINED),
        (InvalidArgument("memo", []), OutboxState.REJECTED),
        (PermissionDenied("not yours"), OutboxState.REJECTED),
        (NotFound("no bank"), OutboxState.REJECTED),
        (IdempotencyConflict("used"), OutboxState.REJECTED),
        (PENDING, None),
        (Unavailable("unavailable"), None),
        (ResourceExhausted("busy"), None),
        (OutcomeUnknown("late"), None),
        (Internal("INTERNAL"), None),
    ],
)
def test_only_a_certain_outcome_is_final(answer, state):
    assert classify(answer).state is state


@pytest.mark.parametrize("error", [Unauthenticated("over"), TlsError("another CA")])
def test_an_error_that_no_retry_can_fix_ends_the_round_and_keeps_the_item(outbox, error):
    [item] = save(outbox)
    with pytest.raises(DeliveryError):
        deliver(outbox, Gateway(error))
    assert [each.request for each in outbox.waiting("alice")] == [item.request]


def test_an_item_that_a_closed_client_did_not_send_can_be_cancelled(outbox):
    [item] = save(outbox)
    with pytest.raises(DeliveryError):
        deliver(outbox, Gateway(ClientClosed("make another")))
    assert outbox.cancel("alice", item.request.payment_id).state is OutboxState.CANCELLED


def test_an_unknown_item_is_repeated_under_its_id_before_the_next_is_sent(outbox):
    first, second = save(outbox, 2)
    gateway = Gateway(OutcomeUnknown("late"), Unavailable("unavailable"), COMMITTED, DECLINED)
    ended = deliver(outbox, gateway)
    assert gateway.sent == [first.request.payment_id] * 3 + [second.request.payment_id]
    assert [item.state for item in ended] == [OutboxState.COMMITTED, OutboxState.DECLINED]


def test_an_item_that_needs_an_operator_delays_no_other_and_is_sent_again_next_round(outbox):
    first, second = save(outbox, 2)
    came = deliver(outbox, Gateway(DataLoss("HDFC has it on record otherwise"), COMMITTED))
    assert [(each.request, each.state) for each in came] == [
        (first.request, OutboxState.UNKNOWN),
        (second.request, OutboxState.COMMITTED),
    ]
    assert [each.request for each in deliver(outbox, Gateway(COMMITTED))] == [first.request]


@pytest.mark.parametrize(
    ("looked_up", "state"),
    [
        (recorded("committed"), OutboxState.COMMITTED),
        (recorded("declined"), OutboxState.DECLINED),
        (recorded("committed", amount_minor=99), OutboxState.REJECTED),
        (recorded("committed", payee_account="carol@ICICI"), OutboxState.REJECTED),
        (recorded("committed", memo="another"), OutboxState.REJECTED),
    ],
)
def test_a_rejection_after_an_unknown_send_is_looked_up_first(outbox, looked_up, state):
    save(outbox)
    [ended] = deliver(outbox, Gateway(OutcomeUnknown("late"), PermissionDenied("no more"), looked_up=looked_up))
    assert ended.state is state


def test_a_payment_whose_memo_the_gateway_has_lost_still_matches_its_request(outbox):
    """Such a payment was once reported as refused, and a shop took it for unpaid."""
    request = PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", 100, "INR", "order 17")
    outbox.mark_sent(outbox.save("alice", request))
    [ended] = deliver(outbox, Gateway(PermissionDenied("an auditor now"), looked_up=recorded("committed")))
    assert ended.state is OutboxState.COMMITTED


def test_a_rejection_is_not_final_while_an_earlier_send_may_still_arrive(outbox):
    """A delayed send was once carried out after its user had seen that it never would be."""
    save(outbox)
    answers = OutcomeUnknown("late"), PermissionDenied("suspended"), PermissionDenied("suspended"), COMMITTED
    [ended] = deliver(outbox, Gateway(*answers, looked_up=NotFound("none")))
    assert ended.state is OutboxState.COMMITTED


def test_a_clock_jump_does_not_make_a_rejection_final_too_early(outbox):
    """A payment to a bank added a moment later was once committed after its user had seen a rejection."""
    [item] = save(outbox)
    outbox.mark_sent(item)
    leapt = Outbox(outbox.path, clock=lambda: time.time() + 2 * IN_FLIGHT_MAX_S)
    [ended] = deliver(leapt, Gateway(NotFound("no bank"), COMMITTED, looked_up=NotFound("none")))
    assert ended.state is OutboxState.COMMITTED


def test_an_earlier_send_that_could_arrive_after_the_gateway_had_looked_keeps_a_rejection_from_being_final(outbox):
    """The answer may be read minutes later, as by a shell that was stopped with Ctrl-Z."""
    uptime_s = 0.0

    class Slow(Gateway):
        def payment(self, *asked, **more):
            nonlocal uptime_s
            uptime_s += IN_FLIGHT_MAX_S + 1
            return super().payment(*asked, **more)

    outbox = Outbox(outbox.path, uptime=lambda: uptime_s)
    outbox.mark_sent(*save(outbox))
    [ended] = deliver(outbox, Slow(PermissionDenied("suspended"), COMMITTED, looked_up=NotFound("none")))
    assert ended.state is OutboxState.COMMITTED


def test_a_rejection_is_final_once_no_earlier_send_can_arrive(outbox):
    [item] = save(outbox)
    outbox.mark_sent(item)
    later = Outbox(outbox.path, uptime=lambda: time.monotonic() + IN_FLIGHT_MAX_S + 1)
    [ended] = deliver(later, Gateway(PermissionDenied("suspended"), looked_up=NotFound("none")))
    assert ended.state is OutboxState.REJECTED


def test_answered_sends_do_not_count_as_in_flight(outbox):
    """Otherwise an item that is refused again and again would never end."""
    [item] = save(outbox)
    outbox.mark_sent(item)
    clock = iter(range(100))
    slow = Outbox(outbox.path, uptime=lambda: time.monotonic() + next(clock) * IN_FLIGHT_MAX_S / 5)
    rejections = [PermissionDenied("suspended")] * 50
    [ended] = deliver(slow, Gateway(*rejections, looked_up=NotFound("none")))
    assert ended.state is OutboxState.REJECTED


def test_an_item_sent_by_a_shell_that_died_is_looked_up_when_it_is_rejected(outbox):
    [item] = save(outbox)
    outbox.mark_sent(item)
    [ended] = deliver(outbox, Gateway(PermissionDenied("no more"), looked_up=recorded("committed")))
    assert ended.state is OutboxState.COMMITTED


def test_another_payment_in_flight_under_the_same_id_does_not_end_the_item(outbox):
    [item] = save(outbox)
    outbox.mark_sent(item)
    gateway = Gateway(
        IdempotencyConflict("amount_minor differs"), COMMITTED, looked_up=recorded("pending", amount_minor=99)
    )
    [ended] = deliver(outbox, gateway)
    assert ended.state is OutboxState.COMMITTED


def test_an_item_cancelled_while_another_is_sent_is_never_sent(outbox):
    first, second = save(outbox, 2)
    gateway = Gateway(COMMITTED)
    gateway.meanwhile = lambda: outbox.cancel("alice", second.request.payment_id)
    ended = deliver(outbox, gateway)
    assert gateway.sent == [first.request.payment_id]
    assert [item.state for item in ended] == [OutboxState.COMMITTED, OutboxState.CANCELLED]


def test_an_item_cancelled_while_another_was_sent_is_not_reported_as_expired(outbox, monkeypatch):
    _, second = save(outbox, 2)
    gateway, reported = Gateway(COMMITTED), []

    def cancel_and_wait():
        outbox.cancel("alice", second.request.payment_id)
        monkeypatch.setattr(outbox, "_clock", lambda: time.time() + EXPIRES_AFTER_S + 1)

    gateway.meanwhile = cancel_and_wait
    ended = OutboxSender(outbox, gateway, "alice", lambda item, _: reported.append(item.state)).deliver_all(
        until=Event()
    )
    assert [item.state for item in ended] == [OutboxState.COMMITTED, OutboxState.CANCELLED]
    assert reported == [OutboxState.COMMITTED]


def test_an_expired_item_is_never_sent(outbox, monkeypatch):
    save(outbox)
    monkeypatch.setattr("interbank.outbox.EXPIRES_AFTER_S", -1)
    gateway = Gateway()
    [ended] = deliver(outbox, gateway)
    assert (ended.state, gateway.sent) == (OutboxState.EXPIRED, [])


def test_when_the_clock_is_set_back_no_item_is_sent_without_being_marked(outbox):
    """An item that looked expired only when it was to be marked was once sent but could still be cancelled."""
    [item] = save(outbox)
    readings = iter([item.saved_at, item.saved_at + EXPIRES_AFTER_S + 1])
    gateway = Gateway(COMMITTED)
    set_back = Outbox(outbox.path, clock=lambda: next(readings, item.saved_at))
    [ended] = deliver(set_back, gateway)
    assert (ended.state, gateway.sent) == (OutboxState.EXPIRED, [])


@pytest.mark.parametrize(
    ("first_answer", "state"),
    [(NotStarted("SBI is unavailable"), OutboxState.EXPIRED), (OutcomeUnknown("late"), OutboxState.COMMITTED)],
)
def test_only_an_item_that_was_never_sent_expires_while_it_is_retried(outbox, monkeypatch, first_answer, state):
    """A shell may be left open over a weekend while the bank is unavailable."""
    [item] = save(outbox)
    gateway = Gateway(first_answer, COMMITTED)
    a_day_later = item.saved_at + EXPIRES_AFTER_S + 1
    gateway.meanwhile = lambda: monkeypatch.setattr(outbox, "_clock", lambda: a_day_later)
    [ended] = deliver(outbox, gateway)
    assert ended.state is state


def test_when_patience_ends_the_items_keep_waiting(outbox):
    save(outbox, 2)
    assert deliver(outbox, Gateway(*[Unavailable("unavailable")] * 50), patience_s=0.0) == []
    assert [item.state for item in outbox.waiting("alice")] == [OutboxState.UNKNOWN, OutboxState.NEVER_SENT]


def test_a_stopped_sender_sends_no_further_item(outbox):
    first, _ = save(outbox, 2)
    until, gateway = Event(), Gateway(COMMITTED)
    gateway.meanwhile = until.set
    assert [each.request for each in deliver(outbox, gateway, until=until)] == [first.request]
    assert deliver(outbox, gateway, until=until) == []
    assert gateway.sent == [first.request.payment_id]


def test_a_process_forked_during_a_delivery_does_not_block_the_next(outbox):
    """It inherits the lock, and may live for days."""
    save(outbox)
    gateway, workers = Gateway(COMMITTED, COMMITTED), []
    gateway.meanwhile = lambda: workers.append(_fork_a_waiting_process())
    try:
        deliver(outbox, gateway)
        gateway.meanwhile = lambda: None
        save(outbox)
        assert len(deliver(outbox, gateway, patience_s=0.0)) == 1
    finally:
        for pid, wakes in workers:
            os.close(wakes)
            os.waitpid(pid, 0)


def test_a_process_forked_during_a_delivery_does_not_release_the_lock_by_ending(outbox):
    delivery = OutboxSender(outbox, Gateway(), "alice")
    with ExitStack() as alone:
        alone.enter_context(delivery._sender_lock(Event(), math.inf))
        pid = os.fork()
        if not pid:
            alone.close()
            os._exit(0)
        os.waitpid(pid, 0)
        with OutboxSender(outbox, Gateway(), "alice")._sender_lock(Event(), 0.0) as is_locked:
            assert not is_locked


def _fork_a_waiting_process():
    """Fork a process that waits; return its pid, and a descriptor that ends it when closed."""
    waits, wakes = os.pipe()
    pid = os.fork()
    if not pid:
        os.close(wakes)
        os.read(waits, 1)
        os._exit(0)
    os.close(waits)
    return pid, wakes


def test_an_outbox_that_cannot_be_locked_is_reported_like_one_that_cannot_be_written(outbox):
    """Any other error would end the shell's outbox worker, and nothing would send the payments."""
    save(outbox)
    lock_path(outbox, "alice").mkdir()
    with pytest.raises(OutboxError, match=r"cannot lock the outbox: .*alice\.delivering"):
        deliver(outbox, Gateway(), patience_s=0.0)


def test_two_senders_never_send_at_the_same_time_even_through_a_symlink_to_the_outbox(outbox, tmp_path):
    """Otherwise one records as never sent, and so as cancellable, what the other has sent without an answer."""
    save(outbox)
    (tmp_path / "link").mkdir()
    linked = Outbox(tmp_path / "link" / "outbox.db")
    linked.path.symlink_to(outbox.path)
    gateway, other = Gateway(NotStarted("unavailable")), Gateway(OutcomeUnknown("late"))
    gateway.meanwhile = lambda: deliver(linked, other, patience_s=0.0)
    deliver(outbox, gateway, patience_s=0.0)
    assert other.sent == []


def test_two_senders_never_send_at_the_same_time(outbox):
    save(outbox)
    other = OutboxSender(outbox, Gateway(), "alice")
    with other._sender_lock(Event(), math.inf) as is_locked:
        assert is_locked
        gateway = Gateway(COMMITTED)
        assert deliver(outbox, gateway, patience_s=0.0) == []
        assert gateway.sent == []


def test_the_sender_waits_as_long_as_the_gateway_asks(outbox, monkeypatch):
    waits = []
    monkeypatch.setattr(sender_module, "sleep_using_event", lambda _: waits.append)
    save(outbox)
    deliver(outbox, Gateway(ResourceExhausted("busy", 7.0), COMMITTED))
    assert waits == [7.0]


def test_an_outbox_takes_its_path_its_keys_and_its_users_as_text(tmp_path):
    outbox = Outbox(str(tmp_path / "outbox.db"))
    item = outbox.save("Alice", PaymentOrder.create("Alice@icici", "bob@HDFC", "1", "INR", idempotency_key="tip"))
    assert outbox.find("alice", "tip") == outbox.find("ALICE", item.request.payment_id.upper()) == item
    assert outbox.cancel("Alice", "tip").state is OutboxState.CANCELLED


class GatewayWithKey(Gateway):
    """The client has an API key. Each query for its limit gets the next of ``left``, and the last one repeats."""

    api_key_id = "key_0123456789abcdef"

    def __init__(self, *answers, left, is_decided=False, **options):
        super().__init__(*answers, **options)
        self.left = list(left)
        self.is_decided = is_decided

    def daily_limit_left_minor(self):
        return _give(self.left.pop(0) if self.left[1:] else self.left[0])

    def has_outcome(self, _order):
        return _give(self.is_decided)


def states(outbox):
    return [item.state for item in outbox.items("alice")]


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("state", [OutboxState.NEVER_SENT, OutboxState.UNKNOWN])
@pytest.mark.parametrize("refusal", [PermissionDenied("needs the scope pay"), Unauthenticated("was revoked")])
def test_a_key_that_may_not_pay_leaves_the_items_as_they_were(outbox, refusal, state, is_new):
    first, _ = save(outbox, 2)
    if state is OutboxState.UNKNOWN:
        outbox.mark_sent(first)
    gateway = GatewayWithKey(refusal, left=[refusal], looked_up=NotFound("none"))
    with pytest.raises(DeliveryError, match=refusal.message):
        OutboxSender(outbox, gateway, "alice", is_new=lambda _: is_new).deliver_all(patience_s=0.0)
    assert states(outbox) == [state, OutboxState.NEVER_SENT]


def test_a_payment_that_a_sufficient_key_may_not_make_is_rejected(outbox):
    save(outbox)
    deliver(outbox, GatewayWithKey(PermissionDenied("not your account"), left=[100]))
    assert states(outbox) == [OutboxState.REJECTED]


def test_items_beyond_the_daily_limit_of_a_key_are_not_sent_to_be_declined(outbox):
    first, _, _ = save(outbox, 3)
    gateway = GatewayWithKey(COMMITTED, left=[100, 99])
    with pytest.raises(DeliveryError, match=r"₹1\.00 exceeds the ₹0\.99"):
        deliver(outbox, gateway)
    assert gateway.sent == [first.request.payment_id]
    assert states(outbox) == [OutboxState.COMMITTED, OutboxState.NEVER_SENT, OutboxState.NEVER_SENT]


def test_an_item_that_used_up_the_limit_itself_gets_its_outcome(outbox):
    outbox.mark_sent(*save(outbox))
    gateway = GatewayWithKey(COMMITTED, left=[0])
    assert deliver(outbox, gateway, patience_s=0.0) == [], "it is in flight, so the sender would try again"
    assert (states(outbox), gateway.sent) == ([OutboxState.UNKNOWN], [])
    gateway.is_decided = True
    deliver(outbox, gateway)
    assert states(outbox) == [OutboxState.COMMITTED]


def test_an_unanswered_query_for_the_limit_does_not_make_an_item_count_as_sent(outbox):
    save(outbox)
    assert deliver(outbox, GatewayWithKey(left=[OutcomeUnknown("late")]), patience_s=0.0) == []
    assert states(outbox) == [OutboxState.NEVER_SENT]
