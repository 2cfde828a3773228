"""A few short histories. ``make simulate-books`` plays many long ones."""

from collections import Counter

import pytest

from tests.simulation.books.incidents import Incidents
from tests.simulation.books.play import Play

pytestmark = [pytest.mark.slow, pytest.mark.ci]

RUNS_MIN, RUNS_MAX, DAYS = 4, 20, 12
RARE_EVENTS = {
    "assignment",
    "cash marked again",
    "close the month",
    "correction",
    "filled gap",
    "killed hand-in",
    "killed import",
    "killed payout run",
    "late hand-in",
    "lost record of a credit",
    "marked settlement",
    "refusal",
    "refused mark",
    "rejected payout resolved",
    "returned payout resolved",
    "settlement",
    "signature that survives a recovery",
    "step back that keeps a credit",
    "upload edited",
    "upload forged",
    "write-off",
}
RARE_INCIDENTS = {
    "corrected upload",
    "go back",
    "killed upload",
    "moved entry",
    "older day after a newer one",
    "paid run",
    "run stopped by a recall",
    "sent back, declined",
    "sent back, listed",
}


def play_until_seen(history, events, tmp_path_factory):
    seen = Counter()
    for seed in range(RUNS_MAX):
        seen += history.play(seed, DAYS, tmp_path_factory.mktemp("books"))
        if seed + 1 >= RUNS_MIN and seen.keys() >= events:
            return
    pytest.fail(f"no history has contained {events - seen.keys()}")


def test_the_reconciliation_equals_the_models_and_each_transfer_is_credited_once_or_listed(tmp_path_factory):
    play_until_seen(Play, RARE_EVENTS, tmp_path_factory)


def test_the_books_are_the_same_on_postgresql(tmp_path, postgres):
    Play.play(1, 4, tmp_path, postgres)


def test_nobody_gets_money_twice_and_everybody_gets_hers(tmp_path_factory):
    play_until_seen(Incidents, RARE_INCIDENTS, tmp_path_factory)
