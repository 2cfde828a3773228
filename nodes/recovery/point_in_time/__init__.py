"""Builds the gateway's database as it was at an earlier time, for `cluster recover --to`.

The result is a backup from before that time, plus the chained records up to that time from the *latest* database.
Access then follows the rule in `nodes.core.history.step_back`:

    history      chooses the backup, and copies the chained records
    step_back    runs the remaining steps, and begins a new timeline
    withdrawals  applies the rule to what no user's record contains: mandates, authorizations and freezes
    registry     applies the rule to the users and the settings
    tables       says how each table of the database goes back, with `payouts` for the tables of the payouts
    effects      describes the result

The commit log is not changed, so until the gateway starts, a plain recovery brings the later history back.

Source: PostgreSQL manual, Continuous Archiving and Point-in-Time Recovery.
"""
