"""The IDs of a payment group's legs. Banks have stored them, so their form can never change."""

from uuid import UUID, uuid4, uuid7, uuid8

import pytest

from interbank import group_ids as ids

KEY = UUID("9e1970a5-96dd-5123-ab9a-fe3c629d306e").bytes


def test_the_ids_of_a_key_are_fixed_version_8_uuids():
    legs = [UUID(bytes=leg) for leg in ids.list_leg_ids(KEY, 3)]
    assert [str(leg) for leg in legs] == [
        f"fdff07d3-f5b5-80d4-b615-d0ef53ab8b{last}" for last in ("00", "01", "82")
    ]
    assert {leg.version for leg in legs} == {8}


@pytest.mark.parametrize("count", [2, 3, 100])
def test_an_id_tells_its_position_and_the_first_one_depends_only_on_the_key(count):
    legs = ids.list_leg_ids(KEY, count)
    assert legs[0] == ids.first_leg_id(KEY)
    assert legs == sorted(legs)
    assert [ids.leg_index(leg) for leg in legs] == list(range(count))
    assert [leg for leg in legs if ids.is_last_leg(leg)] == legs[-1:]
    assert all(map(ids.is_leg_id, legs))
    assert ids.is_whole_group(legs)
    assert not any(ids.is_whole_group(legs[:index] + legs[index + 1 :]) for index in range(count))


def test_no_other_id_is_taken_for_a_leg():
    assert not any(ids.is_leg_id(make().bytes) for make in (uuid4, uuid7, uuid8) for _ in range(1000))
    assert not ids.is_whole_group([ids.first_leg_id(KEY), ids.list_leg_ids(bytes(16), 2)[1]])


def test_every_leg_names_the_same_group_and_a_changed_name_identifies_none():
    legs = ids.list_leg_ids(KEY, 3)
    [name] = {ids.format_group_id(leg, "alice") for leg in legs}
    assert ids.parse_group_id(name) == (legs[0], "alice")
    assert name != ids.format_group_id(legs[0], "bob")
    for wrong in (name[:-1], name.removeprefix("grp_"), name.replace("grp_", "txn_"), "grp_", ""):
        assert ids.parse_group_id(wrong) is None
