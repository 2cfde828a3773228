"""Decides whether a deployment is new, so that its users and banks may be applied without an operator.

An empty gateway is not enough, because it may have lost its volumes. Applying the exported users.json would then
bring back old passwords and opening balances. The banks and the backups' directory must show no history either.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from interbank import OutcomeUnknown, Unavailable
from interbank.v1.operator_pb2 import GetStatusRequest, GetStatusResponse
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.location import MANIFEST
from nodes.common.waiting import backoff_s
from nodes.core.process_names import GATEWAY
from nodes.telemetry.warning_codes import WarningCode
from orchestrator.admin.client import connect_member
from orchestrator.admin.registry.apply import Applied, apply_additions
from orchestrator.config.topology import ClusterConfig

_MARKER = ".applied"
_EMPTY = {WarningCode.NOT_APPLIED, WarningCode.DATABASE_DIVERGED}


def apply_first_start(config: ClusterConfig, actor: str, backups: Path, report: Callable[[str], None]) -> Applied:
    """Apply the files if the deployment is new, and leave a marker in the directory ``backups``.

    Waits for the nodes without a limit, and calls ``report`` with each new reason for waiting. Raises
    `CommandError` if the gateway is empty although the deployment has run before.
    """
    started_s, reported = time.monotonic(), ""
    while True:
        try:
            applied = apply_additions(config, actor) if _is_new(config, backups) else Applied([], [])
            break
        except (Unavailable, OutcomeUnknown) as error:
            if reported != (reported := str(error)):
                report(f"waiting: {reported}")
            time.sleep(backoff_s(started_s, 0.5, 5.0))
    atomic_write(backups / _MARKER, b"")
    return applied


def _is_new(config: ClusterConfig, backups: Path) -> bool:
    gateway = _read_leader_status(config, GATEWAY)
    if not any(warning.code in _EMPTY and not warning.subject for warning in gateway.coded_warnings):
        if not gateway.is_ready:
            raise Unavailable("the gateway is starting")
        return False
    evidence = [f"{path} exists" for name in (_MARKER, f"*/{MANIFEST}") for path in backups.glob(name)] or [
        f"{bank} has accounts" for bank in config.banks if _read_leader_status(config, bank).bank.customers
    ]
    if evidence:
        raise CommandError(
            f"the gateway has lost data, because this deployment has run before ({evidence[0]}), so nothing was"
            " applied: run the gateway's recovery job, or run `cluster apply` if you mean to start again"
        )
    return True


def _read_leader_status(config: ClusterConfig, node: str) -> GetStatusResponse:
    for member in config.members_of(node):
        with suppress(Unavailable, OutcomeUnknown), connect_member(config, member) as client:
            if (status := client.call(GetStatusRequest())).WhichOneof("detail"):
                return status
    raise Unavailable(f"{node} does not respond at {config.addresses[node]}")
