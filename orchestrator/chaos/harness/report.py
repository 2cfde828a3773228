"""Reports: percentiles and HTML pages.

A page is rendered from a Jinja template in ``templates``. It embeds its styles, its data and the chart library
(uPlot, in ``vendor``), so it is one file that opens offline.
"""

import math
from collections.abc import Sequence
from pathlib import Path

import jinja2

_FOLDER = Path(__file__).parent


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of samples in ascending order; 0 if there are none."""
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)] if ordered else 0.0


def render_page(template: str, **context: object) -> str:
    """Render a template. All text from ``context`` is escaped."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(_FOLDER / "templates"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["number"] = lambda value, decimals=0: f"{value:,.{decimals}f}"
    environment.globals["embed"] = lambda path: (_FOLDER / path).read_text(encoding="utf-8")
    return environment.get_template(template).render(context)
