"""The judge passes sound evidence, and finds each error made in files, histories and outboxes."""

from dataclasses import replace
from uuid import uuid4

import pytest

from interbank import OutboxItem, OutboxState, PaymentRequest
from nodes.audit.checks import AuditReport
from nodes.audit.reconcile import Finding
from orchestrator.chaos.run.couriers import read_item
from orchestrator.chaos.run.history import COMMITTED, DECLINED, REFUSED, UNKNOWN, Attempt, Look
from orchestrator.chaos.run.judge import Evidence, judge
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.tampering import alter


class Case:
    """A stopped cluster in which alice paid bob twice and was declined once, and what alice recorded."""

    def __init__(self, folder):
        cluster = InProcessCluster(folder)
        self.paid, self.also_paid = (self._request(cluster.pay(100), 100) for _ in range(2))
        self.declined = self._request(cluster.pay(100_000), 100_000)
        cluster.stop()
        self.paths = cluster.paths
        self.lines = [
            attempt(self.paid, UNKNOWN),
            attempt(self.paid, COMMITTED),
            attempt(self.also_paid, COMMITTED),
            attempt(self.declined, DECLINED, "insufficient_funds"),
            attempt(replace(self.paid, amount_minor=101), REFUSED, is_mutated=True),
            Look("own-0", "available in alice@ICICI", 1.0, 800, 800, 800),
        ]
        self.unfinished = []
        self.faults = 0
        self.undone = []
        self.is_all = False
        self.poor = "alice"
        self.events = []

    def failed(self):
        """Run the judge, and return the first finding of each check that failed."""
        banks = {bank: self.paths[bank] for bank in BANKS}
        said = self.lines, self.unfinished, self.faults, self.undone, self.is_all, self.poor
        evidence = Evidence(self.paths["gateway"], banks, *said, self.events)
        return {check.name: check.findings[0] for check in judge(evidence) if not check.is_passed}

    @staticmethod
    def _request(payment_id, amount_minor):
        return PaymentRequest(str(payment_id), "alice@ICICI", "bob@HDFC", amount_minor, "INR")


def attempt(request, outcome, detail="", *, client="alice-0", is_mutated=False):
    return Attempt(client, request, 0.0, 0.1, outcome, detail, is_mutated)


@pytest.fixture
def case(tmp_path):
    return Case(tmp_path)


def test_sound_evidence_passes_and_every_check_examines_something(case):
    banks = {bank: case.paths[bank] for bank in BANKS}
    events = [{"node": "HDFC", "event": "started", "text": "process 7"}]
    said = {"faults": 1, "is_all": True, "poor": "alice", "events": events}
    checks = judge(Evidence(case.paths["gateway"], banks, case.lines, **said))
    assert {check.name: check.findings for check in checks if not check.is_passed} == {}
    assert [check.name for check in checks if not check.examined] == []


LOST = PaymentRequest("01890a5d-ac96-774b-bcce-b302099a8057", "alice@ICICI", "bob@HDFC", 100, "INR")
LIES = {
    "committed, and in no file": (
        lambda case: [attempt(LOST, COMMITTED)],
        {"receipt": f"payment {LOST.payment_id} of alice: the client received committed; on record: no decision"},
    ),
    "committed, though it was declined": (
        lambda case: [attempt(case.declined, COMMITTED)],
        {"receipt": "the client received committed; on record: declined", "stable": "then committed"},
    ),
    "committed, and then declined": (
        lambda case: [attempt(case.paid, DECLINED, "insufficient_funds", client="alice-1")],
        {
            "receipt": "the client received declined",
            "stable": "was committed  to alice-0, then declined insufficient_funds",
        },
    ),
    "declined for another reason": (
        lambda case: [attempt(case.declined, DECLINED, "bank_unavailable")],
        {"stable": "then declined bank_unavailable"},
    ),
    "refused, though it is valid": (
        lambda case: [attempt(case.paid, REFUSED, "amount_minor differs")],
        {"reasons": "was refused: amount_minor differs"},
    ),
    "a balance without what was paid": (
        lambda case: [Look("own-0", "available in alice@ICICI", 1.0, 900, 800, 800)],
        {"reads": "own-0: available in alice@ICICI: 900, not 800 to 800"},
    ),
    "a payment that is gone": (
        lambda case: [Look("own-0", "payment 5 was committed and is still", 1.0, 0, 1, 1)],
        {"reads": "payment 5 was committed and is still: 0"},
    ),
    "nothing, though another was told": (
        lambda case: [attempt(case.paid, UNKNOWN, client="alice-1"), attempt(case.paid, COMMITTED)],
        {"ended": "alice-1: payment"},
    ),
    "nothing at all": (lambda case: [attempt(LOST, UNKNOWN, "Unavailable")], {"ended": "alice-0: payment"}),
}


