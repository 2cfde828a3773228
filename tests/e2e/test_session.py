"""The session that the README shows, and what else a user meets, in a real cluster."""

import re
import subprocess
from pathlib import Path

import pytest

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


def test_the_operator_sees_a_payment_at_the_gateway_and_both_banks(cluster):
    paid = cluster.shell_json("alice", "pay bob@HDFC 1 from ICICI")["payment"]
    shown = cluster.run("payment", "show", paid["payment_id"]).stdout
    assert "gateway:  committed" in shown
    for bank in ("HDFC", "ICICI"):
        assert re.search(rf"{bank}: +committed at ", shown)
    missing = cluster.run("payment", "show", "01890a5d-ac96-774b-bcce-b302099a8057", expect=1)
    assert "no user has a payment" in missing.stderr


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
