"""Entry point of ``python -m nodes.gateway``."""

from nodes.common.startup import quick_imports

with quick_imports():
    from nodes.gateway.main import main

main()
