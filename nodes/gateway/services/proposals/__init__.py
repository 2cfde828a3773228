"""Proposals, which are operators' calls that wait for a second approver.

The subjects above declare each such call as an `action`. The `gate` reads that row to decide whether a call waits,
the `service` runs the call or proposes it, and the `store` keeps the proposals.
A proposal's `premises` ensure that it carries out only what its page has shown.
"""
