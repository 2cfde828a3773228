"""Entry point of ``python -m nodes.bank``."""

from nodes.common.startup import enable_stack_dump, quick_imports

enable_stack_dump()
with quick_imports():
    from nodes.bank.main import main

main()
