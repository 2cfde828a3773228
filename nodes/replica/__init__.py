"""The process of a node, which on PostgreSQL is one of any number of replicas.

node        start-up, leader election and shutdown
router      decides whether a call is served here, forwarded, or held until there is a leader
forwarding  both ends of the connection from a follower to its leader
"""
