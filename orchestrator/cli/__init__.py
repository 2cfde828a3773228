"""The `cluster` command. `main` imports the module of a subcommand only when that subcommand is run."""
