"""A passkey in software, and the challenge that it must sign after a refused call."""

from collections.abc import Iterable
from typing import Any

from google.rpc.status_pb2 import Status

from interbank.v1.passkey_pb2 import PasskeyChallenge
from nodes.rpc.errors import STATUS_KEY
from orchestrator.lab.harness.authenticator import PRESENT, Authenticator

__all__ = ["PRESENT", "Authenticator", "read_challenge"]


def read_challenge(trailing_metadata: Iterable[tuple[str, Any]]) -> str:
    """Return the options that a refused call asks a passkey to sign; empty if it asks for none."""
    status, challenge = Status.FromString(dict(trailing_metadata).get(STATUS_KEY, b"")), PasskeyChallenge()
    return challenge.options if any(detail.Unpack(challenge) for detail in status.details) else ""
