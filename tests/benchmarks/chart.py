"""The comparison with the peers as a static SVG: speed relative to each peer, on a logarithmic axis."""

import math
from collections.abc import Sequence
from itertools import groupby

from tests.benchmarks.table import DBOS, FAIR, OURS, Row, format_speed

_TITLE = "Speed relative to each peer"
_WIDTH, _TOP, _ROW_HEIGHT, _LONGEST_BAR = 860, 92, 26, 84
_PANELS = {FAIR: (455, "two-phase commit on PostgreSQL"), DBOS: (710, "durable workflows on PostgreSQL")}
"""The position of each peer's axis, and its description."""
_STYLE = """
    text { fill: #0f172a; dominant-baseline: central }
    .note { fill: #475569; font-size: 12.5px }
    .grid { stroke: #e2e8f0 }
    .level { stroke: #0f172a; stroke-width: 1.5 }
    .faster { fill: #2563eb }
    .slower { fill: #ea580c }
"""


def draw_chart(rows: Sequence[Row]) -> str:
    """Return the document. It has its own background, so it is legible on light and dark pages."""
    scale = _LONGEST_BAR / max(1.0, *(abs(math.log2(row.speed(peer))) for row in rows for peer in _PANELS))
    parts, y = [f'<text x="24" y="28" font-size="16" font-weight="600">{_TITLE}</text>'], _TOP
    for place, group in groupby(rows, lambda row: row.place):
        parts += [
            f'<path class="grid" d="M24 {y}H{_WIDTH - 24}"/>',
            f'<text x="24" y="{y + 18}" font-weight="600">{place}</text>',
        ]
        y += 18
        for row in group:
            y += _ROW_HEIGHT
            parts += [
                f'<text x="24" y="{y}">{row.title}</text>',
                f'<text class="note" x="300" y="{y}" text-anchor="end">{row.format_figure(OURS)}</text>',
                *(_draw_bar(row.speed(peer), x, y, scale) for peer, (x, _) in _PANELS.items()),
            ]
        y += 20
    parts.append(f'<text x="300" y="60" text-anchor="end" font-weight="600">{OURS}</text>')
    for peer, (x, description) in _PANELS.items():
        parts += [
            f'<text x="{x}" y="60" text-anchor="middle" font-weight="600">relative to {peer}</text>',
            f'<text class="note" x="{x}" y="78" text-anchor="middle">{description}</text>',
            f'<path class="level" d="M{x} {_TOP}V{y + 18}"/>',
            f'<text class="note" x="{x - 8}" y="{y + 10}" text-anchor="end">we are slower</text>',
            f'<text class="note" x="{x + 8}" y="{y + 10}">we are faster</text>',
        ]
    parts.append(f'<text class="note" x="24" y="{y + 10}">The bars have a logarithmic scale.</text>')
    background = f'<rect width="{_WIDTH}" height="{y + 34}" rx="12" fill="#fff"/>'
    body = "\n  ".join([f"<title>{_TITLE}</title>", f"<style>{_STYLE}  </style>", background, *parts])
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {y + 34}"'
        f' font-family="system-ui, sans-serif" font-size="14" role="img">\n  {body}\n</svg>\n'
    )


def _draw_bar(speed: float, x: int, y: int, scale: float) -> str:
    end = x + math.log2(speed) * scale
    kind, anchor, gap = ("faster", "start", 6) if speed >= 1 else ("slower", "end", -6)
    return (
        f'<path class="{kind}" d="M{x} {y - 8}H{end:.1f}v16H{x}z"/>'
        f'<text class="{kind}" x="{end + gap:.1f}" y="{y}" text-anchor="{anchor}" font-weight="600">'
        f"{format_speed(speed)}&#215;</text>"
    )
