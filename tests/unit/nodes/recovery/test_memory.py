"""The memory of a recovery does not grow with the history. The audit that ends it has a test of its own."""

import gc
import shutil
import sys
from unittest.mock import patch

import pytest

from interbank.blocking import run_without_loop
from nodes.common.progress import Progress
from nodes.core.follow_ons import refund_of
from nodes.recovery.manifest import open_backup
from nodes.storage.gateway_tables import TableReader
from tests.support.backups import save_files
from tests.support.checkout import approval, reason_of, request
from tests.support.every_kind import new_id
from tests.support.in_process_cluster import OPENING_MINOR, InProcessCluster
from tests.support.recovery import (
    declare_in_file,
    log_location,
    logging_commits,
    open_store,
    rebuild_bank,
    rebuild_gateway,
    recover_files,
)

pytestmark = pytest.mark.slow

ROUNDS = 30, 120
DECISIONS_PER_ROUND = 3
SMALL_BUFFERS = {
    "RECORDS_PAGE": 8,
    "DECISIONS_PAGE": 3,
    "_RECORDS_MAX": 8,
    "_ENTRIES_MAX": 8,
    "_MERGE_THRESHOLD": 8,
    "BUFFERED_MAX": 8,
    "FANOUT": 2,
}


@pytest.fixture(scope="module", autouse=True)
def _small_buffers():
    """Let a short history fill every buffer."""
    with pytest.MonkeyPatch.context() as patched:
        for name, module in list(sys.modules.items()):
            for constant, value in (
                SMALL_BUFFERS.items()
                if name.startswith(("nodes.bank", "nodes.recovery", "nodes.storage", "orchestrator.backup"))
                else ()
            ):
                if hasattr(module, constant):
                    patched.setattr(module, constant, value)
        patched.setattr(TableReader.read_chained, "__defaults__", (SMALL_BUFFERS["RECORDS_PAGE"],))
        yield


@pytest.fixture(scope="module")
def histories(tmp_path_factory):
    """Return a short and a long history of refunded checkouts, with a chain entry for each decision."""
    folders = [tmp_path_factory.mktemp("history") for _ in ROUNDS]
    for folder, rounds in zip(folders, ROUNDS, strict=True):
        (cluster := InProcessCluster(folder)).stop()
        declare_in_file(cluster.paths["gateway"], dict.fromkeys(("alice", "bob"), OPENING_MINOR))
        save_files(cluster, folder / "backup")
        cluster = InProcessCluster(folder)
        with logging_commits(cluster.gateway.store, log_location(folder)):
            for _ in range(rounds):
                paid = approval(asked := request(1, deadline_us=2**62))
                for order in (asked, paid, refund_of(paid, new_id(), 1)):
                    assert not reason_of(cluster.submit(order))
            cluster.stop()
    return folders


def recover_bank(paths):
    paths["HDFC"].unlink()
    assert rebuild_bank(paths, "HDFC", dict.fromkeys(("alice", "bob"), OPENING_MINOR)).committed


def recover_from_log(paths):
    paths["gateway"].unlink()
    assert rebuild_gateway(paths, log_location(paths["gateway"].parent)).replayed


def recover_from_banks(paths):
    paths["gateway"].unlink()
    assert rebuild_gateway(paths).committed


def go_back(paths):
    root = paths["gateway"].parent
    backups = [open_backup(root / "backup", None, unauthenticated=True)]
    with open_store(paths["gateway"]) as store:
        middle = run_without_loop(store.chain_head()).last_sequence // 2
        [decision] = run_without_loop(store.read_decisions(middle - 1, middle))
    assert recover_files(paths, log_location(root), backups=backups, to_us=decision.decided_at_us).dropped_file


def count_peak_objects(recover, history, copy):
    """Return the most objects that a recovery holds at any report of its progress, which follows every page.

    The peak of tracemalloc would include the interpreter's caches, which take thousands of records to fill.
    """
    paths, peak = {path.stem: path for path in shutil.copytree(history, copy).glob("*.db")}, 0

    def sample(*_):
        nonlocal peak
        gc.collect(), sys._clear_internal_caches()
        peak = max(peak, sys.getallocatedblocks())

    with (
        patch("nodes.recovery.roll_forward._Attempt._audit"),
        patch.object(Progress, "advance", sample),
    ):
        gc.collect(), sys._clear_internal_caches()
        gc.freeze()  # Each collection then visits only the objects of the recovery.
        try:
            before = sys.getallocatedblocks()
            recover(paths)
        finally:
            gc.unfreeze()
    assert peak, "the recovery has reported no progress"
    return peak - before


@pytest.mark.parametrize("recover", [recover_bank, recover_from_log, recover_from_banks, go_back])
@pytest.mark.exhaustive
def test_a_recovery_keeps_nothing_for_each_decision(histories, tmp_path, recover):
    short, long = histories
    _, in_short, in_long = (  # The first run fills the caches of the program.
        count_peak_objects(recover, history, tmp_path / str(run))
        for run, history in enumerate([short, short, long])
    )
    assert in_long - in_short < DECISIONS_PER_ROUND * (ROUNDS[1] - ROUNDS[0])
