"""After a failure, the cluster's folder is kept for whoever investigates it."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from orchestrator.chaos.harness.scratch import Shape, scratch_folder


def fail_in(parent):
    with scratch_folder(parent, "bench") as scratch:
        scratch.make_cluster(Shape("bench.local", ["BANK01"], {"payer": "1.00"}))
        raise ArithmeticError


def test_the_folder_of_a_failed_run_is_kept_and_named(tmp_path):
    with pytest.raises(ArithmeticError) as failed:
        fail_in(tmp_path)
    [kept] = tmp_path.iterdir()
    assert failed.value.__notes__ == [f"the cluster's folder is kept: {kept}"]
    assert (kept / "cluster.yaml").exists()


def make_in(parent):
    with scratch_folder(parent, "bench") as scratch:
        return scratch.make_cluster(Shape("bench.local", ["BANK01"], {"payer": "1.00"}))


def test_a_thread_can_have_a_cluster_of_its_own(tmp_path):
    with ThreadPoolExecutor() as threads:
        assert threads.submit(make_in, tmp_path).result().config.name == "bench.local"
    assert not list(tmp_path.iterdir())
