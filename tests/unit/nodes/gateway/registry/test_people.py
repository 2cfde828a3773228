"""The search for users by name."""

import pytest
from msgspec.structs import replace

from interbank.deadlines import deadlines
from nodes.core.roles import Role
from nodes.core.users.passkeys import Passkey
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.registry import people
from nodes.storage.registry_change import store_registry_change


@pytest.fixture
async def campus(administered, monkeypatch):
    monkeypatch.setattr(people, "_STEP_ROWS", 2)
    monkeypatch.setattr(people, "_STEP_SCANNED", 2)
    await administered.start()
    await administered.apply([])
    for number, name in enumerate(("Anna Müller", "Jonas Weber", "Eva Roth", "Jan Mueller")):
        await administered.add(f"m{number}", display_name=name)
    await administered.add("stall", merchant={"name": "Café Müller"})
    return administered


async def test_an_erased_name_finds_nobody(campus):
    assert list(await campus.users(search="müller")) == ["m0", "m3", "stall"]
    await campus.change("m0", display_name="")
    assert list(await campus.users(search="müller")) == ["m3", "stall"]
    assert list(await campus.users(search="M0")) == ["m0"]


async def test_a_search_that_runs_out_of_time_says_where_to_continue(campus, monkeypatch):
    monkeypatch.setattr(deadlines, "slow_call_s", 0)
    assert await people.find_users(campus.engine, "eva", "", "~", 5) == ([], "m1")
    monkeypatch.setattr(deadlines, "slow_call_s", 60)
    assert list(await campus.users(search="eva", page_token="m1")) == ["m2"]


async def test_a_list_can_be_limited_to_staff(campus):
    await campus.add("olga", role=Role.OPERATOR)
    await campus.add("eve", role=Role.AUDITOR, display_name="Eva Stein")
    assert list(await campus.users(only_staff=True)) == ["eve", "olga"]
    assert list(await campus.users(only_staff=True, search="eva")) == ["eve"]


@pytest.mark.parametrize(("usable_hosts", "found"), [(["new"], ["m0"]), (["old", "x"], []), ([], ["m0", "m3"])])
async def test_a_list_can_be_limited_to_the_users_whose_passkeys_are_all_unusable(campus, usable_hosts, found):
    async def add_passkeys(state):
        users = await state.store.registry.load_users(["m0", "m3"])
        changed = [
            replace(users[name], passkeys=tuple(Passkey(host.encode(), host, "Key", 1) for host in hosts))
            for name, hosts in {"m0": ["old"], "m3": ["old", "new"]}.items()
        ]
        await store_registry_change(state.store, state.chain, RegistryChange(0, "olga", "why", 1), changed)

    await campus.engine.query(add_passkeys)
    assert list(await campus.users(only_unusable_passkeys=True, usable_hosts=usable_hosts)) == found
