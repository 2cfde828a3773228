"""The directory of `cluster export operator`, for a cluster that runs under its own supervisor."""

import json

import pytest

from tests.support.running_cluster import RunningCluster, call

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # In a test cluster, the gateway reaches the banks at addresses that cluster.yaml does not contain.
    with RunningCluster(tmp_path_factory.mktemp("home"), is_test=True, has_sbi=False) as cluster:
        path = cluster.folder / "cluster.yaml"
        path.write_text(path.read_text().replace("allow_demo_passwords: true\n", ""))
        cluster.run("up")
        yield cluster


@pytest.fixture
def operator(cluster, tmp_path):
    cluster.run("export", "operator", str(tmp_path))
    return tmp_path


def set_text(folder, bank, text):
    path = folder / "cluster.yaml"
    path.write_text(path.read_text().replace(f"  {bank}:\n", f"  {bank}:\n    top_up_text: {text}\n"))


def apply(folder):
    done = call(folder, "apply", "--add-only", "-o", "json")
    assert done.returncode == 0, done.stderr
    return [change["name"] for change in json.loads(done.stdout)["changes"]]


def test_a_healthy_cluster_is_healthy_there_and_an_apply_changes_nothing(cluster, operator):
    cluster.run("status")
    status = call(operator, "status")
    assert status.returncode == 0, status.stdout
    assert apply(operator) == []


def test_an_apply_there_changes_only_what_was_edited(cluster, operator):
    set_text(operator, "HDFC", "Pay at the desk.")
    assert apply(operator) == ["HDFC"]
    assert call(operator, "status").returncode == 0
    set_text(cluster.folder, "HDFC", "Pay at the desk.")
    assert apply(cluster.folder) == []


def test_an_outdated_directory_does_not_undo_what_was_applied_at_home(cluster, operator):
    set_text(cluster.folder, "ICICI", "Pay at the library.")
    assert apply(cluster.folder) == ["ICICI"]
    assert "incident" not in call(operator, "status").stdout
    assert call(operator, "apply", "--add-only").returncode == 1
    assert apply(cluster.folder) == []
    cluster.run("export", "operator", str(operator))
    assert apply(operator) == []
