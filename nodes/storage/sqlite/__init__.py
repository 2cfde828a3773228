"""The SQLite stores of the gateway and of a bank."""
