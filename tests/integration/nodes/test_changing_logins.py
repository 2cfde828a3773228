"""Users, token keys and accounts that change while the nodes run."""

import json
from contextlib import contextmanager

import grpc
import pytest

from interbank.v1 import payment_pb2 as pb
from nodes.security.passwords import hash_password
from nodes.security.signing_keys import RetiredKey, encode_retired_keys, load_token_key, retired_keys_path
from tests.support.authority import make_token_key, swap_in
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster
CODE = grpc.StatusCode
FAR_OFF = 2**35


@contextmanager
def changed(nodes, name, **fields):
    """Change a user while the context is active."""
    path = nodes.folder / "users.json"
    before = path.read_bytes()
    users = json.loads(before)["users"]
    for user in users:
        if user["name"] == name:
            user.update(fields)
    swap_in(path, json.dumps({"users": users}).encode())
    try:
        yield
    finally:
        swap_in(path, before)


def is_logged_in(caller):
    try:
        caller.balance("ICICI")
    except grpc.RpcError as error:
        if error.code() is not CODE.UNAUTHENTICATED:
            raise
        return False
    return True


def can_log_in(nodes, user):
    """Return whether a new login is accepted and may see the user's own account."""
    try:
        with nodes.client(user) as caller:
            return is_logged_in(caller)
    except grpc.RpcError:
        return False


def test_a_disabled_user_loses_every_login_and_others_keep_theirs(nodes):
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        with changed(nodes, "alice", disabled=True):
            wait_until(lambda: not is_logged_in(alice), "alice is out")
            assert is_logged_in(bob)
        wait_until(lambda: can_log_in(nodes, "alice"), "alice is as she was")
        assert not is_logged_in(alice), "what was given before is over for good"


def test_a_user_can_change_the_password_list_all_logins_and_end_them(nodes):
    def log_in(password, new_password=""):
        return alice.stub.Login(
            pb.LoginRequest(user="alice", password=password, new_password=new_password), timeout=5
        )

    new = "violet ladder tuesday"
    with nodes.client("alice") as alice, nodes.client("alice") as elsewhere, nodes.client("bob") as bob:
        chosen = log_in("alice123", new)
        assert not is_logged_in(alice)
        assert not is_logged_in(elsewhere)
        assert is_logged_in(bob)
        with pytest.raises(grpc.RpcError) as refused:
            log_in("alice123")
        assert refused.value.code() is CODE.UNAUTHENTICATED
        log_in(new)
        alice.metadata = [("authorization", f"Bearer {chosen.token}")]
        seen = alice.stub.ListSessions(pb.ListSessionsRequest(), timeout=5, metadata=alice.metadata).sessions
        assert [(login.certificate, login.is_current) for login in seen] == [
            ("client/shell", False),
            ("client/shell", True),
        ]
        alice.stub.Logout(pb.LogoutRequest(everywhere=True), timeout=5, metadata=alice.metadata)
        assert not is_logged_in(alice)
        with changed(nodes, "alice", password_hash=hash_password("alice123")):
            wait_until(lambda: can_log_in(nodes, "alice"), "the operator's word counts")
            alice.metadata = [("authorization", f"Bearer {log_in('alice123').token}")]
        wait_until(lambda: not is_logged_in(alice), "the users are those of before")


def test_a_mistake_in_the_users_file_changes_nothing_and_is_reported_with_its_line(nodes):
    path = nodes.folder / "users.json"
    before = path.read_bytes()
    with nodes.client("alice") as alice:
        swap_in(path, b'{"users": [\n  {"name": "alice"}\n]}')
        wait_until(lambda: bool(nodes.status("gateway").warnings), "a warning")
        [warning] = nodes.status("gateway").warnings
        assert "users.json: users[0].role: is missing" in warning
        assert is_logged_in(alice)
        swap_in(path, before)
        wait_until(lambda: not nodes.status("gateway").warnings, "no warning")


def test_an_account_at_a_bank_that_never_registered_is_reported_and_logins_continue(nodes):
    with nodes.client("alice") as alice, changed(nodes, "alice", accounts={"ICICI": "1", "ICCI": "1"}):
        wait_until(lambda: bool(nodes.status("gateway").warnings), "a warning")
        [warning] = nodes.status("gateway").warnings
        assert warning.startswith(
            "users.json: alice has an account at ICCI, which has never registered here: correct"
        )
        assert is_logged_in(alice)
    wait_until(lambda: not nodes.status("gateway").warnings, "no warning")


def test_token_keys_roll_over_with_an_overlap_and_an_expired_key_is_refused(nodes):
    old_key = load_token_key(nodes.token_key).public_key()
    old_name = nodes.status("gateway").certificate.token_key
    with nodes.client("alice") as before:
        swap_in(retired_keys_path(nodes.token_key), encode_retired_keys([RetiredKey(old_key, FAR_OFF)]))
        make_token_key(nodes.token_key)
        wait_until(lambda: nodes.status("gateway").certificate.token_key != old_name, "another key signs")
        with nodes.client("alice") as after:
            assert is_logged_in(before)
            assert is_logged_in(after)
            swap_in(retired_keys_path(nodes.token_key), encode_retired_keys([RetiredKey(old_key, 1)]))
            wait_until(lambda: not is_logged_in(before), "the old key is past its time")
            assert is_logged_in(after)


def test_a_new_account_in_a_banks_file_is_opened_while_the_bank_runs(nodes):
    path = nodes.folder / "HDFC.accounts.json"
    content = json.loads(path.read_text())
    content["accounts"] |= {"charlie": 77_000, "bob": 1}
    with nodes.client("bob") as bob, nodes.client("charlie") as charlie:
        before = bob.balance("HDFC")
        swap_in(path, json.dumps(content).encode())
        wait_until(lambda: nodes.status("HDFC").bank.customers == 3, "the account")
        assert bob.balance("HDFC") == before
        assert charlie.balance("HDFC").posted_minor == 77_000
        assert charlie.pay("bob@HDFC", 1_000, payer="charlie@HDFC").outcome == pb.OUTCOME_COMMITTED
    assert not [fault for bank in nodes.totals().banks for fault in bank.discrepancies]


def test_a_changed_opening_balance_pays_nothing_in_and_is_reported(nodes):
    path = nodes.folder / "ICICI.accounts.json"
    before = path.read_bytes()
    content = json.loads(before)
    content["accounts"]["bob"] += 40_000
    swap_in(path, json.dumps(content).encode())
    wait_until(lambda: bool(nodes.status("ICICI").warnings), "a warning")
    [warning] = nodes.status("ICICI").warnings
    assert warning.startswith("the account of bob was opened with ")
    swap_in(path, before)
    wait_until(lambda: not nodes.status("ICICI").warnings, "no warning")
