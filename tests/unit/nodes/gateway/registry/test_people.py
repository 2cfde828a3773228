"""The search for users by name."""

import pytest

from interbank.deadlines import deadlines
from nodes.gateway.registry import people


@pytest.fixture
async def campus(administered, monkeypatch):
    monkeypatch.setattr(people, "_STEP_ROWS", 2)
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
    monkeypatch.setattr(deadlines, "call_s", 0)
    assert await people.find_users(campus.engine, "eva", "", "~", 5) == ([], "m1")
    assert list(await campus.users(search="eva", page_token="m1")) == ["m2"]
