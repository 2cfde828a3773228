"""Logs, the audit log and metrics."""
