"""A node's telemetry: the event log, the audit log, log archives, disk space monitoring and metrics."""
