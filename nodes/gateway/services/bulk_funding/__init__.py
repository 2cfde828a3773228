"""Batches of deposits or withdrawals.

`attempts` finds what has become of each row, `preview` applies the rules in `nodes.core.closed_loop.batches` to
the result, and `funder` orders the rows that remain.
"""
