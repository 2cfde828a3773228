"""Who can log in after a recovery, and after a step back to a backup."""

import asyncio
import shutil
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from unittest.mock import patch

import pytest

from interbank.v1.activation_pb2 import ActivateRequest
from interbank.v1.admin_pb2 import APPLY_MODE_ADD, MAIL_STATE_TURNED_OFF, ChangeUserRequest, SecureUserRequest
from nodes.common.errors import CommandError
from nodes.core.mandates import revocation_of
from nodes.core.models import Kind
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.credentials.activation import ActivationService
from nodes.recovery.access import end_sessions
from nodes.rpc.errors import FailedPrecondition, NotFound, Unauthenticated
from nodes.storage import database_at
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.hmac_keys import write_hmac_key
from orchestrator.supervisor.lifecycle.preflight import explain_missing_databases
from tests.support.backups import folder as folder
from tests.support.backups import restore_backup, save, saved_keys
from tests.support.checkout import grant
from tests.support.databases import alter
from tests.support.gateway.administered import Administered, deliver, entry, hash_cheaply
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.recovery import log_location, logging_commits, rebuild_gateway, refuse_losses
from tests.support.registry import banks_request

pytestmark = pytest.mark.slow

FILE = [entry("alice"), entry("bob"), entry("carol"), entry("dave", Role.OPERATOR)]
MEMBERS = {name: Bank(name) for name in BANKS}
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
            await gateway.apply(file, MEMBERS, mode=APPLY_MODE_ADD)
            yield gateway
            await gateway.close()


