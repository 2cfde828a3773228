"""What a user can do, and what happens to payments while the gateway comes and goes. No terminal, no network."""

import queue
import threading
import time
from dataclasses import replace
from datetime import datetime
from types import SimpleNamespace

import pytest

from interbank import (
    Balances,
    DataLoss,
    InvalidRequest,
    Outbox,
    OutboxError,
    OutboxItem,
    OutboxState,
    OutcomeUnknown,
    PaymentRequest,
    Unavailable,
    new_payment_id,
)
from orchestrator.output.errors import CommandError
from orchestrator.shell import outbox_worker as courier
from orchestrator.shell import session as shell_session
from orchestrator.shell.parser import parse
from orchestrator.shell.passwords import Passwords
from orchestrator.shell.rendering import describe_item, render_json, render_text
from orchestrator.shell.results import LoggedIn, NamedOnly
from orchestrator.shell.session import ShellSession
from tests.support.watching import wait_until
from tests.unit.orchestrator.fake_gateway import FakeGateway

DEADLINE_S = 10.0


class Desk:
    """A shell at a fake gateway. ``do`` runs a line; ``told`` has the payments that ended in the background."""

    def __init__(self, path, gateway=None, **passwords):
        self.gateway = gateway or FakeGateway()
        self.outbox = Outbox(path / "outbox.db")
        self.told = queue.Queue()
        self.session = ShellSession(
            self.gateway, self.outbox, "INR", passwords=Passwords(**(passwords or {"at_hand": "alice123"}))
        )
        self.session.waiting.tell = self.told.put

    def do(self, line):
        try:
            return self.session.perform(parse(line))
        finally:
            self.session.waiting.forget_saved()

    def say(self, line):
        return "\n".join(render_text(self.do(line)))

    def next_told(self):
        return self.told.get(timeout=DEADLINE_S)

    def close(self):
        self.gateway.hold.set()
        self.session.close()


@pytest.fixture
def open_desk(tmp_path, closed_at_end):
    """Return a function that opens shells with a common outbox, and closes them when the test is over."""
    return lambda *gateway, **passwords: closed_at_end(Desk(tmp_path, *gateway, **passwords))


@pytest.fixture
def desk(open_desk):
    return open_desk()


@pytest.fixture
def alice(desk):
    """Log alice in at a desk."""
    desk.do("login alice")
    return desk


def test_a_statement_adds_up_despite_a_concurrent_payment(alice, monkeypatch):
    monkeypatch.setattr(shell_session, "_STATEMENT_PAGE_PAYMENTS", 2)
    for amount in (1, 2, 3):
        alice.do(f"pay bob@HDFC {amount} from HDFC")
    look, paid = alice.gateway.balances, []

    def look_while_paying(*args, **options):
        seen = look(*args, **options)
        if not paid:
            paid.append(alice.do("pay bob@HDFC 40 from HDFC"))
        return seen

    alice.gateway.balances = look_while_paying
    hdfc, icici = alice.do(f"statement {datetime.now().astimezone():%Y-%m}").statements
    assert (hdfc.account, hdfc.before_minor, hdfc.after_minor) == ("alice@HDFC", 500_000, 495_400)
    assert [movement.change_minor for movement in hdfc.movements] == [-100, -200, -300, -4_000]
    assert (icici.before_minor, icici.after_minor, icici.movements) == (1_000_000, 1_000_000, [])
    told = alice.say(f"statement {datetime.now().astimezone():%Y-%m}").splitlines()
    assert told[2].split() == ["before", "₹5,000.00"]
    assert told[3].split()[3:] == ["bob@HDFC", "-₹1.00", "₹4,999.00"]
    assert told[-1].split() == ["so", "far", "₹10,000.00"]
    assert alice.say("statement 2020-01").splitlines()[-1].split() == ["after", "₹10,000.00"]


def test_a_statement_needs_the_balances_of_all_banks(alice):
    alice.gateway.balances = lambda **_: Balances((), ("SBI",))
    with pytest.raises(CommandError, match="SBI is away"):
        alice.do("statement 2026-12")


