"""No state of the small cluster violates an invariant, and bugs are found with the shortest trace."""

import pytest

from tests.simulation.model.nodes import BankState, GatewayState
from tests.simulation.model.search import Search
from tests.simulation.model.space import Bounds, cluster_with_group, small_cluster
from tests.simulation.simulator.mutants import MUTANTS
from tests.simulation.simulator.mutation import applied

pytestmark = pytest.mark.slow

_STATES = 40_000
_MUTANTS = {mutant.name: mutant for mutant in MUTANTS}


def test_no_state_violates_an_invariant_and_every_run_ends():
    found = Search(small_cluster(2, Bounds(epochs=2))).run(_STATES)
    assert (found.violation, found.trace) == ("", [])
    assert found.states >= _STATES
    assert found.depth >= 12
    assert found.played_out >= _STATES // 100


@pytest.mark.parametrize(
    ("payments", "bounds", "states"),
    [(1, Bounds(epochs=1), 2893), (1, Bounds(epochs=2, streams=2, inquiries=0), 64_410)],
)
def test_a_bounded_space_is_explored_completely(payments, bounds, states):
    """The number is fixed, so that a change of the rules or the search that skips states is noticed."""
    found = Search(small_cluster(payments, bounds)).run(100_000)
    assert (found.violation, found.is_complete, found.states) == ("", True, states)


@pytest.mark.parametrize(
    ("amount_minor", "mutant"),
    [(50, "commits a leg without waiting for the others"), (60, "declines only the leg that has failed")],
)
def test_no_state_splits_a_group_unless_a_bug_does(amount_minor, mutant):
    cluster = cluster_with_group(amount_minor, Bounds(epochs=1, streams=1, inquiries=0))
    found = Search(cluster).run(_STATES)
    assert (found.violation, found.is_complete) == ("", True)
    with applied(_MUTANTS[mutant]):
        assert Search(cluster).run(_STATES).violation == "I38 the group is split"


def test_a_search_that_was_stopped_is_not_reported_as_complete():
    found = Search(small_cluster(2, Bounds(epochs=2))).run(1000)
    assert (found.violation, found.is_complete) == ("", False)


def test_no_event_exceeds_its_bound():
    search = Search(small_cluster(1, Bounds(epochs=1, streams=1, inquiries=1)))
    search.run(100_000)
    assert max(state.done for state in search.space.states if isinstance(state, BankState)) == (1, 1)
    assert max(state.epoch for state in search.space.states if isinstance(state, GatewayState)) == 1


def test_a_bug_is_found_with_the_shortest_trace():
    with applied(_MUTANTS["presumes commit"]):
        found = Search(small_cluster(2, Bounds(epochs=2))).run(_STATES)
    assert found.violation == "I2 HDFC has posted what was not decided"
    assert "\n".join(found.trace) == (
        "HDFC       opens a stream\n"
        "gateway    receives from HDFC: in doubt here: nothing\n"
        "ICICI      opens a stream\n"
        "gateway    receives from ICICI: in doubt here: nothing\n"
        "gateway    receives a request for payment 1\n"
        "gateway    crashes and restarts\n"
        "HDFC       receives from gateway: prepare payment 1 of epoch 1\n"
        "HDFC       opens a stream\n"
        "gateway    receives from HDFC: in doubt here: payment 1 of epoch 1\n"
        "HDFC       receives from gateway: commit payment 1 of epoch 1"
    )


@pytest.mark.parametrize(
    "name",
    [
        "decides twice",
        "commits on the first yes",
        "counts a no as a yes",
        "commits at the deadline",
        "commits only batches of several decisions",
        "ignores stored decisions",
        "aborts a payment in flight on inquiry",
        "omits recorded decisions from its answers",
        "votes before the hold is durable",
        "votes yes after an abort",
        "lets an older epoch take over a hold",
        "keeps the old epoch's hold beside the new",
        "ignores holds when checking the funds",
        "lets an older abort release a newer hold",
        "debits and does not credit",
    ],
)
def test_other_bugs_are_found_as_well(name):
    with applied(_MUTANTS[name]):
        found = Search(small_cluster(2, Bounds(epochs=2))).run(20_000)
    assert found.violation
    assert len(found.trace) >= found.depth > 0
