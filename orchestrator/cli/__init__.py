"""The commands, one file each; `orchestrator.cli.main` imports only the one that is called."""
