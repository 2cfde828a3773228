"""No users.json gives a password to a user who has a passkey, or brings a removed passkey back."""

import pytest
from msgspec.structs import replace

from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser, check_user, secure, stamp
from nodes.core.users.registry import RegistryError, User
from nodes.core.users.registry_log import user_rows
from nodes.core.users.user_plan import plan_overwrite
from tests.support.user_records import WITH_BOTH, WITH_PASSWORD, WITH_PHONE, changed

RESET = changed(WITH_BOTH, 40, passkeys=(), password_digest="new")
SECURED = stamp(WITH_BOTH, secure(WITH_BOTH, 40), "priya", 40)


def test_users_json_changes_the_other_fields_but_sets_no_password_beside_a_passkey():
    written = plan_overwrite(
        WITH_PHONE, DeclaredUser(WITH_PHONE.name, Role.CUSTOMER, "new", is_disabled=True), [], "priya", "INR"
    )
    assert (written.is_disabled, written.password_digest, written.passkeys) == (True, "", WITH_PHONE.passkeys)
    with pytest.raises(RegistryError) as refused:
        check_user(replace(WITH_PHONE, password_digest="new"))
    assert refused.value.reason == "HAS_PASSKEY"


def test_the_first_passkey_and_securing_end_the_credentials_but_a_further_passkey_does_not():
    assert WITH_BOTH.credential_digest == WITH_PHONE.credential_digest
    assert len({user.credential_digest for user in (WITH_PASSWORD, WITH_PHONE, RESET)}) == 3
    assert (SECURED.passkeys, SECURED.password_digest) == ((), "")
    assert SECURED.credential_digest != WITH_BOTH.credential_digest


def test_a_user_without_passkeys_is_encoded_as_in_earlier_releases():
    user = User("alice", Role.CUSTOMER, "a", "b")
    [row] = user_rows([user], 1)
    assert row.record == '{"name":"alice","role":1,"password_digest":"a","credential_digest":"b"}'
    assert "passkey" not in user_rows([changed(WITH_PASSWORD, 20, password_digest="new")], 1)[0].record
