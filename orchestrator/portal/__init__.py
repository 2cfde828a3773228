"""The customer portal: the console's pages for payers and customers, which usually face the internet.

`app` assembles the screens. Every screen is built on `state`, `sessions`, `cookies`, `cookie_jar`, `targets` and
`pages`, including the screens that `orchestrator.console` adds for operators and auditors.

No module here may import code that injects faults, supervises processes or issues certificates, even indirectly.
A contract in pyproject.toml enforces this.
"""
