"""Transactions in doubt are listed whatever is wrong with the gateway: that is when people ask."""

from contextlib import nullcontext
from threading import Barrier
from types import SimpleNamespace

import pytest

from interbank import OutcomeUnknown, Unavailable
from interbank.v1 import bank_pb2
from orchestrator.config.cluster_yaml import load_config
from orchestrator.ops import admin_client as operator_line
from orchestrator.ops import in_doubt as doubt

HOLD = bank_pb2.HoldRecord(key=bank_pb2.TransactionKey(payer="alice"))


def test_banks_that_hang_are_waited_for_at_once_and_keep_no_other_from_asking(tmp_path, monkeypatch):
    """With nine of forty banks hanging, listing took half a minute, and only the first banks were asked."""
    all_called = Barrier(3)

    def ask(name):
        all_called.wait(timeout=10)
        if name != "SBI":
            raise Unavailable(f"{name} is away")
        return 2, 1

    banks = ["HDFC", "ICICI", "SBI"]
    monkeypatch.setattr(
        operator_line,
        "connect_bank",
        lambda _, name: nullcontext(SimpleNamespace(ask_gateway=lambda: ask(name))),
    )
    addresses = ", ".join(f"{name}: {{address: localhost:{port}}}" for port, name in enumerate(banks, 1))
    (tmp_path / "cluster.yaml").write_text(f"banks: {{{addresses}}}")
    silent = dict.fromkeys(banks[:2], "it does not answer")
    assert doubt.ask_gateway(load_config(tmp_path / "cluster.yaml"), ()) == ({"SBI": (2, 1)}, silent)


@pytest.mark.parametrize("error", [Unavailable("it is away"), OutcomeUnknown("it did not answer in time")])
def test_transactions_in_doubt_are_listed_though_the_gateway_is_away_or_hangs(tmp_path, monkeypatch, error):
    def judge(_):
        raise error

    gateway, bank = SimpleNamespace(judge_in_doubt=judge), SimpleNamespace(in_doubt=lambda: [HOLD])
    monkeypatch.setattr(doubt, "connect_gateway", lambda *_: nullcontext(gateway))
    monkeypatch.setattr(operator_line, "connect_bank", lambda *_: nullcontext(bank))
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1}}")
    assert doubt.list_in_doubt(load_config(tmp_path / "cluster.yaml")) == (
        [("HDFC", HOLD, f"cannot be asked: {error}")],
        {},
    )
