"""The files that the gateway appends to: the audit log, the commit log and the transaction log."""
