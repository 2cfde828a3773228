"""The orchestrator: the `cluster` command, which creates a cluster, keeps it running, and injects faults.

`cli` has the commands. `config` reads cluster.yaml, `pki` issues certificates, and `supervisor` runs the nodes.
`ops` monitors, audits, exports and backs up a cluster, and `shell` is for its users.
`chaos` and `proxy` inject faults and generate load. `example` is a web shop.
`console` is the web console, and `portal` contains its pages for payers and customers.
`output` has what all commands print with. pyproject.toml defines which package may import which.
"""

import nodes  # noqa: F401 - selects the server's copy of the client library, before any module imports it
