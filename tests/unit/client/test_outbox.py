"""Saved payments survive the death of the process, in order, until their outcome is known."""

import os
import signal
import subprocess
import sys
import threading
from dataclasses import replace

import apsw
import pytest

from interbank import CannotCancel, Outbox, OutboxError, OutboxState, PaymentOrder, new_payment_id
from interbank import outbox as outbox_module
from interbank.errors import IdempotencyConflict, InvalidArgument
from interbank.failpoints import set_failpoint_hook
from nodes.common.failpoints import Trigger, arm_failpoint, enable_failpoints, failpoint


def request(payment_id=""):
    return PaymentOrder(payment_id or new_payment_id(), "alice@ICICI", "bob@HDFC", 100, "INR", "rent")


@pytest.fixture
def outbox(tmp_path):
    return Outbox(tmp_path / "state" / "outbox.db")


def test_an_unused_outbox_is_empty_and_creates_no_file(outbox):
    assert outbox.waiting("alice") == outbox.items("alice") == outbox.all_items() == []
    assert not outbox.path.exists()


def test_saved_payments_come_back_complete_and_in_order(outbox):
    saved = [outbox.save("alice", request()) for _ in range(3)]
    of_bob = outbox.save("bob", request())
    assert outbox.waiting("alice") == saved
    assert outbox.waiting("bob") == [of_bob]
    assert outbox.all_items() == [*saved, of_bob]


def test_two_spellings_of_a_user_have_the_same_items(outbox):
    item = outbox.save("Alice", request())
    assert outbox.save("alice", item.request) == item
    assert outbox.waiting("ALICE") == outbox.items("ALICE") == [item]
    assert outbox.cancel("ALICE", item.request.payment_id).state is OutboxState.CANCELLED


def test_an_item_goes_from_never_sent_to_unknown_to_its_end_and_no_further(outbox):
    item = outbox.save("alice", request())
    assert outbox.find("alice", item.request.payment_id).state is OutboxState.NEVER_SENT
    outbox.mark_sent(item)
    assert outbox.find("alice", item.request.payment_id).state is OutboxState.UNKNOWN
    outbox.settle(item, OutboxState.COMMITTED, "")
    outbox.settle(item, OutboxState.DECLINED, "insufficient_funds")
    assert outbox.find("alice", item.request.payment_id).state is OutboxState.COMMITTED
    assert outbox.waiting("alice") == []


def test_the_last_unanswered_send_decides_what_may_still_arrive(tmp_path):
    now = [0.0]
    outbox = Outbox(tmp_path / "outbox.db", uptime=lambda: now[0])
    item = outbox.save("alice", request())
    for at in (0.0, 2.0 * outbox_module.IN_FLIGHT_MAX_S):
        now[0] = at
        outbox.mark_sent(item)
    now[0] += 1.0
    earlier = outbox.mark_sent(item)
    assert earlier.sent_at == 2.0 * outbox_module.IN_FLIGHT_MAX_S
    assert outbox.may_be_in_flight(earlier)


def test_a_send_from_before_a_reboot_may_not_arrive_later_than_any_other(tmp_path):
    """Otherwise it would delay its user's later items for as long as the machine had run before the reboot."""
    now = [7200.0]
    outbox = Outbox(tmp_path / "outbox.db", uptime=lambda: now[0])
    item = outbox.save("alice", request())
    outbox.mark_sent(item)
    now[0] = 0.0
    earlier = outbox.mark_sent(item)
    assert outbox.may_be_in_flight(earlier)
    outbox.unmark_sent(item, earlier)
    now[0] = outbox_module.IN_FLIGHT_MAX_S + 1.0
    assert not outbox.may_be_in_flight(outbox.mark_sent(item))


def test_items_of_two_users_under_one_id_are_independent(outbox):
    of_alice = outbox.save("alice", request())
    payment_id = of_alice.request.payment_id
    of_bob = outbox.save("bob", request(payment_id))
    outbox.mark_sent(of_bob)
    assert outbox.find("alice", payment_id).state is OutboxState.NEVER_SENT
    outbox.settle(of_alice, OutboxState.DECLINED, "insufficient_funds")
    assert outbox.find("bob", payment_id).state is OutboxState.UNKNOWN


def test_a_cancelled_item_is_not_marked_as_sent(outbox):
    item = outbox.save("alice", request())
    outbox.cancel("alice", item.request.payment_id)
    assert outbox.mark_sent(item).state is OutboxState.CANCELLED
    assert outbox.find("alice", item.request.payment_id).state is OutboxState.CANCELLED


def test_an_item_that_is_gone_from_the_outbox_is_not_sent_but_may_still_be_settled(outbox):
    item = outbox.save("alice", request())
    outbox.path.unlink()
    with pytest.raises(OutboxError, match="is no longer in the outbox"):
        outbox.mark_sent(item)
    outbox.settle(item, OutboxState.COMMITTED, "")
    assert outbox.all_items() == []


