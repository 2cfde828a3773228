"""The entry point for ``python -m nodes.http_api``."""

from nodes.common.startup import enable_stack_dump, quick_imports

enable_stack_dump()
with quick_imports():
    from nodes.http_api.main import main

main()
