"""Outside programs and downloads that some tests need. Without them a test is skipped, or in CI fails."""

import os
import shutil
from collections.abc import Generator
from pathlib import Path
from typing import NoReturn

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _forbid_skip((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _forbid_skip((yield))


def _forbid_skip[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    """Turn a skip into a failure if REQUIRE_TOOLS is set. Sample data is exempt, because CI cannot install it."""
    if os.environ.get("REQUIRE_TOOLS") and report.skipped and isinstance(report.longrepr, tuple):
        _, _, reason = report.longrepr
        if "SAMPLE_DATA" not in reason:
            report.outcome, report.longrepr = "failed", f"{reason}, but REQUIRE_TOOLS is set"
    return report


def skip_for_lack_of(what: str) -> NoReturn:
    pytest.skip(f"needs {what}")


def link_node_packages(folder: Path) -> Path:
    """Let the programs in ``folder`` import the packages of node_clients/package.json, and return the folder."""
    require_programs("node")
    packages = Path(__file__).parents[2] / ".venv-tools/node_clients/node_modules"
    if not packages.exists():
        skip_for_lack_of("the npm packages that `make test-tools` installs")
    (folder / "node_modules").symlink_to(packages)
    return folder


def require_programs(*names: str) -> None:
    if missing := [name for name in names if shutil.which(name) is None]:
        skip_for_lack_of(f"{' and '.join(missing)} on the PATH")
