"""Display names are validated, and are erased from the database's files only on purpose."""

from random import Random

import pytest

from interbank.v1.admin_pb2 import ListUsersRequest, SecureUserRequest
from nodes.core.users.display_names import DisplayName, parse_display_name
from nodes.rpc.errors import FailedPrecondition, InvalidArgument
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import with_serial
from nodes.storage.registry_change import erase_display_names
from nodes.storage.registry_tables import RegistryWrites
from tests.support.gateway.enrolling import USERS

NAME = "Anna Quillfeather"


async def names_in(gateway):
    return {name: user.display_name for name, user in (await gateway.users()).items() if user.display_name}


@pytest.mark.parametrize("name", ["Jörg O'Neil-Weiß Jr.", "प्रिया शर्मा", "王芳", "Nguyễn Thị Minh"])
def test_names_in_any_script_are_accepted(name):
    assert parse_display_name(name) == name


@pytest.mark.parametrize(
    "name", ["Anna\n", "Anna\u202eB", "An\u200dna", "Anna ✓", "Anna (Händler)", "Berg, Anna", "Anna" * 17, " "]
)
def test_a_deceptive_name_is_refused_without_being_quoted(name):
    with pytest.raises(ValueError, match="must") as raised:
        parse_display_name(name)
    assert "Anna" not in str(raised.value)


async def test_only_a_merchant_can_have_its_name_as_a_display_name(enrolling):
    gateway = enrolling.administered
    await gateway.add("cafe", merchant={"name": "Café Nord"})
    await gateway.change("cafe", display_name="Cafe\u0301 Nord")
    with pytest.raises(FailedPrecondition):
        await gateway.add("mallory", display_name="CAFE-nord")
    with pytest.raises(InvalidArgument):
        await gateway.change("alice", display_name="Kiosk ✓")
    assert await names_in(gateway) == {"cafe": "Café Nord"}


@pytest.mark.parametrize("way", ["disabled", "removed from the file"])
async def test_a_disabled_user_keeps_the_name_until_an_operator_changes_or_erases_it(enrolling, way):
    gateway = enrolling.administered
    await gateway.change("alice", display_name=NAME)
    await gateway.add("bob", display_name="Bob Stays")
    if way == "disabled":
        await gateway.change("alice", is_disabled=True)
    else:
        await gateway.apply(USERS[1:])
    assert await names_in(gateway) == {"alice": NAME, "bob": "Bob Stays"}
    await gateway.change("alice", display_name="Anna Berg")
    await gateway.change("alice", display_name="")
    assert await names_in(gateway) == {"bob": "Bob Stays"}


async def test_an_enrolled_customer_keeps_the_name_even_if_the_bank_removes_the_customer(enrolling):
    gateway, carol = enrolling.administered, {"name": "carol", "subject": "c", "display_name": NAME}
    await enrolling.enrol("HDFC", carol="c")
    await enrolling.as_bank("HDFC", "EnrolCustomers", customers=[carol], reason="why")
    await enrolling.enrol("HDFC", carol="c")
    await gateway.call("SecureUser", SecureUserRequest(name="carol", actor="root", reason="why"))
    assert await names_in(gateway) == {"carol": NAME}
    await enrolling.remove("HDFC", "carol")
    assert await names_in(gateway) == {"carol": NAME}


async def test_an_erasure_is_newer_than_its_name_even_if_the_clock_was_set_back(store):
    await store.commit(GatewayChanges(registry=RegistryWrites(display_names=[DisplayName("anna", NAME, 100)])))
    await erase_display_names(store, ["anna"], 50)
    assert (await store.registry.load_display_rows(["anna"]))["anna"].set_at_us > 100


