"""One running cluster for all files of this folder that leave it as they found it."""

import pytest

from tests.integration.security.target import run_target


@pytest.fixture(scope="session")
def target(tmp_path_factory):
    with run_target(tmp_path_factory.mktemp("nodes")) as target:
        yield target
