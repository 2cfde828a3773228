"""The migrations of the provider's table."""
