"""The entry point for ``python -m nodes.http_api``."""

from nodes.common.startup import quick_imports

with quick_imports():
    from nodes.http_api.main import main

main()
