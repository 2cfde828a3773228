"""The supervisor: a daemon that keeps the nodes running, and the commands that start and stop it.

`up` runs the `preflight` checks, has the `planner` turn cluster.yaml into a `plan`, and starts the `daemon` with
it. The daemon holds the folder's lock and has one `node` object for each node, which applies the pure
`restart_policy` to a child `process` and records `events`. Two helper processes do what the daemon must not:
`health_check` calls the nodes over gRPC, and the proxy of a test cluster applies the faults in `fault_leases`.
Every other command talks to the daemon through the `control` socket. `down` stops it.
"""
