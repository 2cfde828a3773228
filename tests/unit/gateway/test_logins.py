import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import apsw
import grpc
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from interbank.names import Identity, PeerKind
from interbank.v1 import payment_pb2 as pb
from nodes.gateway.api.payments import PaymentService
from nodes.gateway.auth import sessions as module
from nodes.gateway.auth.login_limiter import PAIR
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.auth.tokens import TokenIssuer
from nodes.rpc.context import Caller, Principal, set_caller
from nodes.rpc.errors import RpcError
from nodes.security.passwords import hash_password
from nodes.security.signing_keys import TokenKeys
from nodes.security.users import Role, User
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.sessions import SESSION_SCHEMA, Session, SessionStore
from tests.support.clock import Clock

ENDED = "this login has ended: log in again"
SHELL, OTHER = "thumbprint-of-shell", "thumbprint-of-another"
KEY = ec.generate_private_key(ec.SECP256R1())


def hash_cheaply(password: str) -> str:
    """Hash too cheaply for any users file, so that a login takes no time."""
    return hash_password(password, "$argon2id$v=19$m=8,t=1,p=1$")


USERS = {
    "alice": User("alice", Role.CUSTOMER, hash_cheaply("alice123"), {}, banks=("ICICI",)),
    "eve": User("eve", Role.AUDITOR, hash_cheaply("eve123"), {}),
}


def caller(thumbprint: str = SHELL) -> Caller:
    name = thumbprint.rpartition("-")[2]
    return Caller(Identity("payments.local", PeerKind.CLIENT, name), thumbprint, None)


class Gateway:
    """What a gateway keeps across restarts: clock, key and records."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.database = apsw.Connection(":memory:")
        self.database.execute(SESSION_SCHEMA)
        self.started: list[SessionManager] = []

    def start(
        self,
        users: Mapping[str, User] = USERS,
        key: ec.EllipticCurvePrivateKey = KEY,
        steady_clock: Clock | None = None,
    ) -> SessionManager:
        tokens, records = TokenIssuer(TokenKeys(key), "payments.local"), SessionStore(self.database)
        clocks = {"clock": self.clock, "steady_clock": steady_clock or self.clock}
        self.started.append(SessionManager(users, tokens, records, **clocks))
        return self.started[-1]


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    gateway = Gateway()
    yield gateway
    for logins in gateway.started:
        logins.close()


@pytest.fixture
def logins(gateway: Gateway) -> SessionManager:
    return gateway.start()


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
    monkeypatch.setattr(module, "verify_password", hashing)
    yield hashing
    hashing.go.set()


async def refusal_of_login(
    logins: SessionManager, user: str, password: str, thumbprint: str = SHELL, new: str = ""
) -> RpcError:
    with pytest.raises(RpcError) as caught:
        await logins.log_in(user, password, caller(thumbprint), new)
    return caught.value


def refusal_of_token(logins: SessionManager, token: str, thumbprint: str = SHELL) -> str:
    with pytest.raises(RpcError) as caught:
        logins.authenticate(token, thumbprint)
    assert caught.value.code == grpc.StatusCode.UNAUTHENTICATED
    return caught.value.message


# -- logging in ---------------------------------------------------------------


async def test_the_right_password_gives_a_valid_token(gateway: Gateway, logins: SessionManager) -> None:
    logged_in = await logins.log_in("eve", "eve123", caller())
    assert (logged_in.user, logged_in.role) == ("eve", 3)
    assert logged_in.expires_at == gateway.clock.now_s + 3600
    login = logins.authenticate(logged_in.token, SHELL)
    assert (login.user, login.role, login.expires_at) == ("eve", 3, logged_in.expires_at)


async def test_the_repr_of_a_login_hides_its_token(logins: SessionManager) -> None:
    logged_in = await logins.log_in("alice", "alice123", caller())
    assert logged_in.token not in repr(logged_in)


async def test_a_wrong_password_and_an_unknown_user_get_the_same_answer(logins: SessionManager) -> None:
    wrong = await refusal_of_login(logins, "alice", "eve123")
    unknown = await refusal_of_login(logins, "mallory", "eve123")
    assert wrong.code == unknown.code == grpc.StatusCode.UNAUTHENTICATED
    assert wrong.message == unknown.message == "user or password is wrong"


COSTLY = "$argon2id$v=19$m=16,t=3,p=2$" + "A" * 22 + "$" + "B" * 43
"""A hash that takes twice the memory and more passes."""


def cost_of(password_hash: str) -> tuple[str, int, int]:
    *costs, salt, derived = password_hash.split("$")
    return "$".join(costs), len(salt), len(derived)


async def test_an_unknown_user_costs_as_much_as_a_real_one_and_always_the_same(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So response times reveal neither the users with a costlier hash nor the others."""
    asked: list[str] = []
    # Not even a matching password lets an unknown user in.
    monkeypatch.setattr(module, "verify_password", lambda _, password_hash: asked.append(password_hash) or True)
    users = USERS | {"rich": replace(USERS["alice"], name="rich", password_hash=COSTLY)}
    costs = []
    for _ in range(2):  # a restart changes nothing
        logins = gateway.start(users)
        for number in range(300):
            gateway.clock.now_s += 60
            await refusal_of_login(logins, f"stranger{number}", "guess")
        costs.append([cost_of(password_hash) for password_hash in asked])
        asked.clear()
    assert costs[0] == costs[1]
    assert set(costs[0]) == {cost_of(user.password_hash) for user in users.values()}
    assert 50 < costs[0].count(cost_of(COSTLY)) < 150


