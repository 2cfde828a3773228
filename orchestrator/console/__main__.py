"""The entry point for ``python -m orchestrator.console``."""

from nodes.common.startup import quick_imports

with quick_imports():
    from orchestrator.console.main import main

main()
