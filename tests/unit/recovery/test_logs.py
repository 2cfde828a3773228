"""What only the gateway knew is restored from its logs, which never overrule a ledger."""

import json
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from nodes.core.coordinator import IdempotencyConflict
from nodes.core.followups import capture_of, refund_of, void_of
from nodes.core.limits import UserLimits
from nodes.core.models import BY_OPERATOR, Reason
from nodes.core.records import RegisteredFile
from nodes.core.totals import Flow
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.gateway.batch import close_window
from nodes.gateway.transaction_log import TransactionLog
from nodes.recovery.rules import RecoveryError
from tests.support.archives import archive_now
from tests.support.every_kind import authorization, close, new_id, payment, settle
from tests.support.in_process_cluster import InProcessCluster, complete
from tests.support.recovery import open_store, rebuild_gateway

pytestmark = pytest.mark.slow

CALLER = SimpleNamespace(audit_fields={})


class LoggingCluster:
    """A cluster, as ``nodes``, with the gateway's logs next to its databases."""

    def __init__(self, folder):
        self.nodes, self.old_copy, self.log = (
            InProcessCluster(folder),
            folder / "old",
            folder / "transactions.json",
        )
        self.audit = PaymentAuditLog(folder / "audit.log", clock=lambda: self.nodes.now_us / 1e6)

    def write_log(self, store):
        with closing(TransactionLog(self.log)) as log:
            complete(log.open(store))

    def close_window(self):
        log = partial(self.audit.record_closing, CALLER)
        return complete(close_window(self.nodes.gateway, "priya", self.nodes.now_us, log))

    def settle(self, window):
        settle(self.nodes, window)
        self.audit.record(CALLER, "settle_window", window=window.number, actor="eve", reference="RTGS")

    def windows(self):
        return [replace(each, entry=0) for each in self.nodes.gateway.windows.closed.values()]

    def recover(self, edit=lambda text: text, *, is_archived=False):
        """Lose the database, or start once on the old copy, which sets the log aside. Then recover and start."""
        nodes, path = self.nodes, self.nodes.paths["gateway"]
        self.write_log(nodes.gateway.store)
        self.log.write_text(edit(self.log.read_text()))
        if is_archived:
            archive_now(self.log)
        nodes.stop(flush_checkpoints=False)
        path.unlink()
        if self.old_copy.exists():
            with open_store(self.old_copy.rename(path)) as store:
                self.write_log(store)
        try:
            return rebuild_gateway(nodes.paths, log_folders=[path.parent])
        finally:
            self.nodes = InProcessCluster(path.parent)
            self.nodes.now_us = nodes.now_us


@pytest.fixture(params=["lost", "old copy"])
def cluster(request, tmp_path):
    cluster = LoggingCluster(tmp_path)
    cluster.nodes.pay(1)
    if request.param == "old copy":
        cluster.nodes.copy_database("gateway", cluster.old_copy)
    yield cluster
    cluster.audit.close()
    cluster.nodes.stop()


def test_every_decline_stays_final_with_its_reason_through_two_recoveries(cluster):
    nodes, paid, expired = cluster.nodes, payment(10), authorization(5, expires_at_us=1)
    for each in (paid, expired, refund_of(paid, new_id(), None)):
        nodes.submit(each)
    [settlement] = settle(nodes, close(nodes))
    limiter = nodes.gateway.coordinator.limiter
    limiter.users, limiter.caps = {"alice": UserLimits(500)}, {"ICICI": 100}
    requests = [
        *(payment(900, end_to_end_id="december"), authorization(200), payment(7)),
        *(refund_of(paid, new_id(), None), refund_of(expired, new_id(), 1), capture_of(expired, new_id(), 2)),
        *(void_of(paid, new_id(), BY_OPERATOR), replace(settlement, payment_id=new_id())),
    ]
    reasons = [nodes.submit(each, unavailable="HDFC").decision.reason for each in requests]
    assert len(set(reasons) - {Reason.NONE}) == len(requests)
    for is_archived in (True, False):
        assert cluster.recover(is_archived=is_archived).damaged_lines == {}
        answers = [cluster.nodes.submit(each) for each in requests]
        assert [(each.replayed, each.decision.reason) for each in answers] == [(True, each) for each in reasons]
    assert cluster.nodes.submit(replace(requests[0], amount_minor=1)) == IdempotencyConflict("amount_minor")


