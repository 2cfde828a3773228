"""Endpoints, deliveries and attempts for the tests of the webhook store."""

from nodes.core.users.webhooks import Endpoint
from nodes.storage.webhooks import Attempt, Delivery

SHOP = Endpoint("we_1", "alice", "https://shop.example/", "whsec_a", "start", 1.25, "café", "a.b c.d", grant=b"\0")
OTHER = Endpoint("we_2", "alice", "https://other.example/", "whsec_b", "start", 2.0)


def delivery(number, due=10.0, endpoint=SHOP):
    return Delivery(endpoint.id, f"evt_{number}", "a.b", f"pay{number}", b"\x00\xff12", due)


def attempt(number, at=11.0, next_at=None, endpoint=SHOP):
    return Attempt(endpoint.id, f"evt_{number}", "a.b", f"pay{number}", at, None, "timeout", 7, next_at)
