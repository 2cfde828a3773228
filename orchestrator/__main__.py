"""Runs the `cluster` command when the package is started with ``python -m orchestrator``."""

from orchestrator.cli.main import main

main()
