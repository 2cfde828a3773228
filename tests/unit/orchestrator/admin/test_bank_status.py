"""`cluster bank status` combines the answers of the bank's replicas and of the gateway."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from interbank import Unavailable
from interbank.v1.operator_pb2 import GetOwnStatusResponse
from orchestrator.admin.bank import status as bank_status
from tests.support.fake_admin import FakeAdmin

TLS = SimpleNamespace(identity=SimpleNamespace(name="SBI"))


@pytest.fixture
def fetch(monkeypatch):
    """Return a function that asks the first of some replicas, given by address, while the gateway is down."""

    def fetch(**replicas):
        def connect(address, *_, **__):
            def answer(_):
                if address not in replicas:
                    raise Unavailable("down")
                return GetOwnStatusResponse(status=replicas[address])

            return nullcontext(FakeAdmin(GetOwnStatus=answer, GetBankStatus=answer))

        monkeypatch.setattr(bank_status, "NodeConnection", connect)
        monkeypatch.setattr(bank_status, "BankClient", connect)
        return bank_status.fetch_status("gateway", list(replicas)[:1], TLS)

    return fetch


def test_a_follower_leads_to_the_money_in_doubt_and_to_warnings_that_stay_text(fetch):
    ledger = {"in_doubt": 2, "in_doubt_minor": 1250, "oldest_in_doubt_ms": 10_001, "currency": "INR"}
    warning = {"code": "ledger_failing", "text": "\x1b[2J"}
    status = fetch(
        follower={"is_ready": True, "replica": {"leader_address": "leader"}},
        leader={"is_ready": True, "bank": ledger, "coded_warnings": [warning]},
    )
    codes = [warning.code for warning in status.warnings]
    assert codes == ["ledger_failing", "in_doubt_too_long", "gateway_unavailable"]
    text = "\n".join(bank_status.describe_status(status))
    assert "12.50 INR" in text
    assert "\x1b" not in text


def test_a_follower_without_its_leader_does_not_claim_that_nothing_is_in_doubt(fetch):
    status = fetch(follower={"replica": {"leader_address": "leader"}})
    assert [warning.code for warning in status.warnings] == ["node_not_serving", "gateway_unavailable"]
    assert bank_status.status_to_json(status)["node"]["in_doubt_minor"] is None
