"""Options of `cluster bench`: a mistake is reported in one line, before anything starts."""

import pytest
from click.testing import CliRunner

from orchestrator.chaos.bench import machine, measuring, target
from orchestrator.cli.bench import bench


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Run the command; return its result, and the loads that it would have measured, with the time for each."""

    def run(*words):
        seen = []
        monkeypatch.setattr(measuring, "measure_all", lambda *asked: seen.append(asked[:2]) or iter(()))
        monkeypatch.setenv("CLUSTER_FILE", str(tmp_path / "cluster.yaml"))
        result = CliRunner().invoke(bench, [*words, "--scratch", str(tmp_path)])
        return result, seen

    return run


def test_options_reach_the_loads(run):
    result, [(loads, for_s)] = run(
        "--load", "batch", "--load", "one", "--for", "500ms", "--batch", "8", "--batch", "16"
    )
    assert result.exit_code == 0, result.output
    assert [load.title for load, _ in loads] == [
        "one", "batch, 8 a message", "batch, 16 a message",
    ]  # fmt: skip
    assert for_s == 0.5


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--load", "two"], "'two' is not one of"),
        (["--for", "10"], "'10' is not a duration; write 500ms, 30s, 5m or 1h"),
        (["--for", "0s"], "must be at least 0.1s"),
        (["--callers", "0"], "not in the range"),
        (["--batch", "0"], "not in the range"),
        (["--banks", "1"], "not in the range"),
    ],
)
def test_an_invalid_option_is_a_usage_error(run, words, said):
    result, seen = run(*words)
    assert result.exit_code == 2
    assert said in result.output
    assert not seen


def test_here_needs_a_cluster(run):
    result, seen = run("--here")
    assert result.exit_code == 1
    assert "cluster.yaml does not exist" in result.output
    assert not seen


def test_here_takes_only_loads_that_need_no_cluster_and_measures_the_disk_of_this_one(run, tmp_path, monkeypatch):
    disks = []
    monkeypatch.setattr(machine, "describe_machine", lambda disk: disks.append(disk) or {"file_system": "ext4"})
    (tmp_path / "cluster.yaml").touch()
    monkeypatch.setenv("CLUSTER_PASSWORD", "alice123")
    monkeypatch.setattr(target, "find_running", lambda *_: None)
    result, seen = run("--here", "--load", "many-banks")
    assert result.exit_code == 2
    assert "many-banks needs its own cluster" in result.output
    assert not seen
    _, [(loads, _)] = run("--here")
    assert {load.name for load, _ in loads} == {"one", "unary", "callers", "batch"}
    assert disks == [tmp_path / "state"]
