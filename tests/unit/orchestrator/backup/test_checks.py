"""The weekly audit checks the live records, the rehearsal checks the backup, and the status reports both."""

import shutil
import time
from contextlib import closing
from unittest.mock import Mock

import apsw
import pytest
from click.testing import CliRunner

from interbank import Internal
from nodes.common.errors import CommandError, ConfigError
from nodes.recovery.manifest import write_manifest
from orchestrator.backup import take
from orchestrator.cli.backups.recover import recover
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.jobs.checks import list_failed_checks
from orchestrator.supervisor.jobs.schedule import JobRecord
from tests.support.backups import back_up, declare_users, pay, read_rows, restore_and_audit, save_as
from tests.support.backups import folder as folder
from tests.support.backups import run_banks as run_banks
from tests.support.databases import alter
from tests.support.every_kind import write_history
from tests.support.recovery_site import flip
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site

pytestmark = pytest.mark.slow

RECORDS = {"gateway": "decision", "HDFC": "journal"}


def schedule(folder):
    folder.config.write_text(f"{folder.config.read_text()}\nbackups: {{}}\n")


def warnings(folder, **job):
    return [warning.code for warning in list_failed_checks(folder, JobRecord(**job))]


def change_first_amount(folder, node, by):
    alter(
        folder.database(node), f"UPDATE {RECORDS[node]} SET amount_minor = amount_minor + {by} WHERE sequence = 1"
    )


@pytest.fixture
def monday(folder, run_banks):
    """Return the first backup of a running cluster with scheduled backups, which has made a payment since."""
    schedule(folder)
    backup = save_as(folder, "monday")
    pay(folder)
    run_banks(list)
    return backup


def test_a_full_audit_builds_the_same_backup_without_copying_the_old_records(folder, monday):
    result = back_up(folder, "weekly", full_audit=True)
    assert (result.previous, result.report.is_incremental, warnings(folder)) == (monday, False, [])
    assert read_rows(monday.with_name("weekly")) == read_rows(save_as(folder, "anew"))


def test_an_altered_old_decision_prevents_backups_and_is_a_warning_until_it_is_repaired(folder, monday):
    change_first_amount(folder, "gateway", 1)
    for is_weekly in True, False:
        with pytest.raises(take.BadRecords):
            back_up(folder, "tuesday", full_audit=is_weekly)
        assert warnings(folder) == ["audit_failed"]
    change_first_amount(folder, "gateway", -1)
    back_up(folder, "tuesday")
    assert warnings(folder) == []


@pytest.mark.parametrize("option", ["full_audit", "from_scratch"])
def test_wrong_turnover_is_a_warning_until_a_recovery_has_repaired_it(site, option):
    schedule(site.folder)
    alter(site.paths["gateway"], "INSERT INTO turnover VALUES (0, 'bob', 'HDFC', 1, 1, 0, 10000, 1, 1)")
    with pytest.raises(take.BadRecords, match="bob@HDFC"):
        back_up(site.folder, "weekly", **{option: True})
    assert warnings(site.folder) == ["audit_failed"]
    assert (site.recover().recovered, site.contents()) == (["gateway"], site.before)
    back_up(site.folder, "repaired")
    assert warnings(site.folder) == []


def test_a_bank_with_an_altered_old_entry_stays_disputed_in_the_next_backup(folder, monday):
    change_first_amount(folder, "HDFC", 1)
    for day in "tuesday", "wednesday":
        result = back_up(folder, day, full_audit=day == "tuesday")
        assert (list(result.warnings), warnings(folder)) == (["bank_disputed"], ["audit_failed"])
    assert restore_and_audit(folder, monday.with_name("wednesday")) == 2


def test_a_history_that_was_rolled_back_on_every_node_is_a_warning(folder, monday):
    back_up(folder, "tuesday")
    shutil.copytree(monday / "state", folder.state, dirs_exist_ok=True)
    back_up(folder, "wednesday", full_audit=True)
    assert warnings(folder) == ["audit_failed"]


def test_a_record_that_the_gateway_cannot_send_is_a_warning(folder, monday, monkeypatch):
    monkeypatch.setattr(take, "read_running", Mock(side_effect=Internal("internal error")))
    with pytest.raises(Internal):
        back_up(folder, "tuesday", full_audit=True)
    assert warnings(folder) == ["audit_failed"]


def miss_next_snapshot(monkeypatch, bank):
    read = take.read_running

    def read_without_bank(*arguments, **options):
        monkeypatch.setattr(take, "read_running", read)
        return read(*arguments, **options | {"skipped": {bank: "it is down"}})

    monkeypatch.setattr(take, "read_running", read_without_bank)


