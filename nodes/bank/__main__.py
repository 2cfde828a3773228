"""Entry point of ``python -m nodes.bank``."""

from nodes.bank.main import main

main()
