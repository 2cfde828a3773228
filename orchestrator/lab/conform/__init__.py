"""The conformance kit, `cluster conform`, which tests a ledger connector (see docs/how-to/own-ledger.md).

The kit repeats calls, runs them concurrently, and kills processes while calls are in progress.

`settings` reads conform.yaml, and `target` creates the connectors and shell commands that it describes. `probe`
calls them and tracks the balances that the ledger should have. The test cases are in `sequential`, `concurrent`,
`outages` and `whole_cluster`. `run` runs the cases, and `report` formats the results.
"""
