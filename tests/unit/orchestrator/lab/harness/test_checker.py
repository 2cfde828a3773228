"""The checker passes a correct run, and each of its checks can fail."""

import json
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from uuid import uuid4

import pytest

from interbank import NotFound, OutboxItem, OutboxState, PaymentOrder, PaymentResult, Unavailable
from interbank.v1.bank_pb2 import CurrencyTotals, GetTotalsResponse
from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.audit.checks import AuditReport
from nodes.audit.reconcile import Finding
from nodes.common.errors import CommandError
from orchestrator.lab.harness import checker
from orchestrator.lab.harness.outbox_client import attempt_from_item
from orchestrator.lab.harness.workload import COMMITTED, DECLINED, REJECTED, UNKNOWN, Attempt, ReadOp
from tests.crashes import checks
from tests.support.databases import alter
from tests.support.fake_admin import FakeAdmin
from tests.support.in_process_cluster import BANKS, InProcessCluster

pytestmark = pytest.mark.slow

NO_FUNDS = "insufficient_funds"


def request(payment_id, amount_minor=100):
    return PaymentOrder(str(payment_id), "alice@ICICI", "bob@HDFC", amount_minor, "INR")


def attempt(request, outcome, detail="", *, client="alice-0", is_conflict=False):
    return Attempt(client, request, 0.0, 0.1, outcome, detail, is_conflict=is_conflict)


def from_outbox(request, state, reason=""):
    return attempt_from_item(OutboxItem("alice", request, state, reason, 0.0))


UNRECORDED = request(uuid4())


# -- a finished run -------------------------------------------------------------------


class FinishedRun:
    """A stopped cluster in which alice paid bob twice and was declined once, and alice's history."""

    def __init__(self, folder, **options):
        cluster = InProcessCluster(folder)
        self.paid, self.also_paid = request(cluster.pay(100)), request(cluster.pay(100, **options))
        self.declined = request(cluster.pay(100_000), 100_000)
        cluster.stop()
        self.paths = cluster.paths
        self.attempts = [
            attempt(self.paid, UNKNOWN),
            attempt(self.paid, COMMITTED),
            attempt(self.also_paid, COMMITTED),
            attempt(self.declined, DECLINED, NO_FUNDS),
            attempt(replace(self.paid, amount_minor=101), REJECTED, is_conflict=True),
        ]
        self.reads = [ReadOp("alice-0", "available in alice@ICICI", 1.0, 800, 800, 800)]

    def verdicts(self, *, is_complete=False, may_lack_funds="alice", errors=()):
        banks = {bank: self.paths[bank] for bank in BANKS}
        return [
            *checker.check_databases(self.paths["gateway"], banks, self.attempts, is_complete=is_complete),
            *checker.check_history(self.attempts, self.reads, may_lack_funds=may_lack_funds, errors=errors),
        ]

    def failed(self, **options):
        """Return the first finding of each check that fails."""
        return {each.name: each.findings[0] for each in self.verdicts(**options) if not each.is_passed}


@pytest.fixture
def run(tmp_path):
    return FinishedRun(tmp_path)


def test_a_correct_run_passes_and_every_check_examines_something(run):
    assert [each for each in run.verdicts(is_complete=True) if not each.is_passed or not each.examined] == []


@pytest.mark.parametrize(
    ("sequences", "is_passed"), [([1, 2, 3], True), ([1, 2], False), ([1, 3], False), ([1, 2, 3, 3], False)]
)
def test_a_transaction_log_must_list_each_decision_once(run, tmp_path, sequences, is_passed):
    decided = {1: (run.paid, COMMITTED), 2: (run.also_paid, COMMITTED), 3: (run.declined, DECLINED)}
    lines = [{"sequence": n, "payment_id": decided[n][0].payment_id, "outcome": decided[n][1]} for n in sequences]
    (path := tmp_path / "replica.json").write_text("\n".join(map(json.dumps, lines)))
    banks = {bank: run.paths[bank] for bank in BANKS}
    verdicts = checker.check_databases(run.paths["gateway"], banks, [], is_complete=False, transaction_logs=[path])
    assert {each.name: each.is_passed for each in verdicts}["logs"] == is_passed


