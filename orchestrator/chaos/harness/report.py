"""Reports: percentiles, JUnit XML, and HTML pages.

A page is rendered from a Jinja template in ``templates``. It embeds its styles, its data and the chart library
(uPlot, in ``static``), so it is one file that opens offline.
"""

import math
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

import jinja2

from interbank.sanitize import escape_unprintable
from orchestrator.chaos.harness.checker import Verdict

_FOLDER = Path(__file__).parent
STATIC_FOLDER = _FOLDER / "static"
"""The colors and charts that the console shares with the reports."""


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of samples in ascending order; 0 if there are none."""
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)] if ordered else 0.0


def template_environment(*folders: Path) -> jinja2.Environment:
    """Return an environment with the reports' templates and those in ``folders``. It escapes all text."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader([*folders, _FOLDER / "templates"]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["number"] = lambda value, decimals=0: f"{value:,.{decimals}f}"
    environment.globals["percentile"] = percentile
    environment.globals["embed"] = lambda path: (_FOLDER / path).read_text(encoding="utf-8")
    return environment


def render_page(template: str, **context: object) -> str:
    """Render a report."""
    return template_environment().get_template(template).render(context)


def render_junit(name: str, verdicts: Sequence[Verdict], duration_s: float) -> str:
    """Return a JUnit test suite with a test case for each verdict."""
    failures = sum(not each.is_passed for each in verdicts)
    suite = ElementTree.Element(
        "testsuite", name=name, tests=str(len(verdicts)), failures=str(failures), time=f"{duration_s:.1f}"
    )
    for each in verdicts:
        case = ElementTree.SubElement(suite, "testcase", classname="chaos", name=f"{each.name}: {each.claim}")
        # XML cannot represent control characters.
        if findings := [escape_unprintable(finding) for finding in each.findings]:
            ElementTree.SubElement(case, "failure", message=findings[0]).text = "\n".join(findings)
    return ElementTree.tostring(suite, encoding="unicode", xml_declaration=True)
