"""Audits and backups name an absent bank, lose none of its payments, and check it when it returns."""

import json
from contextlib import contextmanager

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.bank.batch import open_accounts
from nodes.common.errors import CommandError
from nodes.core.history.hash_chain import HashChain, genesis_head
from nodes.core.ledger import LedgerChanges
from nodes.core.models import DecisionMessage, Prepare
from nodes.recovery.options import RecoveryOptions
from orchestrator.backup.recover_cluster import recover_cluster, rehearse
from orchestrator.backup.take import audit_copy
from orchestrator.cli.backups.backup import backup as backup_command
from orchestrator.cli.money.ledger import audit as audit_command
from orchestrator.config.paths import ClusterFolder
from tests.support.backups import (
    back_up,
    declare_users,
    pay,
    read_rows,
    restore_and_audit,
    restore_backup,
    save_as,
)
from tests.support.backups import folder as folder
from tests.support.backups import run_banks as run_banks
from tests.support.databases import alter
from tests.support.every_kind import assert_behaves_like, close, settle, write_history
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.recovery import open_store, record_retirement

pytestmark = pytest.mark.slow


@contextmanager
def absent(folder, bank):
    away = folder.database(bank).rename(folder.root / "away")
    yield
    away.rename(folder.database(bank))


def lose_databases(folder):
    for path in folder.state.glob("*.db"):
        path.unlink()


def audit(folder, *options):
    return CliRunner().invoke(audit_command, ["--files", f"--file={folder.config}", *options])


@pytest.mark.parametrize("missed_by", ["", "HDFC", "ICICI", "HDFC ICICI"])
def test_the_money_of_the_other_banks_adds_up_with_payments_in_flight(folder, missed_by):
    cluster = InProcessCluster(folder.state)
    cluster.pay(7, missed_by=missed_by)
    cluster.stop()
    for bank in BANKS:
        with absent(folder, bank):
            done = audit(folder, "-o", "json")
        report = json.loads(done.stdout)
        assert (done.exit_code, report["is_clean"], report["findings"]) == (9, False, [])
        assert list(report["absent_banks"]) == [bank]


def test_an_incremental_audit_checks_what_it_skipped_when_the_bank_returns(folder):
    option = f"--checkpoint={folder.root / 'audited.json'}"
    assert audit(folder, option).exit_code == 0
    before = folder.database("HDFC").read_bytes()
    pay(folder)
    with absent(folder, "HDFC"):
        done = audit(folder, option)
    assert (done.exit_code, "HDFC" in done.stdout, "agree" in done.stdout) == (9, True, False)
    folder.database("HDFC").write_bytes(before)
    assert "atomicity: HDFC" in audit(folder, option).stdout


def test_an_absent_bank_hides_no_finding_at_another_bank(folder):
    alter(folder.database("ICICI"), "UPDATE account SET posted = posted + 1 WHERE name = 'alice'")
    with absent(folder, "HDFC"):
        done = audit(folder, "-o", "json")
    assert done.exit_code == 8
    assert "money" in {finding["check"] for finding in json.loads(done.stdout)["findings"]}


def test_backups_stay_incremental_during_and_after_absences(folder):
    save_as(folder, "0")
    for number, (bank, checked) in enumerate([("HDFC", 1), ("HDFC", 1), ("ICICI", 3)], 1):
        pay(folder)
        with absent(folder, bank):
            result = back_up(folder, str(number))
        assert (list(result.warnings), result.report.checked[0]) == (["bank_absent"], checked)
    assert audit(ClusterFolder(folder.root / "backups/3")).exit_code == 9
    result = back_up(folder, "4")
    assert (result.warnings, result.report.checked[0]) == ({}, 3)
    assert read_rows(folder.root / "backups/4") == read_rows(save_as(folder, "full"))


def test_a_retired_bank_is_no_gap_in_an_audit_or_a_backup(folder):
    option = f"--checkpoint={folder.root / 'audited.json'}"
    assert audit(folder, option).exit_code == 0
    save_as(folder, "monday")
    settle(cluster := InProcessCluster(folder.state), close(cluster))
    cluster.stop()
    folder.database("HDFC").unlink()
    back_up(folder, "tuesday")
    with open_store(folder.database("gateway")) as store:
        record_retirement(store, "HDFC", cluster.now_us)
    folder.config.write_text(f"{folder.config.read_text()}retired_banks: [HDFC]\n")
    assert [audit(folder).exit_code, audit(folder, option).exit_code, audit(folder, option).exit_code] == [0, 0, 0]
    wednesday = save_as(folder, "wednesday", since="tuesday")
    assert not ClusterFolder(wednesday).database("HDFC").exists()
    assert restore_backup(folder, wednesday.with_name("tuesday")).decisions == 2
    assert audit(folder).exit_code == 0


