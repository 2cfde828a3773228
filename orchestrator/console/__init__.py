"""The web console: pages rendered by the server, kept current by server-sent events and htmx.

This package contains the process (`main`) and the screens for operators and auditors (`staff`). The pages for
payers and customers are in `orchestrator.portal`.

The console has no power of its own. Its certificate reads the nodes' status. Every other call carries the token of
the person who is logged in, and the gateway authorizes it by that person's role.
"""
