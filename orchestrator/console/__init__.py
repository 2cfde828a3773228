"""The web console: pages rendered by the server, kept current by server-sent events and htmx.

The console has no power of its own. Its certificate reads the nodes' status. Every other call carries the token of
the person who is logged in, and the gateway authorizes it by that person's role.
"""
