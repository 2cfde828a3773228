"""The entry point for ``python -m orchestrator.console``."""

from nodes.common.startup import enable_stack_dump, quick_imports

enable_stack_dump()
with quick_imports():
    from orchestrator.console.main import main

main()
