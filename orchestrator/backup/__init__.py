"""Takes backups, and prepares a cluster's directory for `nodes.recovery`, which rebuilds the databases.

take             runs `cluster backup`: copies the previous backup, and adds the newer records
destination      puts a new backup in its place atomically
retention        deletes old backups, and the segments of the commit log that no kept backup needs
ship             runs `cluster ship`: copies the backups and the commit log off site, and checks the repository
marks            reads and writes the marks with which the repository shows that a cluster has gone back in time
thinning         decides which snapshots the repository no longer needs
restic           runs restic
log_gap          finds out whether a copy of the commit log continues a backup
download         prepares a new machine's directory from the repository
salvage          downloads what is intact, and names what is damaged
recover_cluster  runs `cluster recover`, or rehearses it
rehearsal        rehearses with the scheduled backups, and records the result for the status
recover_bank     runs `cluster recover BANK` while the other banks pay, and readmits that bank
keys             finds and installs the saved keys
configuration    fills a new machine's directory from a backup and the saved keys
newest_settings  chooses between the backup's cluster.yaml and the one that was applied last
moving           finds and retires the SQLite file of a node that moves to PostgreSQL
outbox           takes the shell's outbox from a backup
report           words the plan and the result of a recovery
"""
