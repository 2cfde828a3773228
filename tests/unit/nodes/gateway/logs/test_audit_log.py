"""The gateway's audit log: a line for each payment request, written before the payment can be decided."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from interbank.v1.admin_pb2 import ListUsersRequest
from nodes.core.follow_ons import void_of
from nodes.core.models import BY_OPERATOR, Transaction
from nodes.core.roles import Role
from nodes.core.users.activation import Activation
from nodes.core.users.registry import User
from nodes.gateway.logs.audit_log import PaymentAuditLog
from tests.support.gateway.engine import ALICE
from tests.support.logs import DENIAL, read_lines

PAYMENT = Transaction(bytes(range(16)), "alice", "ICICI", "bob", "HDFC", 100, "INR", "a secret memo")


@pytest.fixture
async def audit(tmp_path, clock):
    audit = PaymentAuditLog(tmp_path / "audit.log", clock=clock)
    yield audit
    audit.close()


async def test_a_payment_has_a_line_with_the_caller_and_the_request(audit, tmp_path):
    audit.record_payments(ALICE, [PAYMENT, replace(PAYMENT, amount_minor=7)])
    audit.flush()
    first, second = read_lines(tmp_path / "audit.log")
    assert first == {
        "at": "2027-01-15T08:00:00.000000Z",
        "certificate": "payments.test/client/shell",
        "thumbprint": "thumbprint",
        "user": "alice",
        "session": "session-1",
        "action": "pay",
        "payment_id": "00010203-0405-0607-0809-0a0b0c0d0e0f",
        "payer": "alice@ICICI",
        "payee": "bob@HDFC",
        "amount_minor": 100,
        "currency": "INR",
    }
    assert second == first | {"amount_minor": 7}


async def test_the_hash_of_an_activation_link_is_not_logged(audit, tmp_path):
    audit.record_user(
        ALICE, User("bob", Role.CUSTOMER, "", "", activation=Activation("hash", 5)), "created", "why"
    )
    audit.flush()
    assert read_lines(tmp_path / "audit.log")[0]["record"]["activation"] == {"digest": "", "expires_at_us": 5}


async def test_the_lines_of_one_event_loop_iteration_are_written_together(audit, tmp_path, monkeypatch):
    written = []
    monkeypatch.setattr(audit._file, "write", written.append)
    for _ in range(3):
        audit.record_payments(ALICE, [PAYMENT])
    assert not written
    await asyncio.sleep(0)
    assert len(written) == 1
    assert written[0].count(b"\n") == 3


async def test_every_payment_is_logged_however_many_denials_there_are(audit, tmp_path):
    for _ in range(5000):
        audit.deny(DENIAL)
        audit.record_payments(ALICE, [PAYMENT])
    audit.flush()
    assert sum(line["action"] == "pay" for line in read_lines(tmp_path / "audit.log")) == 5000


@pytest.mark.slow
async def test_only_an_exact_repeat_of_a_read_at_the_console_is_left_out(audit, tmp_path):
    other_session = ALICE._replace(principal=ALICE.principal._replace(token_id="session-2"))
    usual = {"authenticated_caller": ALICE, "method": "/s/ListUsers", "request": ListUsersRequest(prefix="a")}
    changes = [
        {},
        {"authenticated_caller": other_session},
        {"authenticated_caller": ALICE._replace(host="192.0.2.1")},
        {"method": "/s/Other"},
        {"request": ListUsersRequest(prefix="b")},
    ]
    for is_read in True, False:
        for change in changes * 2:
            audit.record_console_call(SimpleNamespace(**usual | change), is_read=is_read)
    audit.flush()
    assert [line["action"] for line in read_lines(tmp_path / "audit.log")] == ["read"] * 5 + ["request"] * 10


@pytest.mark.slow
async def test_an_operators_void_is_logged_with_its_original_its_actor_and_its_reason(audit, tmp_path):
    audit.record_payments(ALICE, [PAYMENT])
    audit.record_request(ALICE, replace(void_of(PAYMENT, bytes(16), BY_OPERATOR, "stuck"), actor="eve"))
    audit.flush()
    paid, void = read_lines(tmp_path / "audit.log")
    about = {"action": "void", "original_id": paid["payment_id"], "actor": "eve", "reason": "stuck"}
    assert void == paid | about | {"payment_id": "00000000-0000-0000-0000-000000000000"}


@pytest.mark.slow
async def test_the_time_of_the_last_backup_outlasts_a_restart(audit, tmp_path, clock):
    audit.record_backup(ALICE)
    with closing(PaymentAuditLog(tmp_path / "audit.log")) as restarted:
        assert audit.last_backup_s == restarted.last_backup_s == int(clock())
