"""Each test file is one story on one rig, and each of its tests is a stage that builds on the earlier stages."""

import os
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from tests.deployments.kubernetes import Kubernetes
from tests.deployments.rig import Rig, missing_requirement, temporary_rig
from tests.support.tools import skip_for_lack_of

_STAGE_TIMEOUT_S = 1800  # The first stage on a machine also fills the cache.
_failed_stages: dict[Path, str] = {}


@pytest.fixture(scope="module")
def rig() -> Iterator[Rig]:
    """Yield a temporary rig, or the rig that DEPLOYMENT_RIG names, which keeps running afterwards."""
    if missing := missing_requirement():
        skip_for_lack_of(missing)
    if name := os.environ.get("DEPLOYMENT_RIG"):
        yield Rig(name)
    else:
        with temporary_rig() as temporary:
            yield temporary


@pytest.fixture(scope="module")
def kube(rig: Rig) -> Kubernetes:
    cluster = Kubernetes(rig)
    cluster.start()
    return cluster


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.get_closest_marker("timeout") is None:
        item.add_marker(pytest.mark.timeout(_STAGE_TIMEOUT_S))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        _failed_stages.setdefault(item.path, item.name)
    return report


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.path in _failed_stages:
        pytest.skip(f"the earlier stage {_failed_stages[item.path]} failed")