@pytest.mark.parametrize("has_older_copy", [True, False])
@pytest.mark.parametrize("command", ["restore", "restore --unauthenticated", "recover"])
def test_a_backup_without_a_bank_brings_back_a_history_of_every_kind(folder, has_older_copy, command):
    lose_databases(folder)
    InProcessCluster(folder.state).stop()
    if has_older_copy:
        save_as(folder, "monday")
    history = write_history(folder.state)
    declare_users(folder)
    with absent(folder, "HDFC"):
        back_up(folder, "tuesday")
    lose_databases(folder)
    if command == "recover":
        options = RecoveryOptions(actor="eve", reason="fire")
        assert "HDFC" in rehearse(folder, options).banks
        assert recover_cluster(folder, options).is_full_audit != has_older_copy
    else:
        restore_backup(folder, folder.root / "backups/tuesday", is_unauthenticated=command != "restore")
    assert audit_copy(folder, BANKS).findings == []
    assert_behaves_like(history, folder.state)


@pytest.mark.parametrize("lie", ["balance", "checkpoint", "opening"])
def test_a_running_bank_that_lies_raises_an_alarm_but_does_not_prevent_a_backup(folder, run_banks, lie):
    monday = save_as(folder, "monday")
    pay(folder)
    if lie == "balance":
        alter(folder.database("HDFC"), "UPDATE account SET posted = posted + 1 WHERE name = 'alice'")
    elif lie == "opening":  # The ledger balances, so this lie shows only in the sum of all banks' money.
        cluster = InProcessCluster(folder.state)
        run_without_loop(open_accounts(cluster.banks["HDFC"], {"@SBI/INR": 5}, "INR", cluster.now_us))
        cluster.stop()
    else:
        with open_store(folder.database("HDFC")) as store:
            chain = HashChain(run_without_loop(store.chain_head()))
            chain.add_checkpoint("gateway", replace(genesis_head("gateway"), number=999))
            chain.flush_checkpoints()
            run_without_loop(store.commit(LedgerChanges(), chain.take_changes()))
    run_banks(list)
    tuesday = monday.with_name("tuesday")
    done = CliRunner().invoke(backup_command, [str(tuesday), f"--file={folder.config}", "-o", "json"])
    result = json.loads(done.stdout)
    assert (done.exit_code, list(result["absent_banks"]), result["previous"]) == (8, ["HDFC"], str(monday))
    assert restore_and_audit(folder, tuesday) == 2


def test_a_bank_that_posts_a_payment_between_other_banks_is_blamed(folder):
    cluster = InProcessCluster(folder.state)
    [decision] = run_without_loop(cluster.gateway.store.read_decisions(0, 1))
    cluster.send("SBI", [Prepare(decision.transaction, decision.epoch)], [])
    cluster.send("SBI", [], [DecisionMessage(*decision.transaction.key, decision.epoch, True)])
    cluster.stop()
    assert [(finding.check, finding.node) for finding in audit_copy(folder, BANKS).findings] == [
        ("atomicity", "SBI")
    ]


def test_a_running_gateway_with_altered_records_is_not_backed_up_at_the_banks_expense(folder, run_banks):
    alter(folder.database("gateway"), "UPDATE decision SET amount_minor = 1")
    run_banks(list)
    with pytest.raises(CommandError, match="chain: gateway"):
        back_up(folder, "monday")


def test_a_bank_that_voted_for_an_overdraft_does_not_prevent_the_backup_of_the_others(folder, run_banks):
    cluster = InProcessCluster(folder.state)
    [account] = run_without_loop(cluster.banks["HDFC"].store.load_accounts(["alice"]))
    cluster.banks["HDFC"].participant.ledger.accounts["alice"] = replace(account, posted=5000)
    cluster.pay(5000, payer_bank="HDFC", payee_bank="SBI")
    cluster.stop()
    run_banks(list)
    assert list(back_up(folder, "monday").report.absent) == ["HDFC"]
