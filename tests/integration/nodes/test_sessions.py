"""Sessions follow changes of users and token keys, and banks follow changes of accounts, without a restart."""

import json
import secrets
from contextlib import contextmanager

import grpc
import pytest

from interbank.names import PeerKind
from interbank.v1 import payment_pb2 as pb
from nodes.security.passwords import hash_password
from nodes.security.signing_keys import RetiredKey, encode_retired_keys, load_token_key, retired_keys_path
from tests.support.credentials import make_token_key, swap_in
from tests.support.running_nodes import UserClient
from tests.support.timing import wait_until

pytestmark = pytest.mark.cluster
CODE = grpc.StatusCode
FAR_FUTURE = 2**35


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
    """Try to log in, each time with another certificate, so that polling does not reach the rate limit."""
    files = nodes.authority.leaf(nodes.authority.identity(PeerKind.CLIENT, f"probe-{secrets.token_hex(4)}"))
    try:
        with nodes.channel("gateway", files, PeerKind.CLIENT) as channel:
            return is_logged_in(UserClient(channel, user))
    except grpc.RpcError:
        return False


def test_a_disabled_user_loses_every_session_and_others_keep_theirs(nodes):
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        with changed(nodes, "alice", disabled=True):
            wait_until(lambda: not is_logged_in(alice), "alice is logged out")
            assert is_logged_in(bob)
        wait_until(lambda: can_log_in(nodes, "alice"), "alice is enabled again")
        assert not is_logged_in(alice), "reverting the change restores no session"


def test_a_user_can_change_the_password_list_all_sessions_and_end_them(nodes):
    def log_in(password, new_password=""):
        return alice.stub.Login(
            pb.LoginRequest(user="alice", password=password, new_password=new_password), timeout=5
        )

    new = "violet ladder tuesday"
    with nodes.client("alice") as alice, nodes.client("alice") as other_session, nodes.client("bob") as bob:
        chosen = log_in("alice123", new)
        assert not is_logged_in(alice)
        assert not is_logged_in(other_session)
        assert is_logged_in(bob)
        with pytest.raises(grpc.RpcError) as rejected:
            log_in("alice123")
        assert rejected.value.code() is CODE.UNAUTHENTICATED
        log_in(new)
        alice.metadata = [("authorization", f"Bearer {chosen.token}")]
        seen = alice.stub.ListSessions(pb.ListSessionsRequest(), timeout=5, metadata=alice.metadata).sessions
        assert [(session.certificate, session.is_current) for session in seen] == [
            ("client/shell", False),
            ("client/shell", True),
        ]
        alice.stub.Logout(pb.LogoutRequest(everywhere=True), timeout=5, metadata=alice.metadata)
        assert not is_logged_in(alice)
        with changed(nodes, "alice", password_hash=hash_password("alice123")):
            wait_until(lambda: can_log_in(nodes, "alice"), "the operator's hash applies")
            alice.metadata = [("authorization", f"Bearer {log_in('alice123').token}")]
        wait_until(lambda: not is_logged_in(alice), "the file is reverted")


def test_an_error_in_the_users_file_changes_nothing_and_is_reported_with_its_path(nodes):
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


def test_token_keys_rotate_with_an_overlap_and_an_expired_key_is_rejected(nodes):
    old_key = load_token_key(nodes.token_key).public_key()
    old_id = nodes.status("gateway").certificate.token_key
    with nodes.client("alice") as before:
        swap_in(retired_keys_path(nodes.token_key), encode_retired_keys([RetiredKey(old_key, FAR_FUTURE)]))
        make_token_key(nodes.token_key)
        wait_until(lambda: nodes.status("gateway").certificate.token_key != old_id, "another key signs")
        with nodes.client("alice") as after:
            assert is_logged_in(before)
            assert is_logged_in(after)
            swap_in(retired_keys_path(nodes.token_key), encode_retired_keys([RetiredKey(old_key, 1)]))
            wait_until(lambda: not is_logged_in(before), "the old key has expired")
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
    assert not [each for bank in nodes.totals().banks for each in bank.discrepancies]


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
