"""A gateway whose services a test calls directly."""

import pytest

from tests.support.gateway.calling import Services


@pytest.fixture
async def services(enrolling):
    return await Services(enrolling).start()