def test_a_decline_is_restored_although_no_bank_can_tell_that_anything_is_missing(cluster):
    cluster.nodes.gateway.coordinator.limiter.caps = {"ICICI": 0}
    cluster.nodes.submit(declined := payment(900))
    cluster.recover()
    assert cluster.nodes.submit(declined).decision.reason is Reason.BANK_LIMIT_EXCEEDED
    cluster.nodes.copy_database("gateway", cluster.old_copy)
    with pytest.raises(RecoveryError, match="nothing to recover"):
        cluster.recover()


def change_last_line(text, *, keep=False, **fields):
    *others, last = text.splitlines(keepends=True)
    return "".join([*others, last * keep, json.dumps(json.loads(last) | fields), "\n"])


DECLINED = {"outcome": "declined", "reason": "bank_unavailable"}


@pytest.mark.parametrize(
    ("change", "commits"),
    [
        ({}, True),
        (DECLINED, False),
        ({"epoch": 2}, None),
        ({"amount_minor": 6}, None),
        (DECLINED | {"keep": True}, None),
    ],
)
def test_a_payment_that_all_banks_hold_ends_as_logged_only_if_the_log_is_about_that_attempt(
    cluster, change, commits
):
    cluster.nodes.pay(2)
    cluster.nodes.submit(held := payment(5), missed_by="HDFC ICICI")
    result = cluster.recover(partial(change_last_line, **change))
    assert (None if result.unknown else cluster.nodes.submit(held).decision.is_committed) is commits


def test_a_log_neither_declines_what_a_bank_has_posted_nor_commits_what_a_bank_has_not_voted_for(cluster):
    cluster.nodes.submit(posted := payment(5))
    cluster.recover(partial(change_last_line, **DECLINED))
    assert cluster.nodes.submit(posted).decision.is_committed
    cluster.nodes.submit(half := payment(5), missed_by="ICICI", unavailable="HDFC")
    cluster.recover(partial(change_last_line, outcome="committed", reason=None))
    assert not cluster.nodes.submit(half).decision.is_committed


@pytest.mark.parametrize("damage", [{"epoch": 2**62}, {"amount_minor": -1}, {"payer": "a"}, {"kind": "gift"}])
def test_damaged_lines_are_counted_and_skipped(cluster, damage):
    cluster.nodes.pay(2)
    result = cluster.recover(lambda text: "\0{\n" + change_last_line(text, **DECLINED, **damage))
    assert (result.declined, list(result.damaged_lines.values())) == (0, [2])


def test_windows_come_back_as_they_were_and_their_credit_does_not(cluster):
    cluster.settle(cluster.close_window())
    cluster.settle(cluster.close_window())
    cluster.nodes.pay(20)
    cluster.nodes.pay(30, payee_bank="SBI")
    cluster.nodes.submit(next(cluster.close_window().debts()).settlement(new_id(), "eve", "RTGS"))
    cluster.close_window()
    cluster.nodes.pay(400)
    before = cluster.windows()
    for _ in range(2):
        assert cluster.recover().restored_windows == {1: True, 2: True, 3: False, 4: False}
        assert cluster.windows() == before
        assert cluster.nodes.gateway.coordinator.limiter.net_debit_minor("SBI") == 0


def test_a_window_that_was_settled_after_the_copy_is_settled_even_without_an_audit_log(cluster):
    nodes = cluster.nodes
    windows = [close(nodes), close(nodes)]
    nodes.pay(20)
    windows.append(close(nodes))
    close(nodes)
    cluster.old_copy.unlink(missing_ok=True)
    nodes.copy_database("gateway", cluster.old_copy)
    for window in windows:
        settle(nodes, window)
    assert cluster.recover().restored_windows == {1: True, 2: True, 3: True}
    assert cluster.nodes.gateway.windows.next_to_settle().number == 4


def test_a_logged_window_that_the_ledgers_contradict_is_named_and_not_restored(cluster):
    cluster.nodes.pay(2)
    cluster.audit.record_closing(
        CALLER, replace(close(cluster.nodes), flows={"ICICI": {"HDFC": Flow("INR", 2, 9)}})
    )
    assert (cluster.recover().lost_windows, cluster.windows()) == ([1], [])


def test_a_payment_file_is_registered_again(cluster):
    cluster.audit.record_file(CALLER, file := RegisteredFile("alice", "décembre" * 17, bytes(range(32))))
    assert cluster.recover().files == 1
    assert complete(cluster.nodes.gateway.store.read_files(0, 9)) == [file]
