"""An outbox client that exits by itself fails the run."""

import psutil

from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.outbox_client import OutboxClients
from tests.support.processes import is_alive, processes_of
from tests.support.timing import wait_until


def test_a_client_that_exits_by_itself_is_reported(tmp_path):
    clients = OutboxClients(ClusterHandle(ClusterFolder(tmp_path)), ["ann"])
    clients.start()  # it fails, because there is no cluster.yaml
    try:
        wait_until(lambda: processes_of(tmp_path), "the client has started")
        [pid] = processes_of(tmp_path)
        psutil.Process(pid).kill()
        wait_until(lambda: not is_alive(pid), "the client has exited")
        clients.kill(0)
        assert clients.stop() == [
            "the client of ann exited unexpectedly; see logs/ann.stderr",
            "ann could not send everything in its outbox",
        ]
    finally:
        clients.close()
