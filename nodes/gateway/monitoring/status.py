"""The gateway's part of NodeService.GetStatus: readiness, counters, and warnings for the operator."""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from interbank.v1 import operator_pb2 as pb
from nodes.core.clocks import describe_offset
from nodes.core.models import Reason
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.monitoring.balance_monitor import BalanceMonitor
from nodes.telemetry.warning_codes import NodeWarning, WarningCode, add_warning


@dataclass
class GatewayStatusReporter:
    """Collects the status from the gateway's components, without waiting for the engine or the store."""

    engine: PaymentEngine
    balance_monitor: BalanceMonitor
    describe_access: Callable[[pb.GetStatusResponse], None] = lambda _: None
    list_task_warnings: Callable[[], Iterable[NodeWarning]] = tuple
    is_switch_only: Callable[[], bool] = lambda: False
    is_ready: bool = False

    def describe(self, status: pb.GetStatusResponse) -> None:
        """Fill in the fields of ``status`` that are specific to the gateway."""
        connections, statistics = self.engine.banks.connections.values(), self.engine.statistics
        status.is_ready = self.is_ready
        status.not_ready_reason = "" if self.is_ready else "connecting to the banks"
        verdict = self.engine.clock.verdict()
        if verdict.offset_us:
            status.is_ready, status.not_ready_reason = False, "refusing clients until its clock is corrected"
        for bank, offset_us in sorted(verdict.wrong_banks.items()):
            offset = describe_offset(offset_us)
            add_warning(
                status,
                WarningCode.BANK_CLOCK_WRONG,
                f"the gateway refuses payments with {bank}, whose clock is {offset}"
                if verdict.is_confirmed
                else f"the gateway refuses payments, because the clock of {bank} is {offset} and no other bank"
                " confirms that the gateway's clock is correct: check the clocks of both hosts",
                bank,
            )
        status.commits = statistics.commits
        status.certificate.has_stale_streams = any(each.has_stale_stream for each in connections)
        self._describe_conflicts(status)
        gateway = status.gateway
        gateway.epoch = self.engine.epoch
        gateway.committed, gateway.declined = statistics.committed, statistics.declined
        gateway.declined_by_user_limit = statistics.decline_reasons[Reason.USER_LIMIT_EXCEEDED]
        gateway.declined_by_cap = statistics.decline_reasons[Reason.BANK_LIMIT_EXCEEDED]
        gateway.in_flight = statistics.in_flight
        gateway.durations.extend(statistics.durations.counts)
        gateway.durations_sum_us = statistics.durations.sum_us
        if check := self.balance_monitor.latest:
            gateway.balance_check, gateway.balance_check_failed = check.summary, check.has_failed
            gateway.balance_check_details = check.details
            gateway.balance_check_age_ms = int((time.monotonic() - check.at_s) * 1000)
            if check.unchecked:
                gateway.unchecked_banks.extend(check.unchecked)
                gateway.unchecked_for_ms = int((time.monotonic() - self.balance_monitor.complete_at_s) * 1000)
        gateway.balance_check_error = self.balance_monitor.error
        for connection in connections:
            gateway.banks.add(
                name=connection.name,
                address=connection.address,
                is_connected=connection.is_connected,
                clock_error_s=verdict.wrong_banks.get(connection.name, 0) / 1_000_000,
            )
        gateway.diverged_banks.extend(each.name for each in connections if each.divergence)
        gateway.is_switch_only = self.is_switch_only()
        self.describe_access(status)
        for warning in self.list_task_warnings():
            add_warning(status, warning.code, warning.text, warning.subject)

    def _describe_conflicts(self, status: pb.GetStatusResponse) -> None:
        coordinator, connections = self.engine.coordinator, self.engine.banks.connections.values()
        is_stale = bool(self.engine.divergence.gateway_error)
        subjects = {bank.divergence: "" if is_stale else bank.name for bank in connections if bank.divergence}
        for divergence, subject in sorted(subjects.items()):
            add_warning(status, WarningCode.DATABASE_DIVERGED, divergence, subject)
        # Transactions that await a heuristic decision are reported by `cluster indoubt`.
        conflicts = Counter(bank for bank in coordinator.contradicted.values() if bank is not None)
        for bank, count in sorted(conflicts.items()):
            add_warning(
                status,
                WarningCode.DECISIONS_MISSING,
                f"{bank} reports committed payments on which the gateway has no decision ({count} in total), so"
                " their payers receive no outcome: run `cluster audit` to list them; once the bank's ledger is"
                " correct, restart the gateway so that they can be retried",
                bank,
            )
