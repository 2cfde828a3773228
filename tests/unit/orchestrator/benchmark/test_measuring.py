"""The check after a load reports each way in which books can be wrong, and passes clean ones."""

import pytest

from nodes.audit.checks import AuditReport
from nodes.audit.reconcile import Finding
from orchestrator.chaos.bench import measuring
from orchestrator.chaos.bench.measuring import find_audit_faults, find_open_faults


class FakeMeter:
    """Nodes that report these numbers in doubt, one per look, and 110 committed payments."""

    def __init__(self, *in_doubt):
        self._in_doubt = list(in_doubt)

    def count_in_doubt(self):
        return self._in_doubt.pop(0) if len(self._in_doubt) > 1 else self._in_doubt[0]

    def count_committed(self):
        return 110


@pytest.mark.parametrize(
    ("in_doubt", "acknowledged", "said"),
    [
        ([0], 10, []),
        ([7, 3, 0], 10, []),
        ([0], 9, []),  # recorded, but the answer was lost
        ([0], 11, ["11 payments were acknowledged, but only 10 are on record"]),
        ([2], 10, ["2 transactions are still in doubt after 0.2 s"]),
    ],
)
def test_lost_payments_and_lasting_doubt_are_reported(monkeypatch, in_doubt, acknowledged, said):
    monkeypatch.setattr(measuring, "_QUIET_WITHIN_S", 0.2)
    assert find_open_faults(FakeMeter(*in_doubt), committed=100, acknowledged=acknowledged) == said


@pytest.mark.parametrize(("count", "lines"), [(0, 0), (1, 1), (5, 5), (6, 6), (1000, 6)])
def test_the_first_five_audit_findings_are_listed_and_the_rest_counted(count, lines):
    findings = [Finding("money", "HDFC", f"thing {number}") for number in range(count)]
    told = find_audit_faults(lambda: AuditReport(findings, {}, 0, 0, 0, ()))
    assert len(told) == lines
    assert told[:5] == [f"money: HDFC: thing {number}" for number in range(min(count, 5))]
    assert count <= 5 or told[5] == f"and {count - 5} more"
