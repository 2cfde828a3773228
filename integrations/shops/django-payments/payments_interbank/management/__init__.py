"""The provider's additions to manage.py."""
