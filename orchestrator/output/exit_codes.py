"""The exit codes of all commands. `cluster status` adds bits of its own, see its help."""

OK = 0
FAILED = 1
USAGE = 2
DECLINED = 3
"""`cluster shell`, non-interactive: a payment was declined."""
QUEUED = 4
"""`cluster shell`, non-interactive: a payment is waiting in the outbox."""
AUDIT_FAILED = 8
"""`cluster audit`, and a bit of `cluster status`: records do not agree, or money was made or lost."""
CANNOT_TELL = 64
"""`cluster status` could not find out the state of the nodes; not a sum of its bits."""
INTERRUPTED = 130
