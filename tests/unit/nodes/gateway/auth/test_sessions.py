"""Logins, the end of sessions, and password changes."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock, patch

import grpc
import pytest
from google.protobuf.empty_pb2 import Empty
from msgspec import structs

from nodes.common.tasks import cancel_all
from nodes.core.roles import Role
from nodes.core.users.changes import DeclaredUser
from nodes.gateway.access import Access
from nodes.gateway.auth import passwords, sessions
from nodes.gateway.auth.login_limiter import PER_USER_AND_SOURCE
from nodes.gateway.auth.session_scope import SessionScope
from nodes.rpc import fair_queue
from nodes.rpc.errors import ResourceExhausted, RpcError, Unauthenticated, Unavailable
from nodes.rpc.fair_queue import Busy
from nodes.security.passwords import hash_password
from nodes.security.signing_keys import TokenKeys
from nodes.security.tokens import TokenIssuer
from nodes.storage.gateway_changes import GatewayChanges, SessionChanges
from tests.support.gateway.administered import KEY, SHELL, Administered, caller, entry, hash_cheaply
from tests.support.gateway.engine import settle
from tests.support.gateway.enrolling import CONSOLE
from tests.support.process_clock import unconfirmed_clock
from tests.support.timing import Clock, run_ready_tasks, until

ENDED = "this session has ended: log in again"
THREADS = 2
OTHER = "thumbprint-of-another"
ALICE, EVE = USERS = entry("alice"), entry("eve", Role.AUDITOR)


@pytest.fixture
async def gateway(administered: Administered, monkeypatch: pytest.MonkeyPatch) -> Administered:
    monkeypatch.setattr(passwords, "count_background_cores", lambda: THREADS)
    await administered.start()
    await administered.apply(USERS)
    return administered


@pytest.fixture
def access(gateway: Administered) -> Access:
    return gateway.access


async def test_all_spellings_of_a_user_share_one_login_limit(access: Access) -> None:
    assert (await access.passwords.log_in("ALICE", "alice123", caller())).user == "alice"
    with suppress(ResourceExhausted):
        for _ in range(1000):
            with suppress(Unauthenticated):
                await access.passwords.log_in("Alice", "wrong", caller())
    with pytest.raises(ResourceExhausted):
        await access.passwords.log_in("aLICE", "alice123", caller())


async def test_a_logout_whose_caller_has_left_is_not_final_until_it_is_durable(gateway, access) -> None:
    token = (await access.passwords.log_in("alice", "alice123", caller())).token
    gateway.store.may_commit.clear()
    logout = asyncio.create_task(access.sessions.log_out(access.authenticator.authenticate(token, SHELL)))
    await run_ready_tasks()
    logout.cancel()
    await run_ready_tasks()
    with pytest.raises(Unavailable):
        access.sessions.require_durable_endings()
    gateway.store.may_commit.set()
    await settle(gateway.engine)
    await run_ready_tasks()
    access.sessions.require_durable_endings()


class SlowHashing:
    """Password checks that wait until they are released."""

    def __init__(self) -> None:
        self.go = threading.Event()
        self.entered = threading.Semaphore(0)
        self.running = 0
        self.running_max = 0
        self._lock = threading.Lock()

    def __call__(self, password: str, password_hash: str) -> bool:
        with self._lock:
            self.running += 1
            self.running_max = max(self.running, self.running_max)
        self.entered.release()
        assert self.go.wait(10)
        with self._lock:
            self.running -= 1
        return password == "right"


@pytest.fixture
async def hashing(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SlowHashing]:
    hashing = SlowHashing()
    monkeypatch.setattr(passwords, "verify_password", hashing)
    yield hashing
    hashing.go.set()


async def login_error(
    access: Access, user: str, password: str, thumbprint: str = SHELL, new: str = ""
) -> RpcError:
    with pytest.raises(RpcError) as caught:
        await access.passwords.log_in(user, password, caller(thumbprint), new)
    return caught.value


def token_error(access: Access, token: str, thumbprint: str = SHELL) -> str:
    with pytest.raises(RpcError) as caught:
        access.authenticator.authenticate(token, thumbprint)
    assert caught.value.code == grpc.StatusCode.UNAUTHENTICATED
    return caught.value.message


# -- logging in ---------------------------------------------------------------


async def test_the_correct_password_gives_a_valid_token(gateway: Administered, access: Access) -> None:
    result = await access.passwords.log_in("eve", "eve123", caller())
    assert (result.user, result.role) == ("eve", 3)
    assert result.expires_at == gateway.clock.now_s + 3600
    principal = access.authenticator.authenticate(result.token, SHELL)
    assert (principal.user, principal.role) == ("eve", 3)


async def test_the_repr_of_a_login_result_hides_its_token(access: Access) -> None:
    result = await access.passwords.log_in("alice", "alice123", caller())
    assert result.token not in repr(result)


async def test_a_wrong_password_and_an_unknown_user_get_the_same_error(access: Access) -> None:
    wrong = await login_error(access, "alice", "eve123")
    unknown = await login_error(access, "mallory", "eve123")
    assert wrong.code == unknown.code == grpc.StatusCode.UNAUTHENTICATED
    assert wrong.message == unknown.message == "user or password is wrong"


COSTLY = "$argon2id$v=19$m=16,t=3,p=2$" + "A" * 22 + "$" + "B" * 43
"""A hash that takes twice the memory and more passes."""


def cost_of(password_hash: str) -> tuple[str, int, int]:
    *costs, salt, derived = password_hash.split("$")
    return "$".join(costs), len(salt), len(derived)


async def test_an_unknown_user_costs_as_much_as_a_real_one_and_always_the_same(
    gateway: Administered, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So response times reveal neither the users with a costlier hash nor the others."""
    verified: list[str] = []
    # Not even a matching password lets an unknown user in.
    monkeypatch.setattr(
        passwords, "verify_password", lambda _, password_hash: verified.append(password_hash) or True
    )
    users = [*USERS, replace(ALICE, name="rich", password_hash=COSTLY)]
    await gateway.apply(users)
    costs = []
    for _ in range(2):  # a restart changes nothing
        access = await gateway.start()
        for number in range(300):
            gateway.clock.now_s += 60
            await login_error(access, f"stranger{number}", "guess")
        costs.append([cost_of(password_hash) for password_hash in verified])
        verified.clear()
    assert costs[0] == costs[1]
    assert set(costs[0]) == {cost_of(user.password_hash) for user in users}
    assert 50 < costs[0].count(cost_of(COSTLY)) < 150


