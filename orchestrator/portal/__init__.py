"""The customer portal: the console's pages for payers and customers, which usually face the internet.

`app` assembles the screens. `state`, `sessions`, `cookies` and `pages` are what every screen is built on,
including the screens that `orchestrator.console` adds for operators and auditors.

No module here may import code that injects faults, supervises processes or issues certificates, even indirectly.
A contract in pyproject.toml enforces this.
"""
