"""Payment requests and mandates of the merchant bob, for an `InProcessCluster`, and a history with all of them."""

from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core import mandates
from nodes.core.coordinator import Answer, Decided, Superseded
from nodes.core.follow_ons import refund_of
from nodes.core.models import Kind, MandateTerms, Period, Reason, RequestTerms, Transaction
from nodes.core.payment_requests import approval_of, cancellation_of, request_expiry_of
from nodes.gateway.logs.commit_log import CommitLog
from nodes.gateway.services.payments.expiry import due_expiries
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.every_kind import CHECKOUT_KINDS, DEADLINE_US, new_id
from tests.support.in_process_cluster import InProcessCluster
from tests.support.recovery import log_location

TERMS = MandateTerms(60, 100, Period.DAY, "UTC")


def time_us(text: str) -> int:
    """Convert an ISO 8601 time with an offset."""
    return int(datetime.fromisoformat(text).timestamp()) * 1_000_000


def request(
    amount_minor: int, mandate: MandateTerms | None = None, deadline_us=DEADLINE_US, **terms
) -> Transaction:
    created = Transaction(new_id(), "bob", "HDFC", "bob", "HDFC", amount_minor, "INR", "tea", Kind.REQUEST)
    asked = {"request_terms": RequestTerms(b"s" * 16, **terms), "mandate_terms": mandate}
    return replace(created, expires_at_us=deadline_us, duration_s=60, metadata='{"order":"1"}', **asked)


def approval(asked: Transaction, bank: str = "ICICI", payer: str = "alice", now_us: int = 1) -> Transaction:
    return approval_of(asked, new_id(), (payer, bank), now_us)


def grant(cluster: InProcessCluster, terms: MandateTerms = TERMS, amount_minor: int = 0) -> Transaction:
    """Have alice grant a mandate, and return her approval."""
    asked = request(amount_minor, terms, deadline_us=cluster.now_us + DEADLINE_US)
    assert reason_of(cluster.submit(asked)) is Reason.NONE
    granted = approval(asked, now_us=cluster.now_us)
    assert reason_of(cluster.submit(granted)) is Reason.NONE
    return granted


def charge(cluster: InProcessCluster, granted: Transaction, amount_minor: int) -> Transaction:
    return mandates.charge_of(granted, new_id(), amount_minor, cluster.now_us)


def reason_of(answer: Answer) -> Reason:
    assert isinstance(answer, Decided | Superseded), answer
    return answer.decision.reason if isinstance(answer, Decided) else answer.reason


def follow_on(cluster: InProcessCluster) -> list[Kind]:
    """Do what is due, as the gateway would, and return the kinds that committed."""
    due = [each for each, _ in run_without_loop(due_expiries(cluster.gateway, cluster.now_us))]
    return [each.kind for each in due if not reason_of(cluster.submit(each))]


def write_checkout_history(folder: Path) -> SimpleNamespace:
    """Leave a stopped cluster and its commit log in ``folder``. The banks know only of one revocation."""
    cluster, log = InProcessCluster(folder), CommitLog(log_location(folder), COMMIT_LOG_KEY)
    run_without_loop(log.require_current(cluster.gateway.store)), run_without_loop(log.lead(cluster.gateway.store))
    paid, cancelled, expired, still_open = request(10), request(11), request(12, deadline_us=1), request(13)
    anchored = replace(TERMS, period=Period.ANCHORED_MONTH)
    active, terminated, revoked = grant(cluster, anchored, 5), grant(cluster), grant(cluster)
    charged, revocation = charge(cluster, active, 60), mandates.revocation_of(terminated, "alice", 1)
    committed = [
        *(paid, approval(paid), cancelled, cancellation_of(cancelled, 1), expired, request_expiry_of(expired, 1)),
        *(still_open, charged, refund_of(charged, new_id(), 20), refund_of(active, new_id(), None)),
        *(revocation, mandates.termination_of(revocation, 1), mandates.revocation_of(revoked, "bob", 1)),
    ]
    assert not any(reason_of(cluster.submit(each)) for each in committed)
    assert {each.kind for each in (*committed, revoked)} >= CHECKOUT_KINDS
    assert reason_of(cluster.submit(approval(paid))) is Reason.REQUEST_ALREADY_PAID
    assert reason_of(cluster.submit(charge(cluster, revoked, 1))) is Reason.MANDATE_REVOKED
    cluster.stop(), log.close()
    requests = {"paid": paid, "cancelled": cancelled, "expired": expired, "open": still_open}
    return SimpleNamespace(
        cluster=cluster, committed=committed, active=active, terminated=terminated, revoked=revoked, **requests
    )


def assert_checkout_behaves_like(history: SimpleNamespace, folder: Path) -> None:
    """Start the cluster in ``folder``, and try what ``history`` has ended and what it has left open."""
    cluster = InProcessCluster(folder)
    cluster.now_us = history.cluster.now_us
    assert all(cluster.submit(each).replayed for each in history.committed)
    expected = [
        (approval(history.paid), Reason.REQUEST_ALREADY_PAID),
        (approval(history.cancelled), Reason.REQUEST_CANCELLED),
        (approval(history.expired), Reason.REQUEST_EXPIRED),
        (charge(cluster, history.terminated, 1), Reason.MANDATE_REVOKED),
        (charge(cluster, history.revoked, 1), Reason.MANDATE_REVOKED),
        (charge(cluster, history.active, 41), Reason.MANDATE_PERIOD_LIMIT_EXCEEDED),
        (charge(cluster, history.active, 40), Reason.NONE),
    ]
    assert [reason_of(cluster.submit(each)) for each, _ in expected] == [reason for _, reason in expected]
    assert follow_on(cluster) == [Kind.TERMINATION]
    assert reason_of(cluster.submit(approval(history.open))) is Reason.NONE
    cluster.now_us = DEADLINE_US
    assert run_without_loop(due_expiries(cluster.gateway, cluster.now_us)) == []
    cluster.stop()
    assert cluster.audit().findings == []