@pytest.mark.parametrize(
    "fields",
    [{"password_digest": ""}, {"identity": Mock()}, {"passkeys": (Mock(),)}],
    ids=["no password", "provider", "passkey"],
)
async def test_a_matching_password_is_never_accepted_for_a_user_who_should_have_none(gateway, hashing, fields):
    hashing.go.set()
    alice = structs.replace(await gateway.registry.load_enabled("alice", gateway.state), **fields)
    with (
        patch.object(gateway.store.registry, "load_users", return_value={"alice": alice}),
        pytest.raises(Unauthenticated),
    ):
        await gateway.access.passwords.check("alice", "right", caller(), "")


async def test_nobody_can_log_in_if_there_are_no_users(administered: Administered) -> None:
    access = await administered.start()
    await administered.apply([])
    error = await login_error(access, "alice", "alice123")
    assert error.code == grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize(
    "user", ["", "\u212aim", "alice ", "alice@HDFC", "a\0", "' OR 1=1 --", "x" * 65, "x" * 2**20, "аlice"]
)
async def test_an_invalid_user_name_is_rejected_and_the_field_named(access: Access, user: str) -> None:
    error = await login_error(access, user, "alice123")
    assert error.code == grpc.StatusCode.INVALID_ARGUMENT
    assert [field for field, _ in error.violations] == ["user"]


@pytest.mark.parametrize("password", ["", "alice123\0", "x" * 129, "x" * 2**20])
async def test_an_invalid_password_is_rejected_and_not_repeated(access: Access, password: str) -> None:
    error = await login_error(access, "alice", password)
    assert error.code == grpc.StatusCode.INVALID_ARGUMENT
    assert error.message == "password: must be 1 to 128 characters, none of them NUL"
    assert [field for field, _ in error.violations] == ["password"]


async def test_a_password_of_128_characters_is_checked(access: Access) -> None:
    assert (await login_error(access, "alice", "é" * 128)).code == grpc.StatusCode.UNAUTHENTICATED


# -- rate and concurrency limits ----------------------------------------------------


async def test_concurrent_correct_passwords_do_not_count_as_wrong(access: Access) -> None:
    count = PER_USER_AND_SOURCE.burst * 3
    result = await asyncio.gather(*(access.passwords.log_in("alice", "alice123", caller()) for _ in range(count)))
    assert len({each.token for each in result}) == count


