"""How long this process waits for the response of another node.

All of these deadlines grow in proportion to the cluster's ``payment_timeout``. They therefore keep their order: a
client outwaits the gateway, which outwaits a bank, which outwaits its own ledger. Read an attribute of `deadlines`
when the wait begins, and not on import, which precedes the configuration.
"""

import math
from dataclasses import dataclass, fields

DEFAULT_PAYMENT_TIMEOUT_S = 2.0


@dataclass(slots=True)
class Deadlines:
    """Deadlines in seconds. The values shown belong to the default payment timeout."""

    connect_s: float = 3.0
    """For the TCP and TLS handshakes with a node."""

    # Clients, the HTTP API, the console and commands wait for a node.
    call_s: float = 5.0
    """For a query, or for a change that involves no bank."""
    attempt_s: float = 10.0
    """For one attempt at a transaction, or for another call that needs several steps."""
    slow_call_s: float = 60.0
    """For a call that reads many records, or that makes many transactions."""
    positions_s: float = 3.0
    """For the snapshot from which the console shows positions. The gateway names a missing bank after 2 s."""
    settlement_s: float = 30.0
    """For the settlement of a window from the console."""
    batch_stream_s: float = 1.0
    """For opening the HTTP API's stream of batches. Until it is open, each payment makes a call of its own."""
    health_check_s: float = 1.0
    """After this time, a node that has not reported its status, or a session's, counts as unresponsive."""

    # The gateway and a bank wait for each other.
    handshake_s: float = 5.0
    """For each step of opening a bank's stream: the comparison of chain heads, and the opening message."""
    startup_grace_s: float = 5.0
    """How long after the gateway's start presumed abort waits for banks that have made no handshake."""
    ack_s: float = 1.5
    """A bank that acknowledges no request or ping for this long is unavailable, so that new payments fail fast."""
    peer_call_s: float = 2.0
    """For a query, an inquiry or a registration, and for the last responses on a stream that was replaced."""
    snapshot_s: float = 10.0
    """For the responses of all banks to a snapshot barrier."""

    # A bank waits for its own ledger.
    ledger_query_s: float = 1.5
    """For the balances that the gateway has asked for."""
    ledger_call_s: float = 10.0
    """A call is repeated after this time. The ledger may still apply the first call, which is then a duplicate."""


deadlines = Deadlines()


def scale_deadlines(payment_timeout_s: float) -> None:
    """Adapt the deadlines of this whole process to a cluster with this ``payment_timeout``, in seconds.

    A timeout below the default shortens no deadline. Raises ValueError unless the timeout is positive and finite.
    """
    if not 0 < payment_timeout_s < math.inf:
        raise ValueError(f"the payment timeout must be a positive number of seconds, not {payment_timeout_s!r}")
    defaults, factor = Deadlines(), max(1.0, payment_timeout_s / DEFAULT_PAYMENT_TIMEOUT_S)
    for field in fields(Deadlines):
        setattr(deadlines, field.name, getattr(defaults, field.name) * factor)
