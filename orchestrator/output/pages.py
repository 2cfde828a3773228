"""Report pages: one self-contained HTML file with tables and SVG charts.

Functions take plain text and values and return markup. Colours are classes of the style sheet, which has a
light and a dark theme. A title is shown as a tooltip.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from itertools import cycle

COLOURS = ("blue", "amber", "green", "red", "violet", "brown", "cyan", "grey")
WIDTH, LEFT, RIGHT = 1080, 150, 1064
"""The width of a chart, and where its horizontal axis starts and ends."""
_BARS_LEFT, _BARS_RIGHT = 290, 990
_BAR, _ROW = 20, 28
_CURVES_TOP, _CURVES_BOTTOM = 12, 280

Scale = Callable[[float], float]
Points = Sequence[tuple[float, float]]

_STYLE = """
:root{color-scheme:light dark;--ink:#1c2024;--soft:#60646c;--line:#e2e4e8;--paper:#fff;--card:#f7f8fa;
--blue:#0d74ce;--amber:#d97706;--green:#18794e;--red:#ce2c31;--violet:#6e56cf;--brown:#8a6d3b;--cyan:#0e8a9e;
--grey:#777}
@media(prefers-color-scheme:dark){:root{--ink:#edeef0;--soft:#a0a4ac;--line:#33363b;--paper:#111113;--card:#1b1c1f;
--blue:#70b8ff;--amber:#ffb454;--green:#3dd68c;--red:#ff9592;--violet:#baa7ff;--brown:#c9ab77;--cyan:#7fd0e0;
--grey:#aaa}}
.blue{color:var(--blue)}.amber{color:var(--amber)}.green{color:var(--green)}.red{color:var(--red)}
.violet{color:var(--violet)}.brown{color:var(--brown)}.cyan{color:var(--cyan)}.grey{color:var(--grey)}
.soft{color:var(--soft)}
body{max-width:1128px;margin:0 auto;padding:32px 24px 64px;background:var(--paper);color:var(--ink);
font:15px/1.5 system-ui,sans-serif}
h1{font-size:26px;margin:0}h2{font-size:17px;margin:40px 0 10px}p{margin:6px 0}
pre{background:var(--card);border:1px solid var(--line);border-radius:8px;padding:10px 14px;overflow-x:auto}
.cards{display:grid;grid-template-columns:repeat(auto-fit,minmax(165px,1fr));gap:12px;margin:22px 0 0}
.cards div{background:var(--card);border:1px solid var(--line);border-radius:10px;padding:12px 16px}
.cards strong{display:block;font-size:24px}
.scroll{overflow-x:auto}
table{border-collapse:collapse;font-size:14px;font-variant-numeric:tabular-nums}
td{padding:5px 18px 5px 0;border-bottom:1px solid var(--line);vertical-align:top;white-space:pre-line}
tr:first-child{font-weight:600}.figures td{text-align:right}.figures td:first-child{text-align:left}
.legend span{margin-right:18px;white-space:nowrap}
.legend i{display:inline-block;width:10px;height:10px;margin-right:5px;background:currentColor}
svg{display:block;width:100%;height:auto;font:12px system-ui,sans-serif}
svg *{fill:currentColor}svg .line{fill:none;stroke:currentColor;stroke-width:2}svg .grid{stroke:var(--line)}
svg .title{font-weight:600}svg .end{text-anchor:end}svg .mid{text-anchor:middle}
svg .shade{opacity:.06}svg .area{opacity:.16}svg .faint{opacity:.35}
"""


def write_page(title: str, body: Iterable[str]) -> str:
    """Return a page with these parts."""
    parts = "\n".join(body)
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>{escape(title)}</title><style>{_STYLE}</style></head><body>
{parts}
</body></html>
"""


def write_table(rows: Iterable[Sequence[str]], kind: str = "") -> str:
    """Return a table, headings first, with cells that start with FAILED in red; ``figures`` aligns numbers."""

    def write_cell(said: str) -> str:
        colour = ' class="red"' if said.startswith("FAILED") else ""
        return f"<td{colour}>{escape(said)}</td>"

    lines = "\n".join(f"<tr>{''.join(map(write_cell, row))}</tr>" for row in rows)
    return f'<div class="scroll"><table class="{kind}">{lines}</table></div>'


def write_legend(names: Iterable[str], colours: Iterable[str] = COLOURS) -> str:
    """Return a legend that names each colour."""
    marks = zip(names, cycle(colours), strict=False)
    said = "".join(f'<span><i class="{colour}"></i>{escape(name)}</span>' for name, colour in marks)
    return f'<p class="legend">{said}</p>'


# -- pictures -----------------------------------------------------------------------


def draw_bars(bars: Mapping[str, Sequence[tuple[str, float]]], unit: str) -> str:
    """Return a horizontal bar for each label, stacked from segments (name, value), all on one scale from 0."""
    longest = max((sum(value for _, value in segments) for segments in bars.values()), default=0.0)
    across = make_scale(longest, _BARS_LEFT, _BARS_RIGHT)
    parts = []
    for row, (label, segments) in enumerate(bars.items()):
        y, total = row * _ROW, 0.0
        parts.append(text(_BARS_LEFT - 10, y + 14, label, "end"))
        for (name, value), colour in zip(segments, cycle(COLOURS), strict=False):
            said = f"{label}: {name} {value:,.1f} {unit}"
            parts.append(box(across(total), across(total + value), y, _BAR, colour, said))
            total += value
        parts.append(text(across(total) + 8, y + 14, f"{total:,.{0 if total >= 100 else 1}f}"))
    return svg(len(bars) * _ROW, parts)


def draw_curves(curves: Mapping[str, Points], x_unit: str, *, is_x_logarithmic: bool) -> str:
    """Return a curve for each label on shared axes that start at 0; a logarithmic x starts at its lowest value."""
    xs = [x for points in curves.values() for x, _ in points]
    if not xs:
        return svg(0, [])
    least, most = max(min(xs), 1e-3), max(xs)
    highest = max(y for points in curves.values() for _, y in points)

    def measure(x: float) -> float:
        return math.log10(max(x, least) / least) if is_x_logarithmic else x

    across = make_scale(measure(most), LEFT, RIGHT)
    down = make_scale(highest, _CURVES_BOTTOM, _CURVES_TOP)
    decades = (10.0**decade for decade in range(-3, 10))
    ticks = [x for x in decades if least <= x <= most] if is_x_logarithmic else round_values(most)
    parts = [
        mark_across([(across(measure(x)), f"{x:,.4g}") for x in ticks], _CURVES_TOP, _CURVES_BOTTOM),
        mark_down([(down(y), f"{y:,.4g}") for y in round_values(highest)]),
        text((LEFT + RIGHT) / 2, _CURVES_BOTTOM + 34, x_unit, "mid"),
    ]
    for (label, points), colour in zip(curves.items(), cycle(COLOURS), strict=False):
        parts.append(curve([(across(measure(x)), down(y)) for x, y in points], f"line {colour}", label))
    return svg(_CURVES_BOTTOM + 40, parts)


def make_scale(highest: float, start: float, end: float) -> Scale:
    """Return a function that maps values from 0 to ``highest`` to positions from ``start`` to ``end``."""
    return lambda value: start + value / (highest or 1.0) * (end - start)


def round_values(highest: float, count: int = 8) -> list[float]:
    """Return axis ticks: 0 and up to ``count`` multiples of 1, 2 or 5 times a power of ten, up to ``highest``."""
    least = (highest or 1.0) / count
    power = 10.0 ** math.floor(math.log10(least))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= least)
    return [number * step for number in range(int(highest / step + 1e-9) + 1)]


# -- strokes ------------------------------------------------------------------------


def svg(height: float, parts: Iterable[str]) -> str:
    """Return an SVG image with these elements."""
    inside = "\n".join(parts)
    return f'<svg viewBox="0 0 {WIDTH} {height:.0f}" role="img">\n{inside}\n</svg>'


def mark_across(marks: Iterable[tuple[float, str]], top: float, bottom: float) -> str:
    """Return a vertical grid line at each (x, label)."""
    return "".join(
        curve([(x, top), (x, bottom)], "grid") + text(x, bottom + 16, label, "soft mid") for x, label in marks
    )


def mark_down(marks: Iterable[tuple[float, str]]) -> str:
    """Return a horizontal grid line at each (y, label)."""
    return "".join(
        curve([(LEFT, y), (RIGHT, y)], "grid") + text(LEFT - 10, y + 4, label, "soft end") for y, label in marks
    )


def text(x: float, y: float, said: str, kind: str = "") -> str:
    """Return a text that starts at ``x``; the classes ``end`` and ``mid`` make it end there or centre on it."""
    return f'<text class="{kind}" x="{x:.1f}" y="{y:.1f}">{escape(said)}</text>'


def box(left: float, right: float, top: float, height: float, kind: str, title: str = "") -> str:
    """Return a filled rectangle."""
    place = f'x="{left:.1f}" y="{top:.1f}" width="{right - left:.1f}" height="{height:.1f}"'
    return f'<rect class="{kind}" {place}>{_write_title(title)}</rect>'


def dot(x: float, y: float, radius: float, kind: str, title: str = "") -> str:
    """Return a filled circle."""
    return f'<circle class="{kind}" cx="{x:.1f}" cy="{y:.1f}" r="{radius}">{_write_title(title)}</circle>'


def curve(points: Points, kind: str, title: str = "") -> str:
    """Return a line through these points, or with the class ``area`` the area that it encloses."""
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline class="{kind}" points="{path}">{_write_title(title)}</polyline>'


def _write_title(title: str) -> str:
    return f"<title>{escape(title)}</title>" if title else ""