async def test_excess_logins_are_told_busy_and_the_rest_verified_on_all_cores(
    access, hashing, monkeypatch
) -> None:
    monkeypatch.setattr(fair_queue, "WAITING_MAX", 64 - 2 * THREADS)
    tasks = [
        asyncio.create_task(access.passwords.log_in(f"user-{number % 7}", "wrong", caller(f"thumbprint-{number}")))
        for number in range(100)
    ]
    for _ in range(THREADS):
        assert await asyncio.to_thread(hashing.entered.acquire, timeout=10)
    hashing.go.set()
    errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert list(map(type, errors)) == [Unauthenticated] * 64 + [Busy] * 36
    assert all(error.retry_after_s for error in errors if isinstance(error, Busy))
    assert hashing.running_max == THREADS


@pytest.mark.parametrize(
    ("name", "host"),
    [("eve", "10.0.0.1"), ("alice", "10.0.0.1"), ("user{}", "10.0.0.1"), ("user{}", "2001:db8::{}")],
    ids=["another user", "the same user", "many users", "one IPv6 network"],
)
async def test_an_address_that_fills_the_queue_does_not_keep_another_out(
    access, hashing, monkeypatch, name, host
) -> None:
    monkeypatch.setattr(fair_queue, "WAITING_MAX", 4)
    hashing.go.set()
    flood = (access.passwords.log_in(name.format(n), "wrong", CONSOLE, host=host.format(n)) for n in range(20))
    login = access.passwords.log_in("alice", "right", CONSOLE, host="10.0.0.2")
    *errors, result = await asyncio.gather(*flood, login, return_exceptions=True)
    assert (type(errors[-1]), result.user) == (Busy, "alice")


async def test_a_flood_of_activations_does_not_keep_another_address_out(access, monkeypatch) -> None:
    monkeypatch.setattr(fair_queue, "WAITING_MAX", 4)
    monkeypatch.setattr(passwords, "validate_new_password", Mock())
    monkeypatch.setattr(passwords, "hash_password", lambda _: "hash")
    callers = [Mock(identity=CONSOLE.identity, host=host) for host in ["10.0.0.1"] * 20 + ["10.0.0.2"]]
    calls = (access.passwords.hash_new(f"user{n}", "chosen", each) for n, each in enumerate(callers))
    *flood, result = await asyncio.gather(*calls, return_exceptions=True)
    assert (type(flood[-1]), result) == (Busy, "hash")


async def test_guesses_count_although_their_caller_hangs_up_during_the_hashing(access, hashing) -> None:
    hashing.go.set()
    for _ in range(PER_USER_AND_SOURCE.burst - 1):
        await login_error(access, "alice", "guess")
    hashing.go.clear()
    guess = asyncio.create_task(access.passwords.log_in("alice", "guess", caller()))
    await until(lambda: hashing.running)
    await cancel_all(guess)
    hashing.go.set()
    assert isinstance(await login_error(access, "alice", "right"), ResourceExhausted)


async def test_guesses_from_one_client_do_not_lock_the_user_out_at_another_on_the_same_host(access) -> None:
    for error in [Unauthenticated] * PER_USER_AND_SOURCE.burst + [ResourceExhausted]:
        assert isinstance(await login_error(access, "alice", "guess"), error)
    assert await access.passwords.log_in("alice", "alice123", caller(OTHER))


async def test_a_stored_hash_that_the_users_record_does_not_identify_lets_nobody_in(gateway, access) -> None:
    swapped = {"alice": (await gateway.store.registry.load_passwords(["eve"]))["eve"]}
    with patch.object(gateway.store.registry, "load_passwords", return_value=swapped):
        assert isinstance(await login_error(access, "alice", "eve123"), Unauthenticated)


async def test_a_crowd_at_one_address_logs_in_although_every_fifth_password_is_mistyped(gateway, hashing) -> None:
    hashing.go.set()
    await gateway.apply([replace(ALICE, name=f"member{number}") for number in range(300)])

    async def log_in(number: int) -> object:
        attempt = partial(gateway.access.passwords.log_in, f"member{number}", caller=CONSOLE, host="10.0.0.1")
        if number % 5 == 0:
            with pytest.raises(Unauthenticated):
                await attempt("rihgt")
        return await attempt("right")

    assert all(await asyncio.gather(*map(log_in, range(300))))


