"""What every node shares: process start-up, errors, failpoints and file reloading."""
