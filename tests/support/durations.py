"""A pytest plugin that reports how long the tests of each file took, including their fixtures."""

from collections import Counter
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--file-durations", type=int, default=0, metavar="N", help="show the N slowest files")
    parser.addoption("--save-file-durations", type=Path, metavar="FILE", help="append each file's seconds to FILE")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        return
    durations_s: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                durations_s[report.nodeid.partition("::")[0]] += report.duration
    if path := config.getoption("--save-file-durations"):
        with path.open("a") as stream:
            stream.writelines(f"{duration_s:.1f} {file}\n" for file, duration_s in durations_s.items())
    if count := config.getoption("--file-durations"):
        terminalreporter.section(f"slowest files, of {durations_s.total():.0f} s in all workers")
        for file, duration_s in durations_s.most_common(count):
            terminalreporter.write_line(f"{duration_s:6.1f} s  {file}")
