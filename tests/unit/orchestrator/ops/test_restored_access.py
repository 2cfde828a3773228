"""A restore and a recovery of the gateway revive no access, and name the periods of which they know nothing."""

import asyncio
import shutil
import time
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import pytest

from nodes.core.roles import Role
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.rpc.errors import FailedPrecondition, Unauthenticated
from nodes.storage import database_at
from orchestrator.ops.restore import restore_backup
from tests.support.recovery import rebuild_gateway
from tests.unit.gateway.administered import Administered, entry, hash_cheaply
from tests.unit.orchestrator.ops.test_backup import BANKS, folder, pay, save  # noqa: F401 - a fixture

# ruff: noqa: F811 - the imported fixture

FILE = [entry("alice"), entry("bob"), entry("carol"), entry("dave", Role.OPERATOR)]
NEW = "violet ladder tuesday"


@asynccontextmanager
async def running(folder):
    """Start the gateway, and apply `FILE` as `cluster up` does."""
    folder.logs.mkdir(exist_ok=True)
    async with await database_at(folder.database("gateway")).open_gateway() as store:
        gateway = Administered(store)
        with closing(PaymentAuditLog(folder.logs / "audit.log")) as gateway.audit:
            await gateway.start()
            await gateway.apply(FILE)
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


async def who_can_log_in(folder):
    """Return the role for each user and password that works."""
    roles = {}
    async with running(folder) as gateway:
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
    monkeypatch.setattr("nodes.gateway.admin_codec.validate_password_hash", lambda _: None)
    asyncio.run(start(folder))
    return save(folder)[0]


def bring_back(folder, backup, command, disk):
    """Leave the gateway's database as ``disk`` says, and return what the command reports about users."""
    pay(folder)
    if disk != "intact":
        folder.database("gateway").unlink()
    if disk == "an old copy":
        shutil.copy(backup / "state" / "gateway.db", folder.state)
    if disk.startswith("started empty"):
        (folder.logs / "has-served").unlink(missing_ok=True)
        asyncio.run(start(folder, is_used=disk.endswith("used")))
    if command == "restore":
        return restore_backup(folder, backup, "priya").access
    paths = {node: folder.database(node) for node in ("gateway", *BANKS)}
    return rebuild_gateway(paths, log_folders=[folder.logs] if folder.logs.exists() else []).access


LOSSES = [
    (command, disk)
    for command in ("restore", "recover")
    for disk in ("lost", "an old copy", "started empty", "started empty and used")
]
UNCHANGED = {("carol", "carol123"): Role.CUSTOMER, ("dave", "dave123"): Role.AUDITOR}


@pytest.mark.parametrize(("command", "disk"), LOSSES)
def test_the_audit_log_keeps_a_disabled_user_an_old_password_and_an_old_role_out(folder, backup, command, disk):
    asyncio.run(withdraw_access(folder))
    access = bring_back(folder, backup, command, disk)
    assert asyncio.run(who_can_log_in(folder)) == UNCHANGED
    assert access.without_password == ["alice", "erin"]


def test_a_restore_takes_the_changes_and_their_passwords_from_an_intact_database_without_a_log(folder, backup):
    asyncio.run(withdraw_access(folder))
    shutil.rmtree(folder.logs)
    access = bring_back(folder, backup, "restore", "intact")
    assert asyncio.run(who_can_log_in(folder)) == UNCHANGED | {
        (name, NEW): Role.CUSTOMER for name in ("alice", "erin")
    }
    assert (access.changed, access.without_password, len(access.gaps)) == (4, [], 1)


@pytest.mark.parametrize(("command", "disk"), LOSSES)
def test_changes_that_were_lost_with_the_log_fall_into_a_reported_gap(folder, backup, command, disk):
    before_us = time.time_ns() // 1000
    asyncio.run(withdraw_access(folder))
    shutil.rmtree(folder.logs)
    gaps = bring_back(folder, backup, command, disk).gaps
    assert [(start, end) for start, end in gaps if start <= before_us and (not end or end > before_us)]


@pytest.mark.parametrize("command", ["restore", "recover"])
def test_a_log_that_reaches_back_to_the_copy_leaves_only_the_time_after_its_last_line(folder, backup, command):
    asyncio.run(withdraw_access(folder))
    assert [end for _, end in bring_back(folder, backup, command, "an old copy").gaps] == [0]


def test_the_old_file_of_a_backup_does_not_undo_what_a_newer_one_withdrew(folder, backup):
    async def edit_file():
        async with running(folder) as gateway:
            alice, bob, _, dave = FILE
            await gateway.apply(
                [replace(alice, password_hash=hash_cheaply(NEW)), replace(bob, is_disabled=True), dave]
            )

    asyncio.run(edit_file())
    shutil.rmtree(folder.certs)
    access = bring_back(folder, backup, "restore", "lost")
    assert asyncio.run(who_can_log_in(folder)) == {("dave", "dave123"): Role.OPERATOR}
    assert access.without_password == ["alice"]


def test_a_gateway_that_has_lost_its_database_refuses_to_create_the_users_again(folder, backup):
    folder.database("gateway").unlink()

    async def apply_to_nothing():
        async with await database_at(folder.database("gateway")).open_gateway() as store:
            gateway = Administered(store)
            with closing(PaymentAuditLog(folder.logs / "audit.log")) as gateway.audit:
                await gateway.start()
                with pytest.raises(FailedPrecondition, match="cluster recover gateway"):
                    await gateway.apply(FILE)
                assert await gateway.users() == {}
                await gateway.close()

    asyncio.run(apply_to_nothing())
