"""The descriptions that both the web pages and the `cluster` commands show, so that the two always agree.

- `explain` turns the records of a payment into a timeline and a conclusion.
- `status` derives the leaders and the warnings from the status of all processes.
- `settlement` describes positions and windows, and `mandates` names the periods of mandates.
- `users` says whether a user can log in.
- `bank_statements` reads the camt.053 files that staff upload or pass to a command.
- `bank_transfers` groups and describes the transfers on such a statement.
- `cautions` contains the warnings that both an operator's form and its proposal show.
- `html` sets up Jinja, with the colours and charts in ``static`` and ``templates``.
"""
