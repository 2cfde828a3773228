"""``python -m nodes.api``."""

from nodes.api.main import main

main()
