"""Keeps the files of the unit tests in memory."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.scratch import scratch_directory


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest) -> Iterator[Path]:
    with scratch_directory(request) as path:
        yield path
