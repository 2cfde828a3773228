"""How commands and the staff's pages observe and control the processes of a cluster.

- `client` sends requests to the supervisor's control socket.
- `node_status` defines a process and its status, and `codes` the supervisor's events and reasons.
- `faults` defines the faults that the supervisor can inject.
- `probes` asks a process for its status directly. It alone loads gRPC, so the daemon must not import it.
"""
