"""The rules for a bank that keeps its balances in the institution's own ledger.

`participant` votes and applies decisions as `transfers` in that ledger, which `outbox` tracks until they are done.
"""