def test_a_payment_is_on_disk_before_it_is_sent(alice):
    kept = []
    pay = alice.gateway.pay

    def look_then_pay(request, **options):
        kept.append(alice.outbox.find("alice", request.payment_id))
        return pay(request, **options)

    alice.gateway.pay = look_then_pay
    alice.do("pay bob@HDFC 1 from ICICI")
    assert kept[0] is not None


def test_a_saved_payment_is_shown_as_unknown_when_the_outbox_cannot_be_read(desk, monkeypatch):
    def fail(*_):
        raise OutboxError("disk I/O error")

    def save(*item):
        for look in ("find", "waiting"):
            monkeypatch.setattr(desk.outbox, look, fail)
        return Outbox(desk.outbox.path).save(*item)

    desk.do("login alice")
    monkeypatch.setattr(desk.outbox, "save", save)
    sent = desk.do("pay bob@HDFC 1 from ICICI")
    assert "Sent, answer unknown" in render_text(sent)[0]
    assert "disk I/O error" in render_text(sent)[0]
    monkeypatch.undo()
    desk.do("outbox send")
    assert desk.outbox.find("alice", sent.item.request.payment_id).state is OutboxState.COMMITTED


def test_a_user_without_accounts_is_told_so():
    assert render_text(Balances((), ())) == ["No accounts. `cluster up` opens those that are new in users.json."]
    assert render_text(Balances((), ("SBI",))) == ["SBI is away; its balance is unknown."]


@pytest.mark.parametrize(
    ("bank", "said"),
    [
        ("HDFC", "HDFC is away; the payment will be sent when HDFC is back."),
        ("SBI", "SBI is away, and a payment there is ahead of it: `outbox ls` shows its ID"),
    ],
)
def test_a_payment_queued_behind_one_to_another_bank_says_so(bank, said):
    request = PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 100, "INR")
    item = OutboxItem("alice", request, OutboxState.NEVER_SENT, "", 0.0)
    assert said in describe_item(item, f"{bank} is away; nothing was begun")


def test_an_invalid_payment_is_not_saved_in_the_outbox(alice):
    for line in ("pay bob@HDFC 0 from ICICI", "pay bob@HDFC 1e3 from ICICI", "pay alice@HDFC 1 from HDFC"):
        with pytest.raises(CommandError):
            alice.do(line)
    assert alice.outbox.items("alice") == []


def test_payments_made_while_the_gateway_is_away_are_sent_in_order_later(alice):
    alice.gateway.is_away = True
    with pytest.raises(Unavailable):
        alice.do("balance HDFC")
    queued = [alice.do(f"pay bob@HDFC {amount} from ICICI") for amount in (1, 2, 3)]
    ids = [sent.item.request.payment_id for sent in queued]
    assert f"Queued as {ids[-1]}" in render_text(queued[-1])[0]
    assert "the gateway is away; the payment will be sent when the gateway is back" in render_text(queued[-1])[0]
    assert len(alice.session.waiting.items) == 3
    alice.gateway.is_away = False
    alice.do("outbox send")
    assert alice.gateway.sent == ids
    assert [item.state for item in alice.outbox.items("alice")] == [OutboxState.COMMITTED] * 3
    assert len(alice.session.waiting.items) == 0


@pytest.mark.parametrize("error", [Unavailable("it is away"), OutcomeUnknown("it did not answer in time")])
def test_payments_can_be_queued_before_the_gateway_accepts_the_login(desk, error):
    log_in, desk.gateway.is_away = desk.gateway.log_in, True

    def fail(*_):
        raise error

    desk.gateway.log_in = fail
    assert desk.do("login alice") == NamedOnly("alice")
    assert desk.do("pay bob@HDFC 1 from ICICI").item.state is OutboxState.NEVER_SENT
    assert desk.gateway.sent == []
    desk.gateway.log_in, desk.gateway.is_away = log_in, False
    assert desk.next_told().state is OutboxState.COMMITTED
    assert desk.session.is_logged_in