def test_an_expired_item_is_not_marked_as_sent(outbox):
    item = outbox.save("alice", request())
    later = Outbox(outbox.path, clock=lambda: item.saved_at + outbox_module.EXPIRES_AFTER_S + 1)
    assert later.mark_sent(item).state is OutboxState.EXPIRED
    assert outbox.find("alice", item.request.payment_id).state is OutboxState.NEVER_SENT


@pytest.mark.parametrize(
    ("state", "message"),
    [
        (OutboxState.UNKNOWN, "was sent, and its outcome is not known"),
        (OutboxState.COMMITTED, "is already final"),
        (OutboxState.CANCELLED, "is already final"),
    ],
)
def test_only_an_item_that_was_never_sent_can_be_cancelled(outbox, state, message):
    item = outbox.save("alice", request())
    if state is OutboxState.CANCELLED:
        assert outbox.cancel("alice", item.request.payment_id).state is OutboxState.CANCELLED
    else:
        outbox.settle(item, state, "")
    with pytest.raises(CannotCancel, match=message):
        outbox.cancel("alice", item.request.payment_id)
    assert outbox.find("alice", item.request.payment_id).state is state


def test_another_users_item_cannot_be_cancelled(outbox):
    item = outbox.save("alice", request())
    with pytest.raises(CannotCancel, match="no payment"):
        outbox.cancel("bob", item.request.payment_id)
    assert outbox.waiting("alice") == [item]


def test_an_item_expires_after_a_day_unless_it_was_sent(outbox):
    kept, sent = outbox.save("alice", request()), outbox.save("alice", request())
    outbox.mark_sent(sent)
    a_day_later = kept.saved_at + outbox_module.EXPIRES_AFTER_S + 1
    later = Outbox(outbox.path, clock=lambda: a_day_later)
    assert [later.is_expired(item) for item in later.waiting("alice")] == [True, False]


def test_a_saved_payment_survives_kill_9(outbox):
    program = (
        "import sys, time; from pathlib import Path; from interbank import *;"
        "request = PaymentOrder(sys.argv[2], 'alice@ICICI', 'bob@HDFC', 1, 'INR');"
        "Outbox(Path(sys.argv[1])).save('alice', request);"
        "print('saved', flush=True); time.sleep(60)"
    )
    payment_id = new_payment_id()
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", program, str(outbox.path), payment_id]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as saving:
        assert saving.stdout.readline() == b"saved\n"
        saving.send_signal(signal.SIGKILL)
    assert [item.request.payment_id for item in outbox.waiting("alice")] == [payment_id]


