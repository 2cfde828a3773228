"""The limits that other tests take from the product's constants have the values that the documentation states."""

from pathlib import Path

import pytest

from interbank import connection, file_reader, http_connector, money, outbox, sanitize
from interbank.deadlines import DEFAULT_PAYMENT_TIMEOUT_S
from interbank.group_ids import LEGS_MAX, LEGS_MIN
from interbank.tls import BULK_BYTES_MAX
from nodes.bank_statements import archives
from nodes.common.scheduling.read_scheduler import LOOKUP, PAGE
from nodes.core.closed_loop import payout_retention
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX
from nodes.core.users import api_keys, enrolment, passkeys
from nodes.gateway.auth import login_limiter, step_up
from nodes.gateway.auth.api_keys import FAILURES_PER_SOURCE
from nodes.gateway.services.mail import link_requests
from nodes.gateway.services.proposals.store import LIFETIME_S
from nodes.http_api.webhook_slots import REQUESTS_PER_USER
from nodes.rpc.bulk import PART_BYTES_MAX
from nodes.rpc.interceptors import bulk
from nodes.security.webauthn import CEREMONY_S
from orchestrator.config.cluster_yaml import CONFIG_BYTES_MAX
from orchestrator.config.users_json import USERS_BYTES_MAX, USERS_MAX

ROOT = Path(__file__).parents[2]
LIMITS = "docs/how-to/limits.md"
MINUTE_S, HOUR_S, DAY_US = 60, 3600, 86_400 * 10**6

FIGURES = [
    (LIMITS, "| 10¹⁴ minor units |", money.PAYMENT_MAX, 10**14),
    (LIMITS, "| Memo | 140 characters |", sanitize.MEMO_MAX, 140),
    (LIMITS, "| 10 passkeys, 20 API keys", (passkeys.PASSKEYS_MAX, api_keys.ACTIVE_KEYS_MAX), (10, 20)),
    (LIMITS, "enrols | 100 per call", enrolment.BATCH_MAX, 100),
    (LIMITS, "to the gateway | 128 KiB", connection.REQUEST_BYTES_MAX, 128 * 1024),
    (LIMITS, "| 2 to 100 payments and 128 KiB |", (LEGS_MIN, LEGS_MAX), (2, 100)),
    (LIMITS, "| 50,000 entries, 1,000 statements", (ENTRIES_MAX, archives.PARTS_MAX), (50_000, 1000)),
    (LIMITS, "statements and 150 MB in all", archives.UPLOAD_BYTES_MAX, 150 * 10**6),
    (LIMITS, "| users.json | 200,000 users and 100 MB |", (USERS_MAX, USERS_BYTES_MAX), (200_000, 10**8)),
    (LIMITS, "| cluster.yaml | 1 MB |", CONFIG_BYTES_MAX, 10**6),
    (LIMITS, "| 1 MiB in one message, or 250 MB", (PART_BYTES_MAX, BULK_BYTES_MAX), (2**20, 250 * 10**6)),
    (LIMITS, "handles four such requests", bulk.IN_FLIGHT_MAX, 4),
    (
        LIMITS,
        "| 200,000 payments and 128 MiB",
        (file_reader.FILE_PAYMENTS_MAX, file_reader.FILE_BYTES_MAX),
        (200_000, 2**27),
    ),
    (LIMITS, "| 64 pages and 128 lookups", (PAGE.depth, LOOKUP.depth), (64, 128)),
    (LIMITS, "in total, 128 per user", REQUESTS_PER_USER, 128),
    (LIMITS, "from one source | 10 | 15 seconds |", login_limiter.PER_USER_AND_SOURCE, (10, 15)),
    (LIMITS, "for all users together | 24 | 2 seconds |", login_limiter.PER_SOURCE, (24, 2)),
    (LIMITS, "logged in before | 50 | 2 seconds |", login_limiter.PER_USER, (50, 2)),
    (LIMITS, "one returning browser | 5 | 60 seconds |", login_limiter.PER_DEVICE, (5, 60)),
    (LIMITS, "browsers of one user | 20 | 15 seconds |", login_limiter.PER_USERS_DEVICES, (20, 15)),
    (LIMITS, "Invalid API keys from one address | 24 |", FAILURES_PER_SOURCE, 24),
    (LIMITS, "`gateway.payment_timeout`, which is 2 ", DEFAULT_PAYMENT_TIMEOUT_S, 2),
    ("SECURITY.md", "three mails, and one more every 45 minutes", link_requests.PER_MEMBER, (3, 45 * MINUTE_S)),
    ("SECURITY.md", "more than 20 different requests a second", link_requests.PER_SOURCE[1], 1 / 20),
    ("docs/how-to/checkout.md", "logged in within the last five minutes", step_up.RECENT_LOGIN_S, 5 * MINUTE_S),
    ("docs/how-to/closed-loop.md", "are erased 30 days", payout_retention.RETENTION_US, 30 * DAY_US),
    ("docs/how-to/own-ledger.md", "bodies of up to 4 MiB", http_connector.BODY_MAX, 4 * 1024**2),
    ("docs/how-to/passkeys.md", "only within five minutes", CEREMONY_S, 5 * MINUTE_S),
    ("docs/how-to/second-approver.md", "Within 24 hours, the second operator", LIFETIME_S, 24 * HOUR_S),
    ("docs/how-to/shell.md", "still unsent after 24 hours", outbox.EXPIRES_AFTER_S, 24 * HOUR_S),
]
"""The page, its words, the product's value, and the figure in those words."""


@pytest.mark.parametrize(("page", "words", "value", "figure"), FIGURES, ids=[row[1] for row in FIGURES])
def test_a_limit_has_its_documented_value(page, words, value, figure):
    assert words in " ".join((ROOT / page).read_text().split())
    assert value == figure