def test_an_unanswered_payment_is_unknown_and_retried_with_the_same_id(alice):
    pay, is_lost = alice.gateway.pay, threading.Event()

    def pay_and_lose_the_answer(request, **options):
        result = pay(request, **options)
        if is_lost.is_set():
            return result
        is_lost.set()
        raise OutcomeUnknown("no answer in time")

    alice.gateway.pay = pay_and_lose_the_answer
    sent = alice.do("pay bob@HDFC 1 from ICICI")
    payment_id = sent.item.request.payment_id
    assert render_text(sent)[0].startswith(f"Sent, answer unknown: {payment_id}")
    assert alice.next_told().state is OutboxState.COMMITTED
    assert alice.gateway.sent == [payment_id, payment_id]
    assert alice.gateway.balances_minor["bob@HDFC"] == 300_100


def test_a_shell_can_pay_after_its_outbox_was_deleted(alice):
    alice.gateway.is_away = True
    alice.do("pay bob@HDFC 1 from ICICI")
    alice.outbox.path.unlink()
    wait_until(alice.outbox.path.exists, "another try")
    alice.gateway.is_away = False
    assert alice.do("pay bob@HDFC 2 from ICICI").item.state is OutboxState.COMMITTED
    assert len(alice.gateway.sent) == 1


def test_a_payment_that_needs_the_operator_says_so_and_blocks_no_other(alice):
    pay, asked = alice.gateway.pay, []

    def contradict(request, **options):
        asked.append(request.payment_id)
        if request.memo == "rent" and len(asked) < 3:
            raise DataLoss("HDFC's record of this payment contradicts the gateway's; ask the operator")
        return pay(request, **options)

    alice.gateway.pay = contradict
    rent = alice.do('pay bob@HDFC 7 from ICICI memo "rent"')
    assert (rent.item.state, rent.trouble.partition("; ")[2]) == (OutboxState.UNKNOWN, "ask the operator")
    other = alice.do("pay bob@HDFC 8 from ICICI")
    assert other.item.state is OutboxState.COMMITTED
    assert asked == [rent.item.request.payment_id] * 2 + [other.item.request.payment_id], "once in each round"
    alice.do("outbox send")
    wait_until(lambda: not alice.outbox.waiting("alice"), "its end")


def test_payments_left_by_a_dead_shell_are_shown_and_sent_at_the_next_login(open_desk, alice):
    alice.gateway.is_away = True
    left = alice.do("pay bob@HDFC 1 from ICICI").item.request.payment_id
    alice.session.close()
    alice.gateway.is_away = False
    later = open_desk(alice.gateway)
    logged_in = later.do("login alice")
    assert [item.request.payment_id for item in logged_in.waiting] == [left]
    assert left in "\n".join(render_text(logged_in))
    assert later.next_told().state is OutboxState.COMMITTED


def test_a_new_payment_waits_for_its_own_outcome_while_an_older_one_is_sent(open_desk, alice):
    alice.gateway.is_away = True
    alice.do("pay bob@HDFC 1 from ICICI")
    alice.session.close()
    alice.gateway.is_away = False
    later = open_desk(alice.gateway)
    later.do("login alice")
    assert later.do("pay bob@HDFC 2 from ICICI").item.state is OutboxState.COMMITTED


def test_a_waiting_payment_sent_by_another_shell_is_still_reported(alice):
    alice.gateway.is_away = True
    left = alice.do("pay bob@HDFC 1 from ICICI").item
    Outbox(alice.outbox.path).settle(left, OutboxState.COMMITTED, "")  # as the other shell does
    alice.gateway.is_away = False
    assert alice.next_told().request == left.request
    assert (alice.gateway.sent, alice.told.empty(), alice.session.waiting.items) == ([], True, ())


def test_a_payment_saved_by_another_shell_is_not_shown_as_waiting_for_ever(alice):
    delivery = alice.session._courier._delivery
    deliver_all = delivery.deliver_all

    def deliver_and_be_late(**options):
        delivery.deliver_all = deliver_all
        ended = deliver_all(**options)
        alice.outbox.save("alice", PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 200, "INR"))
        return ended

    delivery.deliver_all = deliver_and_be_late
    alice.do("pay bob@HDFC 1 from ICICI")
    assert alice.next_told().request.amount_minor == 200
    assert alice.session.waiting.items == ()


