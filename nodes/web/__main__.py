"""The entry point for ``python -m nodes.web``."""

from nodes.common.startup import enable_stack_dump, quick_imports

enable_stack_dump()
with quick_imports():
    from nodes.web.main import main

main()
