"""A shop that sells tea through django-payments. Its settings are for a trial, and not for production."""
