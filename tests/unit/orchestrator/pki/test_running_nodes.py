"""A node uses its new certificate once both its handshake and its status show it."""

from types import SimpleNamespace

import pytest

from orchestrator.output.errors import CommandError
from orchestrator.pki import running_nodes
from orchestrator.pki.running_nodes import RunningNodes

GATEWAY = SimpleNamespace(name="gateway", identity=SimpleNamespace(tls_name="gateway.payments.local"))
NEW = "new serial"


def wait(monkeypatch, *, shown, pid=7, **certificate):
    node = {"name": "gateway", "pid": pid, "address": "localhost:1", "certificate": certificate}
    monkeypatch.setattr(running_nodes, "ask_nodes", lambda _: [node])
    monkeypatch.setattr(running_nodes, "find_shown_serial", lambda *_: shown)
    folder = SimpleNamespace(control_socket=None)
    RunningNodes(folder, within_s=0.0).wait_shown(GATEWAY, NEW)


@pytest.mark.parametrize(
    "used",
    [
        {"shown": NEW, "serial": NEW},
        {"shown": NEW, "serial": NEW, "has_stale_streams": False},
        {"shown": "old", "serial": "old", "pid": None},
    ],
)
def test_a_node_is_done_once_it_uses_nothing_old_or_if_it_does_not_run(monkeypatch, used):
    wait(monkeypatch, **used)


@pytest.mark.parametrize(
    "used",
    [
        {"shown": "old", "serial": NEW},
        {"shown": NEW, "serial": "old"},
        {"shown": NEW},
        {"shown": NEW, "serial": NEW, "has_stale_streams": True},
    ],
)
def test_a_node_is_waited_for_while_it_uses_anything_old(monkeypatch, used):
    with pytest.raises(CommandError, match="gateway does not use its new certificate after 0 s"):
        wait(monkeypatch, **used)


SBI = SimpleNamespace(name="SBI", identity=SimpleNamespace(tls_name="sbi.bank.payments.local"))


@pytest.mark.parametrize(
    ("nodes", "said"),
    [
        ([], "SBI runs elsewhere, and only a running cluster that knows this can ask it: `cluster up`"),
        (
            [{"name": "SBI", "pid": None, "address": "a:1", "certificate": {}}],
            "run `cluster export SBI`",
        ),
    ],
    ids=["the cluster is down", "it does not answer"],
)
def test_a_bank_elsewhere_is_waited_for_whether_it_answers_or_not(monkeypatch, nodes, said):
    monkeypatch.setattr(running_nodes, "ask_nodes", lambda _: nodes)
    monkeypatch.setattr(running_nodes, "find_shown_serial", lambda *_: "")
    running = RunningNodes(
        SimpleNamespace(control_socket=None, ca_certificate=""), within_s=0.0, elsewhere=["SBI"]
    )
    with pytest.raises(CommandError, match=said):
        running.wait_shown(SBI, NEW)
    with pytest.raises(CommandError, match=said):
        running.wait_trusted({"an authority"})
    running.wait_shown(GATEWAY, NEW)
