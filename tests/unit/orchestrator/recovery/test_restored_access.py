"""A restore and a recovery of the gateway revive no access, and stop if they lack a part of the history."""

import asyncio
import shutil
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from unittest.mock import patch

import pytest
from orchestrator.recovery.restore import restore_backup

from interbank.v1.activation_pb2 import ActivateRequest
from interbank.v1.admin_pb2 import ChangeUserRequest
from nodes.core.mandates import revocation_of
from nodes.core.models import BY_OPERATOR, THE_BANK, Kind, Reason, Transaction
from nodes.core.roles import Role
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.activation import ActivationService
from nodes.rpc.errors import FailedPrecondition, NotFound, Unauthenticated
from nodes.storage import database_at
from nodes.telemetry.archives import list_archives
from orchestrator.output.errors import CommandError
from orchestrator.pki.hmac_keys import write_hmac_key
from orchestrator.recovery.access import AccessChoice, ChoiceNeeded, review_uncertain_access
from tests.support.backups import folder as folder
from tests.support.backups import pay, save, saved_keys
from tests.support.checkout import charge, grant, reason_of
from tests.support.databases import alter
from tests.support.gateway.administered import Administered, entry, hash_cheaply
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.recovery import log_location, logging_commits, rebuild_gateway
from tests.support.registry import banks_request
from tests.support.timing import wait_until

FILE = [entry("alice"), entry("bob"), entry("carol"), entry("dave", Role.OPERATOR)]
NEW = "violet ladder tuesday"


@asynccontextmanager
async def running(folder, file=FILE):
    """Start the gateway with its commit log, and apply the users of ``file`` as `cluster up` does."""
    folder.logs.mkdir(exist_ok=True)
    async with await database_at(folder.database("gateway")).open_gateway() as store:
        gateway = Administered(store)
        with (
            closing(PaymentAuditLog(folder.logs / "audit.log")) as gateway.audit,
            logging_commits(store, log_location(folder.root)),
        ):
            await gateway.start()
            await gateway.apply(file)
            yield gateway
            await gateway.close()


async def start(folder, is_used=False):
    async with running(folder) as gateway:
        for name in ("alice", "bob", "dave") if is_used else ():
            await gateway.change(name, limits={"per_day_minor": 5})


async def withdraw_access(folder):
    async with running(folder) as gateway:
        await gateway.log_in("alice", new_password=NEW)
        await gateway.change("bob", is_disabled=True)
        await gateway.change("dave", role=Role.AUDITOR)
        await gateway.add("erin", password_hash=hash_cheaply(NEW))


async def who_can_log_in(folder, file=FILE):
    """Return the role for each user and password that works."""
    roles = {}
    async with running(folder, file) as gateway:
        for name, user in (await gateway.users()).items():
            for password in (f"{name}123", NEW):
                try:
                    await gateway.log_in(name, password)
                except Unauthenticated:
                    continue
                roles[name, password] = user.role
    return roles


@pytest.fixture
def backup(folder, monkeypatch):
    monkeypatch.setattr("nodes.gateway.codecs.admin.validate_password_hash", lambda _: None)
    asyncio.run(start(folder))
    return save(folder)[0]


def delete_logs(folder):
    shutil.rmtree(folder.logs)
    shutil.rmtree(folder.root / "commit-log")


def bring_back(folder, backup, command, disk, choice=None):
    """Leave the gateway's database as ``disk`` says, run the command, and return its result."""
    if disk != "intact":
        folder.database("gateway").unlink()
    if disk == "an old copy":
        shutil.copy(backup / "state" / "gateway.db", folder.state)
    if disk.startswith("started empty"):
        asyncio.run(start(folder, is_used=disk.endswith("used")))
    if command == "restore":
        return restore_backup(folder, backup, "priya", choice).access
    paths = {node: folder.database(node) for node in ("gateway", *BANKS)}
    return rebuild_gateway(paths, log_location(folder.root), choice=choice, declared=FILE)


COMMANDS = "restore", "recover"
AFTERWARDS = {
    ("alice", NEW): Role.CUSTOMER,
    ("carol", "carol123"): Role.CUSTOMER,
    ("dave", "dave123"): Role.AUDITOR,
    ("erin", NEW): Role.CUSTOMER,
}


@pytest.mark.parametrize("disk", ["lost", "an old copy"])
@pytest.mark.parametrize("command", COMMANDS)
def test_the_commit_log_keeps_a_disabled_user_an_old_password_and_an_old_role_out(folder, backup, command, disk):
    asyncio.run(withdraw_access(folder))
    result = bring_back(folder, backup, command, disk)
    assert (result.uncertain, result.without_password) == (None, [])
    assert asyncio.run(who_can_log_in(folder)) == AFTERWARDS


