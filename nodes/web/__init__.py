"""The web console: server-rendered pages that are updated through server-sent events and htmx.

This package contains the process (`main`) and the screens for operators and auditors (`staff`). The pages for
payers and customers are in `nodes.web.customers`.

The console has almost no privileges of its own: its certificate allows it to read the status of the nodes. Every
other call carries the token of the logged-in user, and the gateway authorizes the call by that user's role.
"""