async def test_erased_names_are_in_no_file_of_the_open_database_and_reach_no_lagging_log(store, tmp_path):
    numbers = Random(1).sample(range(2000), 2000)
    rows = [DisplayName(f"m{number}", NAME if number % 4 == 0 else "Bob Stays", 1) for number in numbers]
    await store.commit(with_serial(GatewayChanges(registry=RegistryWrites(display_names=rows)), 1, 1))
    await erase_display_names(store, [row.user for row in rows if row.text == NAME], 2)
    content = b"".join(path.read_bytes() for path in tmp_path.glob("gateway.db*"))
    assert (b"Bob Stays" in content, b"quill" in content.lower()) == (True, False)
    [[change]] = await store.tables.read_recent(0, await store.tables.position())
    assert sorted(row.text for row in change.rows) == [""] * 500 + ["Bob Stays"] * 1500


CONTACT = "quill@campus.example"


async def contacts_in(gateway):
    return {name: user.contact for name, user in (await gateway.users()).items() if user.contact}


@pytest.mark.parametrize(
    ("fields", "left"),
    [
        ({"display_name": "Anna Berg"}, ("Anna Berg", CONTACT)),
        ({"contact": " 48213 "}, (NAME, "48213")),
        ({"contact": ""}, (NAME, "")),
        ({"display_name": ""}, ("", "")),
        ({"display_name": "", "contact": CONTACT}, ("", CONTACT)),
    ],
)
async def test_a_contact_changes_independently_of_the_name_but_is_erased_with_it(enrolling, fields, left):
    await enrolling.administered.add("anna", display_name=NAME, contact=CONTACT)
    await enrolling.administered.change("anna", **fields)
    anna = (await enrolling.administered.users())["anna"]
    assert (anna.display_name, anna.contact, anna.is_contact_erased) == (*left, not left[1])


@pytest.mark.parametrize("contact", ["quill\u202e@x", "quill\0", "quill" * 41])
async def test_a_deceptive_contact_is_refused_without_being_quoted(enrolling, contact):
    with pytest.raises(InvalidArgument) as raised:
        await enrolling.administered.change("alice", contact=contact)
    assert "quill" not in str(raised.value)


async def test_a_bank_that_renames_its_customer_keeps_the_contact_and_does_not_see_it(enrolling):
    await enrolling.enrol("HDFC", carol="c")
    await enrolling.administered.change("carol", contact=CONTACT)
    carol = {"name": "carol", "subject": "c", "display_name": NAME}
    assert "quill" not in str(await enrolling.as_bank("HDFC", "EnrolCustomers", customers=[carol], reason="why"))
    assert await contacts_in(enrolling.administered) == {"carol": CONTACT}


@pytest.mark.parametrize("search", [CONTACT, "QUILL@", "anna campus.ex", "8213"])
async def test_any_part_of_a_contact_tells_namesakes_apart(enrolling, search):
    gateway = enrolling.administered
    await gateway.add("m1", display_name="Anna Schmidt", contact="as@other.example")
    await gateway.add("m2", display_name="Anna Schmidt", contact=f"{CONTACT}, 48213")
    assert [user.name for user in (await gateway.call("ListUsers", ListUsersRequest(search=search))).users] == [
        "m2"
    ]


async def test_one_call_returns_exactly_the_named_users_who_exist(enrolling):
    gateway = enrolling.administered
    for name in "m1", "m2":
        await gateway.add(name, contact=CONTACT)
    listed = await gateway.call("ListUsers", ListUsersRequest(names=["m2", "nobody", "alice", "m2"]))
    assert [(user.name, user.contact) for user in listed.users] == [("alice", ""), ("m2", CONTACT)]


async def test_an_erased_contact_of_a_user_without_a_name_is_in_no_file_of_the_open_database(store, tmp_path):
    rows = [DisplayName("anna", "", 0, CONTACT, 1), DisplayName("bob", "", 0, "stays@campus.example", 1)]
    await store.commit(with_serial(GatewayChanges(registry=RegistryWrites(display_names=rows)), 1, 1))
    await erase_display_names(store, ["anna"], 2)
    content = b"".join(path.read_bytes() for path in tmp_path.glob("gateway.db*"))
    assert (b"stays@" in content, b"quill@" in content) == (True, False)
