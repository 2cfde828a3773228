"""A payment provider for pretix that accepts payments through the gateway's HTTP API.

- payment.py contains the provider class, which pretix calls.
- connection.py checks and stores an event's settings, and registers the webhook endpoint.
- synchronize.py copies the gateway's state into pretix's payments and refunds.
- urls.py handles returning customers and webhooks.
- signals.py runs the periodic task, and cancels the payment links of expired orders.
"""

__version__ = "1.2.1"

PROVIDER = "interbank"
"""The identifier under which pretix stores this provider's payments, refunds and settings."""