@pytest.mark.parametrize(("command", "disk"), [("restore", "intact"), ("restore", "lost"), ("recover", "lost")])
def test_a_second_approver_that_was_required_after_the_backup_stays_required(folder, backup, command, disk):
    async def apply(**setting):
        async with running(folder) as gateway:
            return (
                await gateway.call("ApplyBanks", banks_request(gateway.registry.banks, **setting))
            ).second_approver

    asyncio.run(apply(second_approver=True))
    bring_back(folder, backup, command, disk)
    assert asyncio.run(apply())


@pytest.mark.parametrize("has_log", [True, False])
@pytest.mark.parametrize("command", COMMANDS)
def test_a_used_link_stays_used_and_only_a_complete_recovery_keeps_an_unused_one(
    folder, monkeypatch, command, has_log
):
    async def invite(name):
        async with running(folder) as gateway:
            request = ChangeUserRequest(name=name, invite=True, actor="priya", reason="why")
            return (await gateway.call("ChangeUser", request)).link.token

    async def use(token):
        async with running(folder) as gateway:
            service = ActivationService(gateway.engine, gateway.access, gateway.submitter)
            try:
                return (await service.Activate(ActivateRequest(token=token, new_password=NEW), None)).user
            except NotFound:
                return None

    monkeypatch.setattr("nodes.gateway.codecs.admin.validate_password_hash", lambda _: None)
    used, unused = (asyncio.run(invite(name)) for name in ("alice", "bob"))
    backup = save(folder)[0]
    assert asyncio.run(use(used)) == "alice"
    if not has_log:
        shutil.rmtree(folder.root / "commit-log")
    bring_back(folder, backup, command, "an old copy", AccessChoice.KEEP)
    assert not asyncio.run(use(used))
    assert bool(asyncio.run(use(unused))) == (has_log and command == "recover")


def damage_segments(segments):
    # A closed log may leave a segment uncompressed, or may still be compressing it.
    for path in segments:
        path.unlink(missing_ok=True)
    wait_until(lambda: not any(segments[0].parent.glob(".*.part")), "the end of the compression")
    for path in segments:
        path.with_name(f"{path.name}.zst").write_bytes(b"not a segment")


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_a_restore_reads_no_segment_of_the_log_that_its_backup_covers(folder, monkeypatch, is_abandoned):
    monkeypatch.setattr("nodes.gateway.codecs.admin.validate_password_hash", lambda _: None)
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 200)  # one for each commit
    asyncio.run(start(folder, is_used=True))
    [current] = log_location(folder.root).folder.glob("*.log")
    covered = list_archives(current)[:-1]
    backup = save(folder)[0]
    asyncio.run(withdraw_access(folder))
    assert len(covered) > 3
    damage_segments(covered)
    if is_abandoned:
        restore_backup(folder, backup, "priya")
    access = bring_back(folder, backup, "restore", "lost", AccessChoice.KEEP)
    assert (access.changed, access.without_password, bool(access.uncertain)) == (4, [], is_abandoned)
    assert asyncio.run(who_can_log_in(folder)) == AFTERWARDS


def test_a_restore_asks_if_a_segment_after_its_backup_is_damaged(folder, backup, monkeypatch):
    monkeypatch.setattr("nodes.storage.commit_log.SEGMENT_BYTES", 200)
    asyncio.run(withdraw_access(folder))
    [current] = log_location(folder.root).folder.glob("*.log")
    damage_segments(list_archives(current)[-1:])
    with pytest.raises(CommandError, match=r"(?s)is damaged.*--uncertain-access"):
        bring_back(folder, backup, "restore", "lost")


def test_a_restore_takes_the_changes_from_an_intact_database_without_a_log(folder, backup):
    asyncio.run(withdraw_access(folder))
    shutil.rmtree(folder.root / "commit-log")
    access = bring_back(folder, backup, "restore", "intact")
    assert (access.changed, access.without_password, access.uncertain) == (4, [], None)
    assert asyncio.run(who_can_log_in(folder)) == AFTERWARDS


def test_a_restore_reads_no_decision_of_the_present_database_that_its_backup_has(folder, backup):
    asyncio.run(withdraw_access(folder))
    shutil.rmtree(folder.root / "commit-log")
    alter(folder.database("gateway"), "DELETE FROM decision")
    assert bring_back(folder, backup, "restore", "intact").uncertain is None
    assert asyncio.run(who_can_log_in(folder)) == AFTERWARDS


