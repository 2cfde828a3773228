"""The supervisor: a daemon that keeps the nodes running, and the commands that start and stop it.

`lifecycle.up` runs the preflight checks, turns cluster.yaml into a `plan`, and starts the `daemon`
with that plan. The daemon holds the lock on the cluster's directory, and keeps one `node` object for each node.
That object applies the rules of `restart_policy` to a child `process`, and records `events`.

Three helper processes do the work that the daemon must not do itself. `health_check` calls the nodes over gRPC,
the inspector (`inspections`) checks the settings, the public URLs and the disks, and the proxy of a test cluster
applies the faults that `fault_leases` tracks. Every other command talks to the daemon through the control socket
(`nodes.control`), and `lifecycle.down` stops the daemon. `alerts` tells a person about the problems in the status.
If the cluster has a systemd `unit`, only systemd starts the daemon.
"""
