"""The soak test resumes where it stopped, adds up its rounds, and ends at the first failure."""

import pytest
from click.testing import CliRunner

from tests.crashes import soak
from tests.crashes.soak import Round, summarize

pytestmark = pytest.mark.slow


def make_round(seed, *, is_passed=True):
    return Round(seed, is_passed, {"kill": 3, "kill-all": 1}, 100, 7, [0.4, 0.6])


@pytest.fixture
def run_soak(monkeypatch, tmp_path):
    """Run the program without clusters; return its exit code and the seeds of its rounds."""

    def run(cycles, failing_seed=0):
        seeds = []

        def run_round(seed, _folder):
            seeds.append(seed)
            return make_round(seed, is_passed=seed != failing_seed)

        monkeypatch.setattr(soak, "run_round", run_round)
        args = ["--cycles", str(cycles), "--seed", "5", "--report", str(tmp_path)]
        return CliRunner().invoke(soak.main, args, catch_exceptions=False).exit_code, seeds

    return run


def test_rounds_continue_until_there_are_enough_kills_and_are_never_repeated(run_soak):
    assert [run_soak(5), run_soak(10), run_soak(10)] == [(0, [5, 6]), (0, [7]), (0, [])]


def test_the_first_failed_round_ends_the_test_and_is_remembered(run_soak):
    assert [run_soak(100, failing_seed=6), run_soak(5)] == [(1, [5, 6]), (1, [])]


def test_the_summary_adds_up_all_rounds():
    assert summarize([make_round(1), make_round(2)]) == (
        "8 cycles (6 kill, 2 kill-all), 200 acknowledged, 14 unknown and then settled, none lost; "
        "recovery of 4: p50 0.40 s, p99 0.60 s"
    )
    assert "FAILED with seed 3" in summarize([make_round(3, is_passed=False)])
