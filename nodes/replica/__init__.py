"""The process of a node. On PostgreSQL, the process is one of any number of replicas of that node.

- `node` handles start-up, leader election and shutdown.
- `router` decides whether a call is served locally, forwarded to the leader, or held until there is a leader.
- `forwarding` is a follower's connection to its leader.
- `service` is the leader's end of that connection.
- `probes` checks which peers a replica can reach.
"""
