"""The web console: server-rendered pages that are updated through server-sent events and htmx.

- `main` runs the process, ``python -m nodes.web``, and `options` defines its command line.
- `base` has the parts on which every page is built, and `customers` has the pages for payers and customers.
- `staff` adds the pages for operators and auditors. A process with ``--customers-only`` never imports it.

The console has almost no privileges of its own: its certificate allows it to read the status of the nodes. Every
other call carries the token of the logged-in user, and the gateway authorizes the call by that user's role.
"""