async def test_nobody_can_log_in_if_there_are_no_users(gateway: Gateway) -> None:
    refused = await refusal_of_login(gateway.start({}), "alice", "alice123")
    assert refused.code == grpc.StatusCode.UNAUTHENTICATED


@pytest.mark.parametrize(
    "user", ["", "Alice", "alice ", "alice@HDFC", "a\0", "' OR 1=1 --", "x" * 33, "x" * 2**20, "аlice"]
)
async def test_an_invalid_user_name_is_refused_and_the_field_named(logins: SessionManager, user: str) -> None:
    refused = await refusal_of_login(logins, user, "alice123")
    assert refused.code == grpc.StatusCode.INVALID_ARGUMENT
    assert [field for field, _ in refused.violations] == ["user"]


@pytest.mark.parametrize("password", ["", "alice123\0", "x" * 129, "x" * 2**20])
async def test_an_invalid_password_is_refused_and_not_repeated(logins: SessionManager, password: str) -> None:
    refused = await refusal_of_login(logins, "alice", password)
    assert refused.code == grpc.StatusCode.INVALID_ARGUMENT
    assert refused.message == "password: must be 1 to 128 characters, none of them NUL"
    assert [field for field, _ in refused.violations] == ["password"]


async def test_a_password_of_128_characters_is_checked(logins: SessionManager) -> None:
    assert (await refusal_of_login(logins, "alice", "é" * 128)).code == grpc.StatusCode.UNAUTHENTICATED


# -- guessing and flooding ----------------------------------------------------


async def test_concurrent_right_passwords_do_not_count_as_wrong(logins: SessionManager) -> None:
    count = PAIR.failures_max * 3
    logged_in = await asyncio.gather(*(logins.log_in("alice", "alice123", caller()) for _ in range(count)))
    assert len({each.token for each in logged_in}) == count


async def test_a_flood_of_logins_is_shed_and_checked_one_at_a_time(
    logins: SessionManager, hashing: SlowHashing
) -> None:
    flood = [
        asyncio.create_task(logins.log_in(f"user-{number % 7}", "wrong", caller(f"thumbprint-{number}")))
        for number in range(1000)
    ]
    assert await asyncio.to_thread(hashing.entered.acquire, timeout=10)
    hashing.go.set()
    refused = await asyncio.gather(*flood, return_exceptions=True)
    codes = [refusal.code for refusal in refused if isinstance(refusal, RpcError)]
    assert codes.count(grpc.StatusCode.UNAUTHENTICATED) == 64
    assert codes.count(grpc.StatusCode.RESOURCE_EXHAUSTED) == 936
    assert all(refusal.retry_after_s for refusal in refused[64:] if isinstance(refusal, RpcError))
    assert hashing.running_max == 1


