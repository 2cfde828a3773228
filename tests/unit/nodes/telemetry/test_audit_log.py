"""The audit log: one complete line for each action, never deleted, and a limited number of denials."""

import pytest

from interbank.names import Identity, PeerKind
from nodes.rpc.context import Caller
from nodes.telemetry import archives
from nodes.telemetry.audit_log import AuditLog
from tests.support.logs import DENIAL, read_lines

BANK = Caller(Identity("payments.test", PeerKind.BANK, "HDFC"), "thumbprint-2", None)


@pytest.fixture
async def audit(tmp_path, clock):
    audit = AuditLog(tmp_path / "audit.log", clock=clock)
    yield audit
    audit.close()


async def test_untrusted_text_is_truncated_and_stays_on_one_line(audit, tmp_path):
    audit.record(BANK, "register", address='x"}\n{"action":"forged' + "y" * 1000)
    audit.deny(DENIAL._replace(details='"}\n{"action":"forged"}', about={"user": "a\nb"}))
    audit.flush()
    registered, denied = read_lines(tmp_path / "audit.log")
    assert registered["action"] == "register"
    assert "user" not in registered
    assert len(registered["address"]) < 300
    assert (denied["action"], denied["user"]) == ("denied", "a\nb")


async def test_denials_beyond_the_rate_limit_are_only_counted(audit, tmp_path, clock):
    for _ in range(5000):
        audit.deny(DENIAL)
    clock.now_s += 1
    audit.deny(DENIAL)
    audit.flush()
    found = read_lines(tmp_path / "audit.log")
    assert len(found) == 1001
    assert found[-1]["suppressed"] == 4000


async def test_endless_denials_of_one_certificate_do_not_hide_those_of_others(audit, tmp_path):
    for _ in range(1500):
        audit.deny(DENIAL)
    audit.deny(DENIAL._replace(thumbprint="another"))
    audit.flush()
    assert read_lines(tmp_path / "audit.log")[-1]["thumbprint"] == "another"


async def test_endless_denials_of_one_source_do_not_hide_those_of_others(audit, tmp_path):
    for number in range(1500):
        audit.deny(DENIAL._replace(about={"host": f"2001:db8::{number:x}"}))
    audit.deny(DENIAL._replace(about={"host": "192.0.2.1"}))
    audit.flush()
    found = read_lines(tmp_path / "audit.log")
    assert (len(found), found[-1]["host"]) == (1001, "192.0.2.1")


async def test_a_clock_set_back_hides_no_denials(audit, tmp_path, clock):
    audit.deny(DENIAL)
    clock.now_s -= 3600
    audit.deny(DENIAL)
    audit.flush()
    assert len(read_lines(tmp_path / "audit.log")) == 2


async def test_a_full_file_is_archived_and_no_line_is_lost(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(archives, "MAX_BYTES", 1000)
    audit = AuditLog(tmp_path / "audit.log", clock=clock)
    for _ in range(50):
        audit.record(BANK, "register", address="localhost:1")
    audit.close()
    assert len(archives.list_archives(tmp_path / "audit.log")) > 4
    assert len(list(archives.read_log(tmp_path / "audit.log"))) == 50
