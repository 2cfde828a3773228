"""Code that all nodes share: process life cycle, errors, failpoints, file reloading, queues and rate limits."""
