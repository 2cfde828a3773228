"""A run of the matrix reports a point that was not hit, and whatever is not settled, told or filed as it is."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from interbank import PaymentResult
from interbank.errors import IdempotencyConflict
from orchestrator.chaos.crashing import Crash, find_point
from orchestrator.chaos.matrix import load as load_module
from orchestrator.chaos.matrix import running
from orchestrator.chaos.matrix.load import Load
from orchestrator.chaos.matrix.running import Matrix, _Strike
from orchestrator.output.errors import CommandError

CRASH = Crash("gateway", find_point("gateway.decision.before-dispatch"))


class Ground(SimpleNamespace):
    """A ground that accepts every request and does nothing."""

    password = "pw"
    starts = 3
    pay = staticmethod(lambda request: PaymentResult(request.payment_id, "committed", "", replayed=False))

    def bring_back(self):
        pass

    def run(self, *words):
        pass

    def nodes(self):
        return {"gateway": {"starts": self.starts}}

    def connect(self, user):
        return nullcontext(SimpleNamespace(pay=self.pay))


def make(**load):
    matrix = Matrix(Ground(), Ground(), lambda _: None)
    matrix._load = SimpleNamespace(resume=lambda: None, pause=lambda: None, clients={}, **load)
    return matrix


def test_a_row_whose_point_was_not_reached_is_not_good():
    matrix = make()
    matrix._strike = lambda *_: _Strike(None, 3, None)
    row = matrix._run_loaded(CRASH)
    assert (row.is_hit, row.is_good) == (False, False)


def test_a_node_that_goes_on_after_its_disk_failed_is_reported():
    matrix = make()
    said = ["gateway keeps running although its disk has failed"]
    assert matrix._find_unmoved(CRASH, _Strike(1.0, 3, None)) == said
    assert matrix._find_unmoved(CRASH, _Strike(1.0, 2, None)) == []


def test_a_node_killed_to_reach_its_crash_point_must_have_started_twice():
    matrix = make()
    crash = Crash("gateway", find_point("gateway.start.listening"), "kill")
    assert matrix._find_unmoved(crash, _Strike(1.0, 2, None)) != []
    assert matrix._find_unmoved(crash, _Strike(1.0, 1, None)) == []


def test_each_told_outcome_is_checked_once(monkeypatch):
    asked = []
    monkeypatch.setattr(running, "find_lingering", lambda _: [])
    monkeypatch.setattr(running, "find_money_faults", lambda *_: [])
    monkeypatch.setattr(running, "find_lies", lambda told, _: asked.append(list(told)) or ["a lie"])
    told = [SimpleNamespace(result=SimpleNamespace(outcome="committed")) for _ in range(3)]
    matrix = make(told=told[:2])
    row = matrix._judge(matrix._load, CRASH, _Strike(1.0, 2, None), 0.5)
    assert row.told == ("a lie",)
    assert not row.is_good
    matrix._load.told = told
    matrix._judge(matrix._load, CRASH, _Strike(1.0, 2, None), 0.5)
    assert asked == [told[:2], told[2:]]


def test_files_are_audited_even_if_no_outcome_was_told(monkeypatch):
    monkeypatch.setattr(running, "audit_files", lambda *_: ["money: gone"])
    assert make(told=[])._audit() == ["money: gone"]


def test_a_declined_first_payment_is_not_a_recovery():
    matrix = make()
    matrix._pay_once()
    matrix._fresh.pay = lambda request: PaymentResult(request.payment_id, "declined", "bank_unavailable", False)
    with pytest.raises(CommandError, match="the first payment is declined: bank_unavailable"):
        matrix._pay_once()


@pytest.mark.parametrize("kind", ["refused", "silent"])
def test_a_caller_with_an_impossible_answer_or_none_fails_the_run(monkeypatch, kind):
    monkeypatch.setattr(load_module, "_SETTLES_WITHIN_S", 30.0 if kind == "refused" else 0.1)

    def pay(_):
        raise IdempotencyConflict("amount_minor differs") if kind == "refused" else load_module.ClientError("away")

    client = SimpleNamespace(pay=pay)
    load = Load(SimpleNamespace(password="pw", connect=lambda _: client))
    try:
        load.resume()
        for payer in load._payers:
            while not payer.payment_id:
                payer.join(0.01)
        said = "is told of .*: amount_minor differs" if kind == "refused" else "does not learn the outcome of"
        with pytest.raises(CommandError, match=said):
            load.pause()
    finally:
        load.stop()


def test_recovery_is_measured_by_the_first_payment_after_the_crash():
    load = Load.__new__(Load)
    load._payers = [SimpleNamespace(user="ann")]
    load.told = [tell(at) for at in range(5000)]
    assert load.wait_paid_since(1000.0, 0.0) == 1000.5


def test_payments_that_a_bank_does_not_vote_on_are_no_recovery():
    load = Load.__new__(Load)
    load._payers = [SimpleNamespace(user="ann")]
    load.told = [tell(1, "bank_unavailable")]
    with pytest.raises(CommandError, match="payments of ann do not continue"):
        load.wait_paid_since(1.0, 0.0)
    load.told.append(tell(3, "insufficient_funds"))
    assert load.wait_paid_since(1.0, 0.0) == 3.5


def tell(at, reason=""):
    return SimpleNamespace(user="ann", begun_s=float(at), ended_s=at + 0.5, result=SimpleNamespace(reason=reason))