async def test_a_correct_guess_is_not_confirmed_if_concurrent_guesses_reach_the_limit(access, hashing) -> None:
    verify = Mock(side_effect=lambda password, stored: password == "right" and hashing(password, stored))
    with patch.object(passwords, "verify_password", verify):
        lucky = asyncio.create_task(login_error(access, "alice", "right"))
        errors = await asyncio.gather(*(login_error(access, "alice", "guess") for _ in range(100)))
        hashing.go.set()
        assert isinstance(await lucky, ResourceExhausted)
    assert list(map(type, errors)).count(Unauthenticated) == PER_USER_AND_SOURCE.burst
    assert verify.call_count <= PER_USER_AND_SOURCE.burst + 2 * THREADS


async def test_guesses_at_one_address_do_not_lock_the_user_out_at_another(access: Access) -> None:
    for error in [Unauthenticated] * PER_USER_AND_SOURCE.burst + [ResourceExhausted]:
        with pytest.raises(error):
            await access.passwords.log_in("alice", "guess", CONSOLE, host="10.0.0.1")
    assert await access.passwords.log_in("alice", "alice123", CONSOLE, host="10.0.0.2")


async def test_the_rate_limit_does_not_confirm_the_password_of_a_disabled_user(gateway, access: Access) -> None:
    await gateway.change("alice", is_disabled=True)
    for _ in range(PER_USER_AND_SOURCE.burst):
        await login_error(access, "alice", "alice123")
    assert isinstance(await login_error(access, "alice", "alice123"), ResourceExhausted)


async def test_a_rate_limited_login_is_rejected_without_queuing(access: Access, hashing: SlowHashing) -> None:
    hashing.go.set()
    for _ in range(PER_USER_AND_SOURCE.burst):
        await login_error(access, "alice", "guess")
    hashing.go.clear()
    other = asyncio.create_task(access.passwords.log_in("eve", "right", caller(OTHER)))
    await asyncio.sleep(0)
    error = await asyncio.wait_for(login_error(access, "alice", "guess"), 60)
    assert error.code is grpc.StatusCode.RESOURCE_EXHAUSTED
    hashing.go.set()
    await other


async def test_a_login_rejected_for_load_does_not_count_as_wrong(access, hashing, monkeypatch) -> None:
    monkeypatch.setattr(fair_queue, "WAITING_MAX", 64 - 2 * THREADS)
    tasks = [
        asyncio.create_task(access.passwords.log_in(f"user-{n}", "wrong", caller(f"thumbprint-{n}")))
        for n in range(64)
    ]
    assert await asyncio.to_thread(hashing.entered.acquire, timeout=10)
    for _ in range(PER_USER_AND_SOURCE.burst * 2):
        assert isinstance(await login_error(access, "alice", "right"), Busy)
    hashing.go.set()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert (await access.passwords.log_in("alice", "right", caller())).user == "alice"


async def test_a_canceled_login_frees_its_slot(access: Access, hashing: SlowHashing) -> None:
    tasks = [
        asyncio.create_task(access.passwords.log_in(f"user-{n}", "wrong", caller(f"thumbprint-{n}")))
        for n in range(64)
    ]
    assert await asyncio.to_thread(hashing.entered.acquire, timeout=10)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    hashing.go.set()
    assert (await access.passwords.log_in("alice", "right", caller())).user == "alice"


# -- the end of a session (A17, A21) --------------------------------------------


async def test_a_logout_ends_only_its_own_token_and_survives_a_restart(
    gateway: Administered, access: Access
) -> None:
    token = (await access.passwords.log_in("alice", "alice123", caller())).token
    other = (await access.passwords.log_in("alice", "alice123", caller())).token
    await access.sessions.log_out(access.authenticator.authenticate(token, SHELL))
    for later in (access, await gateway.start()):
        assert token_error(later, token) == ENDED
        assert later.authenticator.authenticate(other, SHELL).user == "alice"


async def test_a_session_ends_at_once_and_its_logout_returns_when_that_is_durable(
    gateway: Administered, access: Access
) -> None:
    token = (await access.passwords.log_in("alice", "alice123", caller())).token
    gateway.store.may_commit.clear()
    logout = asyncio.create_task(access.sessions.log_out(access.authenticator.authenticate(token, SHELL)))
    await run_ready_tasks()
    assert (token_error(access, token), logout.done()) == (ENDED, False)
    gateway.store.may_commit.set()
    await logout
    assert await gateway.store.sessions() == []


