"""The registry lists exactly the failpoints of the source, and an impossible crash is rejected."""

import ast
from pathlib import Path

import pytest

from nodes.common.errors import CommandError
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.chaos import failpoints
from orchestrator.lab.chaos.failpoints import FAILPOINTS, Crash, get_failpoint, inject_crash, validate_crash
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support.described import node

ROOT = Path(__file__).parents[5]


def make_cluster(folder, profile="profile: test"):
    banks = "banks:\n  HDFC: {address: localhost:1001}\n  SBI: {address: localhost:1002}\n"
    (folder / "cluster.yaml").write_text(f"{banks}{profile}\n")
    return ClusterHandle(ClusterFolder(folder))


def literal_names(argument):
    """Return the name in ``"a"``, and both names in ``"a" if condition else "b"``."""
    if isinstance(argument, ast.IfExp):
        return [*literal_names(argument.body), *literal_names(argument.orelse)]
    return [ast.literal_eval(argument)]


def test_the_registry_lists_each_failpoint_of_the_source_once():
    sources = (
        path.read_text()
        for package in ("client", "nodes", "orchestrator")
        for path in (ROOT / package).rglob("*.py")
    )
    nodes = (node for source in sources if "failpoint(" in source for node in ast.walk(ast.parse(source)))
    calls = (node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "failpoint")
    names = [point.name for point in FAILPOINTS]
    assert {name for call in calls for name in literal_names(call.args[0])} == set(names)
    assert len(set(names)) == len(names)


@pytest.mark.parametrize("profile", ["", "profile: standard"])
def test_only_a_test_cluster_has_failpoints(tmp_path, monkeypatch, profile):
    monkeypatch.setenv("CLUSTER_PROFILE", "test")
    with pytest.raises(CommandError, match="failpoints need a test cluster"):
        validate_crash(
            make_cluster(tmp_path, profile).config, Crash("HDFC", get_failpoint("bank.vote.after-send"))
        )


@pytest.mark.parametrize(
    ("process", "name", "action", "message"),
    [
        (
            "gateway",
            "bank.vote.after-send",
            "kill",
            "gateway never reaches .*; the processes that reach it are: HDFC, SBI",
        ),
        ("ICICI", "bank.vote.after-send", "kill", "ICICI never reaches"),
        ("HDFC", "client.payment.before-save", "kill", "the processes that reach it are: shell"),
        (
            "HDFC",
            "bank.vote.after-send",
            "full",
            "full is not possible at .*; the possible actions are: kill, raise, sleep$",
        ),
        (
            "HDFC",
            "bank.hold.before-commit",
            "commit-then-error",
            "the possible actions are: kill, raise, sleep, full, io-error",
        ),
        (
            "HDFC",
            "bank.batch.after-commit",
            "full",
            "the possible actions are: kill, raise, sleep, commit-then-error",
        ),
    ],
)
def test_an_impossible_crash_is_rejected_with_the_possible_ones(tmp_path, process, name, action, message):
    with pytest.raises(CommandError, match=message):
        validate_crash(make_cluster(tmp_path).config, Crash(process, get_failpoint(name), action))


@pytest.mark.parametrize(("action", "is_recovered"), [("raise", True), ("full", False)])
def test_a_node_may_survive_an_exception_but_not_a_disk_error(tmp_path, monkeypatch, action, is_recovered):
    monkeypatch.setattr(failpoints, "fetch_nodes", lambda _: [node("gateway", starts=1)])
    monkeypatch.setattr(failpoints, "fired_at_s", lambda _: 1.0)
    monkeypatch.setattr(failpoints, "poll", lambda probe, *_, **__: probe())
    crash = Crash("gateway", get_failpoint("gateway.decision.before-write"), action)
    result = inject_crash(make_cluster(tmp_path), crash, 1.0)
    assert (result.is_hit, result.is_recovered) == (True, is_recovered)


def test_a_misspelled_failpoint_gets_suggestions():
    with pytest.raises(CommandError, match=r"did you mean bank\.vote\.after-send"):
        get_failpoint("bank.votes.after-send")
    with pytest.raises(CommandError, match="there is no failpoint 'x'; run `cluster chaos points` to list all"):
        get_failpoint("x")


@pytest.mark.slow
def test_the_command_lists_only_the_failpoints_that_match(run):
    _, *rows = run("chaos", "points", "--match", "bank.*").stdout.splitlines()
    assert {row.partition(".")[0] for row in rows} == {"bank"}
