"""Batches of deposits or withdrawals.

`attempts` finds what has become of each row, `preview` applies the rules in `nodes.core.funding.batches` to
the result, and `funder` orders the rows that remain.
"""
