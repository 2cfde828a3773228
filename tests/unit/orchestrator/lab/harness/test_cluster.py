"""A temporary cluster removes its folder, unless something went wrong."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from interbank.names import split_address
from nodes.common.errors import CommandError
from orchestrator.lab.harness.cluster import ClusterSpec, TempCluster

pytestmark = pytest.mark.slow

SPEC = ClusterSpec(["HDFC"], {"payer": "1.00"}, "profile: test", "shop.test")


def test_the_folder_is_kept_and_named_after_an_exception(tmp_path):
    with pytest.raises(ArithmeticError) as failed, TempCluster(SPEC, tmp_path):
        raise ArithmeticError
    [kept] = tmp_path.iterdir()
    assert failed.value.__notes__ == [f"the cluster's directory is kept: {kept}"]
    assert (kept / "cluster.yaml").exists()


def test_any_thread_can_create_a_cluster_and_leaves_nothing(tmp_path):
    def create():
        with TempCluster(SPEC, tmp_path) as cluster:
            return cluster.config

    with ThreadPoolExecutor() as threads:
        assert threads.submit(create).result().name == "shop.test"
    assert not list(tmp_path.iterdir())


def test_a_cluster_that_cannot_be_restored_says_why(tmp_path):
    with TempCluster(SPEC, tmp_path) as cluster:
        _, port = split_address(cluster.config.addresses["HDFC"])
        with (
            socket.create_server(("127.0.0.1", port)),
            pytest.raises(CommandError, match=f"port {port} is in use"),
        ):
            cluster.restore_service()
