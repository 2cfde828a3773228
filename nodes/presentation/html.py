"""The Jinja settings, colours and uPlot charts that the web console and the HTML reports share."""

from pathlib import Path

import jinja2

STATIC_FOLDER = Path(__file__).parent / "static"
"""The console serves these files, and a report embeds them."""


def template_environment(*packages: str) -> jinja2.Environment:
    """Return a Jinja environment that escapes all text and loads the chart macros and the packages' templates."""
    environment = jinja2.Environment(
        loader=jinja2.ChoiceLoader(
            [jinja2.PackageLoader(package) for package in (*packages, "nodes.presentation")]
        ),
        autoescape=True,
        auto_reload=False,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["number"] = lambda value, decimals=0: f"{value:,.{decimals}f}"
    return environment