async def test_a_session_is_neither_returned_nor_listed_before_it_is_durable(
    gateway: Administered, access: Access
) -> None:
    gateway.store.may_commit.clear()
    login = asyncio.create_task(access.passwords.log_in("alice", "alice123", caller()))
    await gateway.store.is_suspended.wait()
    await run_ready_tasks()
    assert (login.done(), access.sessions.list_sessions("alice")) == (False, [])
    gateway.store.may_commit.set()
    assert access.authenticator.authenticate((await login).token, SHELL).user == "alice"


@pytest.mark.parametrize("cause", ["logout everywhere", "new password", "user removed"])
async def test_a_session_that_ends_while_its_commit_is_suspended_never_becomes_valid(
    gateway: Administered, access: Access, cause: str
) -> None:
    principal = access.authenticator.authenticate(
        (await access.passwords.log_in("alice", "alice123", caller())).token, SHELL
    )
    gateway.store.may_commit.clear()
    tasks: list[asyncio.Task[Any]] = [asyncio.create_task(access.passwords.log_in("alice", "alice123", caller()))]
    await gateway.store.is_suspended.wait()
    if cause == "logout everywhere":
        tasks.append(asyncio.create_task(access.sessions.log_out(principal, everywhere=True)))
    elif cause == "new password":
        tasks.append(asyncio.create_task(access.passwords.log_in("alice", "alice123", caller(), NEW)))
    else:
        tasks.append(asyncio.create_task(gateway.apply([EVE])))
    await run_ready_tasks()
    gateway.store.may_commit.set()
    login, *_ = await asyncio.gather(*tasks)
    await gateway.apply(USERS)
    for later in (access, await gateway.start()):
        assert token_error(later, login.token) == ENDED


async def test_the_old_password_lets_nobody_in_while_its_change_is_being_committed(
    gateway: Administered, access: Access
) -> None:
    gateway.store.may_commit.clear()
    change = asyncio.create_task(access.passwords.log_in("alice", "alice123", caller(), NEW))
    await gateway.store.is_suspended.wait()
    login = asyncio.create_task(login_error(access, "alice", "alice123"))
    await run_ready_tasks()
    gateway.store.may_commit.set()
    assert (await login).code is grpc.StatusCode.UNAUTHENTICATED
    await change


async def test_logging_out_everywhere_ends_all_sessions_of_that_user_only(
    gateway: Administered, access: Access
) -> None:
    tokens = [(await access.passwords.log_in("alice", "alice123", caller())).token for _ in range(3)]
    eve = (await access.passwords.log_in("eve", "eve123", caller())).token
    await access.sessions.log_out(access.authenticator.authenticate(tokens[1], SHELL), everywhere=True)
    for later in (access, await gateway.start()):
        assert [token_error(later, token) for token in tokens] == [ENDED] * 3
        assert later.authenticator.authenticate(eve, SHELL).user == "eve"


async def test_users_see_their_valid_sessions_newest_first(gateway: Administered, access: Access) -> None:
    began = gateway.clock.now_s
    for _ in range(3):
        await access.passwords.log_in("alice", "alice123", caller())
        gateway.clock.now_s += 1500
    for later in (access, await gateway.start()):
        assert [
            (session.certificate, session.created_at) for session in later.sessions.list_sessions("alice")
        ] == [
            ("client/shell", began + 3000),
            ("client/shell", began + 1500),
        ]
    assert access.sessions.list_sessions("mallory") == []