async def start(folder):
    async with running(folder):
        pass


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
    monkeypatch.setattr("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None)
    asyncio.run(start(folder))
    return save(folder)[0]


def bring_back(folder, backup, command, disk):
    """Leave the gateway's database as ``disk`` says, run the command, and return its result."""
    if disk != "intact":
        folder.database("gateway").unlink()
    if disk == "an old copy":
        shutil.copy(backup / "state" / "gateway.db", folder.state)
    if command == "restore":
        return restore_backup(folder, backup)
    paths = {node: folder.database(node) for node in ("gateway", *BANKS)}
    return rebuild_gateway(paths, log_location(folder.root), declared=FILE)


COMMANDS = "restore", "recover"
AFTERWARDS = {
    ("alice", NEW): Role.CUSTOMER,
    ("carol", "carol123"): Role.CUSTOMER,
    ("dave", "dave123"): Role.AUDITOR,
    ("erin", NEW): Role.CUSTOMER,
}
UNAFFECTED = {("carol", "carol123"): Role.CUSTOMER}


@pytest.mark.parametrize("disk", ["lost", "an old copy"])
@pytest.mark.parametrize("command", COMMANDS)
def test_the_commit_log_keeps_a_disabled_user_an_old_password_and_an_old_role_out(folder, backup, command, disk):
    asyncio.run(withdraw_access(folder))
    bring_back(folder, backup, command, disk)
    assert asyncio.run(who_can_log_in(folder)) == (AFTERWARDS if command == "recover" else UNAFFECTED)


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
def test_a_used_link_stays_used_and_an_unused_one_ends(folder, monkeypatch, command, has_log):
    async def invite(name):
        async with running(folder) as gateway:
            request = ChangeUserRequest(name=name, invite=True, actor="priya", reason="why")
            return (await gateway.call("ChangeUser", request)).link.token

    async def use(token):
        async with running(folder) as gateway:
            service = ActivationService(gateway.engine, gateway.audit, gateway.access, gateway.submitter)
            try:
                return (await service.Activate(ActivateRequest(token=token, new_password=NEW), None)).user
            except NotFound:
                return None

    monkeypatch.setattr("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None)
    used, unused = (asyncio.run(invite(name)) for name in ("alice", "bob"))
    backup = save(folder)[0]
    assert asyncio.run(use(used)) == "alice"
    if not has_log:
        shutil.rmtree(folder.root / "commit-log")
    bring_back(folder, backup, command, "an old copy")
    assert not asyncio.run(use(used))
    assert not asyncio.run(use(unused))


@pytest.mark.parametrize("command", COMMANDS)
def test_no_mailed_link_survives_but_the_invitations_and_the_safeguards_do(folder, monkeypatch, command):
    async def invite():
        async with running(folder) as gateway:
            for name in ("alice", "bob", "carol"):
                await gateway.change(name, contact=f"{name}@example.org")
            for name in ("alice", "bob"):
                await gateway.change(name, invite=True)
            letters = await deliver(gateway)
            await gateway.add("erin", password_hash="", contact="erin@example.org", invite=True)
            return {letter.mail.user: letter.token for letter in letters}

    async def go_on():
        async with running(folder) as gateway:
            assert await use(gateway, tokens["alice"])
            await gateway.change("alice", contact="thief@example.org")
            lost = SecureUserRequest(name="carol", invite=True, idempotency_key="k", actor="priya", reason="why")
            await gateway.call("SecureUser", lost)

    async def use(gateway, token):
        service = ActivationService(gateway.engine, gateway.audit, gateway.access, gateway.submitter)
        try:
            return await service.Activate(ActivateRequest(token=token, new_password=NEW), None)
        except NotFound:
            return None

    async def check():
        async with running(folder) as gateway:
            users = await gateway.users()
            assert users["alice"].mail_address == ("" if command == "restore" else "thief@example.org")
            assert users["alice"].HasField("payouts_held_until")
            assert users["carol"].mail_state == MAIL_STATE_TURNED_OFF
            assert not any([await use(gateway, token) for token in tokens.values()])
            fresh = {letter.mail.user: letter.token for letter in await deliver(gateway) if letter.token}
            assert fresh.keys() == {"bob", "erin"}
            assert await use(gateway, fresh["bob"])

    monkeypatch.setattr("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None)
    monkeypatch.setattr(Administered, "mail_secret", b"secret")
    tokens = asyncio.run(invite())
    backup = save(folder)[0]
    asyncio.run(go_on())
    bring_back(folder, backup, command, "an old copy")
    asyncio.run(check())


def test_a_restore_takes_the_changes_from_an_intact_database_without_a_log(folder, backup):
    asyncio.run(withdraw_access(folder))
    shutil.rmtree(folder.root / "commit-log")
    assert list(bring_back(folder, backup, "restore", "intact").step_back.locked) == ["bob", "dave"]
    assert asyncio.run(who_can_log_in(folder)) == UNAFFECTED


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
        assert restore_backup(folder, backup).step_back.endings == 1
    else:
        shutil.rmtree(folder.root / "commit-log")
        with pytest.raises(CommandError, match="--accept-loss"):
            restore_backup(folder, backup, confirm=refuse_losses)


def test_the_same_backup_can_be_restored_twice(folder, backup):
    asyncio.run(withdraw_access(folder))
    for _ in range(2):
        assert restore_backup(folder, backup).losses == []
        assert asyncio.run(who_can_log_in(folder)) == UNAFFECTED


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_the_old_file_of_a_backup_does_not_undo_what_a_newer_one_withdrew(
    folder, backup, monkeypatch, is_interrupted
):
    async def edit_file():
        async with running(folder) as gateway:
            alice, bob, _, dave = FILE
            await gateway.apply(
                [replace(alice, password_hash=hash_cheaply(NEW)), replace(bob, is_disabled=True), dave], MEMBERS
            )

    asyncio.run(edit_file())
    monkeypatch.setattr("orchestrator.backup.recover_cluster.read_users", lambda _: FILE)
    keys = saved_keys(folder)
    shutil.rmtree(folder.certs)
    shutil.rmtree(folder.state)
    if is_interrupted:  # just after the certificates were copied, so that the folder no longer looks new
        with (
            patch("orchestrator.backup.recover_cluster._recover", side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            restore_backup(folder, backup, keys=keys)
        assert explain_missing_databases(load_config(folder.config))
    restore_backup(folder, backup, keys=keys)
    assert asyncio.run(who_can_log_in(folder)) == {("dave", "dave123"): Role.OPERATOR}


def test_a_file_that_the_operator_has_reverted_to_that_of_the_backup_still_withdraws_a_role(folder, backup):
    async def promote():
        async with running(folder) as gateway:
            await gateway.apply([*FILE[:2], entry("carol", Role.OPERATOR), FILE[3]], MEMBERS)

    asyncio.run(promote())
    restore_backup(folder, backup)
    assert asyncio.run(who_can_log_in(folder)).get(("carol", "carol123")) != Role.OPERATOR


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

    write_hmac_key(folder, folder.backup_key)
    with pytest.raises(CommandError, match=r"^dave$"):
        restore_backup(folder, backup, is_unauthenticated=True, confirm=refuse)
    assert not list(folder.state.glob("*before-recovery*"))


def test_a_restore_applies_no_record_that_was_written_without_the_clusters_key(folder, backup):
    asyncio.run(withdraw_access(folder))
    write_hmac_key(folder, folder.commit_log_key)
    with pytest.raises(CommandError, match="--keys"):
        bring_back(folder, backup, "restore", "lost")


@pytest.mark.parametrize(
    ("command", "disk"), [("restore", "intact"), ("restore", "lost"), ("recover", "an old copy")]
)
@pytest.mark.parametrize("field", ["display_name", "contact"])
def test_names_and_contacts_survive_and_erased_ones_stay_erased(folder, monkeypatch, command, disk, field):
    async def change(**changes):
        async with running(folder) as gateway:
            for name, fields in changes.items():
                await gateway.change(name, **fields)
            return {name: text for name, user in (await gateway.users()).items() if (text := getattr(user, field))}

    monkeypatch.setattr("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None)
    old = {field: "Old Quillfeather"}
    asyncio.run(change(alice={field: "Alice Kept"}, bob=old, carol=old, dave=old))
    backup = save(folder)[0]
    asyncio.run(change(bob={field: ""}, carol={field: ""}, dave={field: "Dave New"}))
    bring_back(folder, backup, command, disk)
    assert b"Quillfeather" not in folder.database("gateway").read_bytes()
    renamed = {"dave": "Dave New"} if command == "recover" else {}
    assert asyncio.run(change()) == {"alice": "Alice Kept", **renamed}


def test_a_recovery_keeps_the_display_name_of_a_disabled_user(folder, backup):
    async def review():
        async with running(folder) as gateway:
            await gateway.change("bob", display_name="Old Quillfeather", is_disabled=True)
        async with await database_at(folder.database("gateway")).open_gateway() as store:
            await end_sessions(store, "priya")
            return await store.registry.load_display_names(["bob"])

    assert list(asyncio.run(review())) == ["bob"]


def test_a_user_whom_the_file_added_later_gets_none_of_her_passwords_back(folder, backup, monkeypatch):
    async def add_and_change():
        async with running(folder, file) as gateway:
            await gateway.log_in("erin", new_password=NEW)

    file = [*FILE, entry("erin")]
    monkeypatch.setattr("orchestrator.backup.recover_cluster.read_users", lambda _: file)
    asyncio.run(add_and_change())
    restore_backup(folder, backup)
    assert [password for name, password in asyncio.run(who_can_log_in(folder, file)) if name == "erin"] == []
