"""The background process that keeps the nodes running, its helper processes, and its control socket.

The supervisor receives a `plan` and never reads cluster.yaml. `supervisor` starts a `keeper` for each node,
which applies the pure rules of `policy` to a real process (`processes`). Work that the supervisor must not do
itself goes to companions: `watcher` has the `prober` ask the nodes for their status, and `injector` has the
proxy of `orchestrator.proxy` inject link faults. Everyone else uses `control`.
"""
