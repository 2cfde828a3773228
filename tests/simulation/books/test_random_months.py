"""A few short histories. ``make simulate-books`` plays many long ones."""

from collections import Counter

import pytest

from tests.simulation.books.incidents import Incidents
from tests.simulation.books.play import Play

pytestmark = pytest.mark.slow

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
    "refusal",
    "refused mark",
    "rejected payout resolved",
    "settlement",
    "step back that keeps a credit",
    "upload edited",
    "upload forged",
    "write-off",
}
CHAINS = {
    "lost record of a credit": "upload resolve lose_log_tail",
    "marked settlement": "pay close_by_hand transfer_debts settle upload mark_debits resolve",
    "returned payout resolved": "pay_out return_payout upload resolve_payout",
    "signature that survives a recovery": "close_by_hand upload resolve sign back_up go_back",
}
"""The events that need several steps in the right order, and the only steps of the histories that play them."""
RARE_INCIDENTS = {
    "corrected upload",
    "go back",
    "killed upload",
    "moved entry",
    "older day after a newer one",
    "paid run",
    "recall taken back by its dismissal",
    "recall taken back with an answer",
    "run stopped by a recall",
    "run stopped by stale statements",
    "sent back, declined",
    "sent back, listed",
    "unmarked recall",
}


def play_until_seen(history, events, tmp_path_factory, runs_min=RUNS_MIN, days=DAYS):
    seen = Counter()
    for seed in range(RUNS_MAX):
        seen += history.play(seed, days, tmp_path_factory.mktemp("books"))
        if seed + 1 >= runs_min and seen.keys() >= events:
            return
    pytest.fail(f"no history has contained {events - seen.keys()}")


def test_the_reconciliation_equals_the_models_and_each_transfer_is_credited_once_or_listed(tmp_path_factory):
    play_until_seen(Play, RARE_EVENTS, tmp_path_factory)


@pytest.mark.ci
def test_the_reconciliation_equals_the_models_in_a_few_histories(tmp_path_factory):
    play_until_seen(Play, set(), tmp_path_factory, runs_min=3)


@pytest.mark.ci
@pytest.mark.parametrize("event", CHAINS)
def test_the_reconciliation_equals_the_models_through_a_chain_of_steps(event, tmp_path_factory):
    class Focused(Play):
        def _take_step(self, weights):
            super()._take_step({getattr(self, f"_{name}"): 1 for name in CHAINS[event].split()})

    play_until_seen(Focused, {event}, tmp_path_factory, runs_min=1, days=6)


@pytest.mark.ci
def test_the_books_are_the_same_on_postgresql(tmp_path, postgres):
    Play.play(1, 4, tmp_path, postgres)


@pytest.mark.ci
def test_nobody_gets_money_twice_and_everybody_gets_hers(tmp_path_factory):
    play_until_seen(Incidents, RARE_INCIDENTS, tmp_path_factory)
