"""No restore and no users.json gives a password to a user who has a passkey, or brings a removed passkey back."""

from functools import reduce
from itertools import permutations

import pytest
from msgspec.structs import replace

from nodes.core.registry import (
    DeclaredUser,
    ProviderIdentity,
    RegistryError,
    User,
    check_user,
    digest_password,
    merge,
    reconcile,
    secure,
    stamp,
    user_rows,
)
from nodes.core.roles import Role
from tests.support.user_records import WITH_BOTH, WITH_PASSWORD, WITH_PHONE, added, changed, created, declared


def renamed(user, at_us):
    return changed(user, at_us, passkeys=(*user.passkeys[:-1], replace(user.passkeys[-1], name="renamed")))


def ways_in(*records):
    """Return the password and the passkeys after a restore, which must not depend on the order of the records."""
    users = [check_user(reduce(reconcile, order)) for order in permutations(records)]
    [found] = {
        (user.password_digest, *(passkey.credential.decode() for passkey in user.passkeys)) for user in users
    }
    return list(filter(None, found))


WITHOUT_PHONE = changed(WITH_BOTH, 40, passkeys=WITH_BOTH.passkeys[1:])
RESET = changed(WITH_BOTH, 40, passkeys=(), password_digest="new")
SECURED = stamp(WITH_BOTH, secure(WITH_BOTH, 40), "priya", 40)


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        (renamed(WITH_BOTH, 40), ["phone", "key"]),
        (WITHOUT_PHONE, ["key"]),
        (RESET, ["new"]),
        (SECURED, []),
        (added(RESET, "phone", 50), ["phone"]),
    ],
)
def test_the_records_of_one_history_give_its_last_passkeys_in_any_order(last, expected):
    assert (
        ways_in(WITH_PASSWORD, WITH_PHONE, WITH_BOTH, RESET if last.changed_at_us > 40 else last, last) == expected
    )


@pytest.mark.parametrize("unaware", [created(50), changed(WITH_PASSWORD, 50, password_digest="new")])
def test_a_newer_record_with_a_password_does_not_undo_the_first_passkey(unaware):
    assert ways_in(WITH_PHONE, unaware) == ["phone"]


@pytest.mark.parametrize(
    "unaware", [created(50), changed(WITH_BOTH, 50, is_disabled=True), renamed(WITH_BOTH, 50)]
)
@pytest.mark.parametrize(("removed", "expected"), [(WITHOUT_PHONE, ["key"]), (RESET, ["new"]), (SECURED, [])])
def test_a_newer_record_does_not_undo_a_removal(removed, expected, unaware):
    assert ways_in(removed, unaware) == expected


def test_a_passkey_that_was_added_after_a_removal_is_kept_without_the_removed_one():
    assert ways_in(WITHOUT_PHONE, added(WITH_BOTH, "laptop", 50)) == ["key", "laptop"]


def test_a_restore_keeps_only_the_passkeys_that_were_added_under_the_current_identity():
    identity = ProviderIdentity("staff", "https://id.example", "1")
    linked = changed(WITH_PASSWORD, 15, role=Role.AUDITOR, identity=identity, password_digest="")
    assert ways_in(linked, WITH_PHONE) == []
    with_laptop = added(linked, "laptop", 50)
    assert ways_in(linked, with_laptop) == ["laptop"]
    for other in (None, replace(identity, subject="2")):
        assert ways_in(changed(linked, 40, identity=other), with_laptop) == []


def test_users_json_changes_the_other_fields_but_sets_no_password_beside_a_passkey():
    merged = merge(
        WITH_PHONE, DeclaredUser(WITH_PHONE.name, Role.CUSTOMER, "new", is_disabled=True), [], "priya", "INR"
    )
    assert (merged.is_disabled, merged.password_digest, merged.passkeys) == (True, "", WITH_PHONE.passkeys)
    with pytest.raises(RegistryError, match="--remove-passkeys"):
        check_user(replace(WITH_PHONE, password_digest="new"))


def test_only_a_changed_password_in_users_json_lets_a_secured_user_in_again():
    digests = [merge(SECURED, declared(text), [], "priya", "INR").password_digest for text in ("hash", "new")]
    assert digests == ["", digest_password("new")]


def test_the_first_passkey_and_securing_end_the_credentials_but_a_further_passkey_does_not():
    assert WITH_BOTH.credential_digest == WITH_PHONE.credential_digest
    assert len({user.credential_digest for user in (WITH_PASSWORD, WITH_PHONE, RESET)}) == 3
    assert (SECURED.passkeys, SECURED.password_digest) == ((), "")
    assert SECURED.credential_digest != WITH_BOTH.credential_digest


def test_a_user_without_passkeys_is_encoded_as_in_earlier_releases():
    user = User("alice", Role.CUSTOMER, "a", "b")
    [row] = user_rows([reconcile(user, user)], 1)
    assert row.record == '{"name":"alice","role":1,"password_digest":"a","credential_digest":"b"}'
    assert "passkey" not in user_rows([changed(WITH_PASSWORD, 20, password_digest="new")], 1)[0].record
