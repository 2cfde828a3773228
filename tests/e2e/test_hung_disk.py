"""A cluster serves, and can be operated, while every call on the disk of its commit log hangs."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.running_cluster import RunningCluster, with_setting
from tests.support.timing import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.timeout(300),
    pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs LD_PRELOAD and cc"),
]


def test_payments_that_were_made_while_the_disk_hung_reach_the_log_when_it_returns(tmp_path, monkeypatch):
    library, switch, disk = tmp_path / "hang.so", tmp_path / "switch", tmp_path / "hung-disk"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("hung_disk.c")], check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setenv("HANG_WHILE", str(switch))
    with RunningCluster(tmp_path / "cluster", has_sbi=False) as cluster:
        config = cluster.folder / "cluster.yaml"
        config.write_text(with_setting(config.read_text(), "gateway", f"commit_log: {disk}"))
        cluster.run("up")

        switch.touch()
        cluster.shell("alice", "pay bob@HDFC 11 from ICICI")
        wait_until(lambda: cluster.warnings() == {("gateway", "commit_log_hung")}, "the warning")
        assert str(disk) in cluster.run("doctor", expect=1).stdout
        assert str(disk) in cluster.run("backup", "--keep=1").stderr
        cluster.run("down")
        assert str(disk) in cluster.run("up", expect=16).stdout
        cluster.shell("alice", "pay bob@HDFC 12 from ICICI")

        switch.unlink()
        wait_until(lambda: not cluster.warnings(), "the log catches up")
        cluster.shell("alice", "pay bob@HDFC 13 from ICICI")
        cluster.run("down")
        (cluster.folder / "state" / "gateway.db").unlink()
        assert "hint: cluster down && cluster recover" in cluster.run("up", expect=None).stdout
        cluster.run("down")
        assert cluster.report("recover", "--yes")["gateway"]["committed"] == 0, "the ledgers add nothing"
