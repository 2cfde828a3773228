"""The treasurer's screens: accounts, payments, recalls, top-ups, settlement, payouts and the reconciliation."""
