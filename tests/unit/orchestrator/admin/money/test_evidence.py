"""The requests for a payment are found in the audit log and its archives."""

import json
import os
from pathlib import Path

from orchestrator.admin.money.evidence import audit_log_events
from tests.support.payment_traces import ID


def audit_line(second, action="pay", user="alice", session="7", payment_id=ID, **fields):
    at = f"1970-01-01T00:{second // 60:02}:{second % 60:02}Z"
    fields |= {"certificate": "shop/client/till", "user": user, "session": session, "payment_id": payment_id}
    return json.dumps({"at": at, "action": action, **fields}, separators=(",", ":")) + "\n"


def test_the_session_of_a_request_is_found_even_in_a_rotated_audit_log(tmp_path):
    rotated = tmp_path / "audit.log.1797707264373513000"
    rotated.write_text(audit_line(1, "login", payment_id="", host="::1"))
    os.utime(rotated, (1, 1))
    others = [audit_line(2, payment_id="another"), audit_line(3, "denied", "eve")]
    torn = [f'{{"payment_id":"{ID}\n', audit_line(6).rstrip()]
    (tmp_path / "audit.log").write_text("".join([*others, audit_line(4), audit_line(5, session="8"), *torn]))
    assert not audit_log_events(tmp_path, ID, "eve", [0])
    events = audit_log_events(tmp_path, ID, "alice", [0])
    assert [event.text for event in events] == [
        "requested by alice with the certificate client/till, who logged in at 1970-01-01 00:00:01+00:00 from ::1",
        "requested by alice with the certificate client/till, whose login is not in any audit.log on this host",
    ]


def test_thousands_of_repeats_in_one_session_are_shown_once_and_hide_nothing(tmp_path):
    repeats = [audit_line(second, user="bob", session="9") for second in range(2000)]
    (tmp_path / "audit.log").write_text("".join([*repeats[:1000], audit_line(7), *repeats[1000:]]))
    assert len(audit_log_events(tmp_path, ID, "alice", [0])) == 1
    assert [event.at_us for event in audit_log_events(tmp_path, ID, "bob", [0])] == [0]


HOUR_NS = 3600 * 10**9
START_NS = 1_700_000_000 * 10**9


def write_archives(folder, lines_by_hour):
    """Write archives that end at these hours. One whose lines are None is damaged, so reading it fails."""
    for hour, lines in lines_by_hour.items():
        archive = folder / f"audit.log.{START_NS + round(hour * HOUR_NS)}"
        if lines is None:
            Path(f"{archive}.zst").write_text("damaged")
        else:
            archive.write_text("".join(lines))


def request_line(session):
    return audit_line(0, session=session).replace('"session"', '"thumbprint"')


def test_only_the_archives_within_two_hours_of_a_record_are_read(tmp_path):
    near = {99: [request_line("1")], 101: [], 150: [request_line("2")]}
    write_archives(tmp_path, {1: None, 97: None, **near, 160: None, 299: [request_line("3")]})
    times_us = [(START_NS + hour * HOUR_NS) // 1000 for hour in (100, 300)]
    assert len(audit_log_events(tmp_path, ID, "alice", times_us)) == 3


def test_archives_whose_names_come_from_a_wrong_clock_are_read(tmp_path):
    write_archives(tmp_path, {10: [request_line("1")], 9000: []})
    (tmp_path / f"audit.log.{START_NS + 9000 * HOUR_NS + 1}").write_text(request_line("2"))
    assert len(audit_log_events(tmp_path, ID, "alice", [(START_NS + 10 * HOUR_NS) // 1000])) == 2


def test_all_archives_are_read_if_the_near_ones_have_no_request(tmp_path):
    write_archives(tmp_path, {1: [request_line("1")], 99: [], 101: []})
    assert len(audit_log_events(tmp_path, ID, "alice", [(START_NS + 100 * HOUR_NS) // 1000])) == 1
