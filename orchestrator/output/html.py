"""What the console and the HTML reports share: the settings of Jinja, the colors, and the charts (uPlot)."""

from pathlib import Path

import jinja2

STATIC_FOLDER = Path(__file__).parent / "static"
"""The console serves these files, and a report embeds them."""


def template_environment(*packages: str) -> jinja2.Environment:
    """Return an environment with the chart macros and each package's ``templates``. It escapes all text."""
    environment = jinja2.Environment(
        loader=jinja2.ChoiceLoader(
            [jinja2.PackageLoader(package) for package in (*packages, "orchestrator.output")]
        ),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["number"] = lambda value, decimals=0: f"{value:,.{decimals}f}"
    return environment
