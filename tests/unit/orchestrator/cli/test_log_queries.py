"""Commands that find payments in the logs."""

import json
from pathlib import Path

import pytest

from interbank.names import payment_id_from_key, transaction_id_from_key


def test_logs_about_a_payment_are_found_by_its_id_in_any_case_and_never_by_a_part_of_it(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    (tmp_path / "logs").mkdir()
    payment_id = "01890a5d-ac96-774b-bcce-b302099a8057"
    line = {"ts": "2026-12-01T00:00:00.000000Z", "node": "gateway", "event": "paid", "payment_id": payment_id}
    (tmp_path / "logs" / "gateway.log").write_text(json.dumps(line) + "\n")
    assert payment_id in run("logs", "GATEWAY", "--payment", payment_id.upper(), "-o", "json").stdout
    rejected = run("logs", "--payment", payment_id[:8])
    assert (rejected.code, "is not a payment ID" in rejected.stderr) == (2, True)


def test_a_log_that_may_not_be_read_is_skipped_with_a_warning(run, tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    (tmp_path / "logs").mkdir()
    for name in ("gateway.log", "console.log", "console.log.1", "console.log.2"):
        (tmp_path / "logs" / name).write_text(f"from-{name}\n")
    real_open = Path.open

    def refusing_open(path, *arguments, **options):  # No mode would keep root out.
        if path.name == "console.log.1":
            raise PermissionError
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", refusing_open)
    result = run("logs")
    assert (result.code, result.stdout.count("from-"), "console.log.1" in result.stderr) == (0, 3, True)


def test_the_latest_payments_of_a_user_are_listed_first(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}\n")
    assert run("payment", "ls").stdout == "No payments.\n"
    (tmp_path / "logs").mkdir()
    with (tmp_path / "logs" / "transactions.json").open("w") as file:
        for number, payer in enumerate(["alice", "malice", "alice", "alice"]):
            line = {
                "payment_id": payment_id_from_key(f"id-{number}"),
                "transaction_id": transaction_id_from_key(f"id-{number}", payer),
                "payer": f"{payer}@HDFC",
                "payee": "bob@HDFC",
            }
            line |= {"amount_minor": 100, "currency": "INR", "decided_at": "2026-03-01T12:00:00Z"}
            line |= {"outcome": "declined", "reason": "insufficient_funds"}
            line |= {"kind": "refund" if number == 3 else "payment"}
            file.write(json.dumps(line) + "\n")
        file.write('{"payment_id": "id-4", "payer": "alice@HD')
    _, *rows = run("payment", "ls", "--of", "Alice", "-n", "2").stdout.splitlines()
    assert [row.split()[2:4] for row in rows] == [
        [transaction_id_from_key("id-3", "alice"), "refund"],
        [transaction_id_from_key("id-2", "alice"), "payment"],
    ]
    assert rows[0].endswith("₹1.00  declined: insufficient funds")
    listed = json.loads(run("payment", "ls", "--of", "bob", "-o", "json").stdout)["payments"]
    assert [each["payment_id"] for each in listed] == [payment_id_from_key(f"id-{n}") for n in (3, 2, 1, 0)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "events"),
    [
        ("", "abcd"),
        ("-n 1", "d"),
        ("-n 0", ""),
        ("hdfc api", "bd"),
        ("--grep SBI|api", "cd"),
        ("--since 2026-12-02T05:00:00+05:30", "bcd"),
        (f"--payment {transaction_id_from_key('c', 'alice')}", "c"),
    ],
)
def test_each_option_of_logs_selects_its_lines(run, tmp_path, options, events):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    (tmp_path / "logs").mkdir()
    for day, (node, event) in enumerate({"gateway": "a", "HDFC": "b", "SBI-2": "c", "api": "d"}.items(), 1):
        line = {"ts": f"2026-12-0{day}T00:00:00.000000Z", "node": node, "event": event}
        (tmp_path / f"logs/{node}.log").write_text(json.dumps(line | {"id": payment_id_from_key(event)}) + "\n")
    lines = run("logs", *options.split(), "-o", "json").stdout.splitlines()
    assert "".join(json.loads(line)["event"] for line in lines) == events


def test_an_http_request_is_found_in_a_replicas_rotated_log_and_not_in_a_line_that_quotes_it(run, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {}")
    (tmp_path / "logs").mkdir()
    wanted, unknown = (f"http_{digit * 24}" for digit in "12")
    (tmp_path / "logs/api-2.log").write_text(json.dumps({"path": f"/{wanted}"}) + "\n")
    (tmp_path / "logs/api-2.log.2").write_text(json.dumps({"request_id": wanted, "user": "bob"}) + "\n")
    assert json.loads(run("logs", "--http-request", wanted, "-o", "json").stdout)["user"] == "bob"
    assert run("logs", "--http-request", unknown).code == 1
    assert run("logs", "--http-request", "order-1").code == 2


@pytest.fixture
def repeated_hour(tmp_path):
    """Write a log with a line before the hour that repeats in Berlin, and a line in each pass through it."""
    (tmp_path / "logs").mkdir()
    times = "2026-10-24T23:30:00.000000Z", "2026-10-25T00:30:00.000000Z", "2026-10-25T01:30:00.000000Z"
    lines = [json.dumps({"ts": time, "event": "ready"}) + "\n" for time in times]
    (tmp_path / "logs" / "gateway.log").write_text("".join(lines))
    return times


def test_logs_show_and_read_times_in_the_clusters_zone(run, tmp_path, monkeypatch, repeated_hour):
    monkeypatch.setenv("TZ", "Mars/Olympus")
    (tmp_path / "cluster.yaml").write_text("time_zone: Europe/Berlin\nan_invalid_key: 1\n")
    shown = [line.partition(" gateway")[0] for line in run("logs").stdout.splitlines()]
    assert shown == ["2026-10-25 01:30:00.000", "2026-10-25 02:30:00.000+02:00", "2026-10-25 02:30:00.000+01:00"]
    for pasted, stored in zip(shown, repeated_hour, strict=True):
        first, *_ = run("logs", "--since", pasted, "-o", "json").stdout.splitlines()
        assert json.loads(first)["time"] == stored
    refused = run("logs", "--since", "2026-10-25 02:30")
    assert (refused.code, refused.stdout, "02:30:00+02:00" in refused.stderr) == (1, "", True)


@pytest.mark.parametrize("text", ["", "banks: [", "time_zone: Berlin", "time_zone: UTC\ntime_zone: Asia/Tokyo"])
def test_logs_stay_readable_but_guess_no_zone_if_cluster_yaml_leaves_it_in_doubt(
    run, tmp_path, repeated_hour, text
):
    (tmp_path / "cluster.yaml").write_text(text)
    assert run("logs", "--since", "2026-10-25T01:00Z").stdout.startswith("2026-10-25 01:30:00.000+00:00 ")
    assert run("logs", "--since", "2026-10-25 01:00").code == 1
