"""A copy of a ledger from any instant rolls forward to the original, and audits continue across the recovery."""

import shutil
from itertools import count

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.bank.roll_forward import complete_until, explain_staleness, roll_forward
from nodes.bank_history.reader import BankHistory
from nodes.core.models import DecisionMessage, Outcome
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from orchestrator.admin.money.audit import CheckpointMismatch, audit_files
from tests.support.backups import save_files
from tests.support.checkout import write_checkout_history
from tests.support.databases import alter, rehash_chain
from tests.support.every_kind import write_history
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.recovery import declare_in_file, open_store, rebuild_bank, rebuild_gateway

pytestmark = pytest.mark.slow

OPENING = dict.fromkeys(("alice", "bob"), OPENING_MINOR)


def contents(store):
    """Return the accounts, the holds, and the posted transactions with their dates, in journal order."""
    entries = run_without_loop(store.read_entries(0, 2**62))
    posted = [entry for entry in entries if entry.payment_id and entry.outcome is Outcome.COMMITTED]
    journal = [replace(entry, sequence=0, held_at_us=0) for entry in posted]
    return run_without_loop(store.read_accounts("", 100)), run_without_loop(store.holds()), journal


def pay(folder, times=1, **options):
    """Start the cluster, make payments from ICICI to HDFC, and return the stopped cluster."""
    cluster = InProcessCluster(folder)
    for _ in range(times):
        cluster.pay(1, **options)
    cluster.stop()
    declare_in_file(cluster.paths["gateway"], OPENING)
    return cluster


@pytest.mark.parametrize("write", [write_history, write_checkout_history])
def test_a_copy_from_before_any_batch_rolls_forward_to_the_original(tmp_path, monkeypatch, write):
    copies, numbers, send = {bank: [] for bank in BANKS}, count(), InProcessCluster.send

    def copy_and_send(cluster, bank, *messages):
        (folder := tmp_path / str(next(numbers))).mkdir()
        copies[bank].append(folder / f"{bank}.db")
        cluster.copy_database(bank, copies[bank][-1])
        return send(cluster, bank, *messages)

    monkeypatch.setattr(InProcessCluster, "send", copy_and_send)
    monkeypatch.setattr("nodes.bank_history.reader.RECORDS_PAGE", 7)
    write(tmp_path)
    declare_in_file(tmp_path / "gateway.db", OPENING)
    assert next(numbers) > 20
    with open_store(tmp_path / "gateway.db") as gateway:
        for bank, paths in copies.items():
            history = BankHistory(gateway, bank)
            with open_store(tmp_path / f"{bank}.db") as original:
                expected = contents(original)
                assert not run_without_loop(explain_staleness(original, history))
            for path in paths:
                with open_store(path) as copy:
                    assert run_without_loop(explain_staleness(copy, history))
                    run_without_loop(roll_forward(copy, history, has_own_ledger=False))
                    assert contents(copy) == expected, path


def test_only_the_later_decisions_and_those_on_undelivered_commits_are_read(tmp_path, monkeypatch):
    cluster = InProcessCluster(tmp_path)
    undelivered = cluster.pay(50, missed_by="HDFC")
    for _ in range(5):
        cluster.pay(1)
    cluster.copy_database("HDFC", tmp_path / "copy")
    cluster.send("HDFC", [], [DecisionMessage(undelivered.bytes, "alice", 1, commit=True)])
    cluster.pay(OPENING_MINOR + 55, payer="bob", payer_bank="HDFC", payee_bank="SBI")
    cluster.stop()
    declare_in_file(cluster.paths["gateway"], OPENING)
    shutil.copy(tmp_path / "copy", cluster.paths["HDFC"])
    starts, read = set(), SqliteGatewayStore.read_decisions
    with open_store(cluster.paths["gateway"]) as gateway, open_store(cluster.paths["HDFC"]) as copy:
        monkeypatch.setattr(gateway, "read_decisions", lambda *span: starts.add(span[0]) or read(gateway, *span))
        result = run_without_loop(roll_forward(copy, BankHistory(gateway, "HDFC"), has_own_ledger=False))
    assert (result.committed, result.in_doubt, starts) == (2, 0, {6})


