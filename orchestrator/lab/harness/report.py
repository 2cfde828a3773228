"""Helpers for reports: percentiles, JUnit XML and HTML pages.

Each page is rendered from a Jinja template in ``templates``. It embeds its styles, its data and the chart library
(see `nodes.presentation.html`), so it is a single file that works offline.
"""

import math
from collections.abc import Sequence
from xml.etree import ElementTree

from interbank.sanitize import escape_unprintable
from nodes.presentation.html import STATIC_FOLDER, template_environment
from orchestrator.lab.harness.checker import Verdict


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of samples in ascending order; 0 if there are none."""
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)] if ordered else 0.0


def render_page(template: str, **context: object) -> str:
    """Render a report."""
    environment = template_environment("orchestrator.lab.harness")
    environment.globals["percentile"] = percentile
    environment.globals["embed"] = lambda name: (STATIC_FOLDER / name).read_text(encoding="utf-8")
    return environment.get_template(template).render(context)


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