@pytest.mark.parametrize(("lines", "found"), LIES.values(), ids=LIES.keys())
def test_a_false_answer_to_a_client_is_found(case, lines, found):
    case.lines += lines(case)
    failed = case.failed()
    assert failed.keys() == found.keys()
    assert [name for name, said in found.items() if said not in failed[name]] == []


@pytest.mark.parametrize(
    ("told", "field"),
    [(DECLINED, {}), (COMMITTED, {"amount_minor": 99}), (COMMITTED, {"payee_account": "bob@SBI"})],
)
def test_a_false_answer_is_found_even_if_it_is_the_only_one(case, told, field):
    reason = "insufficient_funds" if told == DECLINED else ""
    case.lines[1:2] = [attempt(replace(case.paid, **field), told, reason)]
    assert set(case.failed()) == {"receipt"}


def test_a_payment_that_nobody_asked_for_is_found(case):
    """As when a client retries a payment under a new id: it is made twice, and every record agrees."""
    del case.lines[2]
    assert case.failed() == {}
    case.is_all = True
    assert case.failed() == {"asked": f"payment {case.also_paid.payment_id} of alice"}


def test_missing_money_is_found(case):
    alter(case.paths["HDFC"], "UPDATE account SET posted = posted - 1 WHERE name = 'bob'")
    assert {"money", "double entry"} <= set(case.failed())
    assert case.failed()["money"].endswith("1 is missing")


def test_missing_money_is_found_even_if_the_banks_own_books_agree(case):
    alter(case.paths["HDFC"], "DELETE FROM journal WHERE payment_id IS NOT NULL AND sequence % 2 = 0")
    assert "atomicity" in case.failed()


def test_a_momentary_overdraft_is_found(case):
    # Only the journal is altered. The account's balance at the end stays as it was.
    alter(
        case.paths["ICICI"], "UPDATE journal SET amount_minor = 1001 WHERE outcome = 2 AND debit_account = 'alice'"
    )
    assert "alice@ICICI has -1 after entry" in case.failed()["never overspent"]


