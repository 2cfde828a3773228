"""See `tests.support.gateway.action_examples`."""

from unittest.mock import AsyncMock
from uuid import uuid4

from nodes.core.mandates import format_mandate_id
from nodes.core.roles import Role
from tests.support.gateway.action_examples import Example, Refused
from tests.support.gateway.desk import AS_DAVE, KNOWN_HASH
from tests.support.gateway.switch import Switch

_USER_VARIANTS = {
    "display_name": "Anna Berg",
    "contact": "anna@campus.example",
    "language": "de",
    "role": Role.AUDITOR,
    "accounts.bank": "HDFC",
    "accounts.opening_minor": 7,
    "accounts.iban": Refused("DE89370400440532013000"),
    "password_hash": Refused(KNOWN_HASH),
    "limits.per_payment_minor": 7,
    "limits.per_day_minor": 7,
    "merchant.name": "Another shop",
    "merchant.is_cashier": True,
    "merchant.float_minor": 7,
    "merchant.origins": ["https://shop.example"],
    "reason": "another",
    "subject": "mine",
}
_LEAVER = {"name": "bob", "balances": [{"bank": "HDFC"}], "iban": "DE89370400440532013000", "holder": "Bob"}
_USER = {"invite": True, "accounts": [{"bank": "ICICI"}], "merchant": {"name": "Shop"}, **AS_DAVE}


async def grant_mandate(desk, _):
    switch = Switch(desk.enrolling)
    await desk.gateway.change("bob", merchant={"name": "Shop"})
    await desk.gateway.change("alice", accounts=[{"bank": "HDFC"}])
    await switch.connect()
    return {"mandate_id": await switch.grant()}


async def accept_any_amount(_, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.users.actions.check_balances", AsyncMock())
    return {}


EXAMPLES = {
    "AddUser": Example(
        (_USER | {"name": "new", "role": Role.CUSTOMER}),
        (_USER_VARIANTS | {"name": "newer", "invite": None, "float_minor": 7}),
    ),
    "ChangeUser": Example(
        (_USER | {"name": "bob"}),
        (
            _USER_VARIANTS
            | {"name": "alice", "invite": None, "is_disabled": False}
            | dict.fromkeys(("end_sessions", "remove_merchant", "restore_mail_links"), True)
            | {"keep_mandates": True, "remove_passkeys": Refused(True)}
            | dict.fromkeys(("remove_per_payment_limit", "remove_per_day_limit"), True)
        ),
    ),
    "SecureUser": Example({"name": "bob", **AS_DAVE}, {"name": "alice", "reason": "another", "invite": True}),
    "OffboardUser": Example(
        _LEAVER | AS_DAVE,
        {"name": "alice", "balances.bank": "ICICI", "balances.amount_minor": 7, "reason": "another"}
        | {"iban": "NL91ABNA0417164300", "holder": "Another"},
        prepare=accept_any_amount,
    ),
    "RevokeUserMandate": Example(
        {"user": "alice", "reason": "why"},
        {"reason": "another"},
        {"user": "eve", "mandate_id": format_mandate_id((uuid4().bytes, "alice"))},
        grant_mandate,
    ),
}
