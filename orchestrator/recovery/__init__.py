"""Rebuilds a database that was lost, or that was replaced by an old copy.

All nodes must be stopped during a recovery. The package contains these modules:

gateway         replays the gateway's commit log, and infers any missing final decisions from the banks' ledgers
bank            rebuilds a bank's ledger from the gateway's decisions
replay          reads the commit logs, and determines how much of each log can be trusted
access          prevents revoked access from becoming valid again after a recovery or a restore
rules           derives one node's records from the other nodes' records, without any I/O

Both kinds of recovery build the new database in a staging area and audit it before they swap it in. Each recovery
is recorded in the gateway's hash chain, and every later audit reports it.
"""
