"""``python -m nodes.http_api``."""

from nodes.http_api.main import main

main()
