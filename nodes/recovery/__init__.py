"""Rebuilds a database that was lost, or replaced by an old copy, from the other nodes' databases.

`gateway` rebuilds the decisions from the banks' ledgers, and `bank` rebuilds a ledger from the decisions. Both
apply the pure `rules` to a staging database, audit it, and only then swap it in. No node may be running. The
recovery is recorded in the gateway's hash chain, and every later audit shows it.

`logs` reads what only the gateway knew, `windows` restores its settlement windows, `access` its users, and
`checkout` its payment requests and revocations.
"""
