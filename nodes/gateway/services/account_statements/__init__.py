"""The statements of users' accounts. `bank_statements` is about the statements of a real bank."""
