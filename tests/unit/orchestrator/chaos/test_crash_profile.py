"""Only `profile: test` in cluster.yaml enables crash points."""

import pytest

from orchestrator.config.config import load
from orchestrator.supervisor.plan import read_plan, write_plan
from orchestrator.supervisor.planning import make_plan

BANKS = "banks:\n  HDFC: {address: localhost:1001}\n  SBI: {address: localhost:1002}\n"


@pytest.fixture
def plan(tmp_path):
    def plan(profile):
        (tmp_path / "cluster.yaml").write_text(f"{BANKS}{profile}\n")
        return make_plan(load(tmp_path / "cluster.yaml"))

    return plan


def test_no_process_of_a_standard_cluster_takes_crash_orders(plan, monkeypatch):
    for name in ("CLUSTER_PROFILE", "PROFILE", "CRASH_POINTS", "CLUSTER_CRASH_POINTS"):
        monkeypatch.setenv(name, "test")
    made = plan("")
    assert made.crash_order == ""
    assert not [launch.name for launch in made.launches if "--failpoints" in launch.command]
    assert made == plan("profile: standard")


def test_each_process_of_a_test_cluster_has_its_own_order_file(plan, tmp_path):
    made = read_plan(write_plan(plan("profile: test")))
    files = {launch.name: launch.command[launch.command.index("--failpoints") + 1] for launch in made.launches}
    folder = tmp_path / "state" / "crash"
    assert files == {name: str(folder / f"{name}.order") for name in ("gateway", "HDFC", "SBI")}
    assert made.crash_order == str(folder / "supervisor.order")
