"""The shell and the monitoring commands against a real cluster."""

import json
import os
import signal
import subprocess
import termios
from collections import Counter
from contextlib import contextmanager
from unittest.mock import Mock
from urllib.request import urlopen

import pytest
from click.testing import CliRunner
from pycamt.parser import Camt053Parser

from interbank import Outbox, OutboxState, PaymentOrder, new_payment_id
from orchestrator.cli.shell import shell as shell_command
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from tests.support.logs import read_lines
from tests.support.running_cluster import DEADLINE_S
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


def test_the_numbered_menu_works_in_a_pipe(cluster):
    lines = "1\nalice\n3\nHDFC\n2\nbob@HDFC\n5\nICICI\nmenu\n4\n5\n"
    done = cluster.run("shell", stdin=lines, password="alice123")
    assert "alice@HDFC" in done.stdout
    assert "Paid ₹5.00 to bob@HDFC" in done.stdout
    other_order = cluster.run("shell", stdin="1\nalice\n2\nICICI\nbob\nHDFC\n6\n", password="alice123")
    assert "Paid ₹6.00 to bob@HDFC from alice@ICICI" in other_order.stdout
    assert "Logged out alice." in done.stdout


INVALID_LINES = {
    "pya bob@HDFC 5 from ICICI": "there is no command 'pya'",
    "pay bob@HDFC five from ICICI": "'five' is not an amount",
    "pay bob@HDFC 1.0005 from ICICI": "more than the 2 decimals of INR",
    "pay bob 5 from ICICI": "'bob' is not an account",
    "pay bob@HDFC 0 from ICICI": "error: amount: must be more than 0",
    "pay bob@NOWHERE 5 from ICICI": "there is no bank 'NOWHERE'",
    "pay nobody@HDFC 5 from ICICI": "the payee's account does not exist",
    "pay bob@HDFC 5 from NOWHERE": "there is no bank 'NOWHERE'",
    "balance NOWHERE": "there is no bank 'NOWHERE'",
    "payment 01890a5d-ac96-774b-bcce-b302099a8057": "alice has no payment",
    "outbox cancel x": "payment 'x' of alice in the outbox",
}


def test_each_failed_line_has_one_message_and_the_first_sets_the_exit_code(cluster):
    lines = "\n".join(f"{line} id {key}" if line[:4] == "pay " else line for key, line in enumerate(INVALID_LINES))
    done = cluster.run("shell", "-u", "alice", "--keep-going", stdin=lines, password="alice123", expect=2)
    shown, messages = done.stdout + done.stderr, list(INVALID_LINES.values())
    assert {message: shown.count(message) for message in messages} == Counter(messages)
    assert "Traceback" not in done.stderr


def test_a_wrong_password_and_a_missing_one_have_different_messages(cluster):
    wrong = cluster.run("shell", "-u", "alice", "-e", "balance", password="wrong", expect=1)
    assert "password" in wrong.stderr
    missing = cluster.run("shell", "-u", "alice", "-e", "balance", expect=1)
    assert "use --password-file, or set CLUSTER_PASSWORD" in missing.stderr


