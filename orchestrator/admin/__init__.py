"""Operations on a cluster: status, diagnosis, audits, backups and administration.

These modules read their data from the running nodes, or from the databases and logs of stopped nodes.
"""