def test_any_new_login_sends_the_payments_that_waited_for_one(open_desk):
    passwords = iter(["alice123", "wrong", "alice123"])
    desk = open_desk(ask=lambda _: next(passwords))
    desk.do("login alice")
    desk.gateway.expire()
    assert not desk.do("pay bob@HDFC 1 from ICICI").item.state.is_final
    assert desk.session.is_login_needed
    desk.do("balance")
    assert desk.next_told().state is OutboxState.COMMITTED
    assert not desk.session.is_login_needed


def test_every_waiting_payment_is_listed_however_many_are_newer(alice):
    alice.gateway.is_away = True
    first = alice.do("pay bob@HDFC 1 from ICICI").item.request
    for _ in range(50):
        alice.outbox.save("alice", replace(first, payment_id=new_payment_id()))
    assert [item.request for item in alice.do("outbox ls").items][:1] == [first]


def test_logout_lists_waiting_payments_though_the_gateway_is_away(alice):
    alice.gateway.is_away = True
    left = alice.do("pay bob@HDFC 1 from ICICI").item.request.payment_id
    assert left in alice.say("logout")


def test_an_interrupted_wait_loses_no_payment(alice):
    alice.gateway.hold.clear()
    courier = alice.session._courier
    waited = courier._changed.wait

    def interrupt(timeout):
        courier._changed.wait = waited
        raise KeyboardInterrupt

    courier._changed.wait = interrupt
    with pytest.raises(KeyboardInterrupt):
        alice.do("pay bob@HDFC 1 from ICICI")
    alice.gateway.hold.set()
    assert alice.next_told().state is OutboxState.COMMITTED


def test_an_expired_login_is_renewed_if_the_password_is_at_hand(alice):
    alice.gateway.expire()
    assert alice.say("balance HDFC").endswith("₹5,000.00")
    alice.gateway.expire()
    assert alice.do("pay bob@HDFC 1 from ICICI").item.state is OutboxState.COMMITTED
    assert alice.gateway.login_count == 3


def test_an_interactive_user_is_asked_to_renew_an_expired_login(open_desk):
    asked = []
    desk = open_desk(ask=lambda user: asked.append(user) or f"{user}123")
    desk.do("login alice")
    desk.gateway.expire()
    desk.do("balance HDFC")
    desk.gateway.expire()
    assert desk.do("pay bob@HDFC 1 from ICICI").item.state is OutboxState.COMMITTED
    assert asked == ["alice"] * 3


def test_a_wrong_password_is_not_retried_automatically(open_desk):
    desk = open_desk(ask=lambda _: "wrong")
    desk.gateway.is_away = True
    desk.do("login alice")
    desk.gateway.is_away = False
    sent = desk.do("pay bob@HDFC 1 from ICICI")
    assert sent.item.state is OutboxState.NEVER_SENT
    assert not desk.session.is_logged_in
    assert desk.gateway.sent == []


def test_one_shell_serves_one_user_at_a_time(desk):
    assert isinstance(desk.do("login alice"), LoggedIn)
    with pytest.raises(CommandError, match="logout"):
        desk.do("login bob")


def test_after_a_change_the_new_password_is_asked_for(tmp_path):
    typed = iter(["alice123", "violet ladder tuesday"])
    desk = Desk(
        tmp_path,
        at_hand="alice123",
        owner="alice",
        ask=lambda _: next(typed),
        ask_new=lambda: "violet ladder tuesday",
    )
    desk.do("login alice")
    assert desk.say("password") == "alice has a new password. All other logins have ended."
    desk.gateway.expire()
    assert desk.say("balance HDFC")
    assert next(typed, None) is None, "it was asked for"


def test_a_wrong_current_password_changes_nothing_and_keeps_the_login(open_desk):
    desk = open_desk(at_hand="alice123", owner="alice", ask=lambda _: "guess", ask_new=lambda: "another one")
    desk.do("login alice")
    with pytest.raises(CommandError, match="user or password is wrong"):
        desk.do("password")
    assert desk.say("balance HDFC")


