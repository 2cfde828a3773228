"""docs/how-to/off-site-backups.md works as written, with the machine's absolute paths moved into a directory."""

import os
import re
import shlex
import shutil
import subprocess
from datetime import UTC, datetime

import pytest

from interbank import Client, NotFound, Unauthenticated
from tests.support.load import Load
from tests.support.running_cluster import DEADLINE_S, ROOT, RunningCluster, environment, forked_command
from tests.support.tools import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(300)]

GUIDE = ROOT / "docs/how-to/off-site-backups.md"


class Machine:
    """A new machine in ``site/machine``. Only the repository and the recovery kit are outside it."""

    def __init__(self, site):
        self.root = site / "machine"
        shutil.rmtree(self.root, ignore_errors=True)
        for folder in ("etc/offsite", "var/lib/offsite", "srv/payments", "../kit"):
            (self.root / folder).mkdir(parents=True, exist_ok=True)
        text = re.sub(r"(?<=[\s=])/(?=etc/|srv/|var/lib/|usr/local/)", f"{self.root}/", GUIDE.read_text())
        self._guide = re.sub(r"sftp:\S+", f"{site}/repository", text).replace("/media/kit", f"{site}/kit")
        self.save("usr/local/bin/cluster", f'#!/bin/sh\nexec {shlex.join(forked_command())} "$@"\n')

    def save(self, name, text):
        (path := self.root / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if text.startswith("#!") else 0o644)

    def read(self, heading):
        """Save the files that a section shows, and return its blocks of commands."""
        section, commands = self._guide.split(f"\n## {heading}\n")[1].split("\n## ")[0], []
        for block in re.findall(r"^```\w+\n(.*?)^```", section, re.DOTALL | re.MULTILINE):
            if file := re.match(rf"(?:#!.*\n)?# {re.escape(str(self.root))}/(\S+)\n", block):
                self.save(file[1], block)
            else:
                commands.append(block)
        return commands

    def follow(self, heading):
        [commands] = self.read(heading)
        return self.run(commands)

    def run(self, commands, *, fails=False):
        path = f"{self.root}/usr/local/bin:{os.environ['PATH']}"
        env = environment(PATH=path, RESTIC_CACHE_DIR=f"{self.root}/cache")
        done = subprocess.run(
            ["sh", "-ec", commands],
            cwd=self.root,
            env=env,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert bool(done.returncode) == fails, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr


def test_the_repository_and_the_saved_keys_bring_back_every_payment_up_to_the_last_shipment(tmp_path):
    require_programs("restic", "flock")
    machine, paid = Machine(tmp_path), []

    def pay(load):
        paid.append(alice.pay("alice@ICICI", "bob@HDFC", "0.01", "INR"))
        load.has_paid()

    def use_key():
        address = f"localhost:{cluster.gateway_port}"
        with Client(address, tmp_path / "client-certs", "shell", api_key=key.secret) as client:
            client.balances()

    with RunningCluster(machine.root / "srv/payments", has_sbi=False) as cluster:
        cluster.run("up")
        shutil.copytree(cluster.folder / "certs", tmp_path / "client-certs")
        machine.follow("Create the repository")
        machine.follow("Ship the backups and the commit log")
        with cluster.client("alice") as alice:
            key = alice.create_api_key("till", "read", password="alice123")
            use_key()
            alice.revoke_api_key(key.key.id)
            began_at = datetime.now(UTC).replace(microsecond=0)
            with Load(pay, begins_with=20) as load:
                shipped = paid.copy()
                machine.run("offsite log")
            assert not load.failures
            ended_at = datetime.now(UTC)
            late = alice.pay("alice@ICICI", "bob@HDFC", "1", "INR")
        cluster.run("down")

        machine = Machine(tmp_path)
        machine.follow("Download the files to another machine")
        downloaded = {path: path.read_bytes() for path in cluster.folder.rglob("*") if path.is_file()}
        assert not [path for path, content in downloaded.items() if b"PRIVATE KEY" in content]
        machine.follow("Rehearse from the repository")
        assert {path: path.read_bytes() for path in cluster.folder.rglob("*") if path.is_file()} == downloaded
        [commands] = machine.read("Recover on a new machine")
        # The option takes the place of the answer on a terminal.
        output = machine.run(commands.replace("cluster recover", "cluster recover --accept-loss"))
        times = [datetime.fromisoformat(f"{time}Z") for time in re.findall(r"[\d-]{10}[ T]\d\d:\d\d:\d\d", output)]
        assert any(began_at <= time <= ended_at for time in times), output
        assert "all records agree" in output

        with pytest.raises(Unauthenticated):
            use_key()
        with Client(f"localhost:{cluster.gateway_port}", tmp_path / "client-certs", "shell") as alice:
            alice.login("alice", "alice123")
            committed = {payment.transaction_id for payment in alice.history() if payment.outcome == "committed"}
            assert {payment.transaction_id for payment in shipped} <= committed
            with pytest.raises(NotFound):
                alice.payment(late.transaction_id)


@pytest.mark.parametrize(
    ("has_log", "restic", "calls", "fails"),
    [
        pytest.param(True, "true", 1, False, id="shipped"),
        pytest.param(True, "false", 1, True, id="unreachable repository"),
        pytest.param(False, "true", 0, True, id="disk not mounted"),
        pytest.param(True, "! mv gateway/1.log gateway/1.log.5", 2, False, id="segment closed meanwhile"),
    ],
)
def test_only_a_complete_shipment_is_recorded_as_a_success(tmp_path, has_log, restic, calls, fails):
    require_programs("flock")
    machine = Machine(tmp_path)
    machine.read("Create the repository")
    machine.read("Ship the backups and the commit log")
    machine.save("srv/payments/commit-log/gateway/" + ("1.log" if has_log else "head"), "")
    machine.save("usr/local/bin/restic", f"#!/bin/sh\necho restic was called\n{restic}\n")
    assert machine.run("offsite log", fails=fails).count("restic was called") == calls
    assert (machine.root / "var/lib/offsite/log.prom").exists() != fails


def test_the_timers_and_the_alerts_are_valid(tmp_path):
    require_programs("systemd-analyze", "promtool")
    machine = Machine(tmp_path)
    for heading in ("Ship the backups and the commit log", "Schedule the jobs", "Notice when shipping stops"):
        machine.read(heading)
    assert "offsite" not in machine.run("systemd-analyze verify etc/systemd/system/*")
    machine.run("promtool check rules etc/prometheus/offsite.yml")
