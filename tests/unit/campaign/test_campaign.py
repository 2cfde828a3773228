"""One short campaign with real processes, by the command: it passes, and its report can be replayed."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from orchestrator.chaos.run import campaign, schedule
from orchestrator.chaos.run.schedule import Schedule, Step
from orchestrator.cli import chaos_run
from tests.support.running_cluster import RunningCluster, call
from tests.unit.campaign.test_report import BAD, make_result

pytestmark = pytest.mark.cluster

STEPS = (
    Step(1.0, "kill", "gateway"),
    Step(2.5, "partition", "HDFC->gateway", 1.5),
    Step(3.0, "kill-client"),
    Step(4.5, "kill", "SBI"),
    # Lasts until all nodes are killed: it counts only if ICICI has something to write by then.
    Step(5.5, "disk-full", "ICICI", 2.0),
    Step(6.5, "kill-all"),
)


def test_a_campaign_of_kills_and_a_partition_passes_and_reports(tmp_path):
    plan = tmp_path / "schedule.json"
    plan.write_text(schedule.write(Schedule(11, 8.0, ("HDFC", "SBI", "ICICI"), STEPS)))
    words = str(plan), "--report", "report", "--scratch", str(tmp_path), "-o", "json"
    done = call(tmp_path, "chaos", "run", *words, within_s=100)
    assert done.returncode == 0, done.stderr
    verdict = json.loads(done.stdout)
    assert verdict["is_passed"], done.stderr
    examined = {check["name"]: check["examined"] for check in verdict["checks"]}
    assert [name for name, count in examined.items() if not count] == []
    figures = verdict["figures"]
    assert figures["deeds"] == {"kill": 2, "partition": 1, "kill-client": 1, "disk-full": 1, "kill-all": 1}
    assert figures["settled"] > 0, "nobody was in the dark for a moment: nothing was broken"
    assert {path.name for path in (tmp_path / "report").iterdir()} == {
        "index.html", "junit.xml", "verdict.json", "schedule.json", "history.jsonl", "cluster.yaml", "deeds.json",
    }  # fmt: skip
    assert not list(tmp_path.glob("cluster-chaos-*")), "what passed leaves no folder"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--for", "1s"), "must be at least 3s"),
        (("--every", "0s"), "must be at least 0.1s"),
        (("--only", "burn"), "there is no kind of fault 'burn'; known kinds: kill,"),
        (("none.json",), "'none.json' does not exist"),
        (("broken.json",), "this is not a campaign schedule"),
    ],
)
def test_an_invalid_campaign_is_refused_before_anything_starts(tmp_path, monkeypatch, words, said):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "broken.json").write_text("{}")
    assert said in why_refused(*words)


def test_a_campaign_can_run_on_the_running_cluster_which_then_goes_on(tmp_path):
    (tmp_path / "here").mkdir()
    with RunningCluster(tmp_path / "here", is_test=True) as cluster:
        plan = tmp_path / "schedule.json"
        steps = Step(1.0, "kill", "gateway"), Step(2.5, "cut", "gateway->SBI", 1.0), Step(3.5, "kill-supervisor")
        plan.write_text(schedule.write(Schedule(11, 6.0, ("HDFC", "SBI", "ICICI"), steps)))
        words = "chaos", "run", "--here", str(plan), "--report", str(tmp_path / "report"), "-o", "json"
        cluster.run("up")
        cluster.shell("bob", "pay charlie@SBI 1 from HDFC")
        refused = cluster.run(*words, password="wrong", expect=1)
        assert refused.stderr == "error: user or password is wrong\n", "nothing was broken"
        done = cluster.run(*words, password="alice123", expect=None)
        assert done.returncode == 0, done.stderr
        verdict = json.loads(done.stdout)
        assert verdict["figures"]["acknowledged"] > 20
        assert verdict["figures"]["deeds"] == {"kill": 1, "cut": 1, "kill-supervisor": 1}
        assert all(node["is_ready"] for node in cluster.nodes().values()), "it goes on"
        assert cluster.shell_json("bob", "history")["payments"], "with all that it had"


@pytest.mark.parametrize(
    ("profile", "words", "said"),
    [
        ("standard", (), "campaigns need a test cluster"),
        ("test", (), "not serving: run `cluster up` first"),
        ("test", ("--only", "kill-client"), "needs the campaign's own clients"),
    ],
)
def test_an_unsuitable_cluster_is_left_alone(tmp_path, monkeypatch, profile, words, said):
    monkeypatch.setenv("CLUSTER_PASSWORD", "alice123")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.yaml").write_text(f"profile: {profile}\nbanks: {{HDFC: {{address: localhost:1001}}}}")
    assert said in why_refused("--here", "--scratch", str(tmp_path), *words)
    assert [path.name for path in tmp_path.iterdir()] == ["cluster.yaml"], "nothing was begun"


def why_refused(*words):
    """Return what `cluster chaos run` says when it refuses."""
    done = CliRunner().invoke(chaos_run.run, words)
    assert done.exit_code
    return f"{done.output}{done.exception}"


def test_a_failed_campaign_exits_with_1_and_keeps_its_folder(tmp_path, monkeypatch):
    result = make_result(tmp_path, BAD)
    monkeypatch.setattr(campaign, "Campaign", lambda *_: SimpleNamespace(run=lambda: result))
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    done = CliRunner().invoke(chaos_run.run, ["--seed", "1", "--scratch", str(scratch)])
    assert done.exit_code == 1
    assert "money: INR: 5 was lost" in done.output
    assert "FAILED" in done.output
    assert "faults, 1 could not be injected" in done.output
    assert f"{result.deeds[0].step} could not be injected: no supervisor runs in <here>" in done.output
    [kept] = scratch.iterdir()
    assert f"the cluster's folder is kept: {kept}" in done.output
