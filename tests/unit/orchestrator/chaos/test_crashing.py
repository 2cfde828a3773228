"""Ordering a crash: an invalid order is refused before anything is touched."""

import pytest

from orchestrator.chaos import crashing
from orchestrator.chaos.crashing import Crash, Crashing, find_point
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import CommandError

TEST = "profile: test\nbanks:\n  HDFC: {address: localhost:1001}\n  SBI: {address: localhost:1002}\n"


@pytest.fixture
def cluster(tmp_path):
    def cluster(text=TEST):
        (tmp_path / "cluster.yaml").write_text(text)
        return load_config(tmp_path / "cluster.yaml"), ClusterFolder(tmp_path)

    return cluster


@pytest.mark.parametrize("profile", ["", "profile: standard\n"])
def test_only_a_test_cluster_can_be_crashed(cluster, monkeypatch, profile):
    monkeypatch.setenv("CLUSTER_PROFILE", "test")
    config, folder = cluster(TEST.replace("profile: test\n", profile))
    with pytest.raises(CommandError, match="crash points need a test cluster"):
        Crashing(config)
    assert not folder.state.exists()


@pytest.mark.parametrize(
    ("process", "point", "action", "refusal"),
    [
        (
            "gateway",
            "bank.vote.after-send",
            "kill",
            r"gateway never reaches bank\.vote\.sent; these do: HDFC, SBI",
        ),
        ("ICICI", "bank.vote.after-send", "kill", r"ICICI never reaches bank\.vote\.sent"),
        ("HDFC", "client.payment.before-save", "kill", "these do: shell"),
        ("HDFC", "node.schema.before-commit", "commit-then-error", "possible: kill, raise, sleep, full, io-error"),
        (
            "HDFC",
            "bank.vote.after-send",
            "full",
            r"full is not possible at bank\.vote\.sent; possible: kill, raise, sleep",
        ),
        ("HDFC", "bank.batch.after-commit", "full", "possible: kill, raise, sleep, commit-then-error"),
    ],
)
def test_an_impossible_crash_is_refused_with_the_possible_ones(cluster, process, point, action, refusal):
    config, folder = cluster()
    with pytest.raises(CommandError, match=refusal):
        Crashing(config).demand(Crash(process, find_point(point), action))
    assert not folder.state.exists()


@pytest.mark.parametrize(("action", "is_well"), [("raise", True), ("full", False), ("commit-then-error", False)])
def test_a_node_that_goes_on_after_its_disk_failed_is_not_well(cluster, monkeypatch, action, is_well):
    nodes = [{"name": "gateway", "starts": 1, "is_ready": True, "reason": ""}]
    monkeypatch.setattr(crashing, "fetch_nodes", lambda _: nodes)
    monkeypatch.setattr(crashing, "wait_for", lambda *_, **__: nodes)
    monkeypatch.setattr(crashing, "struck_at_s", lambda _: 1.0)
    crash = Crash("gateway", find_point("gateway.decision.before-write"), action)
    found = Crashing(cluster()[0]).run(crash, within_s=1.0)
    assert (found.is_hit, found.is_well) == (True, is_well)


def test_a_misspelt_point_is_answered_with_similar_names():
    with pytest.raises(CommandError, match=r"'bank\.votes\.sent'; did you mean bank\.vote\.sent"):
        find_point("bank.votes.sent")
    with pytest.raises(CommandError, match="there is no crash point 'x'; `cluster chaos points` lists all"):
        find_point("x")
