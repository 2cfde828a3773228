"""Entry point of ``python -m nodes.bank``."""

from nodes.common.startup import quick_imports

with quick_imports():
    from nodes.bank.main import main

main()
