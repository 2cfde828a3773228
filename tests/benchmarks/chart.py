"""The comparison with the peers as a static SVG: speed relative to the fair peer, on a logarithmic axis."""

import math
from collections.abc import Sequence

from tests.benchmarks.table import BARE, EMPTY, FAIR, OURS, Row

_WIDTH, _PLOT_LEFT, _PLOT_RIGHT, _PLOT_TOP, _ROW_HEIGHT = 860, 260, 680, 78, 34
_STYLE = """
    text { fill: #0f172a; dominant-baseline: central }
    .note { fill: #475569; font-size: 12.5px }
    .grid { stroke: #e2e8f0 }
    .level { stroke: #0f172a; stroke-width: 1.5 }
    .faster { fill: #2563eb }
    .slower { fill: #ea580c }
    .peer { fill: #fff; stroke: #475569; stroke-width: 1.5 }
"""
_MARKS = {
    BARE: '<circle class="peer" cx="{x:.1f}" cy="{y}" r="4.5"/>',
    EMPTY: '<path class="peer" d="M{x:.1f} {y}m-6 0 6-6 6 6-6 6z"/>',
}


def _speeds(row: Row) -> dict[str, float]:
    """Return how many times as fast as the fair peer the others are."""
    ratios = {name: row.ratio(name) for name in (OURS, *row.bounds)}
    return {name: 1 / ratio if row.is_latency else ratio for name, ratio in ratios.items()}


def draw_chart(rows: Sequence[Row]) -> str:
    """Return the document. It has its own background, so it is legible on light and dark pages."""
    speeds = [_speeds(row) for row in rows]
    exponents = [0.0, *(math.log2(speed) for each in speeds for speed in each.values())]
    lowest, highest = math.floor(min(exponents) - 0.1), math.ceil(max(exponents) + 0.1)
    bottom = _PLOT_TOP + len(rows) * _ROW_HEIGHT

    def position(speed: float) -> float:
        return _PLOT_LEFT + (math.log2(speed) - lowest) / (highest - lowest) * (_PLOT_RIGHT - _PLOT_LEFT)

    level = position(1)
    parts = [
        f'<rect width="{_WIDTH}" height="{bottom + 40}" rx="12" fill="#fff"/>',
        f'<text x="24" y="28" font-size="16" font-weight="600">Speed relative to the {FAIR}</text>',
        '<text class="note" x="24" y="50">two-phase commit on PostgreSQL, behind gRPC</text>',
        '<rect class="slower" x="514" y="22" width="10" height="12"/>',
        '<rect class="faster" x="524" y="22" width="10" height="12"/>',
        f'<text class="note" x="541" y="28">{OURS}</text>',
    ]
    for x, (name, mark) in zip((645, 745), _MARKS.items(), strict=True):
        parts += [mark.format(x=x, y=28), f'<text class="note" x="{x + 12}" y="28">{name}</text>']
    for speed in (2.0**exponent for exponent in range(lowest, highest + 1)):
        label = f"{speed:g}" if speed >= 1 else f"1/{1 / speed:g}"
        parts += [
            f'<path class="grid" d="M{position(speed):.1f} {_PLOT_TOP - 4}V{bottom + 4}"/>',
            f'<text class="note" x="{position(speed):.1f}" y="{bottom + 18}" text-anchor="middle">{label}</text>',
        ]
    for number, (row, of_row) in enumerate(zip(rows, speeds, strict=True)):
        y, end = _PLOT_TOP + number * _ROW_HEIGHT + _ROW_HEIGHT // 2, position(of_row[OURS])
        kind = "faster" if of_row[OURS] >= 1 else "slower"
        title = f"{row.title}, at {row.round_trip_ms} ms" if row.round_trip_ms else row.title
        parts += [
            f'<text x="24" y="{y}">{title}</text>',
            f'<path class="{kind}" d="M{level:.1f} {y - 8}H{end:.1f}v16H{level:.1f}z"/>',
            *(_MARKS[name].format(x=position(of_row[name]), y=y) for name in row.bounds),
            f'<text class="{kind}" x="756" y="{y}" font-weight="600" text-anchor="end">'
            f"{of_row[OURS]:.2f}&#215;</text>",
            f'<text class="note" x="836" y="{y}" text-anchor="end">{row.format_figure(OURS)}</text>',
        ]
    parts.append(f'<path class="level" d="M{level:.1f} {_PLOT_TOP - 4}V{bottom + 4}"/>')
    body = "\n  ".join([f"<title>Speed relative to the {FAIR}</title>", f"<style>{_STYLE}  </style>", *parts])
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {bottom + 40}"'
        f' font-family="system-ui, sans-serif" font-size="14" role="img">\n  {body}\n</svg>\n'
    )
