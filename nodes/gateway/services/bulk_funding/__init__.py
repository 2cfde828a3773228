"""Batches of deposits or withdrawals.

`preview` applies the rules in `nodes.core.funding.batches` to what has become of each row, and `funder` orders the
rows that remain.
"""
