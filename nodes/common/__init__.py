"""What every node shares: process life cycle, errors, failpoints, file reloading, queues and limits."""