async def test_a_user_who_logs_in_again_and_again_delays_others_by_one_login_only(
    logins: SessionManager, hashing: SlowHashing
) -> None:
    ended: list[str] = []

    async def log_in(user: str, thumbprint: str) -> None:
        await logins.log_in(user, "right", caller(thumbprint))
        ended.append(user)

    flood = [asyncio.create_task(log_in("alice", SHELL)) for _ in range(20)]
    assert await asyncio.to_thread(hashing.entered.acquire, timeout=10)
    other = asyncio.create_task(log_in("eve", OTHER))
    await asyncio.sleep(0)
    hashing.go.set()
    await asyncio.gather(other, *flood)
    assert ended.index("eve") <= 2


async def test_a_throttled_guesser_is_refused_at_once_and_takes_nobodys_turn(
    logins: SessionManager, hashing: SlowHashing
) -> None:
    hashing.go.set()
    for _ in range(PAIR.failures_max):
        await refusal_of_login(logins, "alice", "guess")
    hashing.go.clear()
    other = asyncio.create_task(logins.log_in("eve", "right", caller(OTHER)))
    await asyncio.sleep(0)
    refused = await asyncio.wait_for(refusal_of_login(logins, "alice", "guess"), 5)
    assert refused.code is grpc.StatusCode.RESOURCE_EXHAUSTED
    hashing.go.set()
    await other


async def test_a_shed_login_does_not_count_as_wrong(logins: SessionManager, hashing: SlowHashing) -> None:
    flood = [
        asyncio.create_task(logins.log_in(f"user-{n}", "wrong", caller(f"thumbprint-{n}"))) for n in range(64)
    ]
    assert await asyncio.to_thread(hashing.entered.acquire, timeout=10)
    busy = "this node has too many logins in progress; try again later"
    for _ in range(PAIR.failures_max * 2):
        assert (await refusal_of_login(logins, "alice", "right")).message == busy
    hashing.go.set()
    await asyncio.gather(*flood, return_exceptions=True)
    assert (await logins.log_in("alice", "right", caller())).user == "alice"


async def test_a_caller_that_leaves_frees_its_place(logins: SessionManager, hashing: SlowHashing) -> None:
    flood = [
        asyncio.create_task(logins.log_in(f"user-{n}", "wrong", caller(f"thumbprint-{n}"))) for n in range(64)
    ]
    assert await asyncio.to_thread(hashing.entered.acquire, timeout=10)
    for task in flood:
        task.cancel()
    await asyncio.gather(*flood, return_exceptions=True)
    hashing.go.set()
    assert (await logins.log_in("alice", "right", caller())).user == "alice"


# -- the end of a login (A17, A21) --------------------------------------------


async def test_a_logout_ends_only_its_own_token_and_survives_a_restart(
    gateway: Gateway, logins: SessionManager
) -> None:
    token = (await logins.log_in("alice", "alice123", caller())).token
    other = (await logins.log_in("alice", "alice123", caller())).token
    logins.log_out(logins.authenticate(token, SHELL))
    for later in (logins, gateway.start()):
        assert refusal_of_token(later, token) == ENDED
        assert later.authenticate(other, SHELL).user == "alice"


async def test_a_logout_that_cannot_be_recorded_fails(gateway: Gateway, logins: SessionManager) -> None:
    token = (await logins.log_in("alice", "alice123", caller())).token
    login = logins.authenticate(token, SHELL)
    gateway.database.pragma("query_only", True)
    with pytest.raises(apsw.ReadOnlyError):
        logins.log_out(login)
    assert logins.authenticate(token, SHELL) == login


async def test_logging_out_everywhere_ends_all_logins_of_that_user_only(
    gateway: Gateway, logins: SessionManager
) -> None:
    tokens = [(await logins.log_in("alice", "alice123", caller())).token for _ in range(3)]
    eve = (await logins.log_in("eve", "eve123", caller())).token
    logins.log_out(logins.authenticate(tokens[1], SHELL), everywhere=True)
    for later in (logins, gateway.start()):
        assert [refusal_of_token(later, token) for token in tokens] == [ENDED] * 3
        assert later.authenticate(eve, SHELL).user == "eve"


