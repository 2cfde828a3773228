"""The database passes on everybody whom a search for a name means, and hardly anybody else."""

from types import SimpleNamespace

import pytest

from interbank.names import fold_user
from nodes.core.roles import Role
from nodes.core.users.display_names import DisplayName, shorten_name
from nodes.core.users.name_search import NameSearch
from nodes.core.users.registry import Merchant, User
from nodes.core.users.registry_log import user_rows
from nodes.gateway.registry import people
from nodes.gateway.services.payments import sale_search
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from nodes.storage.registry_tables import RegistryWrites

ROWS = [
    DisplayName("a.berg", "Dr. Anna Maria Berg", 1, "anna@campus.example, 4711", 1),
    DisplayName("m1", "Jürgen Müller", 1),
    DisplayName("m2", "Juergen Mueller-Weiß", 1, "jmw@campus.example", 1),
    DisplayName("m3", "王小明", 1),
    DisplayName("m4", "", 1, "100%_sure", 1),
    DisplayName("m5", "", 1),
]
PEOPLE = [
    *(people.Person(row.user, row.text, "", row.contact) for row in ROWS),
    people.Person("joe_doe", "", "", ""),
    people.Person("stall", "", "Café Müller", ""),
]
TEXTS = [
    *("müller", "MULLER", "mueller jurgen", "weiss", "Jürgen Müller", "Anna Berg", "annab", "aberg", "maria"),
    *("anna@campus.example", "4711 berg", "王小明", "小明", "m", "m5", "jodo", "joe doe", "cafe stall", "%", "_"),
    *("100%", "nobody", "a n m r i b e g", "a n m r i b e x", "\\", "\0"),
]


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def engine(request, tmp_path, monkeypatch):
    """Provide the users, with rows as an earlier release has stored them."""
    monkeypatch.setattr(people, "_STEP_ROWS", 2)
    monkeypatch.setattr(people, "_STEP_SCANNED", 5)
    is_file = request.param == "sqlite"
    location = tmp_path / "gateway.db" if is_file else request.getfixturevalue("postgres").create_database()
    async with await database_at(location).open_gateway() as store:
        users = [
            User(it.user, Role.CUSTOMER, "", "", merchant=Merchant(it.merchant_name) if it.merchant_name else None)
            for it in PEOPLE
        ]
        registry = RegistryWrites(users=[*user_rows(users, 1), *user_rows(users[:3], 2)])
        await store.commit(GatewayChanges(registry=registry, rows=[RowChange("display_name", ROWS)]))
        engine = SimpleNamespace(store=store)
        engine.read = engine.query = lambda function: function(engine)
        yield engine


@pytest.mark.parametrize("is_indexed", [False, True])
async def test_a_search_finds_exactly_the_people_who_match(engine, is_indexed):
    if is_indexed:
        await people.index_names(engine)
    for text in TEXTS:
        users, after = await people.find_users(engine, text, "", "~", 99)
        expected = sorted(it.user for it in PEOPLE if NameSearch(text).matches(*it))
        assert ([user.name for user in users], after) == (expected, ""), text
        matches = sale_search._match_name(text)
        payers = {it.user for it in PEOPLE if matches(it.merchant_name or shorten_name(it.display_name), it.user)}
        assert await sale_search._find_payers(engine, text) == {fold_user(text.partition("@")[0]), *payers}, text


async def test_only_the_people_with_all_words_are_read_and_a_stall_cannot_select_by_a_surname(engine):
    await people.index_names(engine)
    find = engine.store.registry.find_candidates
    assert await find([{"jurgen"}, {"weiss"}], "", "~", 9, is_public=False) == ["m2"]
    assert await find([{"weiss"}], "", "~", 9, is_public=True) == []
