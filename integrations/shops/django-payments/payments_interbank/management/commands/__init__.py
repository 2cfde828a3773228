"""The provider's management commands."""
