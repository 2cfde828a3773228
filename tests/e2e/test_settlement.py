"""A schedule in cluster.yaml reaches the gateway. docs/how-to/settlement.md covers the commands."""

import json

import pytest

from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


def test_windows_close_on_the_schedule_of_cluster_yaml(tmp_path):
    with RunningCluster(tmp_path, has_sbi=False) as cluster:
        with (tmp_path / "cluster.yaml").open("a") as config:
            config.write("settlement: {close_every: 1s}\n")
        cluster.run("up")

        def closed():
            return json.loads(cluster.run("settlement", "ls", "-o", "json").stdout)["windows"][1:]

        wait_until(lambda: len(closed()) >= 2, "two closed windows")
        windows = closed()
    assert {(each["state"], each["closed_by"]) for each in windows} == {("closed", "@gateway")}
    assert len({each["closed_at"][:19] for each in windows}) == len(windows)
