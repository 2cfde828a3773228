"""The descriptions that both the web pages and the `cluster` commands show, so that the two always agree.

- `explain` turns the records of a payment into a timeline and a conclusion.
- `declines` tells staff why a transaction was declined.
- `settlement` describes positions and windows, `mandates` names periods, and `users` says who can log in.
- `reconciliation` words what a bank owes and holds.
- `cautions` contains the warnings that both an operator's form and its proposal show.
- `html` sets up Jinja, with the colours and charts in ``static`` and ``templates``.
"""
