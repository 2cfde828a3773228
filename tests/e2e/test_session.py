"""The session that the README shows, and what else a user meets, in a real cluster."""

import json
import os
import re
import subprocess
import termios
from collections import Counter
from pathlib import Path
from socket import create_connection
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest

from orchestrator.config.ports import reserve_port
from tests.support.running_cluster import DEADLINE_S
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster
README = Path(__file__).parents[2] / "README.md"
VARYING = [
    (re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}"), "ID"),
    (re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"), "TIME"),
    (re.compile(r"until \d\d:\d\d"), "until HH:MM"),
    (re.compile(r" +"), " "),
]


def mask_varying_text(text):
    for pattern, word in VARYING:
        text = pattern.sub(word, text)
    return [line.strip() for line in text.splitlines() if line.strip()]


def readme_session():
    """Return the lines that the README types into the shell, and the output that it shows."""
    [block] = re.findall(r"```session\n(.*?)```", README.read_text(), re.DOTALL)
    typed = [line.partition("> ")[2] for line in block.splitlines() if re.match(r"\w+> ", line)]
    printed = "\n".join(line for line in block.splitlines() if not re.match(r"\w+> ", line))
    return typed, mask_varying_text(printed)


def test_the_session_in_the_readme_works_as_shown(cluster):
    typed, printed = readme_session()
    done = cluster.run("shell", "--keep-going", stdin="\n".join(typed) + "\n", password="alice123", expect=3)
    assert mask_varying_text(done.stdout) == printed


def test_the_numbered_menu_works_in_a_pipe(cluster):
    lines = "1\nalice\n3\nHDFC\n2\nbob@HDFC\n5\nICICI\nmenu\n4\n5\n"
    done = cluster.run("shell", stdin=lines, password="alice123")
    assert "alice@HDFC" in done.stdout
    assert "Paid ₹5.00 to bob@HDFC" in done.stdout
    assert "Logged out alice." in done.stdout


WRONG = {
    "pya bob@HDFC 5 from ICICI": "there is no command 'pya'",
    "pay bob@HDFC five from ICICI": "'five' is not an amount",
    "pay bob@HDFC 1.005 from ICICI": "more than the 2 decimals of INR",
    "pay bob 5 from ICICI": "'bob' is not an account like bob@HDFC",
    "pay bob@HDFC 0 from ICICI": "error: amount: must be more than 0",
    "pay bob@NOWHERE 5 from ICICI": "there is no bank 'NOWHERE' here",
    "pay nobody@HDFC 5 from ICICI": "payee account not found",
    "pay bob@HDFC 5 from NOWHERE": "there is no bank 'NOWHERE' here",
    "balance NOWHERE": "there is no bank 'NOWHERE' here",
    "payment 01890a5d-ac96-774b-bcce-b302099a8057": "alice has no payment",
    "payment x": "error: ID: must be a UUID",
}


def test_each_failed_line_has_one_message_and_the_first_sets_the_exit_code(cluster):
    lines = "\n".join(WRONG)
    done = cluster.run("shell", "-u", "alice", "--keep-going", stdin=lines, password="alice123", expect=2)
    shown, said = done.stdout + done.stderr, list(WRONG.values())
    assert {sentence: shown.count(sentence) for sentence in said} == Counter(said)
    assert "Traceback" not in done.stderr


def test_a_wrong_password_and_a_missing_one_have_different_messages(cluster):
    wrong = cluster.run("shell", "-u", "alice", "-e", "balance", password="wrong", expect=1)
    assert "user or password is wrong" in wrong.stderr
    missing = cluster.run("shell", "-u", "alice", "-e", "balance", expect=1)
    assert "use --password-file, or set CLUSTER_PASSWORD" in missing.stderr


def test_a_command_given_at_a_terminal_asks_for_the_password(cluster):
    terminal, its_end = os.openpty()
    pipes = {"stdin": its_end, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    words = "shell", "-u", "alice", "-e", "balance HDFC"
    with cluster.begin(*words, **pipes, start_new_session=True) as shell:
        # Whatever is typed before the echo is off is discarded.
        wait_until(
            lambda: shell.poll() is not None or not termios.tcgetattr(terminal)[3] & termios.ECHO,
            "that it asks for the password",
        )
        os.write(terminal, b"alice123\n")
        shown, said = shell.communicate(timeout=DEADLINE_S)
    os.close(terminal)
    os.close(its_end)
    assert "alice@HDFC" in shown, said


def test_an_auditor_sees_all_accounts_and_a_customer_only_their_own(cluster):
    paid = cluster.shell_json("alice", "pay bob@HDFC 1 from ICICI memo 'for lunch'")["payment"]["payment_id"]
    assert cluster.shell_json("eve", "balance HDFC of bob")["balances"][0]["account"] == "bob@HDFC"
    [seen] = cluster.shell_json("eve", "history -n 1 of bob")["payments"]
    assert (seen["payment_id"], seen["direction"], seen["memo"]) == (paid, "incoming", "for lunch")
    assert cluster.shell_json("eve", f"payment {paid} of alice")["payments"][0]["outcome"] == "committed"
    nosy = cluster.run("shell", "-u", "alice", "-e", "balance of bob", password="alice123", expect=1)
    assert "alice may not look at anyone else's accounts" in nosy.stderr


def test_the_operator_sees_a_payment_at_the_gateway_and_both_banks(cluster):
    paid = cluster.shell_json("alice", "pay bob@HDFC 1 from ICICI")["payment"]
    shown = cluster.run("payment", "show", paid["payment_id"]).stdout
    assert "gateway:  committed" in shown
    for bank in ("HDFC", "ICICI"):
        assert re.search(rf"{bank}: +committed at ", shown)
    missing = cluster.run("payment", "show", "01890a5d-ac96-774b-bcce-b302099a8057", expect=1)
    assert "no user has a payment" in missing.stderr


def test_the_metrics_count_every_payment(cluster):
    lines = (cluster.folder / "logs" / "transactions.json").read_text().splitlines()
    committed = sum(json.loads(line)["outcome"] == "committed" for line in lines)
    listen = f"localhost:{reserve_port()}"
    with cluster.begin("metrics", "--listen", listen, stderr=subprocess.PIPE) as serving:
        address = serving.stderr.readline().strip()
        silent = create_connection(("localhost", urlsplit(address).port), DEADLINE_S)

        def is_told():
            with urlopen(address, timeout=DEADLINE_S) as answer:
                told = answer.read().decode().splitlines()
            counted = f'interbank_payments_total{{outcome="committed"}} {committed:.1f}'
            return {counted, f"interbank_payment_seconds_count {len(lines):.1f}"} <= set(told)

        try:
            wait_until(is_told, "all payments among the figures")
            assert silent.recv(1) == b"", "who asks nothing is hung up on"
        finally:
            serving.terminate()
            silent.close()
        assert serving.stderr.read() == ""


def test_the_demonstration_pays_and_adds_up(cluster):
    shown = cluster.run("demo", password="that of eve").stdout
    assert "alice pays bob@ICICI ₹100.00 from HDFC" in shown
    assert "the gateway has decided: committed" in shown
    assert "all books add up: customers own ₹38,000.00" in shown


def test_a_demonstration_that_is_killed_leaves_no_bank_frozen(cluster):
    with cluster.begin("demo", stdout=subprocess.PIPE) as demo:
        assert any("ICICI is frozen" in line for line in demo.stdout)
        demo.kill()
    wait_until(lambda: "by chaos" not in cluster.nodes()["ICICI"]["reason"], "it thaws")


def test_the_doctor_finds_no_failure(cluster):
    checks = json.loads(cluster.run("doctor", "-o", "json").stdout)["checks"]
    assert not [found for found in checks if found["status"] == "fail"]
