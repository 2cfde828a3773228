"""Rebuilds a database that was lost, or replaced by an old copy. No node may be running.

gateway         replays the gateway's commit log, and takes a missing tail from the banks' ledgers
bank            rebuilds a bank's ledger from the gateway's decisions
replay          reads the commit logs, and finds out how far each can be trusted
access          keeps withdrawn access from returning, after a recovery and after a restore
rules           the pure rules by which one node's records follow from the other nodes' records

Both recoveries write a staging database, audit it, and only then swap it in. A recovery is recorded in the
gateway's hash chain, and every later audit shows it.
"""
