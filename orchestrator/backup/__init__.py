"""Backs up and recovers the cluster's databases.

Each command builds its result in a staging area and audits it before it replaces anything, and keeps what it
replaces. These modules are the commands:

backup          copies the previous backup, and adds the newer records
retention       deletes old backups, and the segments of the commit log that no kept backup needs
recover         rolls copies of the lost databases forward from the commit log, or rehearses that
online          recovers one bank from the running gateway, and readmits that bank
in_place        recovers a deployed gateway on its own volumes

A recovery consists of these parts. Start reading at `roll_forward`:

roll_forward    runs the stages: survey, roll forward, audit, confirm, record and swap
survey          finds out which databases are missing, stale or damaged
copies          stages a backup's copy of a database, or the node's own
gateway         replays the commit log, and records the recovery
rescue          adds the later transactions that surviving ledgers prove, and drops those that cannot be completed
point_in_time   goes back to an earlier time, without bringing back withdrawn access
report          words the plan and the result
moving          finds and retires the SQLite file of a node that moves to PostgreSQL
rules           derives the gateway's records from the banks' records, without any I/O
clients         takes the shell's outbox from a backup
old_endpoints   takes the webhook endpoints of release 2.0 from a backup

`nodes.bank.roll_forward` applies the gateway's decisions to a copy of a ledger.

The commands share these modules:

manifest        authenticates a backup, and verifies its files
replay          reads the commit logs, and determines how much of each log can be trusted
access          ends the sessions and activation links, and keeps an old users.json from undoing changes
keys            finds and installs the saved keys
configuration   fills a new machine's directory from a backup and the saved keys
"""