@pytest.mark.parametrize("has_log", [True, False])
@pytest.mark.parametrize("damage", ["DELETE FROM decision", "UPDATE decision SET outcome = 3"])
def test_a_revocation_that_the_present_database_has_lost_comes_from_the_log_or_the_restore_asks(
    folder, damage, has_log
):
    granted = grant(cluster := InProcessCluster(folder.state))
    cluster.stop()
    backup = save(folder)[0]
    cluster = InProcessCluster(folder.state)
    with logging_commits(cluster.gateway.store, log_location(folder.root)):
        cluster.submit(revocation_of(granted, "alice", 1)), cluster.pay(), cluster.stop()
    alter(folder.database("gateway"), f"{damage} WHERE kind = {Kind.REVOCATION}")
    if has_log:
        assert restore_backup(folder, backup, "priya").access.endings == 1
    else:
        shutil.rmtree(folder.root / "commit-log")
        with pytest.raises(CommandError, match=r"(?s)mandates: mdt_.*--uncertain-access"):
            restore_backup(folder, backup, "priya")


def test_a_restore_that_cannot_tell_whether_the_database_is_the_newest_asks_and_still_uses_it(folder, backup):
    asyncio.run(withdraw_access(folder))
    delete_logs(folder)
    with pytest.raises(CommandError, match="--uncertain-access"):
        bring_back(folder, backup, "restore", "intact")
    bring_back(folder, backup, "restore", "intact", AccessChoice.KEEP)
    assert asyncio.run(who_can_log_in(folder)) == AFTERWARDS


def test_a_restore_of_a_later_backup_than_the_last_one_asks_and_repeats_what_the_abandoned_timeline_revoked(
    folder, backup
):
    """The first restore drops the revocation, because its backup lacks the mandate."""
    earlier = backup.rename(backup.with_name("earlier"))
    granted = grant(cluster := InProcessCluster(folder.state))
    cluster.stop()
    later = save(folder)[0]
    (cluster := InProcessCluster(folder.state)).submit(revocation_of(granted, "alice", 1))
    cluster.stop()
    asyncio.run(start(folder))
    assert restore_backup(folder, earlier, "priya").access.uncertain is None
    asyncio.run(start(folder))
    with pytest.raises(CommandError, match=r"(?s)does not include the backup.*--uncertain-access"):
        restore_backup(folder, later, "priya")
    restore_backup(folder, later, "priya", AccessChoice.KEEP)
    cluster = InProcessCluster(folder.state)
    assert reason_of(cluster.submit(charge(cluster, granted, 1))) is Reason.MANDATE_REVOKED
    cluster.stop()


def test_the_same_backup_can_be_restored_twice_without_a_choice(folder, backup):
    asyncio.run(withdraw_access(folder))
    for _ in range(2):
        assert restore_backup(folder, backup, "priya").access.uncertain is None
        assert asyncio.run(who_can_log_in(folder)) == AFTERWARDS


def test_revoking_uncertain_access_also_removes_a_password_that_only_the_file_still_has(folder, backup):
    """`cluster user passwd` edits users.json, and the operator may have secured the user afterwards."""
    edited = [replace(FILE[0], password_hash=hash_cheaply(NEW)), *FILE[1:]]
    delete_logs(folder)
    pay(folder)
    shutil.copy(backup / "state" / "gateway.db", folder.state)
    paths = {node: folder.database(node) for node in ("gateway", *BANKS)}
    rebuild_gateway(paths, log_location(folder.root), choice=AccessChoice.REVOKE, declared=edited)
    assert asyncio.run(who_can_log_in(folder, edited)) == {}


@pytest.mark.parametrize("disk", ["lost", "an old copy", "started empty", "started empty and used"])
@pytest.mark.parametrize("command", COMMANDS)
def test_without_any_record_the_operator_must_choose_and_can_lock_everybody_out(folder, backup, command, disk):
    pay(folder)
    asyncio.run(withdraw_access(folder))
    delete_logs(folder)
    with pytest.raises((CommandError, ChoiceNeeded), match=r"(?s)alice, bob, carol, dave.*--uncertain-access"):
        bring_back(folder, backup, command, disk)
    assert bring_back(folder, backup, command, "intact", AccessChoice.REVOKE).uncertain.is_revoked
    assert asyncio.run(who_can_log_in(folder)) == {}


