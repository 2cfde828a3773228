"""Backs up, recovers, restores and migrates the cluster's databases.

Each command builds its result in a staging area and audits it before it replaces anything, and keeps what it
replaces. These modules are the commands:

backup          copies the previous backup, and adds the newer records
recover         rolls copies of the lost databases forward from the commit log, or rehearses that
online          recovers one bank from the running gateway, and readmits that bank
in_place        recovers a deployed gateway or HTTP API on its own volumes
restore         returns all databases to a backup
migrate         moves a database from SQLite to PostgreSQL

A recovery consists of these parts. Start reading at `roll_forward`:

roll_forward    runs the stages: survey, roll forward, audit, record and swap
survey          finds out which databases are missing, stale or damaged
copies          stages a backup's copy of a database, or the node's own
gateway         replays the commit log, and infers any missing decisions from the surviving ledgers
rules           derives the gateway's records from the banks' records, without any I/O
clients         takes the HTTP API's database and the shell's outbox from a backup

`nodes.bank.roll_forward` applies the gateway's decisions to a copy of a ledger.

The commands share these modules:

manifest        authenticates a backup, and verifies its files
replay          reads the commit logs, and determines how much of each log can be trusted
access          prevents revoked access from becoming valid again
keys            finds and installs the saved keys
configuration   fills a new machine's directory from a backup and the saved keys
"""
