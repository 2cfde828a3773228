"""Plays random months of a closed loop, and compares the cluster with independent models.

`cluster` runs the real gateway and banks, and each seed plays two histories on them. In `play`, anything can
happen, and `model` does its own bookkeeping. In `incidents`, staff decide correctly, and `entitlements` checks
that nobody gets money twice. Run ``make simulate-books``, or repeat one seed with
``make simulate-books RUNS=1 SEED=n``.
"""