def test_after_an_unanswered_password_change_either_password_may_be_valid(open_desk):
    new = "violet ladder tuesday"
    typed = iter(["alice123", new])
    desk = open_desk(at_hand="alice123", owner="alice", ask=lambda _: next(typed), ask_new=lambda: new)
    desk.do("login alice")

    def hang(*_):
        desk.gateway.passwords["alice"] = new
        raise OutcomeUnknown("the gateway did not answer in time")

    desk.gateway.change_password = hang
    with pytest.raises(CommandError, match="in time; your password may be the new one or still the old one: try"):
        desk.do("password")
    desk.do("logout")
    assert desk.say("login alice").startswith("Logged in"), "the old one, which was at hand, was not tried"


def test_a_password_that_was_changed_elsewhere_is_asked_for(open_desk):
    new = "violet ladder tuesday"
    desk = open_desk(at_hand="alice123", owner="alice", ask=lambda _: new)
    desk.do("login alice")
    desk.gateway.passwords["alice"] = new
    desk.gateway.expire()
    assert desk.say("balance HDFC")
    desk.do("logout")
    assert desk.say("login alice").startswith("Logged in")


def test_a_password_can_only_be_changed_interactively(alice):
    with pytest.raises(CommandError, match="only in an interactive shell"):
        alice.do("password")


def test_users_see_their_logins_and_end_one_or_all(desk):
    desk.do("login alice")
    head, own = desk.say("logins").splitlines()
    assert head.split() == ["SINCE", "UNTIL", "CERTIFICATE"]
    assert own.endswith("client/shell  this one")
    assert render_json(desk.do("logins"))["logins"][0]["certificate"] == "client/shell"
    desk.do("logout everywhere")
    desk.do("login alice")
    desk.do("logout")
    assert desk.gateway.ended == ["all", "one"]


def test_logout_everywhere_needs_a_login(desk):
    desk.gateway.is_away = True
    desk.do("login alice")
    with pytest.raises(CommandError, match="log in first: login alice"):
        desk.do("logout everywhere")
    assert desk.say("logout") == "Logged out alice."


def test_payments_left_at_logout_are_not_sent_as_the_next_user(open_desk, monkeypatch):
    monkeypatch.setattr("orchestrator.shell.session._LAST_SEND_S", 0.0)
    desk = open_desk(ask=lambda user: f"{user}123")
    desk.do("login alice")
    desk.gateway.is_away = True
    for _ in range(3):
        desk.do("pay bob@HDFC 1 from ICICI")
    desk.gateway.hold.clear()
    desk.gateway.is_away = False
    wait_until(lambda: desk.gateway.sent, "the first is being sent")
    sending = desk.session._courier._thread
    desk.do("logout")
    desk.do("login bob")
    desk.gateway.hold.set()
    sending.join(DEADLINE_S)
    assert [item.state for item in desk.outbox.items("alice")] == [
        OutboxState.COMMITTED,
        *[OutboxState.NEVER_SENT] * 2,
    ]
    assert desk.told.empty(), "bob is not told what alice has paid"
    desk.do("logout")
    assert len(desk.do("login alice").waiting) == 2
    assert [desk.next_told().state for _ in range(2)] == [OutboxState.COMMITTED] * 2


def test_a_login_renewed_during_logout_ends_as_well(desk, monkeypatch):
    monkeypatch.setattr("orchestrator.shell.session._LAST_SEND_S", 0.0)
    desk.gateway.is_away = True
    desk.do("login alice")
    log_in, begun, may_answer = desk.gateway.log_in, threading.Event(), threading.Event()

    def log_in_late(user, password):
        begun.set()
        may_answer.wait(DEADLINE_S)
        return log_in(user, password)

    desk.gateway.log_in = log_in_late
    desk.gateway.is_away = False
    assert begun.wait(DEADLINE_S)
    renewing = desk.session._courier._thread
    threading.Timer(0.2, may_answer.set).start()
    desk.do("logout")
    renewing.join(DEADLINE_S)
    assert (desk.session.is_logged_in, desk.gateway._user) == (False, "")


def test_json_has_stable_names_minor_units_and_utc(alice):
    fields = render_json(alice.do("pay bob@HDFC 12.50 from ICICI memo lunch"))["payment"]
    assert (fields["state"], fields["amount_minor"], fields["memo"]) == ("committed", 1250, "lunch")
    [listed] = render_json(alice.do("history"))["payments"]
    assert listed["payment_id"] == fields["payment_id"]
    assert listed["decided_at"].endswith("Z")


