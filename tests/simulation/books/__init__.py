"""Plays random months of a closed loop, and compares the cluster with independent models.

`cluster` runs the real gateway and banks, and each seed plays two histories on them. In `play` and its `uploads`,
anything can happen at three banks, and `model` does its own bookkeeping, with `debts`. `signatures` checks that
no signed page changes. In `incidents`, staff decide correctly, and `entitlements` checks that nobody gets money
twice. Every fifth seed uses PostgreSQL. Run ``make simulate-books``, or repeat one seed with ``make simulate-
books RUNS=1 SEED=n``.
"""
