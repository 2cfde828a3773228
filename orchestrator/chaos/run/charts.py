"""Charts of a campaign: throughput, latency and faults on one time axis, and recoveries."""

import math
from collections.abc import Sequence

from orchestrator.chaos.run.figures import Bin, Figures, Recovery
from orchestrator.chaos.run.nemesis import Deed
from orchestrator.chaos.run.schedule import LINK_KINDS
from orchestrator.output.pages import (
    LEFT,
    RIGHT,
    WIDTH,
    Scale,
    box,
    curve,
    dot,
    make_scale,
    mark_across,
    mark_down,
    round_values,
    svg,
    text,
)

_TOP, _LANES_TOP = 26, 350
_LANE = 22
_MARK_MIN = 3.0
_LETTER = 6.0
_ALL, _CLIENTS = "all nodes", "clients"


def draw_timeline(figures: Figures, deeds: Sequence[Deed]) -> str:
    """Draw throughput, latency and the active faults, one below the other."""
    lasted_s = max(figures.lasted_s, 1.0)
    across = make_scale(lasted_s, LEFT, RIGHT)
    lanes = sorted(
        {_lane(deed) for deed in deeds},
        key=lambda lane: ("->" in lane, lane == _CLIENTS, lane != _ALL, lane != "gateway", lane),
    )
    bottom = _LANES_TOP + _LANE * len(lanes) + 8
    parts = [
        mark_across([(across(at_s), f"{at_s:g} s") for at_s in round_values(lasted_s)], _TOP, bottom),
        *(
            box(across(deed.began_s), across(deed.ended_s) + 1, _TOP, bottom - _TOP, "red shade")
            for deed in deeds
            if not deed.failure
        ),
        *_draw_throughput(figures.bins, across, _TOP, 156),
        *_draw_latency(figures.bins, across, 200, 310),
        text(LEFT, _LANES_TOP - 10, "faults", "title"),
        mark_down((_LANES_TOP + _LANE * (index + 0.5), lane) for index, lane in enumerate(lanes)),
    ]
    for index, lane in enumerate(lanes):
        parts += _draw_lane([deed for deed in deeds if _lane(deed) == lane], across, _LANES_TOP + _LANE * index)
    return svg(bottom + 22, parts)


def draw_recoveries(recoveries: Sequence[Recovery]) -> str:
    """Draw a dot for each killed node: the time until a payment that involves it committed again."""
    found = [(f"{each.kind} {each.target}", each.took_s, each) for each in recoveries if each.took_s is not None]
    rows = {row: 20 + _LANE * (index + 0.5) for index, row in enumerate(sorted({row for row, _, _ in found}))}
    longest_s = max([1.0, *(took_s for _, took_s, _ in found)])
    across = make_scale(longest_s, LEFT, RIGHT)
    bottom = 20 + _LANE * max(1, len(rows))
    parts = [
        mark_across([(across(at_s), f"{at_s:g} s") for at_s in round_values(longest_s)], 10, bottom),
        mark_down((y, row) for row, y in rows.items()),
    ]
    for row, took_s, each in found:
        said = f"{took_s:.2f} s, killed at {each.at_s:.1f} s" + ("" if each.is_alone else ", other faults active")
        parts.append(dot(across(took_s), rows[row], 5, "red" if each.is_alone else "red faint", said))
    return svg(bottom + 22, parts)


def _draw_throughput(bins: Sequence[Bin], across: Scale, top: float, bottom: float) -> list[str]:
    span_s = _span_s(bins)
    highest = max([1.0, *(each.committed / span_s for each in bins)])
    down = make_scale(highest, bottom, top)
    points = [(across(each.at_s + span_s / 2), down(each.committed / span_s)) for each in bins]
    return [
        text(LEFT, top - 10, "committed payments a second", "title"),
        mark_down((down(rate), f"{rate:,g}") for rate in round_values(highest, 4)),
        curve([(LEFT, bottom), *points, (points[-1][0], bottom)], "blue area"),
        curve(points, "blue line"),
    ]


def _draw_latency(bins: Sequence[Bin], across: Scale, top: float, bottom: float) -> list[str]:
    decades = math.ceil(math.log10(max([10.0, *(each.p99_ms for each in bins)])))
    down = make_scale(decades, bottom, top)
    return [
        text(LEFT, top - 10, "latency of committed payments, from the first attempt to the answer", "title"),
        text(RIGHT - 60, top - 10, "● p50", "title blue end"),
        text(RIGHT, top - 10, "● p99", "title amber end"),
        mark_down((down(decade), f"{10**decade:,} ms") for decade in range(decades + 1)),
        *(
            dot(across(each.at_s + _span_s(bins) / 2), down(math.log10(max(1.0, ms))), 2.2, colour)
            for each in bins
            if each.committed
            for colour, ms in (("amber", each.p99_ms), ("blue", each.p50_ms))
        ),
    ]


def _span_s(bins: Sequence[Bin]) -> float:
    return bins[1].at_s - bins[0].at_s if len(bins) > 1 else 1.0


def _draw_lane(deeds: Sequence[Deed], across: Scale, y: float) -> list[str]:
    """Draw the bars of a lane, labelled where there is room; the tooltip has the details."""
    parts = []
    starts = [across(deed.began_s) for deed in deeds]
    for deed, x, next_x in zip(deeds, starts, [*starts[1:], float(WIDTH)], strict=True):
        ends = max(x + _MARK_MIN, across(deed.ended_s) if deed.step.lasts_s else x)
        said = f"{deed.began_s:.1f} s: {deed.step}" + (f" (not injected: {deed.failure})" if deed.failure else "")
        parts.append(box(x, ends, y + 4, _LANE - 8, _choose_colour(deed), said))
        if ends + _LETTER * (len(deed.step.kind) + 1) < next_x:
            parts.append(text(ends + 3, y + _LANE / 2 + 4, deed.step.kind, "soft"))
    return parts


def _lane(deed: Deed) -> str:
    return _CLIENTS if deed.step.kind == "kill-client" else deed.step.target or _ALL


def _choose_colour(deed: Deed) -> str:
    if deed.failure:
        return "grey faint"
    return "amber" if deed.step.kind in LINK_KINDS else "violet" if deed.step.lasts_s else "red"
