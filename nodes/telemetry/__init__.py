"""What a node records about itself: the event log, the audit log, their archives, disk space and metrics."""
