"""Plays random months of a closed loop, and compares each reconciliation with an independent model.

`cluster` runs the real gateway and banks, `play` chooses what happens to them, and `model` does its own
bookkeeping. Run ``make simulate-books``, or repeat one seed with ``make simulate-books RUNS=1 SEED=n``.
"""
