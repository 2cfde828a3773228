"""A node whose file was lost or replaced by an old copy is refused, says what to do, and then serves again."""

import json
import re
import shutil

import pytest

from tests.support.tampering import alter
from tests.support.watching import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]  # many starts


LOST = "01890a5d-ac96-774b-bcce-b302099a8057"
HOLDS = {"ICICI": ("alice", "@HDFC/INR"), "HDFC": ("@ICICI/INR", "bob")}
"""The banks' holds for a payment of ₹7 whose decision was lost with the gateway's file."""


def hold(cluster, bank):
    debit, credit = HOLDS[bank]
    key = f"x'{LOST.replace('-', '')}', 'alice', 1"
    alter(
        cluster.folder / "state" / f"{bank}.db",
        f"INSERT INTO hold VALUES (NULL, {key}, '{debit}', '{credit}', 700, 'INR', 1700000000000000)",
        f"UPDATE account SET held = held + 700 WHERE name = '{debit}'",
        f"UPDATE account SET incoming = incoming + 700 WHERE name = '{credit}'",
    )


def explain(cluster):
    return json.loads(cluster.run("payment", "explain", LOST, "-o", "json").stdout)["conclusion"]


def pay(cluster, amount, expect=0):
    return cluster.shell("alice", f"pay bob@HDFC {amount} from ICICI memo rent", expect=expect)


def read_balances(cluster):
    """Return the balances of alice and bob, without the line that says when their login ends."""
    return [cluster.shell(user, "balance").splitlines()[1:] for user in ("alice", "bob")]


def test_a_gateway_with_an_old_copy_is_recovered_from_the_banks_books(cluster):
    database = cluster.folder / "state" / "gateway.db"
    pay(cluster, 10)
    cluster.run("down")
    shutil.copy(database, cluster.folder / "copy.db")
    cluster.run("up")
    pay(cluster, 20)
    pay(cluster, 100_000, expect=3)
    pay(cluster, 30)
    refused = cluster.run("recover", "gateway", "--reason", "a try", expect=1).stderr
    assert refused == "error: the cluster is up: run `cluster down` first\n"
    cluster.run("down")
    newest = cluster.run("recover", "gateway", "--reason", "a try", expect=1).stderr
    assert "there is nothing to recover" in newest

    shutil.copy(cluster.folder / "copy.db", database)
    # Waiting cannot help, so `up` ends long before its time.
    refused = cluster.run("up", "--wait", "10m", expect=None)
    assert refused.returncode & 2
    assert re.search(r"! gateway: its database is stale .*: [A-Z]+ has a checkpoint of entry", refused.stdout)
    assert "`cluster down` and `cluster recover gateway --reason WHY`" in refused.stdout
    assert refused.stderr.endswith("Not all nodes can serve; see the lines marked !\n")
    assert "! gateway: its database is stale" in cluster.run("status", expect=None).stdout
    cluster.run("down")

    ask = ["shell", "-u", "alice", "-e", f"payment {LOST}"]
    recover = ["recover", "gateway", "--reason", "the copy of last night", "--by", "eve"]
    for bank in HOLDS:
        hold(cluster, bank)
    trial = cluster.run(*recover, "--dry-run").stderr
    assert "2 committed and 1 declined payments would be rebuilt" in trial
    assert "declined before any bank had heard of it" in trial
    assert "unless the previous file had them" in trial
    done = json.loads(cluster.run(*recover, "-o", "json").stdout)
    assert (done["committed"], done["declined"], len(done["unknown"])) == (2, 1, 2)
    cluster.run("up", expect=None)  # fails if the start took so long that the holds count as stuck
    wait_until(lambda: "`cluster indoubt resolve` settles it" in explain(cluster), "the banks are asked")
    assert "ask the operator" in cluster.run(*ask, password="alice123", expect=None).stderr
    cluster.run("indoubt", "resolve", "ICICI", LOST, "--commit", "--reason", "bob has sent it", "--by", "eve")
    # Both banks have heard from the gateway.
    wait_until(lambda: cluster.run("status", expect=None).returncode == 0, "nothing is in doubt")
    found = cluster.run("audit").stdout
    assert "rebuilt from the banks' books by eve" in found
    assert "the copy of last night" in found
    assert "all records agree" in found
    assert explain(cluster) == "It was paid: an operator settled it (eve: bob has sent it)."
    cluster.run("restart", "--rolling")
    pay(cluster, 50)
    history = cluster.shell("alice", "history")
    assert [amount for amount in (7, 10, 20, 30, 50) if f"₹{amount}.00" in history] == [7, 10, 20, 30, 50]
    assert "failed: insufficient funds" in history
    wait_until(lambda: cluster.run("status", expect=None).returncode == 0, "all is well")
    assert "all records agree" in cluster.run("audit").stdout


def test_a_bank_with_a_lost_disk_is_recovered_from_the_gateways_decisions(cluster):
    for amount in (10, 20, 30):
        pay(cluster, amount)
    pay(cluster, 100_000, expect=3)
    balances = read_balances(cluster)
    recover = ["recover", "HDFC", "--reason", "disk lost", "--by", "eve"]
    assert cluster.run(*recover, expect=1).stderr == "error: the cluster is up: run `cluster down` first\n"
    cluster.run("down")
    assert "there is nothing to recover" in cluster.run(*recover, expect=1).stderr
    for path in (cluster.folder / "state").glob("HDFC.*"):
        path.unlink()

    refused = cluster.run("up", expect=None)
    assert refused.returncode & 2
    assert re.search(
        r"! gateway: HDFC's database is stale .*`cluster down` and `cluster recover HDFC --reason WHY`",
        refused.stdout,
    )
    cluster.run("down")
    trial = cluster.run(*recover, "--dry-run").stderr
    assert re.match(r"[1-9]\d* committed and [1-9]\d* declined payments would be rebuilt", trial)
    assert "the current balances in users.json, 8,000.00 INR in total" in trial
    assert trial.startswith(f"{json.loads(cluster.run(*recover, '-o', 'json').stdout)['committed']} committed")

    cluster.run("up")
    assert read_balances(cluster) == balances
    pay(cluster, 40)
    for options in ((), ("--files",)):
        if options:
            cluster.run("down")
        found = cluster.run("audit", *options).stdout
        assert re.search(r"HDFC's ledger was rebuilt from the gateway's decisions by eve, .*: disk lost", found)
        assert "all records agree" in found
