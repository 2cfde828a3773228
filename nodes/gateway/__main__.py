"""Entry point of ``python -m nodes.gateway``."""

from nodes.common.startup import enable_stack_dump, quick_imports

enable_stack_dump()
with quick_imports():
    from nodes.gateway.main import main

main()