def test_watch_shows_each_payment_once_even_across_pages(alice, monkeypatch):
    monkeypatch.setattr("orchestrator.shell.session.WATCH_EVERY_S", 0.0)
    monkeypatch.setattr("orchestrator.shell.session._PAGE_PAYMENTS", 2)
    for count in (3, 5, 4):
        watching = alice.session.watch()
        assert next(watching).payments == ()
        new = [alice.do("pay bob@HDFC 1 from ICICI").item.request.payment_id for _ in range(count)]
        assert [view.payment_id for view in next(watching).payments] == new[::-1]
        assert next(watching).payments == ()


def test_watch_remembers_only_the_newest_page(alice, monkeypatch):
    monkeypatch.setattr("orchestrator.shell.session.WATCH_EVERY_S", 0.0)
    monkeypatch.setattr("orchestrator.shell.session._PAGE_PAYMENTS", 2)
    watching = alice.session.watch()
    for _ in range(5):
        alice.do("pay bob@HDFC 1 from ICICI")
        next(watching)
    assert len(watching.gi_frame.f_locals["known"]) == 2


def test_a_refusal_by_the_gateway_uses_the_words_that_the_user_typed(desk):
    def refuse(_, **__):
        raise InvalidRequest("amount_minor: is more than this gateway takes", [])

    desk.gateway.pay = refuse
    desk.do("login alice")
    assert "refused: amount: is more than this gateway takes." in desk.say("pay bob@HDFC 1 from ICICI")
    assert "refused: amount: is more" in desk.say("outbox ls")


def test_a_script_can_cancel_a_waiting_payment_before_it_is_sent(open_desk, alice):
    alice.gateway.is_away = True
    kept, taken_back = (alice.do("pay bob@HDFC 1 from ICICI").item.request.payment_id for _ in range(2))
    alice.session.close()
    alice.gateway.is_away = False
    script = open_desk(alice.gateway)
    script.session.sends_at_login = False
    script.do("login alice")
    assert script.do(f"outbox cancel {taken_back}").item.state is OutboxState.CANCELLED
    script.session.finish()
    script.session.close()
    assert alice.gateway.sent[-1] == kept
    assert script.outbox.find("alice", kept).state is OutboxState.COMMITTED


@pytest.mark.parametrize("send", [lambda desk: desk.session.finish(), lambda desk: desk.do("outbox send")])
def test_a_script_sends_everything_that_waits_however_long_that_takes(open_desk, alice, monkeypatch, send):
    """`outbox send` sent 400 of 5,000 waiting payments and ignored the rest, which expire."""
    alice.gateway.is_away = True
    for amount in range(1, 11):
        alice.do(f"pay bob@HDFC {amount} from ICICI")
    alice.session.close()
    alice.gateway.is_away = False
    monkeypatch.setattr(courier, "_ROUND_MAX_S", 0.4)
    monkeypatch.setattr(alice.gateway, "hold", SimpleNamespace(wait=lambda _: time.sleep(0.12), set=lambda: None))
    script = open_desk(alice.gateway)
    script.session.sends_at_login = False
    script.do("login alice")
    send(script)
    assert script.outbox.waiting("alice") == []
    assert script.told.qsize() == 10
    assert script.session.waiting.items == ()


def test_a_script_does_not_wait_twice_for_the_same_payment(alice):
    alice.gateway.is_away = True
    assert not alice.do("pay bob@HDFC 1 from ICICI").item.state.is_final
    alice.session._patience_s = 2 * DEADLINE_S
    began = time.monotonic()
    alice.session.finish()
    assert time.monotonic() - began < DEADLINE_S


def test_a_history_with_older_payments_says_so(alice):
    alice.do("pay bob@HDFC 1 from ICICI")
    alice.do("pay bob@HDFC 2 from ICICI")
    assert alice.say("history -n 1").endswith(
        "There are older ones: `history -n COUNT` and `statement` show them."
    )
    assert "older" not in alice.say("history -n 2")