async def test_users_see_their_valid_logins_newest_first(gateway: Gateway, logins: SessionManager) -> None:
    began = gateway.clock.now_s
    for _ in range(3):
        await logins.log_in("alice", "alice123", caller())
        gateway.clock.now_s += 1500
    for later in (logins, gateway.start()):
        assert [(login.certificate, login.since) for login in later.held("alice")] == [
            ("client/shell", began + 3000),
            ("client/shell", began + 1500),
        ]
    assert logins.held("mallory") == []


async def test_long_lists_of_logins_let_other_work_run_in_between(gateway: Gateway) -> None:
    records, ends = SessionStore(gateway.database), gateway.clock.now_s + 3600
    stamp = module._stamp(USERS["alice"])
    records.write([], [Session(str(n), "alice", stamp, "client/shell", SHELL, 0.0, ends) for n in range(1000)], [])
    loop: Any = SimpleNamespace()
    service: Any = PaymentService(gateway.start(), loop, *[cast("Any", None)] * 2)
    set_caller(caller()._replace(principal=Principal("alice", Role.CUSTOMER, "1", ends)))
    call: Any = SimpleNamespace(add_done_callback=lambda _: None)
    listings = [asyncio.create_task(service.ListSessions(pb.ListSessionsRequest(), call)) for _ in range(8)]
    done = [0]
    while done[-1] < len(listings):
        await asyncio.sleep(0)
        done.append(sum(listing.done() for listing in listings))
    assert max(after - before for before, after in pairwise(done)) == 1
    assert [len((await listing).logins) for listing in listings] == [1000] * len(listings)


