"""`cluster demo`. Its ordinary run is an example of the README, which test_docs.py checks."""

import subprocess

import pytest

from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def test_the_demo_ignores_the_password_of_another_user_in_the_environment(cluster):
    assert "the gateway has decided: committed" in cluster.run("demo", password="that of eve").stdout


def test_a_demo_that_is_killed_leaves_no_bank_paused(cluster):
    with cluster.begin("demo", stdout=subprocess.PIPE) as demo:
        assert any("ICICI is paused" in line for line in demo.stdout)
        demo.kill()
    wait_until(lambda: "by chaos" not in cluster.nodes()["ICICI"]["reason"], "the bank resumes")
