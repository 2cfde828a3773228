"""``python -m orchestrator`` is the `cluster` command."""

from orchestrator.cli.main import main

main()
