"""The schedule of retries, and signatures."""

import time

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from nodes.api.webhook_sender import new_delivery, new_secret, parse_retry_after, retry_delay_s, signed_headers
from nodes.storage.webhooks import Endpoint

HOUR_S = 3600


@pytest.mark.parametrize(("chance", "factor"), [(0, 1), (1, 1.1)])
def test_retries_follow_the_schedule_of_the_specification_for_three_days(chance, factor):
    delays = []
    while (delay_s := retry_delay_s(sum(delays), 0, chance)) is not None:
        delays.append(delay_s)
    expected = [5, 300, 1800, *(hours * HOUR_S for hours in (2, 5, 10, 14, 20, 24))]
    assert delays == pytest.approx([each * factor for each in expected])


@pytest.mark.parametrize(
    ("header", "delay_s"),
    [
        ("120", 120),
        ("Thu, 01 Jan 1970 00:17:40 GMT", 60),
        ("1", 5),
        ("9" * 5000, 24 * HOUR_S),
        *((header, 5) for header in ("", "soon", "nan", "-9", "²", f"1 Jan {'9' * 30} 00:00 GMT")),
    ],
    ids=lambda value: str(value)[:12],
)
def test_retry_after_lengthens_a_delay_to_at_most_a_day(header, delay_s):
    assert retry_delay_s(0, parse_retry_after(header, now=1000), 0) == delay_s


def test_the_previous_secret_signs_until_it_expires():
    now, old, event = time.time(), new_secret(), {"id": "evt_1", "type": "a.b", "data": {"memo": "₹"}}
    endpoint = Endpoint(
        "we_1", "bob", "", new_secret(), "", 0, previous_secret=old, previous_secret_expires_at=now
    )
    delivery = new_delivery(endpoint.id, event)
    assert Webhook(old).verify(delivery.payload, signed_headers(endpoint, delivery, now - 1)) == event
    assert Webhook(endpoint.secret).verify(delivery.payload, signed_headers(endpoint, delivery, now)) == event
    with pytest.raises(WebhookVerificationError):
        Webhook(old).verify(delivery.payload, signed_headers(endpoint, delivery, now))
