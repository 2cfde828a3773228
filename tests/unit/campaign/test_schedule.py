"""A schedule follows from its seed, can be written and read back, and is refused if it makes no sense."""

import json
from dataclasses import replace

import pytest

from orchestrator.chaos.run.schedule import KINDS, LINK_KINDS, NODE_KINDS, Step, draw, read, write
from orchestrator.output.errors import CommandError

BANKS = ("HDFC", "ICICI", "SBI")


def test_a_seed_determines_the_schedule():
    assert draw(7, 60, BANKS) == draw(7, 60, BANKS)
    assert len({draw(seed, 60, BANKS).steps for seed in range(50)}) == 50


@pytest.mark.parametrize("seed", range(20))
def test_every_kind_comes_before_any_is_repeated_and_all_end_in_time(seed):
    schedule = draw(seed, 60, BANKS, every_s=2)
    kinds = [step.kind for step in schedule.steps]
    assert sorted(kinds[: len(KINDS)]) == sorted(KINDS)
    assert all(0 < step.at_s <= step.at_s + step.lasts_s <= 60.01 for step in schedule.steps)
    assert all(bool(step.target) == (step.kind in (*NODE_KINDS, *LINK_KINDS)) for step in schedule.steps)


def test_only_the_requested_kinds_are_drawn():
    assert {step.kind for step in draw(1, 60, BANKS, kinds=("kill", "cut")).steps} == {"kill", "cut"}


def test_even_the_shortest_campaign_breaks_something():
    assert len(draw(1, 3, BANKS).steps) == 1


def test_a_schedule_is_read_as_it_was_written_with_its_steps_in_the_order_of_their_times():
    schedule = draw(3, 30, BANKS)
    assert read(write(schedule)) == schedule
    assert read(write(replace(schedule, steps=schedule.steps[::-1]))) == schedule
    assert read(write(replace(schedule, is_patient=True))).is_patient


@pytest.mark.parametrize(
    ("step", "said"),
    [
        ({"kind": "burn"}, "there is no kind of fault 'burn'"),
        ({"kind": "kill", "target": "AXIS"}, "there is no node 'AXIS'"),
        ({"kind": "kill", "target": ""}, "there is no node ''"),
        ({"kind": "cut", "target": "HDFC->SBI"}, "there is no link 'HDFC->SBI'"),
        ({"kind": "cut", "target": "HDFC"}, "there is no link 'HDFC'"),
        ({"kind": "kill", "target": "HDFC", "at_s": -1}, "must not be negative"),
        ({"kind": "kill", "target": "HDFC", "colour": "red"}, "this is not a campaign schedule"),
        ({"kind": "kill", "target": "HDFC", "at_s": "1"}, "this is not a campaign schedule"),
        ({"kind": "cut", "target": None}, "this is not a campaign schedule"),
    ],
)
def test_an_impossible_step_is_refused(step, said):
    document = {"seed": 1, "for_s": 10, "banks": BANKS, "steps": [{"at_s": 1.0, **step}]}
    with pytest.raises(CommandError, match=said):
        read(json.dumps(document))


@pytest.mark.parametrize("text", ["", "{}", "[]", "null", '{"seed": "x"}', b"\xff"])
def test_an_invalid_schedule_is_refused(text):
    with pytest.raises(CommandError, match="this is not a campaign schedule"):
        read(text)


def test_a_step_reads_as_a_sentence():
    assert str(Step(1.0, "cut", "HDFC->gateway", 2.5)) == "cut HDFC->gateway for 2.5 s"
    assert str(Step(1.0, "kill-all")) == "kill-all"
