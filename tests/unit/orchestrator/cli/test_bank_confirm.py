"""`cluster bank confirm` prints a reference that somebody else may have written."""

from contextlib import nullcontext
from unittest.mock import Mock

from click.testing import CliRunner

from orchestrator.cli.bank.confirm import bank_confirm


def test_a_replayed_reference_cannot_reorder_the_terminal(monkeypatch):
    claim = Mock(replayed=True, creditor="HDFC", amount_minor=5, currency="INR", reference="RTGS \u20671")
    gateway = Mock(call=Mock(return_value=claim))
    monkeypatch.setattr("orchestrator.cli.bank.confirm.connect", lambda **_: nullcontext(gateway))
    result = CliRunner().invoke(bank_confirm, ["1", "ICICI", "--reference", "x"], catch_exceptions=False)
    assert "RTGS \\u20671" in result.output