async def test_a_login_beyond_the_limit_ends_the_oldest(
    gateway: Gateway, logins: SessionManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_LOGINS_OF_USER_MAX", 3)
    tokens = [(await logins.log_in("alice", "alice123", caller())).token for _ in range(5)]
    assert [refusal_of_token(logins, token) for token in tokens[:2]] == [ENDED] * 2
    assert [logins.authenticate(token, SHELL).user for token in tokens[2:]] == ["alice"] * 3


async def test_expired_logins_are_deleted_at_the_users_next_login(
    gateway: Gateway, logins: SessionManager
) -> None:
    for _ in range(3):
        await logins.log_in("alice", "alice123", caller())
    gateway.clock.now_s += 3600
    await logins.log_in("alice", "alice123", caller())
    assert gateway.database.execute("SELECT count(*) FROM login").get == 1


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_no_login_lasts_longer_because_a_clock_is_set_back(gateway: Gateway, is_restarted: bool) -> None:
    """One from a clock that was hours ahead came to life when that time had come."""
    steady = Clock()
    logins = gateway.start(steady_clock=steady)
    token = (await logins.log_in("alice", "alice123", caller())).token
    gateway.clock.now_s -= 6 * 3600
    if is_restarted:
        logins = gateway.start(steady_clock=steady)
    assert refusal_of_token(logins, token) == "the token is not valid: log in again"
    steady.now_s += 6 * 3600
    gateway.clock.now_s += 6 * 3600
    assert refusal_of_token(logins, token) == ENDED


async def test_a_stolen_key_and_a_known_login_id_do_not_give_anothers_login(logins: SessionManager) -> None:
    """Login ids are written to the audit log."""
    login = logins.authenticate((await logins.log_in("alice", "alice123", caller())).token, SHELL)
    forger, now = TokenIssuer(TokenKeys(KEY), "payments.local"), Clock.now_s
    forged, _ = forger.issue("alice", login.role, token_id=login.token_id, thumbprint=OTHER, now=now)
    assert refusal_of_token(logins, forged, OTHER) == ENDED


# -- passwords that users choose ---------------------------------------------------

NEW = "violet ladder tuesday"


async def test_a_new_password_ends_all_logins_but_the_one_that_chose_it(
    gateway: Gateway, logins: SessionManager
) -> None:
    old = (await logins.log_in("alice", "alice123", caller())).token
    eve = (await logins.log_in("eve", "eve123", caller())).token
    new = (await logins.log_in("alice", "alice123", caller(), NEW)).token
    for later in (logins, gateway.start()):
        assert refusal_of_token(later, old) == ENDED
        assert later.authenticate(new, SHELL).user == "alice"
        assert later.authenticate(eve, SHELL).user == "eve"
        assert (await refusal_of_login(later, "alice", "alice123")).code is grpc.StatusCode.UNAUTHENTICATED
        assert (await later.log_in("alice", NEW, caller())).user == "alice"


async def test_a_new_password_needs_the_current_one(logins: SessionManager) -> None:
    refused = await refusal_of_login(logins, "alice", "guess", new=NEW)
    assert (refused.code, refused.message) == (grpc.StatusCode.UNAUTHENTICATED, "user or password is wrong")
    assert (await logins.log_in("alice", "alice123", caller())).user == "alice"


@pytest.mark.parametrize("weak", ["short", "alice2026!", "ICICI-1234", "password1", "x" * 129])
async def test_a_guessable_new_password_is_refused_and_changes_nothing(logins: SessionManager, weak: str) -> None:
    token = (await logins.log_in("alice", "alice123", caller())).token
    refused = await refusal_of_login(logins, "alice", "alice123", new=weak)
    assert refused.code is grpc.StatusCode.INVALID_ARGUMENT
    assert [field for field, _ in refused.violations] == ["new_password"]
    assert weak not in refused.message
    assert logins.authenticate(token, SHELL).user == "alice"


async def test_an_invalid_new_password_is_reported_whatever_the_current_one_is(logins: SessionManager) -> None:
    """Otherwise a right guess would be confirmed unseen: the audit log has only logins and denials."""
    for user, password in (("alice", "alice123"), ("alice", "guess"), ("mallory", "guess")):
        refused = await refusal_of_login(logins, user, password, new="ICICI-1234")
        assert refused.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_a_password_set_later_by_the_operator_replaces_the_users_own_for_good(
    gateway: Gateway, logins: SessionManager
) -> None:
    await logins.log_in("alice", "alice123", caller(), "first of two choices")
    token = (await logins.log_in("alice", "first of two choices", caller(), NEW)).token
    logins.use_users(USERS | {"alice": replace(USERS["alice"], accounts={"HDFC": 1})})
    assert logins.authenticate(token, SHELL).user == "alice", "another account is no other user"
    reset = USERS | {"alice": replace(USERS["alice"], password_hash=hash_cheaply("reset by hand"))}
    logins.use_users(reset)
    assert refusal_of_token(logins, token) == ENDED
    assert (await logins.log_in("alice", "reset by hand", caller())).user == "alice"
    logins.use_users(USERS)
    for later in (logins, gateway.start()):
        assert (await refusal_of_login(later, "alice", NEW)).code is grpc.StatusCode.UNAUTHENTICATED
        assert (await later.log_in("alice", "alice123", caller())).user == "alice"


@pytest.mark.parametrize("changed", [{}, {"alice": replace(USERS["alice"], is_disabled=True)}])
async def test_a_user_who_was_removed_or_disabled_returns_with_the_password_they_chose(
    logins: SessionManager, changed: dict[str, User]
) -> None:
    await logins.log_in("alice", "alice123", caller(), NEW)
    logins.use_users({"eve": USERS["eve"], **changed})
    logins.use_users(USERS)
    assert (await refusal_of_login(logins, "alice", "alice123")).code is grpc.StatusCode.UNAUTHENTICATED
    assert (await logins.log_in("alice", NEW, caller())).user == "alice"


async def test_a_users_own_password_is_hashed_at_the_cost_set_in_the_users_file(gateway: Gateway) -> None:
    """Otherwise response times would reveal which users exist and have chosen a password."""
    costly = replace(USERS["alice"], password_hash=hash_password("alice123", COSTLY))
    assert cost_of(costly.password_hash) == cost_of(COSTLY)
    await gateway.start({"alice": costly}).log_in("alice", "alice123", caller(), NEW)
    assert cost_of(gateway.database.execute("SELECT password_hash FROM own_password").get) == cost_of(COSTLY)


async def test_logins_and_passwords_are_stored_in_the_gateways_file(tmp_path: Path) -> None:
    for password, new in (("alice123", NEW), (NEW, "")):
        store = GatewayStore.open(tmp_path / "gateway.db")
        logins = SessionManager(USERS, TokenIssuer(TokenKeys(KEY), "payments.local"), store.logins)
        await logins.log_in("alice", password, caller(), new)
        assert len(logins.held("alice")) == (1 if new else 2)
        logins.close()
        store.close()


# -- users that change while the gateway runs -------------------------------------


@pytest.mark.parametrize("is_restarted", [False, True], ids=["while it runs", "before it starts"])
@pytest.mark.parametrize(
    "changed",
    [
        {},
        {"alice": replace(USERS["alice"], role=Role.AUDITOR)},
        {"alice": replace(USERS["alice"], password_hash=hash_cheaply("another1"))},
        {"alice": replace(USERS["alice"], password_hash=hash_cheaply("alice123"))},
        {"alice": replace(USERS["alice"], is_disabled=True)},
    ],
    ids=["removed", "another role", "another password", "hashed again", "disabled"],
)
async def test_a_changed_user_has_no_login_any_more(
    gateway: Gateway, logins: SessionManager, changed: dict[str, User], is_restarted: bool
) -> None:
    alice = (await logins.log_in("alice", "alice123", caller())).token
    eve = (await logins.log_in("eve", "eve123", caller())).token
    users = {"eve": USERS["eve"], **changed}
    if is_restarted:
        logins = gateway.start(users)
    else:
        logins.use_users(users)
    assert refusal_of_token(logins, alice) == ENDED
    assert logins.authenticate(eve, SHELL).user == "eve"


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("changed", [{}, {"alice": replace(USERS["alice"], is_disabled=True)}])
async def test_reverting_a_change_does_not_revive_the_logins_it_ended(
    gateway: Gateway, logins: SessionManager, changed: dict[str, User], is_restarted: bool
) -> None:
    """Disabling a user for a moment is meant to end the login of a thief."""
    stolen = (await logins.log_in("alice", "alice123", caller())).token
    gateway.clock.now_s += 0.001
    if is_restarted:
        logins = gateway.start(changed)
    else:
        logins.use_users(changed)
    gateway.clock.now_s += 0.001
    logins.use_users(USERS)
    gateway.clock.now_s += 0.001
    new = (await logins.log_in("alice", "alice123", caller())).token
    for now_or_later in (logins, gateway.start()):
        assert refusal_of_token(now_or_later, stolen) == ENDED
        assert now_or_later.authenticate(new, SHELL).user == "alice"


async def test_a_disabled_user_is_answered_like_an_unknown_one(logins: SessionManager) -> None:
    logins.use_users({"alice": replace(USERS["alice"], is_disabled=True)})
    with pytest.raises(RpcError, match="user or password is wrong"):
        await logins.log_in("alice", "alice123", caller())


@pytest.mark.parametrize(
    ("work", "answer", "new"), [("verify_password", True, ""), ("hash_password", "a hash", NEW)]
)
async def test_a_user_who_is_removed_during_the_password_check_is_not_logged_in(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch, work: str, answer: object, new: str
) -> None:
    logins, slow = gateway.start(), SlowHashing()
    monkeypatch.setattr(module, work, lambda *given: [slow(*given), answer][1])
    login = asyncio.create_task(logins.log_in("alice", "alice123", caller(), new))
    assert await asyncio.to_thread(slow.entered.acquire, timeout=10)
    logins.use_users({"eve": USERS["eve"]})
    slow.go.set()
    with pytest.raises(RpcError, match="user or password is wrong"):
        await login
    logins.use_users(USERS)
    assert logins.held("alice") == []


async def test_passwords_are_checked_at_a_lower_priority_than_payments(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    def own_priority() -> int:
        return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())

    seen: list[int] = []
    monkeypatch.setattr(module, "verify_password", lambda *_: seen.append(own_priority()) or True)
    await gateway.start().log_in("alice", "alice123", caller())
    assert seen == [min(19, own_priority() + 5)]
