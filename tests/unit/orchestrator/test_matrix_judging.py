"""The checks of the matrix find every fault in money, doubts, shells and files."""

from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from interbank import Outbox, OutboxState, PaymentRequest, PaymentResult, new_payment_id
from interbank.v1.bank_pb2 import CurrencyTotals, GetTotalsResponse
from interbank.v1.operator_pb2 import CollectTotalsResponse
from orchestrator.chaos.matrix import judging
from orchestrator.chaos.matrix.ground import SHELL_USER
from orchestrator.chaos.matrix.judging import audit_files, find_lingering, find_money_faults, find_shell_faults
from orchestrator.chaos.matrix.load import Told
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.tampering import alter

MEMO = "matrix 1"


class Ground:
    """A fake ground: an outbox, the payments that the gateway shows the shell's user, and bank totals in turn."""

    def __init__(self, folder):
        self.folder = SimpleNamespace(outbox=folder / "outbox.db", database=lambda node: folder / f"{node}.db")
        self.config = SimpleNamespace(banks=BANKS)
        self.paid = []
        self.totals = []

    @contextmanager
    def connect(self, user):
        assert user == SHELL_USER
        yield SimpleNamespace(payments=lambda _: SimpleNamespace(payments=self.paid))

    def save(self, state, *, ends="", memo=MEMO):
        """Save an item in the outbox and, with ``ends``, its outcome at the gateway."""
        outbox = Outbox(self.folder.outbox)
        item = outbox.save(SHELL_USER, PaymentRequest(new_payment_id(), "eve@HDFC", "ann@SBI", 1, "INR", memo))
        if state is not OutboxState.NEVER_SENT:
            outbox.settle(item, state, "")
        if ends:
            self.show(item.request.payment_id, ends)
        return item.request.payment_id

    def show(self, payment_id, outcome):
        self.paid.append(SimpleNamespace(payment_id=payment_id, outcome=outcome, memo=MEMO))


@pytest.fixture
def ground(tmp_path, monkeypatch):
    ground = Ground(tmp_path)

    @contextmanager
    def connect_gateway(*_):
        yield SimpleNamespace(
            collect_totals=lambda: ground.totals.pop(0) if ground.totals[1:] else ground.totals[0],
            status=lambda: SimpleNamespace(gateway=SimpleNamespace(committed=10)),
        )

    monkeypatch.setattr(judging, "connect_gateway", connect_gateway)
    monkeypatch.setattr(judging, "IN_DOUBT_MAX_S", 0.2)
    return ground


def totals(in_doubt=0, away=()):
    return SimpleNamespace(banks=[SimpleNamespace(bank="HDFC", in_doubt=in_doubt)], unavailable_banks=away)


@pytest.mark.parametrize("state", [OutboxState.COMMITTED, OutboxState.DECLINED])
def test_a_shell_whose_payment_ended_once_passes(ground, state):
    ground.save(state, ends=state.name.lower())
    ground.save(OutboxState.UNKNOWN, memo="of another cell")
    assert list(find_shell_faults(ground, MEMO, "paid", is_saved=True)) == []


@pytest.mark.parametrize("state", [OutboxState.NEVER_SENT, OutboxState.UNKNOWN])
def test_a_payment_still_waiting_in_the_outbox_is_reported(ground, state):
    payment_id = ground.save(state)
    assert list(find_shell_faults(ground, MEMO, "", is_saved=True)) == [
        f"the outbox still has {payment_id} as {state.name.lower()}"
    ]


def test_a_payment_made_twice_is_reported(ground):
    for _ in range(2):
        ground.save(OutboxState.COMMITTED, ends="committed")
    assert list(find_shell_faults(ground, MEMO, "", is_saved=True)) == [
        "one payment of the shell was made 2 times"
    ]


@pytest.mark.parametrize(
    ("state", "ends"),
    [(OutboxState.COMMITTED, ""), (OutboxState.COMMITTED, "declined"), (OutboxState.EXPIRED, "committed")],
)
def test_an_outbox_that_disagrees_with_the_gateway_is_reported(ground, state, ends):
    payment_id = ground.save(state, ends=ends)
    said = f"the outbox has {payment_id} as {state.name.lower()}, the gateway as {ends or None}"
    assert list(find_shell_faults(ground, MEMO, "", is_saved=True)) == [said]


def test_a_saved_payment_that_is_nowhere_is_reported(ground):
    ground.save(OutboxState.COMMITTED, memo="of another cell")
    assert list(find_shell_faults(ground, MEMO, "", is_saved=False)) == []
    lost = ["the payment that the shell had saved is lost"]
    assert list(find_shell_faults(ground, MEMO, "", is_saved=True)) == lost


def test_a_payment_missing_from_the_outbox_and_a_traceback_are_reported(ground):
    ground.save(OutboxState.UNKNOWN, memo="of another cell")
    ground.show("p1", "committed")
    said = ["a shell printed a traceback", "p1 was made, but the outbox does not have it"]
    assert list(find_shell_faults(ground, MEMO, "Traceback (most recent call last)", is_saved=False)) == said


def test_only_lasting_doubt_is_a_fault(ground):
    ground.totals = [totals(in_doubt=2), totals()]
    assert find_lingering(ground) == []
    ground.totals = [totals(in_doubt=2)]
    assert find_lingering(ground) == ["HDFC holds 2 in doubt"]
    ground.totals = [totals(away=["SBI"])]
    assert find_lingering(ground) == ["SBI cannot be asked"]


@pytest.mark.parametrize(
    ("faults", "due", "acknowledged", "paid_in", "said"),
    [
        ([], 300, 10, 500, []),
        ([], 300, 9, 500, []),  # recorded, but the answer was lost
        ([], 300, 11, 500, ["11 payments were acknowledged, but only 10 are on record"]),
        ([], 299, 10, 500, ["HDFC and ICICI disagree by 1 INR on what they owe each other"]),
        ([], 300, 10, 499, ["accounts were opened with {'INR': 999}, not 1000"]),
        (["account alice is gone"], 300, 10, 500, ["HDFC: account alice is gone"]),
    ],
)
def test_created_or_lost_money_is_reported(ground, monkeypatch, faults, due, acknowledged, paid_in, said):
    monkeypatch.setattr(judging, "PAID_IN_MINOR", 1000)
    ground.totals = [
        CollectTotalsResponse(
            banks=[
                GetTotalsResponse(
                    bank=bank,
                    totals=[CurrencyTotals(currency="INR", paid_in_minor=paid_in, due_to_minor={other: due})],
                    faults=faults,
                )
                for bank, other, paid_in, due, faults in (
                    ("HDFC", "ICICI", paid_in, due, faults),
                    ("ICICI", "HDFC", 500, -300, []),
                )
            ]
        )
    ]
    assert find_money_faults(ground, acknowledged) == said


def test_files_that_contradict_each_other_or_a_told_outcome_are_reported(tmp_path):
    cluster, ground = InProcessCluster(tmp_path), Ground(tmp_path)
    payment_id = str(cluster.pay(100))
    cluster.stop()
    request = PaymentRequest(payment_id, "alice@ICICI", "bob@HDFC", 100, "INR")

    def told(outcome):
        return [Told("alice", request, PaymentResult(payment_id, outcome, "", replayed=False), 0.0, 1.0)]

    assert audit_files(ground, told("committed")) == []
    [lie] = audit_files(ground, told("declined"))
    assert "was told declined; on record: committed" in lie
    alter(cluster.paths["SBI"], "UPDATE account SET posted = posted + 5 WHERE name = 'bob'")
    assert {line.partition(":")[0] for line in audit_files(ground, ())} == {"double entry", "money"}
