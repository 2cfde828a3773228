"""Words the failure of a call to another node for people, because gRPC's own texts are for its developers."""

import re

_CAUSES = {
    "connection refused": "the connection was refused",
    "stream removed|socket closed|reset by peer|broken pipe|cancelling all calls": "the connection was lost",
    "(ping|keepalive watchdog) timeout|timed out": "the connection timed out",
    "errors resolving|dns resolution failed": "the host name was not found",
}


def explain_failure(code: str, details: str) -> str:
    """Return a clause for a gRPC status code's name and its details, which the other node may have written."""
    if code == "DEADLINE_EXCEEDED":
        return "the call timed out"
    if code != "UNAVAILABLE":
        return f"{code}: {details}"
    for pattern, cause in _CAUSES.items():
        if re.search(pattern, details, re.IGNORECASE):
            return cause
    if details.startswith("failed to connect"):  # The cause comes last. After a handshake, ": OK" follows it.
        return f"the connection failed: {details.removesuffix(': OK').rpartition(': ')[2]}"
    return details
