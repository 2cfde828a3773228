"""The rules for stored history, which audit and recovery use.

`records` is the form in which they read a node, and `hash_chain` makes tampering evident. `replay` derives a lost
ledger from the gateway's decisions, and `step_back` says what going back in time keeps. `witness`
notices a cluster that has gone back without a recovery.
"""
