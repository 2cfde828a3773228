"""A pytest plugin with which several runs share a list of the tests that have passed, so that none runs twice."""

from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--passed-list", type=Path, metavar="FILE", help="leave out the tests in FILE, and add those that pass"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if file := config.getoption("--passed-list"):
        passed = set(file.read_text().splitlines())
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
        items[:] = [item for item in items if item.nodeid not in passed]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    is_worker = hasattr(config, "workerinput")
    if (file := config.getoption("--passed-list")) and not is_worker:
        with file.open("a") as stream:
            stream.writelines(f"{report.nodeid}\n" for report in terminalreporter.stats.get("passed", []))
