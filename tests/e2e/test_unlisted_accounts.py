"""An account that a bank adds to its own database is declined and reported, until an operator lists it."""

import json
import re
import shlex

import pytest

from tests.support.databases import alter
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.ci]


def test_an_unlisted_account_is_declined_and_reported_until_the_advice_of_doctor_is_followed(tmp_path):
    def pay(payee):
        return cluster.shell("alice", f"pay {payee} 5 from ICICI", expect=None)

    def audit(*options):
        report = cluster.report("audit", *options, expect=None)
        assert report["is_clean"] == (not report["findings"])
        return [(found["check"], *re.findall(r"\w+@\w+", found["message"])) for found in report["findings"]]

    with RunningCluster(tmp_path, has_sbi=False) as cluster:
        incremental = "--checkpoint", str(tmp_path / "audited.json")
        cluster.run("up")
        cluster.run("user", "add", "cafe", "--account", "HDFC", "--merchant", "Cafe", stdin="a long passphrase\n")
        assert audit(*incremental) == []
        cluster.run("down")
        alter(
            tmp_path / "state" / "ICICI.db",
            "INSERT INTO account (name, currency, posted, held) VALUES ('cafe', 'INR', 0, 0), ('zo', 'INR', 0, 0)",
        )
        offline = audit("--files"), cluster.run("doctor", expect=None).stdout
        cluster.run("up")
        assert "the payee's account does not exist" in pay("cafe@ICICI")
        assert "the payee's account does not exist" in pay("zo@ICICI")
        expected = [("registry", "cafe@ICICI"), ("registry", "zo@ICICI")]
        assert audit() == audit(*incremental) == offline[0] == expected
        cluster.run("backup")

        advice = cluster.run("doctor", "-o", "json", expect=None).stdout
        [command] = re.findall(r"`cluster (user set [^`]*)`", advice)
        assert command in offline[1]
        cluster.run(*shlex.split(command))
        [entry] = re.findall(r"`(\{[^`]*)`", advice.replace('\\"', '"'))
        users = json.loads((tmp_path / "users.json").read_text())
        users["users"].append(json.loads(entry.replace("HASH", users["users"][0]["password_hash"])))
        (tmp_path / "users.json").write_text(json.dumps(users))
        cluster.run("apply")
        assert "Paid" in pay("cafe@ICICI")
        assert "Paid" in pay("zo@ICICI")
        assert audit(*incremental) == []
        assert "@ICICI" not in cluster.run("doctor").stdout
