import pytest

from tests.support.stub_gateway import StubGateway


@pytest.fixture
async def gateway(tmp_path):
    async with StubGateway(tmp_path) as gateway:
        yield gateway
