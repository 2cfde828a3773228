"""Decides when a node does the work that is waiting.

`batch_queue` implements group commit, for which `commit_delay` gathers more payments. `read_scheduler` runs the
pure `read_schedule`, so that reads cannot crowd out payments, and `rate_limits` contains the leaky buckets.
"""
