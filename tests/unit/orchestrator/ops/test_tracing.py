"""The gateway's audit log tells who asked for a payment."""

import json
import os

from orchestrator.ops import tracing
from orchestrator.ops.explain import Asking
from orchestrator.ops.logs import LogLine
from orchestrator.ops.tracing import leave_out_others, read_askings

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
TILL = {"certificate": "shop/client/till"}
LOGGED_IN = {"at": "A", **TILL, "action": "login", "user": "alice", "login": "7", "host": "::1"}
ASKED = {"at": "B", **TILL, "user": "alice", "login": "7", "action": "pay", "payment_id": ID}
DENIED = {"at": "C", **TILL, "action": "denied", "payment_id": ID, "user": "eve", "host": "::1"}


def write(path, *lines, at_s):
    path.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))
    os.utime(path, (at_s, at_s))


def test_a_payments_login_is_found_even_in_a_rotated_audit_log(tmp_path):
    write(tmp_path / "audit.log.1797707264373513000", LOGGED_IN, at_s=1)
    write(
        tmp_path / "audit.log", {**ASKED, "payment_id": "another"}, DENIED, ASKED, {**ASKED, "login": "8"}, at_s=2
    )
    with (tmp_path / "audit.log").open("a") as torn:
        torn.write(f'{{"at":"D","payment_id":"{ID}\n')  # the disk was full, and the log went on later
        torn.write(f'{{"at":"E","payment_id":"{ID}')
    assert read_askings(tmp_path, ID) == [
        Asking("B", "alice", "client/till", "A", "::1"),
        Asking("B", "alice", "client/till"),
    ]


def test_thousands_of_repeats_by_another_user_hide_nothing_and_need_one_search_for_their_login(
    tmp_path, monkeypatch
):
    searched = []
    monkeypatch.setattr(tracing, "_find_beginning", lambda _, login: searched.append(login) or ("", ""))
    repeats = [{**ASKED, "at": str(number), "user": "bob", "login": "9"} for number in range(2000)]
    write(tmp_path / "audit.log", *repeats[:1000], ASKED, *repeats[1000:], at_s=1)
    shown = read_askings(tmp_path, ID)
    assert {asking.at: asking.left_out for asking in shown if asking.left_out} == {"1990": 1980}
    assert [asking.at for asking in shown] == [*map(str, range(10)), *map(str, range(1990, 2000)), "B"]
    assert searched == ["9", "7"]


def test_what_another_user_was_answered_under_the_same_id_is_not_shown():
    logged = [
        {"request_id": "1", "payer_account": "alice@ICICI"},
        {"request_id": "1", "outcome": "OUTCOME_DECLINED"},
        {"event": "contradiction"},
        {"request_id": "2", "payer_account": "bob@HDFC"},
        {"request_id": "2", "outcome": "OUTCOME_COMMITTED"},
    ]
    lines = [LogLine("", "gateway", json.dumps(fields)) for fields in logged]
    assert leave_out_others(lines, "alice") == lines[:3]
