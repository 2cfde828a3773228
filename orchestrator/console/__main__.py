"""``python -m orchestrator.console``."""

from orchestrator.console.main import main

main()
