"""Errors and declines in German, from the gateway's status to the page."""

import asyncio
import re
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from babel import Locale

from interbank.declines import REASON_TEXTS
from interbank.errors import from_rpc_error
from nodes.core.closed_loop.payees import PayeeFault
from nodes.rpc import errors
from nodes.web.base.i18n import current_locale
from nodes.web.base.problems import describe_decline, explain, localize
from nodes.web.customers.app import CUSTOMER_SCREENS, create_app

ROOT = Path(__file__).parents[5]
WORDING = "any wording"


@pytest.fixture
def german():
    token = current_locale.set(Locale("de"))
    yield
    current_locale.reset(token)


def received(error):
    """Return the gateway's error as a client receives it."""
    return from_rpc_error(
        SimpleNamespace(
            code=lambda: error.code, details=lambda: error.message, trailing_metadata=error.trailing_metadata
        )
    )


@pytest.mark.usefixtures("german")
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (errors.Unauthenticated(WORDING, reason="WRONG_CREDENTIALS"), "Passwort ist falsch"),
        (errors.ResourceExhausted(WORDING, retry_after_s=1, reason="TOO_MANY_FAILURES"), "Zu viele Versuche"),
        (errors.ResourceExhausted(WORDING, retry_after_s=1), "ausgelastet"),
        (errors.invalid_fields(("unknown", WORDING), ("new_password", WORDING)), "8 Zeichen"),
        (errors.invalid_fields(("mandate.period", WORDING)), "Mandat"),
        (errors.PermissionDenied(WORDING, [("passkey", WORDING)]), "Passkey"),
        (errors.FailedPrecondition(WORDING, [("amount_minor", WORDING)]), "früheren Aktion"),
        (errors.PermissionDenied(WORDING, reason="FROM_A_LATER_RELEASE"), "nicht berechtigt"),
        (errors.Unavailable(WORDING), "nicht erreichbar"),
    ],
)
def test_an_error_is_explained_by_its_reason_or_field_or_code(error, expected):
    problem = localize(received(error))
    assert expected in problem.detail
    assert explain(problem) == f"{problem.detail}."


def test_an_english_page_keeps_the_message_of_the_gateway():
    assert explain(received(errors.NotFound(WORDING))) == "Any wording."


@pytest.mark.usefixtures("german")
def test_every_decline_reason_is_translated():
    assert [reason for reason, english in REASON_TEXTS.items() if describe_decline(reason) == english] == []


@pytest.mark.usefixtures("german")
def test_every_error_reason_of_the_gateway_is_documented_and_has_its_own_message():
    source = "".join(path.read_text() for path in (ROOT / "nodes").rglob("*.py"))
    sent = {*re.findall(r'\breason="([A-Z_]+)"', source), *PayeeFault}
    assert sent == {*re.findall(r"(?m)^\| `([A-Z_]+)` ", (ROOT / "docs/reference/status-codes.md").read_text())}
    # No customer's page handles a file or a payout run, or sets another user's password.
    sent -= {"DUPLICATE_FILE", "FILE_OBSOLETE", "NOT_SHIPPED", "GONE_BACK_IN_TIME", "HAS_PASSKEY"}
    sent -= {"FILE_EXECUTED", "ALREADY_DOWNLOADED", "MAYBE_PAID", "PAYOUTS_STOPPED", "RECOVERY_UNCONFIRMED"}
    sent -= {"RECALL_IN_PAYOUT"}
    messages = {explain(received(errors.NotFound(WORDING, reason=reason))) for reason in ["", *sent]}
    assert len(messages) == len(sent) + 1


async def test_a_toast_follows_the_language_of_the_browser():
    console = SimpleNamespace(config=None, waiting_proposals=None, has_doubts=False, is_switch_only=False)
    transport = httpx.ASGITransport(create_app(console, asyncio.Event(), [CUSTOMER_SCREENS]))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as browser:
        response = await browser.get("/nowhere", headers={"Accept-Language": "de", "HX-Request": "true"})
    assert response.status_code == 404
    assert "existiert nicht" in response.text


@pytest.mark.parametrize(
    ("error", "field"),
    [
        (errors.invalid_fields(("amount_minor", "must be more than 0, unless there is a mandate")), "amount"),
        (errors.invalid_fields(("mandate.per_charge_minor", "must be at most per_period_minor")), "per_charge"),
        (errors.invalid_fields(("batch.rows[3]", "is repeated")), "batch"),
        (errors.PermissionDenied("run `cluster user set a --merchant NAME`", reason="NOT_A_MERCHANT"), None),
    ],
)
def test_an_english_page_names_the_field_of_its_form_and_no_field_or_option_of_a_program(error, field):
    problem = localize(received(error))
    assert (problem.members.get("field"), re.findall("_|--|minor|batch", problem.detail)) == (field, [])


@pytest.mark.parametrize("field", ["loss_minor", "statement.iban"])
def test_a_message_with_figures_is_not_reduced_to_the_rule_of_its_field(field):
    assert explain(received(errors.InvalidArgument(WORDING, [(field, "must be right")]))) == "Any wording."
