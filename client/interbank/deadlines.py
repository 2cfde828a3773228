"""The deadlines that limit how long this process waits for a response from another node.

All deadlines grow in proportion to the cluster's ``payment_timeout``, so their order is preserved. A client waits
longer than the gateway, the gateway waits longer than a bank, and a bank waits longer than its own ledger. Read an
attribute of `deadlines` when the wait begins. Do not read it at import time, because the configuration has not
been loaded yet.
"""

import math
from dataclasses import dataclass, fields

DEFAULT_PAYMENT_TIMEOUT_S = 2.0


@dataclass(slots=True)
class Deadlines:
    """The deadlines, in seconds. The defaults apply to a cluster with the default payment timeout."""

    connect_s: float = 3.0
    """The deadline for the TCP and TLS handshakes with a node."""

    # Clients, the HTTP API, the console and commands wait for a node.
    call_s: float = 5.0
    """The deadline for a query, or for a change that involves no bank."""
    attempt_s: float = 10.0
    """The deadline for one attempt at a transaction, or for another call that needs several steps."""
    login_s: float = 55.0
    """The deadline for a call that may wait in the login queue. Reverse proxies commonly give up after 60 s."""
    slow_call_s: float = 60.0
    """The deadline for a call that reads many records or makes many transactions."""
    bulk_call_s: float = 600.0
    """The deadline for a call with a whole bank statement or list, which can have tens of thousands of rows."""
    positions_s: float = 3.0
    """The deadline for the snapshot from which the console shows the banks' positions.

    The gateway reports a bank as missing after 2 seconds.
    """
    settlement_s: float = 30.0
    """The deadline for settling a settlement window from the console."""
    batch_stream_s: float = 1.0
    """The deadline for opening the stream on which the HTTP API sends batches of payments.

    Until the stream is open, each payment is sent in a separate call.
    """
    health_check_s: float = 1.0
    """How long a node may take to report its status before it is considered unresponsive."""

    # The gateway and a bank wait for each other.
    handshake_s: float = 5.0
    """The deadline for each step of opening a bank's stream.

    The steps are the comparison of the hash chain heads and the opening message.
    """
    startup_grace_s: float = 5.0
    """How long after the gateway starts presumed abort waits for banks that have not completed a handshake."""
    ack_s: float = 1.5
    """How long a bank may leave requests and pings unacknowledged before it is considered unavailable.

    New payments that involve an unavailable bank fail immediately.
    """
    peer_call_s: float = 2.0
    """The deadline for a query, an inquiry or a registration, and for the last responses on a replaced stream."""
    snapshot_s: float = 10.0
    """The deadline for all banks to respond to a snapshot barrier."""

    # A bank waits for its own ledger.
    ledger_queue_s: float = 1.0
    """How long a payment may wait for its accounts to be looked up and for its debit to be sent to the ledger.

    The bank then votes no, because the gateway's timeout is near and a debit would probably have to be reversed.
    """
    ledger_query_s: float = 1.5
    """The deadline for a bank's own ledger to return the balances that the gateway has requested."""
    ledger_call_s: float = 10.0
    """The deadline for a call to a bank's own ledger, after which the call is repeated.

    The ledger may still apply the first call, and must then recognize the second as a duplicate.
    """


deadlines = Deadlines()


def default_deadline_s(request: object) -> float:
    """Return the deadline for a query or a change. A request that contains a password waits in the login queue."""
    has_password = any(getattr(request, name, "") for name in ("password", "new_password", "operator_password"))
    return deadlines.login_s if has_password else deadlines.call_s


def scale_deadlines(payment_timeout_s: float) -> None:
    """Adapt the deadlines of this whole process to a cluster with this ``payment_timeout``, in seconds.

    A timeout below the default shortens no deadline. Raises ValueError unless the timeout is positive and finite.
    """
    if not 0 < payment_timeout_s < math.inf:
        raise ValueError(f"the payment timeout must be a positive number of seconds, not {payment_timeout_s!r}")
    defaults, factor = Deadlines(), max(1.0, payment_timeout_s / DEFAULT_PAYMENT_TIMEOUT_S)
    for field in fields(Deadlines):
        setattr(deadlines, field.name, getattr(defaults, field.name) * factor)
