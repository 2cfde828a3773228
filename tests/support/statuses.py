"""Reads the warnings in a node's status by their codes."""

from collections.abc import Callable

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.telemetry.warning_codes import read_warnings


def warning_codes(status: GetStatusResponse) -> list[str]:
    """Return the code of each warning, followed by its subject if it has one, as in ``accounts_pending HDFC``."""
    return [f"{warning.code} {warning.subject}".strip() for warning in read_warnings(status)]


def codes_from(describe: Callable[[GetStatusResponse], None]) -> list[str]:
    """Return the `warning_codes` that ``describe`` adds to the status of a ready node."""
    describe(status := GetStatusResponse(is_ready=True))
    return warning_codes(status)
