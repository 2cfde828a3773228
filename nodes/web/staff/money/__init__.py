"""The treasurer's screens: accounts, payments, reversals, top-ups, settlement, payouts and the reconciliation."""
