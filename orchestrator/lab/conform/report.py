"""Formats the results of the conformance kit as text, JSON or JUnit XML."""

from collections import Counter
from collections.abc import Sequence
from xml.etree.ElementTree import Element, SubElement, indent, tostring

from interbank.sanitize import escape_unprintable
from orchestrator.lab.conform.probe import CannotRun
from orchestrator.lab.conform.run import Result

_LINE_MAX = 700


def format_result(result: Result, *, is_wide: bool) -> list[str]:
    """Return a line with the outcome, followed by any explanation. ``is_wide`` adds the case's claim."""
    outcome = result.outcome if result.outcome in ("passed", "skipped") else result.outcome.upper()
    title = f"{result.case.name:<20} {result.case.claim}" if is_wide else result.case.name
    return [f"{outcome:<8} {title}", *(f"    {line}" for line in _explain(result))]


def summarize(results: Sequence[Result]) -> str:
    """Return the summary line, which counts the outcomes and states whether the connector conforms."""
    counts = Counter(each.outcome for each in results)
    figures = f"{counts['passed']} passed, {counts['failed']} failed, {counts['not run']} not run"
    figures += f", {counts['skipped']} skipped as not applicable." if counts["skipped"] else "."
    if counts["failed"]:
        return (
            f"{figures} The connector does not conform. Fix the first failure first, because it may cause the"
            " others."
        )
    if counts["not run"]:
        return f"{figures} A case that was not run does not count as passed."
    if skipped := [result.case.name for result in results if result.outcome == "skipped"]:
        return f"{figures} The connector conforms, but these cases were not tested: {', '.join(skipped)}."
    return f"{figures} The connector conforms."


def to_json(result: Result) -> dict[str, object]:
    """Return a result for `json.dumps`."""
    name, outcome = result.case.name, result.outcome
    return {"case": name, "outcome": outcome, "seconds": round(result.seconds, 3), "details": _explain(result)}


def to_junit(results: Sequence[Result]) -> bytes:
    """Return the results as a JUnit XML test suite.

    A case that was not run is reported as an error, because CI systems treat a skipped test as a success.
    """
    counts = Counter(each.outcome for each in results)
    totals = {
        "tests": len(results),
        "failures": counts["failed"],
        "errors": counts["not run"],
        "skipped": counts["skipped"],
    }
    suite = SubElement(root := Element("testsuites"), "testsuite", {key: str(n) for key, n in totals.items()})
    suite.set("name", "conform")
    for result in results:
        test = SubElement(
            suite, "testcase", classname="conform", name=result.case.name, time=f"{result.seconds:.3f}"
        )
        if result.failure:
            tag = {"failed": "failure", "not run": "error", "skipped": "skipped"}[result.outcome]
            SubElement(test, tag, message=_clean(result.failure.problem)).text = "\n".join(_explain(result))
    indent(root)
    content: bytes = tostring(root, encoding="utf-8", xml_declaration=True)
    return content


def _explain(result: Result) -> list[str]:
    case, failure, sections = result.case, result.failure, dict[str, Sequence[str]]()
    if result.outcome == "failed":
        sections["rule"] = [f"{case.claim} ({case.rule})"]
    if failure:
        sections |= {"problem": [failure.problem], "sent": failure.sent, "came back": failure.got}
    if result.outcome == "failed":
        sections["usual cause"] = [case.cause]
    if isinstance(failure, CannotRun):
        sections["add"] = failure.hints
    if result.errors:
        sections["note"] = [
            f"{len(result.errors)} calls failed and were retried; the first error was: {result.errors[0]}"
        ]
    return [
        f"{'' if index else f'{label}:':<13}{_clean(line)}"
        for label, lines in sections.items()
        for index, line in enumerate(lines)
    ]


def _clean(text: str) -> str:
    return escape_unprintable(text[:_LINE_MAX])
