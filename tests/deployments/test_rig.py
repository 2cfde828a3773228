"""The rig leaves nothing behind, and its payer notices a lost payment."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.deployments.payer import Payer
from tests.deployments.rig import NEW, RIGS, ROOT
from tests.support.timing import wait_until

_RUN_FOREVER = """
import signal
from tests.deployments.rig import temporary_rig
with temporary_rig() as rig:
    rig.host(1)
    print(rig.name, flush=True)
    signal.pause()
"""


def test_a_killed_test_leaves_no_file_namespace_or_cgroup(rig):
    with subprocess.Popen(
        [sys.executable, "-c", _RUN_FOREVER], stdout=subprocess.PIPE, text=True, cwd=ROOT
    ) as test:
        try:
            name = test.stdout.readline().strip()
            cgroups = map(Path, (RIGS / name / "hosts/1/cgroups").read_text().split())
            traces = [
                RIGS / name,
                *cgroups,
                *(Path(f"/run/netns/interbank-{name}-{end}") for end in (1, "switch")),
            ]
            assert all(path.exists() for path in traces)
        finally:
            test.kill()
    wait_until(lambda: not any(path.exists() for path in traces), "the removal of the rig")


def test_a_host_keeps_its_files_in_a_reboot_and_cannot_change_the_kernels_settings(rig):
    host = rig.host(1)
    host.run("touch /srv/kept /run/lost")
    host.reboot()
    host.run("test -e /srv/kept; test ! -e /run/lost; test ! -w /proc/sys/kernel/panic")


def test_the_payer_notices_payments_that_a_restore_has_undone(rig):
    host = rig.host(1)
    host.install(NEW)
    # The default ports are in the ephemeral range, so an outgoing connection could take one first.
    host.run("cluster init payments; sed -i 's/:50052/:20052/; s/:6005/:2006/' payments/cluster.yaml")
    host.run("cluster up; cluster backup before", cwd="/root/payments")
    payer = Payer(host)
    payer.trust(host, "/root/payments/certs")
    payer.start("localhost:20052")
    payer.wait_for_commit()
    assert payer.verify()["committed"]

    host.run("cluster down; cluster restore before --yes; cluster up", cwd="/root/payments")
    payer.start("localhost:20052")
    payer.wait_for_commit()
    with pytest.raises(AssertionError, match="contradicts"):
        payer.verify()
