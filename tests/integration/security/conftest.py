"""One running cluster for all files of this folder that leave it as they found it."""

import pytest

from tests.integration.security.site import run_site


@pytest.fixture(scope="session")
def site(tmp_path_factory):
    with run_site(tmp_path_factory.mktemp("nodes")) as site:
        yield site
