"""The gateway's status reports what an operator has to fix."""

from types import SimpleNamespace

import pytest

from interbank.v1 import operator_pb2 as pb
from nodes.core.clocks import Verdict
from nodes.core.models import Reason
from nodes.gateway.monitoring.balance_monitor import BalanceCheck
from nodes.gateway.monitoring.status import GatewayStatusReporter
from tests.support.gateway.engine import make_engine
from tests.support.statuses import codes_from


@pytest.fixture
async def reporter(state):
    engine = await make_engine(state)
    fields = {"is_connected": True, "has_stale_stream": False, "divergence": "", "last_error": ""}
    engine.banks.add(SimpleNamespace(name="HDFC", address="localhost:1", **fields))
    monitor = SimpleNamespace(latest=None, error="")
    return GatewayStatusReporter(engine, monitor, is_ready=True)


def describe(reporter):
    status = pb.GetStatusResponse()
    reporter.describe(status)
    return status


def test_a_healthy_gateway_has_no_warnings(reporter):
    status = describe(reporter)
    assert (status.is_ready, status.warnings, [bank.name for bank in status.gateway.banks]) == (True, [], ["HDFC"])


def test_the_latest_balance_check_is_reported_with_the_reason_why_it_was_not_repeated(reporter):
    reporter.balance_monitor.latest = BalanceCheck("OK 1.00 INR", has_failed=False, at_s=0)
    reporter.balance_monitor.error = "HDFC is unavailable"
    gateway = describe(reporter).gateway
    assert (gateway.balance_check, gateway.balance_check_error) == ("OK 1.00 INR", "HDFC is unavailable")


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_a_bank_alone_is_blamed_for_a_different_time_only_if_the_gateways_clock_is_confirmed(
    reporter, monkeypatch, is_confirmed
):
    monkeypatch.setattr(
        reporter.engine.clock, "verdict", lambda: Verdict(is_confirmed, wrong_banks={"HDFC": 10**9})
    )
    [shown] = describe(reporter).warnings
    assert codes_from(reporter.describe) == ["bank_clock_wrong HDFC"]
    assert ("HDFC" in shown, "gateway's clock" in shown) == (True, not is_confirmed)


def test_a_stale_database_is_a_warning(reporter):
    reporter.engine.banks.connections["HDFC"].divergence = "HDFC's database is stale"
    assert codes_from(reporter.describe) == ["database_diverged HDFC"]


def test_payments_that_a_bank_contradicts_are_a_warning(reporter):
    reporter.engine.coordinator.contradicted[bytes(16), "alice"] = "HDFC"
    assert codes_from(reporter.describe) == ["decisions_missing HDFC"]


@pytest.mark.slow
def test_declines_by_a_users_limit_and_by_a_cap_are_counted_apart(reporter):
    reporter.engine.statistics.decline_reasons.update(
        {Reason.USER_LIMIT_EXCEEDED: 2, Reason.BANK_LIMIT_EXCEEDED: 3}
    )
    gateway = describe(reporter).gateway
    assert (gateway.declined_by_user_limit, gateway.declined_by_cap) == (2, 3)