def test_concurrent_writers_of_an_outbox_wait_for_each_other(outbox):
    def save_many():
        for _ in range(20):
            Outbox(outbox.path).save("alice", request())

    threads = [threading.Thread(target=save_many) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert len(outbox.waiting("alice")) == 60


def test_a_file_that_is_not_an_outbox_is_named(outbox):
    outbox.path.parent.mkdir()
    outbox.path.write_text("not a database, but long enough to be taken for one" * 100)
    with pytest.raises(
        OutboxError, match=r"outbox\.db is corrupt: move the file away, and check the payment history"
    ):
        outbox.items("alice")


def test_a_truncated_outbox_is_reported_and_shows_nothing(outbox):
    for _ in range(100):
        outbox.save("alice", request())
    size = outbox.path.stat().st_size
    for left in (0.9, 0.6, 0.3):
        os.truncate(outbox.path, int(size * left))
        for read in (outbox.waiting, outbox.items):
            with pytest.raises(OutboxError, match=r"outbox\.db .* move the file away"):
                read("alice")


def test_a_damaged_outbox_is_reported_by_its_own_name_also_when_it_is_copied(outbox, tmp_path):
    outbox.save("alice", request())
    with outbox.path.open("r+b") as file:
        file.seek(4096)  # after the first page, which has the schema
        file.write(bytes(4096))
    with pytest.raises(
        OutboxError, match="move the file away, and check the payment history before you pay again"
    ):
        outbox.items("alice")
    with pytest.raises(OutboxError, match=str(outbox.path)):
        outbox.copy_to(tmp_path / "copy.db")


@pytest.fixture
def inject(tmp_path):
    """Make the outbox's disk fail once, at a failpoint."""
    path = tmp_path / "shell.order"
    enable_failpoints(path, full=apsw.FullError, io_error=apsw.IOError)
    set_failpoint_hook(failpoint)

    def inject(point, action):
        arm_failpoint(path, Trigger(number=point, point=point, action=action, hit=1, until_s=2**40))

    yield inject
    enable_failpoints(None)
    set_failpoint_hook(None)


def test_a_full_disk_saves_no_payment_and_reports_it(outbox, inject):
    inject("client.outbox.before-save", "full")
    with pytest.raises(OutboxError, match=r"the outbox .* failed: database or disk is full"):
        outbox.save("alice", request())
    assert outbox.waiting("alice") == []


def test_a_disk_that_fails_after_the_commit_leaves_the_payment_saved(outbox, inject):
    inject("client.outbox.after-save", "commit-then-error")
    with pytest.raises(OutboxError, match="check which payments it contains before you pay again"):
        outbox.save("alice", request())
    assert [item.state for item in outbox.waiting("alice")] == [OutboxState.NEVER_SENT]


def test_an_item_whose_end_cannot_be_written_is_unchanged(outbox, inject):
    item = outbox.save("alice", request())
    outbox.mark_sent(item)
    inject("client.outbox.before-update", "full")
    with pytest.raises(OutboxError, match="disk is full"):
        outbox.settle(item, OutboxState.COMMITTED, "")
    assert outbox.find("alice", item.request.payment_id).state is OutboxState.UNKNOWN


@pytest.mark.parametrize("version", [5, 8])
def test_an_outbox_of_another_version_is_rejected_and_left_untouched(outbox, version):
    outbox.save("alice", request())
    connection = apsw.Connection(str(outbox.path))
    connection.pragma("user_version", version)
    connection.close()
    before = outbox.path.read_bytes()
    with pytest.raises(OutboxError, match=f"has schema version {version}"):
        outbox.save("alice", request())
    assert outbox.path.read_bytes() == before


def test_the_outbox_is_private_and_syncs_every_commit(outbox):
    with outbox._open() as connection:
        assert (connection.pragma("journal_mode"), connection.pragma("synchronous")) == ("wal", 2)
    assert [path.stat().st_mode & 0o077 for path in (outbox.path, outbox.path.parent)] == [0, 0]


def test_saving_a_payment_again_changes_nothing(outbox):
    item = outbox.save("alice", request())
    outbox.settle(item, OutboxState.COMMITTED, "")
    assert outbox.save("alice", item.request).state is OutboxState.COMMITTED
    assert len(outbox.all_items()) == 1
    with pytest.raises(IdempotencyConflict):
        outbox.save("alice", replace(item.request, amount_minor=101))


def test_threads_that_save_the_same_payment_at_once_save_it_once(outbox):
    for _ in range(10):
        same, together, saved = request(), threading.Barrier(4), []

        def save(same=same, together=together, saved=saved):
            together.wait()
            saved.append(outbox.save("alice", same))

        threads = [threading.Thread(target=save) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(saved) == 4
        assert len(set(saved)) == 1
    assert len(outbox.items("alice")) == 10


@pytest.mark.parametrize("fields", [{"amount_minor": 12.5}, {"amount_minor": 2**70}, {"memo": "\ud800"}])
def test_what_no_message_can_hold_is_rejected_before_it_is_saved_and_not_blamed_on_the_file(outbox, fields):
    with pytest.raises(InvalidArgument):
        outbox.save("alice", replace(request(), **fields))
    assert outbox.all_items() == []


def test_a_payment_without_a_memo_is_saved_as_it_would_be_paid(outbox):
    without_memo = replace(request(), memo=None)
    assert outbox.save("alice", without_memo) == outbox.save("alice", without_memo)
    assert [item.request.memo for item in outbox.waiting("alice")] == [""]


def test_an_item_keeps_its_references(outbox):
    new = outbox.save("alice", replace(request(), end_to_end_id="E2E-1", creditor_reference="RF18"))
    assert outbox.waiting("alice") == [new]
    assert (new.request.end_to_end_id, new.request.creditor_reference) == ("E2E-1", "RF18")


def test_an_item_keeps_its_metadata_and_its_key_as_written(outbox):
    saved = replace(request(), payment_id="Order 17", metadata={"cart": "é"})
    outbox.save("alice", saved)
    assert outbox.find("alice", "Order 17").request.to_proto() == saved.to_proto()
    with pytest.raises(IdempotencyConflict):
        outbox.save("alice", replace(saved, metadata={"cart": "other"}))


@pytest.mark.slow
def test_a_user_neither_sees_nor_changes_the_items_of_another_with_the_same_key(outbox):
    mine, theirs = (outbox.save(user, request("rent")) for user in ("alice", "bob"))
    assert outbox.items("alice") == outbox.unacknowledged("alice") == [mine]
    assert outbox.find("alice", theirs.transaction_id) is None
    outbox.acknowledge(outbox.cancel("alice", "rent"))
    assert (outbox.unacknowledged("alice"), outbox.unacknowledged("bob")) == ([], [theirs])


@pytest.mark.parametrize("state", OutboxState)
@pytest.mark.slow
def test_only_an_item_that_ended_without_being_started_can_be_discarded(outbox, state):
    outbox.settle(item := outbox.save("alice", request()), state, "")
    outbox.discard_unstarted("alice", item.request.payment_id)
    assert (not outbox.all_items()) == (state.name in ("REJECTED", "EXPIRED", "CANCELLED"))


@pytest.mark.slow
def test_the_newest_items_are_listed_and_an_outcome_that_nobody_saw_counts_for_a_day(outbox):
    for key in "abc":
        outbox.settle(item := outbox.save("alice", request(key)), OutboxState.COMMITTED, "")
    assert [each.request.idempotency_key for each in outbox.items("alice", 2)] == ["b", "c"]
    assert Outbox(outbox.path, clock=lambda: item.saved_at + 25 * 3600).unacknowledged("alice") == []
