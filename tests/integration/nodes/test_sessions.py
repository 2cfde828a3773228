"""Sessions follow changes of users and token keys without a restart."""

from queue import SimpleQueue

import grpc
import pytest

from interbank.names import PeerKind
from interbank.v1 import feed_pb2, feed_pb2_grpc
from interbank.v1 import payment_pb2 as pb
from nodes.security.passwords import hash_password
from nodes.security.signing_keys import RetiredKey, encode_retired_keys, load_token_key, retired_keys_path
from tests.support.credentials import make_token_key, swap_in
from tests.support.running_nodes import DEADLINE_S
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]
CODE = grpc.StatusCode
FAR_FUTURE = 2**35


def is_logged_in(caller):
    try:
        caller.balance("ICICI")
    except grpc.RpcError as error:
        if error.code() is not CODE.UNAUTHENTICATED:
            raise
        return False
    return True


def test_a_disabled_user_loses_every_session_and_others_keep_theirs(nodes):
    with nodes.client("alice") as alice, nodes.client("bob") as bob:
        nodes.change_user("alice", is_disabled=True)
        assert (is_logged_in(alice), is_logged_in(bob)) == (False, True)
        nodes.change_user("alice", is_disabled=False)
        with nodes.client("alice") as again:
            assert (is_logged_in(alice), is_logged_in(again)) == (False, True)


def test_the_open_streams_of_a_disabled_user_end_and_pay_nothing_more(nodes):
    batches = SimpleQueue()
    with nodes.client("alice") as alice, nodes.channel("gateway", nodes.client_files, PeerKind.CLIENT) as channel:
        options = {"metadata": alice.metadata, "timeout": DEADLINE_S}
        results = alice.stub.PayMany(iter(batches.get, None), **options)
        batches.put(pb.PayManyRequest(payments=[alice.request("bob@HDFC", 1)]))
        assert next(results).results[0].outcome == pb.OUTCOME_COMMITTED
        events = feed_pb2_grpc.FeedServiceStub(channel).WatchEvents(
            feed_pb2.WatchEventsRequest(after="now"), **options
        )
        next(events)
        committed = nodes.status("gateway").gateway.committed
        for is_disabled in (True, False):
            nodes.change_user("alice", is_disabled=is_disabled)
        batches.put(pb.PayManyRequest(payments=[alice.request("bob@HDFC", 1)]))
        batches.put(None)
        for stream in (events, results):
            with pytest.raises(grpc.RpcError) as ended:
                next(stream)
            assert ended.value.code() is CODE.UNAUTHENTICATED
    assert nodes.status("gateway").gateway.committed == committed


def test_a_user_can_change_the_password_list_all_sessions_and_end_them(nodes):
    def log_in(password, new_password=""):
        return alice.stub.Login(
            pb.LoginRequest(user="alice", password=password, new_password=new_password), timeout=DEADLINE_S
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
        seen = alice.stub.ListSessions(
            pb.ListSessionsRequest(), timeout=DEADLINE_S, metadata=alice.metadata
        ).sessions
        assert [(session.certificate, session.is_current) for session in seen] == [
            ("client/shell", False),
            ("client/shell", True),
        ]
        alice.stub.Logout(pb.LogoutRequest(everywhere=True), timeout=DEADLINE_S, metadata=alice.metadata)
        assert not is_logged_in(alice)
        nodes.change_user("alice", password_hash=hash_password("alice123"))
        log_in("alice123")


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
