"""What a node records about itself: the event log, the audit log and metrics."""
