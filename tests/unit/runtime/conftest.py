"""What the tests of this folder share."""

import pytest

from tests.unit.runtime.served import Served


@pytest.fixture
async def served(tmp_path):
    async with Served(tmp_path) as served:
        yield served