def test_a_command_given_at_a_terminal_asks_for_the_password(cluster):
    terminal, child_end = os.openpty()
    pipes = {"stdin": child_end, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    words = "shell", "-u", "alice", "-e", "balance HDFC"
    with cluster.begin(*words, **pipes, start_new_session=True) as shell:
        # Whatever is typed before the echo is off is discarded.
        wait_until(
            lambda: shell.poll() is not None or not termios.tcgetattr(terminal)[3] & termios.ECHO,
            "the password prompt",
        )
        os.write(terminal, b"alice123\n")
        shown, errors = shell.communicate(timeout=DEADLINE_S)
    os.close(terminal)
    os.close(child_end)
    assert "alice@HDFC" in shown, errors


def test_an_interactive_shell_uses_the_given_password_only_for_its_user_and_changes_one(cluster, monkeypatch):
    def converse(interpreter, session, *_):
        assert session.user == "alice"
        interpreter.run_lines(["logout", "login frank"], keep_going=False)
        session.change_password()

    old, new = "correct horse battery", "plover quince xylem"
    cluster.run("user", "add", "frank", stdin=old)
    monkeypatch.setattr("orchestrator.shell.repl.run_repl", converse)
    monkeypatch.setattr("orchestrator.cli.shell.sys", Mock())  # Its stdin claims to be a terminal.
    monkeypatch.setattr("orchestrator.cli.shell.signal", Mock())
    typed = [old, old, "a mistyped password", new, new, new]
    CliRunner(env={"CLUSTER_PASSWORD": "alice123"}, catch_exceptions=False).invoke(
        shell_command, ["-u", "alice", "-f", str(cluster.folder / "cluster.yaml")], "\n".join(typed)
    )
    cluster.run("shell", "-u", "frank", "-e", "help", password=new)


def test_an_auditor_sees_all_accounts_and_a_customer_only_their_own(cluster):
    paid = cluster.shell_json("alice", "pay bob@HDFC 1 from ICICI memo 'for lunch'")["payment"]["payment_id"]
    assert cluster.shell_json("eve", "balance HDFC of bob")["balances"][0]["account"] == "bob@HDFC"
    [seen] = cluster.shell_json("eve", "history -n 1 of bob")["payments"]
    assert (seen["payment_id"], seen["direction"], seen["memo"]) == (paid, "incoming", "for lunch")
    assert cluster.shell_json("eve", f"payment {paid} of alice")["payments"][0]["outcome"] == "committed"
    denied = cluster.run("shell", "-u", "alice", "-e", "balance of bob", password="alice123", expect=1)
    assert "alice" in denied.stderr


def test_the_metrics_count_every_payment(cluster):
    lines = read_lines(cluster.folder / "logs" / "transactions.json")
    committed = sum(line["outcome"] == "committed" for line in lines)
    listen = f"localhost:{reserve_port()}"
    with cluster.begin("metrics", "--listen", listen, stderr=subprocess.PIPE) as serving:
        address = serving.stderr.readline().strip()

        def has_all_payments():
            with urlopen(address, timeout=DEADLINE_S) as response:
                samples = response.read().decode().splitlines()
            counted = f'interbank_payments_total{{node="gateway",outcome="committed"}} {committed:.1f}'
            timed = f'interbank_payment_seconds_count{{node="gateway"}} {len(lines):.1f}'
            return {counted, timed} <= set(samples)

        try:
            wait_until(has_all_payments, "all payments in the metrics")
        finally:
            serving.terminate()
        assert serving.stderr.read() == ""


@pytest.mark.parametrize(
    "words", ["logs -f HDFC -n 1", "events -f -n 1", "status -w", "audit -w", "shell -u bob -e watch"]
)
def test_a_command_that_follows_something_ends_silently_with_its_reader(cluster, words):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with cluster.begin(*words.split(), password="bob123", **pipes) as follower:
        try:
            assert follower.stdout.readline()
            follower.stdout.close()
            assert (follower.wait(DEADLINE_S), follower.stderr.read()) == (0, "")
        finally:
            follower.kill()


@contextmanager
def shell_with_unanswered_payment(cluster, user, line):
    """Pause the gateway, and yield a shell that has sent ``line`` to it, with its outbox. Kill it at the end."""
    outbox = Outbox(ClusterFolder(cluster.folder).outbox)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with cluster.begin("shell", "-u", user, password=f"{user}123", process_group=0, **pipes) as shell:
        try:
            assert shell.stdout.readline().startswith("Logged in")
            cluster.run("chaos", "pause", "gateway", "--hold")
            print(line, file=shell.stdin, flush=True)
            shell.stdin.close()
            wait_until(lambda: [item.state for item in outbox.waiting(user)] == [OutboxState.UNKNOWN], "the send")
            yield shell, outbox
        finally:
            shell.kill()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
def test_a_script_that_is_killed_and_run_again_pays_once(cluster, number):
    line = f"pay bob@HDFC 77 from ICICI memo {number.name}"
    with shell_with_unanswered_payment(cluster, "alice", line) as (shell, outbox):
        [transaction_id] = (item.transaction_id for item in outbox.waiting("alice"))
        shell.send_signal(number)
        shell.wait(DEADLINE_S)
        cluster.run("chaos", "resume", "gateway")
        if number is signal.SIGTERM:
            assert shell.returncode == 143
            assert f"{transaction_id} (sent, outcome unknown)" in shell.stderr.read()
    refusal = cluster.run("shell", "-u", "alice", "-e", line, password="alice123", expect=1).stderr
    output = cluster.shell("alice", f"{line} {refusal.split('`')[1]}", "history")
    assert (output.count(transaction_id) > 1, output.count(number.name)) == (True, 1)


def test_a_group_without_a_response_survives_its_shell_and_is_paid_once(cluster):
    line = "pay-group bob@HDFC 71 and charlie@SBI 72 from ICICI memo bonus id bonuses"
    before = cluster.shell_json("alice", "balance ICICI")["balances"][0]["posted_minor"]
    with shell_with_unanswered_payment(cluster, "alice", line) as (_, outbox):
        [group_id] = (item.transaction_id for item in outbox.waiting("alice"))
    cluster.run("chaos", "resume", "gateway")
    [sent] = cluster.shell_json("alice", "outbox send")["outbox"]
    assert (sent["group_id"], sent["state"]) == (group_id, "committed")
    declined = cluster.shell("alice", "pay-group bob@HDFC 1 and nobody@SBI 2 from ICICI", expect=3)
    assert "leg 2 (₹2.00 to nobody@SBI)" in declined
    cluster.run("audit")  # It compares each leg in the outbox with the gateway's record.
    outbox.path.unlink()
    assert "amount of leg 2" in cluster.shell("alice", line.replace("72", "73"), expect=1)
    assert cluster.shell_json("alice", line)["payment"] == sent
    for name in ("bonuses", group_id):
        legs = cluster.shell_json("alice", f"payment {name}")["group"]["legs"]
        assert [leg["transaction_id"] for leg in legs] == [leg["transaction_id"] for leg in sent["legs"]]
    assert before - cluster.shell_json("alice", "balance ICICI")["balances"][0]["posted_minor"] == 14_300


def test_a_key_names_one_payment_even_after_the_outbox_is_lost(cluster):
    line = 'pay bob@HDFC 78 from ICICI id "May salary"'
    payment = cluster.shell_json("alice", line)["payment"]
    ClusterFolder(cluster.folder).outbox.unlink()
    assert "amount differs" in cluster.shell("alice", line.replace("78", "79"), expect=1)
    assert cluster.shell_json("alice", line)["payment"] == payment
    assert cluster.shell("alice", 'payment "May salary"', "history").count("₹78.00") == 2
    assert "₹78.00 from alice@ICICI" in cluster.run("payment", "show", "May salary").stdout


def test_a_shell_suspended_during_a_payment_blocks_no_other_shell_of_the_user(cluster):
    with shell_with_unanswered_payment(cluster, "bob", "pay charlie@SBI 1 from ICICI") as (shell, _):
        shell.send_signal(signal.SIGTSTP)
        cluster.run("chaos", "resume", "gateway")
        assert cluster.shell_json("bob", "pay charlie@SBI 2 from ICICI")["payment"]["state"] == "committed"


def test_pending_payments_survive_kill_9_of_shell_and_gateway_and_are_sent_once_in_order(cluster):
    before = cluster.shell_json("bob", "balance HDFC")["balances"][0]["posted_minor"]
    with shell_with_unanswered_payment(cluster, "charlie", "pay bob@HDFC 1 from ICICI") as (_, outbox):
        for amount_minor in (200, 400, 800):
            outbox.save(
                "charlie", PaymentOrder(new_payment_id(), "charlie@ICICI", "bob@HDFC", amount_minor, "INR")
            )
    sent, first, cancelled, second = (item.request.payment_id for item in outbox.waiting("charlie"))
    cluster.run("chaos", "kill", "gateway")
    wait_until(lambda: all(node.is_ready for node in cluster.nodes().values()), "all nodes ready")
    lines = f"outbox cancel {sent}\noutbox cancel {cancelled}\noutbox send\nhistory -n 3\n"
    args = "shell", "-u", "charlie", "--keep-going", "-o", "json"
    done = cluster.run(*args, stdin=lines, password="charlie123", expect=1)
    _, rejection, _, _, history = map(json.loads, done.stdout.splitlines()[:5])
    assert "was sent" in rejection["error"]
    assert [view["payment_id"] for view in history["payments"]] == [second, first, sent]
    assert cluster.shell_json("bob", "balance HDFC")["balances"][0]["posted_minor"] - before == 1100


def test_watch_prints_a_payment_and_ctrl_c_ends_it(cluster):
    with cluster.begin(
        "shell", "-u", "charlie", "-e", "watch", password="charlie123", stdout=subprocess.PIPE
    ) as shell:
        try:
            log = cluster.folder / "logs" / "gateway.log"
            streams = log.read_text().count("WatchEvents")
            assert shell.stdout.readline().startswith("Logged in")
            wait_until(lambda: log.read_text().count("WatchEvents") > streams, "the stream")
            cluster.run("shell", "-u", "bob", "-e", "pay charlie@SBI 1 from HDFC memo watched", password="bob123")
            assert [shell.stdout.readline().split()[-1] for _ in range(2)] == ["MEMO", "watched"]
            shell.send_signal(signal.SIGINT)
            assert shell.wait(DEADLINE_S) == 0
        finally:
            shell.kill()


@pytest.mark.parametrize(
    ("line", "output", "version"), [("--format camt053 at SBI", "table", "02"), ("at SBI", "camt053.08", "08")]
)
def test_camt053_is_alone_on_stdout(cluster, line, output, version):
    words = "shell", "-u", "alice", "-e", f"statement 2020-01 {line}", "-o", output
    document = Camt053Parser(cluster.run(*words, password="alice123").stdout.encode())
    assert document.version == f"camt.053.001.{version}"
    assert [each["ClosingBalance"] for each in document.get_statement_info()] == ["2500.00"]


def test_csv_is_alone_on_stdout(cluster):
    words = "shell", "-u", "alice", "-e", "statement 2020-01..2020-12 at SBI in Asia/Kolkata", "-o", "csv"
    assert cluster.run(*words, password="alice123").stdout.splitlines()[1:] == [
        "alice@SBI,2020-01-01T00:00:00+05:30,opening,,,,2500.00,INR,,,,,,,",
        "alice@SBI,2021-01-01T00:00:00+05:30,closing,,,,2500.00,INR,,,,,,,",
    ]


def test_a_piped_script_needs_ids_and_then_pays_its_first_line_once_however_often_it_is_corrected(cluster):
    def run(first, second, *options, expect):
        script = f"pay bob@HDFC 11 from ICICI memo corrected {first}\n{second}\nhistory\n"
        return cluster.run("shell", "-u", "alice", *options, stdin=script, password="alice123", expect=expect)

    for options in (), ("--keep-going",), ("--force",):
        assert "Paid" not in run("", "pay bob@HDFC 1 from ICICI", *options, expect=2).stdout
    assert "Paid" not in run("id c-1", "pya bob@HDFC 1 from ICICI id c-2", expect=2).stdout
    run("id c-1", "pay bbo@HDFC 1 from ICICI id c-2", expect=3)
    assert run("id c-1", "", expect=0).stdout.count("corrected") == 1
