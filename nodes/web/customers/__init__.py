"""The customer portal: the console's pages for payers and customers, which usually face the internet.

`app` assembles the screens into an application. Every screen is built on the modules `state`, `sessions`,
`cookies`, `cookie_jar`, `targets` and `pages`, including the screens that `nodes.web.staff` adds for
operators and auditors.

No module in this package may import code that injects faults, supervises processes or issues certificates, even
indirectly. An import contract in pyproject.toml enforces this.
"""
