"""The process of a node, which on PostgreSQL is one of any number of replicas.

node        start-up, leader election and shutdown
router      decides whether a call is served here, forwarded, or held until there is a leader
forwarding  a follower's connection to its leader
service     the leader's end of it
probes      which peers a replica can reach
"""