def test_a_restore_names_the_accounts_whose_freeze_it_undoes(folder, backup):
    cluster = InProcessCluster(folder.state)
    freeze = Transaction(
        bytes(16), "alice", "ICICI", THE_BANK, "ICICI", 0, "INR", "", Kind.FREEZE, None, BY_OPERATOR
    )
    assert cluster.submit(freeze).decision.is_committed
    cluster.stop()
    assert bring_back(folder, backup, "restore", "intact").reopened_accounts == ["alice@ICICI"]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_the_old_file_of_a_backup_does_not_undo_what_a_newer_one_withdrew(folder, backup, is_interrupted):
    async def edit_file():
        async with running(folder) as gateway:
            alice, bob, _, dave = FILE
            await gateway.apply(
                [replace(alice, password_hash=hash_cheaply(NEW)), replace(bob, is_disabled=True), dave]
            )

    asyncio.run(edit_file())
    keys = saved_keys(folder)
    shutil.rmtree(folder.certs)
    shutil.rmtree(folder.state)
    if is_interrupted:  # just after the certificates were copied, so that the folder no longer looks new
        with (
            patch("orchestrator.recovery.restore._replace_databases", side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            restore_backup(folder, backup, "priya", keys_file=keys)
    result = restore_backup(folder, backup, "priya", keys_file=keys)
    assert asyncio.run(who_can_log_in(folder)) == {
        ("alice", NEW): Role.CUSTOMER,
        ("dave", "dave123"): Role.OPERATOR,
    }
    assert (result.access.uncertain, result.configuration.is_users_file_old) == (None, True)


def test_a_file_that_the_operator_has_reverted_to_that_of_the_backup_still_withdraws_a_role(folder, backup):
    async def promote():
        async with running(folder, [*FILE[:2], entry("carol", Role.OPERATOR), FILE[3]]):
            pass

    asyncio.run(promote())
    restore_backup(folder, backup, "priya")
    assert asyncio.run(who_can_log_in(folder))["carol", "carol123"] == Role.CUSTOMER


def test_a_gateway_that_has_lost_its_database_refuses_to_create_the_users_again(folder, backup):
    folder.database("gateway").unlink()

    async def apply_to_nothing():
        async with await database_at(folder.database("gateway")).open_gateway() as store:
            gateway = Administered(store)
            with closing(PaymentAuditLog(folder.logs / "audit.log")) as gateway.audit:
                await gateway.start()
                with pytest.raises(FailedPrecondition, match="cluster recover"):
                    await gateway.apply(FILE)
                assert await gateway.users() == {}
                await gateway.close()

    asyncio.run(apply_to_nothing())


def test_an_unauthenticated_restore_shows_the_operators_before_it_changes_anything(folder, backup):
    def refuse(plan):
        raise CommandError(*plan.operators)

    (backup / "backup.json").unlink()
    with pytest.raises(CommandError, match=r"^dave$"):
        restore_backup(folder, backup, "priya", unauthenticated=True, confirm=refuse)
    assert not list(folder.state.glob("before-restore-*"))


def test_a_restore_applies_no_record_that_was_written_without_the_clusters_key(folder, backup):
    asyncio.run(withdraw_access(folder))
    write_hmac_key(folder, folder.commit_log_key)
    access = bring_back(folder, backup, "restore", "lost", AccessChoice.KEEP)
    assert (access.changed, "erin" in access.uncertain.users) == (0, False)


@pytest.mark.parametrize(
    ("command", "disk"), [("restore", "intact"), ("restore", "lost"), ("recover", "an old copy")]
)
def test_display_names_survive_and_erased_ones_stay_erased(folder, monkeypatch, command, disk):
    async def change(**changes):
        async with running(folder) as gateway:
            for name, fields in changes.items():
                await gateway.change(name, **fields)
            return {name: user.display_name for name, user in (await gateway.users()).items() if user.display_name}

    monkeypatch.setattr("nodes.gateway.codecs.admin.validate_password_hash", lambda _: None)
    old = {"display_name": "Old Quillfeather"}
    asyncio.run(change(alice={"display_name": "Alice Kept"}, bob=old, carol=old, dave=old))
    backup = save(folder)[0]
    asyncio.run(change(bob={"is_disabled": True}, carol={"display_name": ""}, dave={"display_name": "Dave New"}))
    bring_back(folder, backup, command, disk)
    assert b"Quillfeather" not in folder.database("gateway").read_bytes()
    assert asyncio.run(change()) == {"alice": "Alice Kept", "dave": "Dave New"}


def test_a_history_that_has_a_departure_without_its_erasure_revives_no_display_name(folder, backup):
    async def review():
        async with running(folder) as gateway:
            for name in ("alice", "bob"):
                await gateway.change(name, display_name="Old Quillfeather")
            with patch("nodes.gateway.registry.live.changed_display_names", return_value=[]):
                await gateway.change("bob", is_disabled=True)
        async with await database_at(folder.database("gateway")).open_gateway() as store:
            await review_uncertain_access(store, "the log is incomplete", AccessChoice.KEEP, "priya")
            return await store.registry.load_display_names(["alice", "bob"])

    assert list(asyncio.run(review())) == ["alice"]
