"""Commands that make their own clusters leave no process behind, even after kill -9."""

from contextlib import suppress

import psutil
import pytest

from orchestrator.supervisor.lock import owner_pid
from tests.support.running_cluster import begin, environment
from tests.support.watching import is_alive, processes_of, wait_until, words_of


def find_family(maker, folder):
    """Return a command with its child processes, and the supervisors of its clusters with their nodes."""
    owners = [owner_pid(lock) for lock in folder.glob("cluster-*/**/supervisor.lock")]
    elders = [psutil.Process(pid) for pid in (maker.pid, *owners) if pid]
    return {process for elder in elders for process in (elder, *elder.children(recursive=True))}


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("words", "child", "clusters"),
    [
        ("bench --load one --for 10m --scratch {folder}", "orchestrator.chaos.bench.generator", 1),
        ("bench --load history --history 100000000 --scratch {folder}", "nodes.recovery.preload", 0),
        ("chaos run --for 10m --every 9m --scratch {folder}", "orchestrator.chaos.run.courier", 1),
        ("chaos matrix --points client.*", "shell", 1),
    ],
    ids=["bench", "bench that writes a history", "campaign", "matrix"],
)
def test_no_process_of_a_scratch_cluster_outlives_its_command(tmp_path, words, child, clusters):
    words = words.format(folder=tmp_path).split()
    with (tmp_path / "said").open("w") as said:
        maker = begin(tmp_path, *words, env=environment(TMPDIR=str(tmp_path)), stdout=said, stderr=said)
    family = set()

    def is_at_work():
        assert maker.poll() is None, (tmp_path / "said").read_text()
        return any(child in words_of(each) for each in psutil.Process(maker.pid).children())

    try:
        wait_until(is_at_work, f"{child} runs")
        family = find_family(maker, tmp_path)
        maker.kill()
        maker.wait()
        wait_until(lambda: not any(map(is_alive, family)) and not processes_of(tmp_path), "all have ended")
        logs = [log.read_text().splitlines() for log in tmp_path.glob("cluster-*/**/supervisor.log")]
        assert ["supervisor-stopped" in lines[-1] for lines in logs] == [True] * clusters, "in order"
    finally:
        maker.kill()
        maker.wait()
        for process in family:
            with suppress(psutil.NoSuchProcess):
                process.kill()
