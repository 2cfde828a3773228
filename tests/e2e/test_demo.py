"""`cluster demo`. Its ordinary run is an example of the README, which test_docs.py checks."""

import pytest

pytestmark = pytest.mark.cluster


def test_the_demo_ignores_the_password_of_another_user_in_the_environment(cluster):
    assert "the gateway has decided: committed" in cluster.run("demo", password="that of eve").stdout
