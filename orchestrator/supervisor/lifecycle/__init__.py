"""Starts and stops the daemon (`up` and `down`), and prepares the plan and the databases that it needs."""