FALSE_RESPONSES = {
    "committed, but not recorded": (lambda run: attempt(UNRECORDED, COMMITTED), {"receipt"}),
    "committed, but declined": (lambda run: attempt(run.declined, COMMITTED), {"receipt", "finality"}),
    "declined, but committed": (lambda run: attempt(run.paid, DECLINED, NO_FUNDS), {"receipt", "finality"}),
    "another amount": (lambda run: attempt(replace(run.paid, amount_minor=99), COMMITTED), {"receipt"}),
    "another payee": (lambda run: attempt(replace(run.paid, payee_account="bob@SBI"), COMMITTED), {"receipt"}),
    "another reason": (lambda run: attempt(run.declined, DECLINED, "bank_unavailable"), {"finality"}),
    "a valid payment rejected": (lambda run: attempt(run.paid, REJECTED, "amount differs"), {"declines"}),
    "a conflict committed": (lambda run: attempt(run.paid, COMMITTED, is_conflict=True), {"idempotency"}),
    "a conflict declined": (lambda run: attempt(run.paid, DECLINED, is_conflict=True), {"idempotency"}),
    "a conflict without a response": (lambda run: attempt(run.paid, UNKNOWN, is_conflict=True), {"liveness"}),
    "no outcome for one client": (lambda run: attempt(run.paid, UNKNOWN, client="alice-1"), {"liveness"}),
    "no outcome at all": (lambda run: attempt(UNRECORDED, UNKNOWN), {"liveness"}),
    "outbox: correct": (lambda run: from_outbox(run.paid, OutboxState.COMMITTED), set()),
    "outbox: committed, but not recorded": (
        lambda run: from_outbox(UNRECORDED, OutboxState.COMMITTED),
        {"receipt"},
    ),
    "outbox: declined, but not recorded": (
        lambda run: from_outbox(UNRECORDED, OutboxState.DECLINED, NO_FUNDS),
        {"receipt"},
    ),
    "outbox: rejected": (lambda run: from_outbox(UNRECORDED, OutboxState.REJECTED), {"declines"}),
    "outbox: expired": (lambda run: from_outbox(run.paid, OutboxState.EXPIRED), {"declines"}),
    "outbox: unknown": (lambda run: from_outbox(run.paid, OutboxState.UNKNOWN), {"liveness"}),
    "outbox: never sent": (lambda run: from_outbox(run.paid, OutboxState.NEVER_SENT), {"liveness"}),
}


@pytest.mark.parametrize(("respond", "checks"), FALSE_RESPONSES.values(), ids=FALSE_RESPONSES)
def test_a_false_or_missing_response_fails_its_check(run, respond, checks):
    run.attempts.append(respond(run))
    assert run.failed().keys() == checks


@pytest.mark.parametrize(
    ("node", "statement", "checks"),
    [
        ("HDFC", "UPDATE account SET posted = posted - 1 WHERE name = 'bob'", {"money", "double entry"}),
        ("HDFC", "DELETE FROM journal WHERE payment_id IS NOT NULL AND sequence % 2 = 0", {"atomicity"}),
        ("ICICI", "UPDATE journal SET amount_minor = 1001 WHERE debit_account = 'alice'", {"overdraft", "chain"}),
    ],
)
def test_an_altered_database_fails_its_checks(run, node, statement, checks):
    alter(run.paths[node], statement)
    assert checks <= run.failed().keys()


@pytest.mark.parametrize("check", ["exactly once", "checkpoint", "a new kind"])
def test_every_finding_of_the_audit_fails_a_check(check):
    verdicts = checker.check_audit(AuditReport([Finding(check, "HDFC", "is wrong")], {}, 1, 1, 0, ()))
    assert [each.name for each in verdicts if not each.is_passed] == [check]


def test_a_remaining_hold_is_found(tmp_path):
    assert FinishedRun(tmp_path, missed_by="ICICI").failed()["holds"] == "still held: 100 of alice at ICICI"


def test_a_payment_that_nobody_requested_is_found(run):
    """As when a client retries under a new key: the payment is made twice, and all records agree."""
    del run.attempts[2]
    assert run.failed() == {}
    assert run.failed(is_complete=True) == {"requested": f"payment {run.also_paid.payment_id} of alice"}


