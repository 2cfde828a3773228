"""A pytest plugin that reports how long the tests of each file took, including their fixtures."""

from collections import Counter

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--file-durations", type=int, default=0, metavar="N", help="show the N slowest files")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if not (count := config.getoption("--file-durations")):
        return
    durations_s: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                durations_s[report.nodeid.partition("::")[0]] += report.duration
    terminalreporter.section(f"slowest files, of {durations_s.total():.0f} s in all workers")
    for file, duration_s in durations_s.most_common(count):
        terminalreporter.write_line(f"{duration_s:6.1f} s  {file}")
