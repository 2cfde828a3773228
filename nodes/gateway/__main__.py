"""Entry point of ``python -m nodes.gateway``."""

from nodes.gateway.main import main

main()