def test_a_stale_read_is_found(run):
    run.reads.append(replace(run.reads[0], value=900))
    assert run.failed() == {"reads": "alice-0: available in alice@ICICI: 900, expected 800 to 800"}


@pytest.mark.parametrize(
    ("user", "reason"), [("hot", NO_FUNDS), ("alice", "payee_account_not_found"), ("alice", "")]
)
def test_a_decline_without_a_valid_reason_is_found(run, user, reason):
    run.attempts[3] = attempt(run.declined, DECLINED, reason)
    assert run.failed(may_lack_funds=user).keys() == {"declines"}


def test_a_run_without_a_commit_or_with_unfinished_work_fails(run):
    assert run.failed(errors=["HDFC still holds 1"]) == {"liveness": "HDFC still holds 1"}
    run.attempts = [attempt(run.declined, DECLINED, NO_FUNDS)]
    assert run.failed() == {"liveness": "no payment committed, so this run proves nothing"}


@pytest.mark.parametrize(("scheduled", "skipped", "is_passed"), [(2, 2, False), (3, 2, True), (0, 0, True)])
def test_a_run_fails_if_none_of_its_faults_could_be_injected(scheduled, skipped, is_passed):
    assert checker.check_injections(scheduled, ["kill HDFC: no supervisor"] * skipped).is_passed == is_passed


@pytest.mark.parametrize(
    ("event", "code", "is_passed"),
    [
        ("backoff", "killed_by_chaos", True),
        ("backoff", "killed", True),
        ("backoff", "temporary_failure", True),
        ("backoff", "hung", False),
        ("backoff", "crashed", False),
        ("backoff", "exited", False),
        ("fatal", "config_error", False),
        ("proxy-exited", None, False),
        ("terminated", "crashed", True),
    ],
)
def test_a_process_that_failed_by_itself_is_found_although_it_recovered(event, code, is_passed):
    events = [{"node": "HDFC", "event": event, "reason_code": code, "text": ""}]
    assert checker.check_exits(events).is_passed == is_passed


def test_a_verdict_lists_the_first_findings_and_counts_the_others():
    assert checker.verdict("a", "b", 0, map(str, range(25))).findings[-2:] == ("19", "and 5 more")


# -- a running cluster ----------------------------------------------------------------

CLUSTER = SimpleNamespace(config=SimpleNamespace(banks=["HDFC"], currency="INR"))


def respond(*responses):
    """Return a function that returns or raises the responses in turn, and repeats the last."""
    remaining = list(responses)

    def call(*_):
        response = remaining.pop(0) if remaining[1:] else remaining[0]
        if isinstance(response, Exception):
            raise response
        return response

    return call


def status(in_doubt):
    return GetStatusResponse(bank={"in_doubt": in_doubt})


@pytest.mark.parametrize(
    ("statuses", "timeout_s", "findings"),
    [
        ([Unavailable("down"), status(2), status(0)], 60, []),
        ([status(2)], 0, ["HDFC still has 2 transactions in doubt"]),
        ([GetStatusResponse()], 0, ["HDFC has no leader"]),
        ([Unavailable("down")], 0, ["HDFC does not report its status: down"]),
    ],
)
def test_only_lasting_doubt_is_a_finding(monkeypatch, statuses, timeout_s, findings):
    monkeypatch.setattr("nodes.common.waiting.TIMEOUT_S", timeout_s)
    cluster = SimpleNamespace(config=CLUSTER.config, leader_status=respond(*statuses))
    assert checker.check_in_doubt(cluster) == findings