def starting_point(cluster, bank, audited=None):
    with open_store(cluster.paths["gateway"]) as gateway, open_store(cluster.paths[bank]) as copy:
        return run_without_loop(complete_until(copy, BankHistory(gateway, bank, audited)))


def test_an_audit_spares_an_idle_bank_the_search_unless_its_copy_lacks_an_audited_hold(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.copy_database("HDFC", tmp_path / "copy")
    cluster.pay(missed_by="HDFC")
    cluster.stop(flush_checkpoints=False)
    audited = cluster.audit().checkpoint
    assert (starting_point(cluster, "HDFC"), starting_point(cluster, "HDFC", audited)) == (0, 1)
    shutil.copy(tmp_path / "copy", cluster.paths["HDFC"])
    assert starting_point(cluster, "HDFC", audited) == 0


def test_checkpoints_of_entries_that_the_gateway_has_lost_are_no_starting_point(tmp_path):
    shutil.copy(pay(tmp_path, 2).paths["gateway"], tmp_path / "copy")
    cluster = pay(tmp_path, 3)
    assert starting_point(cluster, "HDFC") == 5
    shutil.copy(tmp_path / "copy", cluster.paths["gateway"])
    rebuild_gateway(cluster.paths)
    assert starting_point(cluster, "HDFC") == 2


# -- audits from a checkpoint -----------------------------------------------------


def audit_since(cluster, checkpoint):
    return audit_files(cluster.paths["gateway"], {bank: cluster.paths[bank] for bank in BANKS}, since=checkpoint)


def test_a_backups_checkpoint_serves_every_recovery_from_that_backup(tmp_path):
    cluster = pay(tmp_path, missed_by="HDFC")
    checkpoint, backup = cluster.audit().checkpoint, save_files(cluster, tmp_path / "backup")
    for committed in (3, 5):
        pay(tmp_path, 2)
        cluster.paths["HDFC"].unlink()
        assert rebuild_bank(cluster.paths, "HDFC", OPENING, backups=[backup]).committed == committed
        report = audit_since(cluster, checkpoint)
        assert (report.findings, report.is_incremental) == ([], True)
        assert report.checkpoint == cluster.audit().checkpoint


@pytest.fixture
def recovered(tmp_path):
    """Return a cluster whose HDFC was rebuilt after an audit, that audit's checkpoint, and HDFC's old file."""
    cluster = pay(tmp_path, 5)
    checkpoint, old = cluster.audit().checkpoint, cluster.paths["HDFC"].rename(tmp_path / "old")
    rebuild_bank(cluster.paths, "HDFC", OPENING)
    return cluster, checkpoint, old


def test_an_audit_covers_all_records_if_a_recovery_has_replaced_what_its_checkpoint_covers(recovered):
    cluster, checkpoint, _ = recovered
    report = audit_since(cluster, checkpoint)
    assert (report.findings, report.is_incremental) == ([], False)
    assert audit_since(cluster, report.checkpoint).is_incremental


@pytest.mark.parametrize("bank", ["ICICI", "HDFC"], ids=["another bank", "a later rewrite"])
def test_a_recovery_excuses_no_other_rewritten_history(recovered, bank):
    cluster, checkpoint, _ = recovered
    if bank == "HDFC":
        checkpoint = cluster.audit().checkpoint
    alter(cluster.paths[bank], "UPDATE journal SET at_us = at_us + 1")
    rehash_chain(cluster.paths[bank], bank)
    with pytest.raises(CheckpointMismatch, match=bank):
        audit_since(cluster, checkpoint)


def test_a_ledger_from_before_its_recovery_fails_the_audit_until_it_is_rebuilt(recovered):
    cluster, checkpoint, old = recovered
    shutil.copy(old, cluster.paths["HDFC"])
    assert [finding[:2] for finding in audit_since(cluster, checkpoint).findings] == [("checkpoint", "HDFC")]
    assert rebuild_bank(cluster.paths, "HDFC", OPENING).committed == 5
    assert audit_since(cluster, checkpoint).findings == []
