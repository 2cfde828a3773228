"""Commands that find payments in the logs."""

import json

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
