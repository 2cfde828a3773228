"""The conformance kit, `cluster conform`: it repeats, races and kills a connector (docs/how-to/own-ledger.md).

`settings` reads conform.yaml, and `target` turns it into connectors and commands. A `probe` calls those and keeps
the balances that the ledger must have. The cases are in `sequential`, `concurrent`, `outages` and
`whole_cluster`. `run` runs them, and `report` writes the results.
"""
