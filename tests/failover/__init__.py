"""``make failover``: payments on three hosts whose processes, databases and networks fail.

hosts     network namespaces, the processes on them, and packet filters
patroni   etcd, Patroni and PostgreSQL on each host
faults    the replicas of the gateway and the banks, and the faults
judge     what the databases must show afterwards, and how long payments stopped
"""