def test_money_still_on_hold_is_found(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay(100, missed_by="ICICI")
    cluster.stop()
    evidence = Evidence(cluster.paths["gateway"], {bank: cluster.paths[bank] for bank in BANKS}, [])
    found = {check.name: check.findings for check in judge(evidence) if not check.is_passed}
    assert found["holds"] == ("still held: 100 of alice at ICICI",)


@pytest.mark.parametrize(
    ("poor", "reason"), [("hot", "insufficient_funds"), ("alice", "payee_account_not_found"), ("alice", "")]
)
def test_a_payment_declined_for_no_good_reason_is_found(case, poor, reason):
    case.poor = poor
    case.lines[3] = attempt(case.declined, DECLINED, reason)
    said = f"alice-0: payment {case.declined.payment_id} was declined: {reason}"
    assert case.failed() == {"reasons": said}


@pytest.mark.parametrize("outcome", [COMMITTED, DECLINED])
def test_another_body_under_a_used_id_must_be_refused(case, outcome):
    case.lines[4] = attempt(replace(case.paid, amount_minor=101), outcome, is_mutated=True)
    assert set(case.failed()) == {"bodies"}


def test_another_body_without_an_answer_counts_only_as_unanswered(case):
    case.lines[4] = attempt(replace(case.paid, amount_minor=101), UNKNOWN, "Broken: INTERNAL", is_mutated=True)
    assert set(case.failed()) == {"ended"}


def test_an_audit_finding_of_an_unknown_kind_is_found(case, monkeypatch):
    report = AuditReport([Finding("new", "HDFC", "is wrong")], {}, 1, 1, 0, ())
    monkeypatch.setattr("orchestrator.chaos.run.judge.audit", lambda *_: report)
    assert case.failed() == {"new": "new: HDFC: is wrong"}


def test_a_campaign_without_a_committed_payment_proves_nothing(case):
    case.lines = [attempt(case.paid, UNKNOWN), attempt(case.paid, UNKNOWN)]
    assert case.failed()["ended"].startswith("alice-0: payment")
    for lines in ([], [attempt(case.declined, DECLINED, "insufficient_funds")]):
        case.lines = lines
        assert case.failed() == {
            "ended": "no client was ever told that a payment was committed, so this run proves nothing"
        }


def test_a_campaign_whose_steps_all_failed_proves_nothing(case):
    case.faults, case.undone = 2, ["kill HDFC: no supervisor runs", "pause SBI for 1.0 s: was never started"]
    assert case.failed() == {"broken": "kill HDFC: no supervisor runs"}
    case.faults = 3
    assert case.failed() == {}
    case.faults, case.undone = 0, []
    assert case.failed() == {}


@pytest.mark.parametrize(
    ("event", "text", "is_found"),
    [
        ("backoff", "killed by chaos; next start in 0.1 s", False),
        ("backoff", "exit code 70: fatal: IOError: disk I/O error; next start in 0.2 s", False),
        ("backoff", "exit code 75: port 60051 is in use; next start in 5.0 s", False),
        ("backoff", "hung: no answer for 30 s; next start in 0.1 s", True),
        ("backoff", "exit code 70: fatal: KeyError: 7; next start in 0.1 s", True),
        ("backoff", "killed by signal 11; next start in 0.1 s", True),
        ("exited", "exit code 0; next start in 0.1 s", True),
        ("fatal", "exit code 78: its file is not whole", True),
        ("ended", "exit code 1", False),
    ],
)
def test_a_node_that_crashed_by_itself_is_found_though_it_came_back(case, event, text, is_found):
    case.events = [{"node": "HDFC", "event": event, "text": text}]
    assert case.failed() == ({"alive": f"HDFC: {text}"} if is_found else {})


def test_a_failed_part_of_the_supervisor_is_found(case):
    case.events = [{"node": "", "event": "internal-error", "text": "Injector.run failed"}]
    assert case.failed() == {"alive": "supervisor: Injector.run failed"}


def test_whatever_did_not_end_in_time_is_found(case):
    case.unfinished.append("still in doubt 10 s after all faults had ended: HDFC: 1")
    assert case.failed() == {"ended": "still in doubt 10 s after all faults had ended: HDFC: 1"}


@pytest.mark.parametrize(
    ("state", "checks"),
    [
        (OutboxState.COMMITTED, set()),
        (OutboxState.DECLINED, {"receipt"}),
        (OutboxState.REJECTED, {"reasons"}),
        (OutboxState.EXPIRED, {"reasons"}),
        (OutboxState.UNKNOWN, {"ended"}),
        (OutboxState.NEVER_SENT, {"ended"}),
    ],
)
def test_an_outbox_must_have_the_recorded_outcome(case, state, checks):
    request = PaymentRequest(case.paid.payment_id, "alice@ICICI", "bob@HDFC", 100, "INR")
    case.lines[0:2] = []
    reason = "insufficient_funds" if state is OutboxState.DECLINED else ""
    case.lines.append(read_item(OutboxItem("alice", request, state, reason, 0.0)))
    assert set(case.failed()) == checks


def test_a_valid_payment_refused_to_an_outbox_is_found_though_it_is_on_no_record(case):
    request = PaymentRequest(str(uuid4()), "alice@ICICI", "bob@HDFC", 100, "INR")
    case.lines.append(read_item(OutboxItem("alice", request, OutboxState.REJECTED, "bob has no account", 0.0)))
    assert case.failed() == {"reasons": f"alice: payment {request.payment_id} was refused: bob has no account"}


@pytest.mark.parametrize("state", [OutboxState.COMMITTED, OutboxState.DECLINED])
def test_an_outbox_must_not_have_an_outcome_that_nobody_decided(case, state):
    request = PaymentRequest(str(uuid4()), "alice@ICICI", "bob@HDFC", 100, "INR")
    case.lines.append(read_item(OutboxItem("alice", request, state, "insufficient_funds", 0.0)))
    assert set(case.failed()) == {"receipt"}