@pytest.mark.parametrize(
    ("hdfc", "due", "paid_in", "finding"),
    [
        ([], 300, 500, ""),
        ([], 299, 500, "HDFC and ICICI disagree by 0.01"),
        ([], 300, 499, "the accounts were opened with {'INR': 999}, not 1000"),
        (["account alice is missing"], 300, 500, "HDFC: account alice is missing"),
    ],
)
def test_created_or_lost_money_is_found(monkeypatch, hdfc, due, paid_in, finding):
    def totals(bank, other, paid_in, due, discrepancies):
        currency = CurrencyTotals(currency="INR", paid_in_minor=paid_in, due_to_minor={other: due})
        return GetTotalsResponse(bank=bank, totals=[currency], discrepancies=discrepancies)

    banks = [totals("HDFC", "ICICI", paid_in, due, hdfc), totals("ICICI", "HDFC", 500, -300, [])]
    response = respond(SimpleNamespace(banks=banks, unavailable_banks=[]))
    gateway = FakeAdmin(CreateSnapshot=response, CollectTotals=response)
    monkeypatch.setattr(checker, "connect_gateway", lambda _: nullcontext(gateway))
    monkeypatch.setattr(checks, "connect_gateway", lambda _: nullcontext(gateway))
    assert [line[: len(finding)] for line in checks.check_money(CLUSTER, 1000)] == ([finding] if finding else [])


def test_money_cannot_be_checked_without_a_snapshot(monkeypatch):
    gateway = FakeAdmin(CreateSnapshot=respond(Unavailable("HDFC is unavailable")))
    monkeypatch.setattr(checker, "connect_gateway", lambda _: nullcontext(gateway))
    monkeypatch.setattr("nodes.common.waiting.TIMEOUT_S", 0)
    with pytest.raises(CommandError, match="could not take a consistent snapshot"):
        checks.check_money(CLUSTER, 1000)


def test_an_acknowledged_commit_must_be_recorded():
    assert checker.check_recorded(10, 10) == checker.check_recorded(9, 10) == []
    assert checker.check_recorded(11, 10) == ["11 payments were acknowledged, but only 10 are recorded"]


def result(outcome, *, replayed=True):
    return PaymentResult(UNRECORDED.payment_id, outcome, "", replayed)


@pytest.mark.parametrize(
    ("recorded", "retried", "finding"),
    [
        (result(COMMITTED), result(COMMITTED), ""),
        (result(DECLINED), result(COMMITTED), "is recorded as declined"),
        (result(COMMITTED), result(DECLINED), "a retry returned"),
        (result(COMMITTED), result(COMMITTED, replayed=False), "a retry returned"),
        (NotFound("no such payment"), result(COMMITTED), "but now: no such payment"),
    ],
)
def test_an_acknowledged_outcome_must_hold_in_a_lookup_and_in_a_retry(recorded, retried, finding):
    client = SimpleNamespace(payment=respond(recorded), send=respond(retried))
    findings = checks.check_replay(attempt(UNRECORDED, COMMITTED), SimpleNamespace(call=lambda call: call(client)))
    assert [finding in line for line in findings] == ([True] if finding else [])


@pytest.mark.parametrize(
    ("states", "outcomes", "was_saved", "findings"),
    [
        (["COMMITTED"], [COMMITTED], True, []),
        (["DECLINED"], [DECLINED], True, []),
        ([], [], False, []),
        ([], [], True, ["the payment that the shell had saved is lost"]),
        (["UNKNOWN"], [], True, ["the outbox still has 0 as unknown"]),
        (["NEVER_SENT"], [], True, ["the outbox still has 0 as never_sent"]),
        (["COMMITTED"] * 2, [COMMITTED] * 2, True, ["one payment of the shell was made 2 times"]),
        (["COMMITTED"], [], True, ["the outbox has 0 as committed, the gateway as None"]),
        (["COMMITTED"], [DECLINED], True, ["the outbox has 0 as committed, the gateway as declined"]),
        (["EXPIRED"], [COMMITTED], True, ["the outbox has 0 as expired, the gateway as committed"]),
        ([], [COMMITTED], False, ["0 was made, but the outbox does not have it"]),
    ],
)
def test_the_payment_of_a_crashed_shell_must_end_once_and_as_recorded(states, outcomes, was_saved, findings):
    requests = [SimpleNamespace(payment_id=str(key)) for key in range(len(states))]
    items = [OutboxItem("alice", requests[key], OutboxState[state], "", 0.0) for key, state in enumerate(states)]
    recorded = [SimpleNamespace(payment_id=str(key), outcome=outcome) for key, outcome in enumerate(outcomes)]
    assert checks.check_outbox(items, recorded, was_saved=was_saved) == findings
