"""Rebuilds the nodes' databases from a backup, the commit log and the surviving ledgers.

A recovery builds its result in a staging area, audits the result before it replaces anything, and keeps what it
replaces. Start reading at `roll_forward`:

    roll_forward   runs the stages: survey, roll forward, audit, confirm, record and swap
    options        describes what the operator has asked for
    result         describes what a recovery does, and remembers that until the gateway starts
    survey         finds out which databases are missing, stale or damaged
    manifest       authenticates a backup, and verifies its files
    copies         stages a backup's copy of a database, or the node's own
    replay         reads the commit logs, and determines how much of each log can be trusted
    gateway        replays the commit log, and records the recovery
    rescue         adds the later transactions that surviving ledgers prove, and drops the incomplete ones
    rules          derives the gateway's records from the banks' records, without any I/O
    point_in_time  goes back to an earlier time, keeping only the access that existed both then and at the end
    gone_back      finds what a cluster has done since a restored snapshot took it back in time
    access         ends the sessions, proposals and activation links
    bank_transfers keeps the recorded bank transfers in step with the deposits
    truncation     records that outcomes may have been lost, so that webhook endpoints are told
    unimported_endpoints
                   takes the webhook endpoints that only a backup of the HTTP API's database has
    in_place       recovers a deployed gateway on its own volumes

`nodes.bank.roll_forward` applies the gateway's decisions to a copy of a ledger. It is in the bank's package,
because a bank also runs it on its own host.
"""