async def test_a_session_beyond_the_limit_ends_the_oldest(
    gateway: Administered, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_PER_USER_MAX", 3)
    tokens = [(await access.passwords.log_in("alice", "alice123", caller())).token for _ in range(5)]
    assert [token_error(access, token) for token in tokens[:2]] == [ENDED] * 2
    assert [access.authenticator.authenticate(token, SHELL).user for token in tokens[2:]] == ["alice"] * 3


async def test_expired_sessions_are_deleted_at_the_users_next_login(gateway: Administered, access: Access) -> None:
    for _ in range(3):
        await access.passwords.log_in("alice", "alice123", caller())
    gateway.clock.now_s += 3600
    await access.passwords.log_in("alice", "alice123", caller())
    assert len(await gateway.store.sessions()) == 1


@pytest.mark.parametrize("restart", [False, True])
async def test_no_session_lasts_longer_because_a_clock_is_set_back(gateway: Administered, restart: bool) -> None:
    """A token issued while the clock was hours ahead must not become valid when that time arrives."""
    steady = Clock()
    access = await gateway.start(monotonic=steady)
    token = (await access.passwords.log_in("alice", "alice123", caller())).token
    gateway.clock.now_s -= 6 * 3600
    if restart:
        access = await gateway.start(monotonic=steady)
    assert token_error(access, token) == "the token is not valid: log in again"
    steady.now_s += 6 * 3600
    gateway.clock.now_s += 6 * 3600
    assert token_error(access, token) == ENDED


async def test_an_unconfirmed_clock_admits_new_logins_and_ends_no_earlier_session(gateway: Administered) -> None:
    earlier = (await (await gateway.start()).passwords.log_in("alice", "alice123", caller())).token
    gateway.clock.now_s += 40 * 86_400
    with unconfirmed_clock():
        access = await gateway.start(monotonic=Clock())
        new = (await access.passwords.log_in("alice", "alice123", caller())).token
        assert access.authenticator.authenticate(new, caller().binding).user == "alice"
        with pytest.raises(Unavailable, match="until the banks have confirmed that its clock is correct"):
            access.authenticator.authenticate(earlier, caller().binding)
    gateway.clock.now_s -= 40 * 86_400
    assert access.authenticator.authenticate(earlier, caller().binding).user == "alice"


@pytest.mark.parametrize(
    "forgery",
    [{"thumbprint": OTHER}, {"role": Role.OPERATOR}, {"bank": "HDFC"}, {"now": Clock.now_s + 60}, {"user": "eve"}],
)
async def test_a_stolen_key_and_a_known_session_id_do_not_alter_the_session(gateway, access, forgery) -> None:
    """Session ids are written to the audit log."""
    login = await access.passwords.log_in("alice", "alice123", caller())
    claims = {"user": "alice", "role": login.role, "thumbprint": SHELL, "now": gateway.clock.now_s}
    forge = partial(TokenIssuer(TokenKeys(KEY), "payments.local").issue, token_id=login.token_id, **claims)
    gateway.clock.now_s += 60
    assert access.authenticator.authenticate(forge()[0], SHELL).user == "alice"
    assert token_error(access, forge(**forgery)[0], forgery.get("thumbprint", SHELL)) == ENDED


async def test_an_unconfirmed_clock_accepts_no_earlier_session_that_seems_unexpired(gateway, access) -> None:
    token = await gateway.log_in("alice")
    with unconfirmed_clock(), pytest.raises(Unavailable):
        access.authenticator.authenticate(token, SHELL)


async def test_an_ended_session_is_neither_current_nor_fresh_and_approves_nothing(gateway, access) -> None:
    token = await gateway.log_in("alice")
    alice = caller()._replace(principal=access.authenticator.authenticate(token, SHELL), token=token)
    assert access.step_up.is_login_fresh(alice, "a purpose")
    assert not access.step_up.is_login_fresh(alice)
    await access.sessions.end_sessions("alice")
    assert not access.step_up.is_login_fresh(alice, "a purpose")
    for ended in (alice, caller()._replace(approver=alice)):
        with pytest.raises(Unauthenticated):
            access.authenticator.require_current(ended)
    with pytest.raises(Unauthenticated):
        access.step_up.confirm_request(alice, Empty())


async def test_streams_learn_when_sessions_and_api_keys_expire_or_lose_their_provider(enrolling) -> None:
    await enrolling.enrol("HDFC", carol="1")
    token, authenticator = await enrolling.log_in("HDFC", "1"), enrolling.administered.access.authenticator
    session, key = map(enrolling.authenticate, (token, await enrolling.create_key(token)))
    enrolling.administered.clock.now_s += 600
    assert authenticator.remaining_s(session.token_id) == pytest.approx(3000, abs=1)
    ended: list[str] = []
    authenticator.watch_endings(ended.extend)
    await enrolling.declare(HDFC=None)
    assert set(ended) == {session.token_id, key.token_id}


async def test_a_logout_whose_commit_has_failed_is_not_final(gateway, access) -> None:
    await gateway.log_in("alice")
    with patch.object(gateway.store, "commit", side_effect=Unavailable("no commit")), pytest.raises(Unavailable):
        await access.sessions.end_sessions("alice")
    with pytest.raises(Unavailable):
        access.sessions.require_durable_endings()


async def test_no_session_starts_or_counts_as_ended_until_the_registry_is_open(gateway) -> None:
    token, alice = await gateway.log_in("alice"), await gateway.registry.load_enabled("alice", gateway.state)
    access = await gateway.start("up")
    with pytest.raises(Unavailable):
        access.authenticator.authenticate(token, SHELL)
    with pytest.raises(Unavailable):
        await gateway.log_in("alice")
    with pytest.raises(Unavailable):
        await access.sessions.log_in_verified(alice, caller(), SessionScope.ANY)


# -- passwords that users choose ---------------------------------------------------

NEW = "violet ladder tuesday"


async def test_a_new_password_ends_all_sessions_but_the_one_that_chose_it(
    gateway: Administered, access: Access
) -> None:
    old = (await access.passwords.log_in("alice", "alice123", caller())).token
    eve = (await access.passwords.log_in("eve", "eve123", caller())).token
    new = (await access.passwords.log_in("alice", "alice123", caller(), NEW)).token
    for later in (access, await gateway.start()):
        assert token_error(later, old) == ENDED
        assert later.authenticator.authenticate(new, SHELL).user == "alice"
        assert later.authenticator.authenticate(eve, SHELL).user == "eve"
        assert (await login_error(later, "alice", "alice123")).code is grpc.StatusCode.UNAUTHENTICATED
        assert (await later.passwords.log_in("alice", NEW, caller())).user == "alice"


async def test_a_new_password_needs_the_current_one(access: Access) -> None:
    error = await login_error(access, "alice", "guess", new=NEW)
    assert (error.code, error.message) == (grpc.StatusCode.UNAUTHENTICATED, "user or password is wrong")
    assert (await access.passwords.log_in("alice", "alice123", caller())).user == "alice"


@pytest.mark.parametrize("weak", ["short", "alice2026!", "ICICI-1234", "password1", "x" * 129])
async def test_a_guessable_new_password_is_rejected_and_changes_nothing(access: Access, weak: str) -> None:
    token = (await access.passwords.log_in("alice", "alice123", caller())).token
    error = await login_error(access, "alice", "alice123", new=weak)
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert [field for field, _ in error.violations] == ["new_password"]
    assert weak not in error.message
    assert access.authenticator.authenticate(token, SHELL).user == "alice"


async def test_an_invalid_new_password_is_reported_whatever_the_current_one_is(access: Access) -> None:
    """Otherwise a right guess would be confirmed unseen: the audit log has only logins and denials."""
    for user, password in (("alice", "alice123"), ("alice", "guess"), ("mallory", "guess")):
        error = await login_error(access, user, password, new="ICICI-1234")
        assert error.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_a_password_set_later_by_the_operator_replaces_the_users_own_permanently(
    gateway: Administered, access: Access
) -> None:
    await access.passwords.log_in("alice", "alice123", caller(), "first of two choices")
    token = (await access.passwords.log_in("alice", "first of two choices", caller(), NEW)).token
    await gateway.apply([replace(ALICE, accounts={"HDFC": 1}), EVE])
    assert access.authenticator.authenticate(token, SHELL).user == "alice", (
        "a new account does not change the user"
    )
    await gateway.apply([replace(ALICE, password_hash=hash_cheaply("reset by hand")), EVE])
    assert token_error(access, token) == ENDED
    assert (await access.passwords.log_in("alice", "reset by hand", caller())).user == "alice"
    await gateway.apply(USERS)
    for later in (access, await gateway.start()):
        assert (await login_error(later, "alice", NEW)).code is grpc.StatusCode.UNAUTHENTICATED
        assert (await later.passwords.log_in("alice", "alice123", caller())).user == "alice"


@pytest.mark.parametrize("changed", [[], [replace(ALICE, is_disabled=True)]])
async def test_a_user_who_was_removed_or_disabled_returns_with_the_password_they_chose(
    gateway: Administered, access: Access, changed: list[DeclaredUser]
) -> None:
    await access.passwords.log_in("alice", "alice123", caller(), NEW)
    await gateway.apply([EVE, *changed])
    await gateway.apply(USERS)
    assert (await login_error(access, "alice", "alice123")).code is grpc.StatusCode.UNAUTHENTICATED
    assert (await access.passwords.log_in("alice", NEW, caller())).user == "alice"


async def test_a_users_own_password_is_hashed_at_the_cost_set_in_the_users_file(gateway: Administered) -> None:
    """Otherwise response times would reveal which users exist and have chosen a password."""
    costly = replace(ALICE, password_hash=hash_password("alice123", COSTLY))
    assert cost_of(costly.password_hash) == cost_of(COSTLY)
    await gateway.apply([costly])
    await gateway.log_in("alice", new_password=NEW)
    chosen = (await gateway.store.registry.load_passwords(["alice"]))["alice"].password_hash
    assert (cost_of(chosen), chosen == costly.password_hash) == (cost_of(COSTLY), False)


# -- users that change while the gateway runs -------------------------------------


@pytest.mark.parametrize("restart", [False, True], ids=["while it runs", "before it starts"])
@pytest.mark.parametrize(
    "changed",
    [
        [],
        [replace(ALICE, role=Role.AUDITOR)],
        [replace(ALICE, password_hash=hash_cheaply("another1"))],
        [entry("alice")],
        [replace(ALICE, is_disabled=True)],
    ],
    ids=["removed", "another role", "another password", "hashed again", "disabled"],
)
async def test_a_changed_user_has_no_session_any_more(
    gateway: Administered, access: Access, changed: list[DeclaredUser], restart: bool
) -> None:
    alice = (await access.passwords.log_in("alice", "alice123", caller())).token
    eve = (await access.passwords.log_in("eve", "eve123", caller())).token
    if restart:
        access = await gateway.start("up")
    await gateway.apply([EVE, *changed], start_id="up")
    assert token_error(access, alice) == ENDED
    assert access.authenticator.authenticate(eve, SHELL).user == "eve"


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("changed", [[], [replace(ALICE, is_disabled=True)]])
async def test_reverting_a_change_does_not_revive_the_sessions_it_ended(
    gateway: Administered, access: Access, changed: list[DeclaredUser], restart: bool
) -> None:
    """Disabling a user for a moment is meant to end the session of a thief."""
    stolen = (await access.passwords.log_in("alice", "alice123", caller())).token
    gateway.clock.now_s += 0.001
    if restart:
        access = await gateway.start("up")
    await gateway.apply(changed, start_id="up")
    gateway.clock.now_s += 0.001
    await gateway.apply(USERS)
    gateway.clock.now_s += 0.001
    new = (await access.passwords.log_in("alice", "alice123", caller())).token
    for now_or_later in (access, await gateway.start()):
        assert token_error(now_or_later, stolen) == ENDED
        assert now_or_later.authenticator.authenticate(new, SHELL).user == "alice"


async def test_a_disabled_user_gets_the_same_error_as_an_unknown_one(gateway, access: Access) -> None:
    await gateway.change("alice", is_disabled=True)
    with pytest.raises(RpcError, match="password"):
        await access.passwords.log_in("alice", "alice123", caller())


@pytest.mark.parametrize("is_reverted", [False, True])
@pytest.mark.parametrize(
    ("function", "result", "new"),
    [("verify_password", True, ""), ("hash_password", hash_cheaply(NEW), NEW)],
    ids=["login", "change"],
)
async def test_a_user_who_is_disabled_while_a_password_is_hashed_gets_no_session_and_no_new_password(
    gateway: Administered, function: str, result: object, new: str, is_reverted: bool
) -> None:
    slow = SlowHashing()
    with patch.object(passwords, function, lambda *args: [slow(*args), result][1]):
        login = asyncio.create_task(gateway.log_in("alice", new_password=new))
        assert await asyncio.to_thread(slow.entered.acquire, timeout=10)
        await gateway.change("alice", is_disabled=True)
        await gateway.change("alice", is_disabled=not is_reverted)
        slow.go.set()
        with pytest.raises(RpcError, match="password"):
            await login
    assert (await gateway.change("alice", is_disabled=False)).sessions == 0
    assert await gateway.log_in("alice")


async def test_a_session_that_a_crash_has_left_of_a_user_who_was_disabled_and_enabled_is_not_valid(
    gateway,
) -> None:
    token, stored = await gateway.log_in("alice"), await gateway.store.sessions()
    for is_disabled in (True, False):
        await gateway.change("alice", is_disabled=is_disabled)
    await gateway.store.commit(GatewayChanges(sessions=SessionChanges(created=stored)))
    assert token_error(await gateway.start(), token) == ENDED