def test_a_bank_that_was_absent_only_during_the_audit_is_audited_by_the_next_backup(folder, monday, monkeypatch):
    change_first_amount(folder, "HDFC", 1)
    miss_next_snapshot(monkeypatch, "HDFC")
    result = back_up(folder, "tuesday", full_audit=True)
    assert (list(result.report.absent), warnings(folder)) == (["HDFC"], ["audit_incomplete"])
    folder.audit_result.unlink()  # The manifest suffices, as it must on a new machine.
    assert list(back_up(folder, "wednesday").warnings) == ["bank_disputed"]
    miss_next_snapshot(monkeypatch, "HDFC")
    back_up(folder, "thursday")
    assert warnings(folder) == ["audit_failed"]


def list_alterations(path):
    """Yield statements that delete the first row of each table, or change one of its columns."""
    values = {"INTEGER": ("{} + 1", "-1"), "TEXT": ("{} || 'x'", "''"), "BLOB": ("zeroblob(length({}))", "x'01'")}
    with closing(apsw.Connection(str(path))) as database:
        for (table,) in database.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall():
            columns = database.execute(f"SELECT name, type, pk FROM pragma_table_info('{table}')").fetchall()
            key = ", ".join(f'"{name}"' for name, _, is_key in columns if is_key) or "rowid"
            first = f'WHERE ({key}) = (SELECT {key} FROM "{table}" ORDER BY {key} LIMIT 1)'
            # A running gateway reports the epoch in its memory, and does not start if the stored one is too low.
            if table != "epoch" and database.execute(f'SELECT count(*) FROM "{table}"').get:
                yield f'DELETE FROM "{table}" {first}'
                for name, kind, _ in columns:
                    for value in values.get(kind, ()):
                        yield f'UPDATE OR IGNORE "{table}" SET "{name}" = {value.format(f"[{name}]")} {first}'


@pytest.mark.timeout(600)
@pytest.mark.parametrize("node", RECORDS)
@pytest.mark.exhaustive
def test_a_full_audit_reports_every_alteration_that_a_backup_from_scratch_reports(folder, run_banks, node):
    def is_reported(**options):
        try:
            return bool(back_up(folder, "next", **options).warnings)
        except CommandError, ConfigError, ValueError:  # A running node fails the call for an unreadable row.
            return True
        finally:
            shutil.rmtree(folder.backups / "next", ignore_errors=True)

    for path in folder.state.glob("*.db*"):
        path.unlink()
    write_history(folder.state)
    declare_users(folder)
    save_as(folder, "monday")
    run_banks(list)
    assert not is_reported(full_audit=True)
    path, reported, missed = folder.database(node), 0, []
    intact = path.read_bytes()
    for statement in list(list_alterations(path)):
        alter(path, "PRAGMA ignore_check_constraints = ON", statement)
        if is_reported(full_audit=True):
            reported += 1
        elif is_reported(from_scratch=True):
            missed.append(statement)
        path.write_bytes(intact)
    assert missed == []
    assert reported > 40


def rehearse(site, *options):
    """Return whether the command has succeeded, and the warnings that the status then shows."""
    done = CliRunner().invoke(recover, [f"--file={site.folder.config}", "--rehearse", *options])
    assert isinstance(done.exception, CommandError | None)
    return not done.exit_code, warnings(site.folder)


def test_a_rehearsal_finds_an_inherited_fault_in_an_index_which_a_backup_from_scratch_cures(site, monkeypatch):
    def write_with_fault(root, *arguments, **options):
        alter(ClusterFolder(root).database("gateway"), "INSERT INTO search_index VALUES (0, x'80')")
        return write_manifest(root, *arguments, **options)

    schedule(site.folder)
    with monkeypatch.context() as faulty:
        faulty.setattr(take, "write_manifest", write_with_fault)
        back_up(site.folder, "second")
    back_up(site.folder, "third", full_audit=True)
    assert rehearse(site) == (False, ["rehearsal_failed"])
    back_up(site.folder, "fourth", from_scratch=True)
    assert rehearse(site) == (True, [])


@pytest.mark.parametrize("name", ["state/HDFC.db", "backup.json"])
def test_an_older_backup_does_not_pass_the_rehearsal_for_a_damaged_one(site, name):
    schedule(site.folder)
    flip(site.back_up("second") / name)
    assert rehearse(site) == (False, ["rehearsal_failed"])
    assert rehearse(site, f"--backup={site.folder.backups / 'first'}") == (True, ["rehearsal_failed"])


def test_a_killed_rehearsal_is_a_warning_until_the_next_one_which_deletes_its_files(site):
    schedule(site.folder)
    (leftover := site.folder.rehearsal / "cluster-killed").mkdir(parents=True)
    job = {"ended_s": time.time(), "error": "the command was killed"}
    assert warnings(site.folder, **job) == ["rehearsal_failed"]
    rehearse(site)
    assert (warnings(site.folder, **job), leftover.exists()) == ([], False)


def test_a_rehearsal_does_not_fill_the_disk_of_the_databases(site, monkeypatch):
    schedule(site.folder)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=1024**2))
    assert rehearse(site) == (False, ["rehearsal_failed"])
