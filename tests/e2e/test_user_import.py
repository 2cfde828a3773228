"""An import survives SIGKILL on a whole cluster. docs/how-to/accounts.md shows the ordinary cases."""

import csv

import pytest

from tests.support.pages import activate
from tests.support.running_cluster import RunningCluster, begin, call
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

COUNT = 300
PASSWORD = "plover-quince-Xylem"


def test_a_killed_import_is_completed_from_an_operator_directory_while_a_bank_is_down(tmp_path):
    operator, members, links = tmp_path / "operator", tmp_path / "members.csv", tmp_path / "links.csv"
    lines = (f"m{number},{'HDFC' if number % 2 else 'ICICI'},7" for number in range(COUNT))
    members.write_text("\n".join(["name,bank,opening_balance", *lines]))
    command = "user", "import", str(members), "--links", str(links)

    def read_links():
        rows = csv.DictReader(links.read_text("utf-8-sig").splitlines() if links.exists() else [])
        return {row["name"]: row["link"] for row in rows if row["expires_at"]}

    def read_balances():
        accounts = cluster.report("account", "ls")["accounts"]
        return [account["posted_minor"] for account in accounts if account["account"].startswith("m")]

    (tmp_path / "payments").mkdir()
    with RunningCluster(tmp_path / "payments", is_web=True, has_sbi=False) as cluster:
        cluster.run("up")
        cluster.run("export", "operator", str(operator))
        with begin(operator, *command) as process:
            wait_until(read_links, "the first links")
            process.kill()
        written = read_links()
        assert activate(written["m0"], PASSWORD).status == 200

        cluster.run("chaos", "pause", "ICICI", "--hold")
        repeated = call(operator, *command)
        assert repeated.returncode == 0, repeated.stderr
        completed = read_links()
        assert (len(completed), written.items() <= completed.items()) == (COUNT, True)
        names = "m0", "m1", "m100", f"m{COUNT - 1}"
        assert [activate(completed[name], PASSWORD).status for name in names] == [404, 200, 200, 200]
        assert activate(call(operator, "user", "invite", "m1").stdout.strip(), PASSWORD[::-1]).status == 200

        cluster.run("chaos", "resume", "ICICI")
        wait_until(lambda: read_balances() == [700] * COUNT, "every account to be opened once")
        cluster.run("shell", "-u", "m0", "-e", "balance", password=PASSWORD)
        cluster.run("audit")
