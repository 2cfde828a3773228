"""What a node needs to run as several replicas on PostgreSQL. The process itself is in `nodes.node`.

- `router` decides whether a call is served locally, forwarded to the leader, or held until there is a leader.
- `forwarding` is a follower's connection to its leader.
- `service` is the leader's end of that connection.
- `probes` checks which peers a replica can reach.
"""
