"""After going back, nobody can do anything that they could not do both at that moment and at the end.

A `Campus` makes random changes through users.json, the gateway's real services and real banks. It then finds out
what everybody can do by trying every credential that has ever existed, and never by repeating the rule.
"""

import asyncio
import dataclasses
import inspect
import os
import re
import time
from contextlib import asynccontextmanager, suppress
from datetime import UTC
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from interbank.v1 import admin_pb2, feed_pb2, webhook_pb2
from nodes.common.clock import clock
from nodes.core.coordinator import Decided
from nodes.core.follow_ons import void_of
from nodes.core.history.step_back import take_user_back
from nodes.core.ledger import AccountStatus
from nodes.core.limits import UserLimits
from nodes.core.mandates import end_key, revocation_of
from nodes.core.models import BY_OPERATOR, Kind
from nodes.core.roles import Role
from nodes.core.users.activation import claimed_user
from nodes.core.users.banks import Bank
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.registry import NO_LIMITS, User
from nodes.gateway.auth.passkeys import PasskeyRequired
from nodes.gateway.registry.opening import opening_of, with_opening_id
from nodes.gateway.services.credentials.revocations import lock_user as lock
from nodes.gateway.services.events.service import FeedService
from nodes.gateway.services.events.webhooks import WebhookService
from nodes.gateway.services.users.enrolment import CustomerService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import RpcError
from nodes.rpc.interceptors.base import current_call
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites
from orchestrator.backup.report import describe_plan
from tests.support.authenticator import Authenticator
from tests.support.checkout import grant
from tests.support.every_kind import authorization, new_id, order
from tests.support.gateway.administered import Administered, hash_cheaply
from tests.support.gateway.calling import ORIGIN, Passkeys
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.enrolling import CONSOLE, Enrolling
from tests.support.in_process_cluster import BANKS, OPENING_MINOR
from tests.support.recovery import log_location, logging_commits
from tests.support.recovery_site import original as original
from tests.support.recovery_site import site as site
from tests.support.registry import banks_request, users_request
from tests.support.timing import Clock

pytestmark = pytest.mark.slow

ALLOWS_NOTHING = {"name", "credential_version", "changed_at_us", "changed_by", "set_at_us", "fingerprint"}
ALLOWS_NOTHING |= {"unpaid_withdrawals"}
"""The fields of `User` that are mere bookkeeping."""
MAIL_SAFEGUARDS = {"mail_links_off", "mail_reset_at_us"}
"""These histories have no mail server, so test_restored_access.py checks that these fields survive."""

CEILING_MINOR = 20_000
AMOUNTS = 10, 100, 1000
ORIGINS = "https://a.example", "https://b.example"
WHY = {"actor": "eve", "reason": "why"}
CHANGES = []


def change(function):
    CHANGES.append(function)
    return function


class Campus:
    def __init__(self, site, random, monkeypatch):
        self.site, self.random, self.numbers = site, random, count()
        self.now_us, self.monotonic = time.time_ns() // 1000, Clock()
        monkeypatch.setattr(time, "time_ns", lambda: self.tick() * 1000)
        monkeypatch.setattr(clock, "now_us", self.tick)
        monkeypatch.setattr(clock, "now_s", lambda: self.tick() / 1e6)
        monkeypatch.setattr("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None)
        monkeypatch.setattr("nodes.gateway.auth.passwords.hash_password", lambda text, *_: hash_cheaply(text))
        monkeypatch.setattr("nodes.gateway.auth.passwords.validate_new_password", lambda *_: None)
        monkeypatch.setattr(
            "nodes.gateway.services.users.new_accounts.NewAccounts.find_taken", AsyncMock(return_value="")
        )
        monkeypatch.setattr("nodes.gateway.services.users.new_accounts.NewAccounts.require_openable", AsyncMock())
        monkeypatch.setattr("orchestrator.backup.recover_cluster.read_users", lambda _: [*self.file.values()])
        self.passwords, self.devices, self.keys, self.links = {}, {}, [], []
        self.users, self.mandates, self.authorizations = [], [], []
        accounts = dict.fromkeys(BANKS, OPENING_MINOR)
        self.file = {
            name: DeclaredUser(name, Role.CUSTOMER, self.new_hash(name), accounts) for name in ("alice", "bob")
        }
        text = site.folder.config.read_text()
        for bank in BANKS:
            text = text.replace(f"\n  {bank}:\n", f"\n  {bank}:\n    ceiling: {CEILING_MINOR // 100}\n")
        site.folder.config.write_text(text)

    def tick(self):
        self.now_us += 1000
        return self.now_us

    def unique(self, prefix):
        return f"{prefix}{next(self.numbers)}"

    def new_password(self, name):
        self.passwords.setdefault(name, []).append(password := self.unique("password "))
        return password

    def new_hash(self, name):
        return hash_cheaply(self.new_password(name))

    def pick(self, condition=lambda _: True):
        """Return a name, mostly of a user whom many changes affect. If no user fits, the gateway refuses it."""
        names = [user.name for user in self.users if condition(user)] or ["nobody"]
        return self.random.choices(names, [5 if name in ("alice", "bob") else 1 for name in names])[0]

    def pick_active(self, condition=lambda _: True):
        return self.pick(
            lambda user: user.is_enabled and (user.password_digest or user.passkeys) and condition(user)
        )

    @asynccontextmanager
    async def gateway(self):
        async with await database_at(self.site.paths["gateway"]).open_gateway() as store:
            self.node = node = Administered(store)
            node.clock.now_s = self.now_us / 1e6
            with logging_commits(store, log_location(self.site.root)):
                self.bank = Enrolling(node, SimpleNamespace(issuer="https://id.example"))
                await node.start(monotonic=self.monotonic)
                self.bank.customers, self.api = CustomerService(node.engine, node.access), Passkeys(self.bank)
                self.webhooks = WebhookService(node.access, node.engine, Mock(), dict)
                self.api.consents = []
                await self.api.connect()
                self.users = await store.registry.read_users("", 999)
                try:
                    yield store
                finally:
                    await node.close()

    def make(self, step):
        async def at_gateway():
            async with self.gateway():
                with suppress(RpcError):  # A random change is often refused.
                    await step(self)

        if inspect.iscoroutinefunction(step):
            asyncio.run(at_gateway())
        with self.site.running() as nodes:
            nodes.now_us = self.tick()
            for bank in nodes.banks.values():
                bank.participant.ceiling_minor = CEILING_MINOR
            self.users = run_without_loop(nodes.gateway.store.registry.read_users("", 999))
            self.open_accounts(nodes)
            if not inspect.iscoroutinefunction(step):
                step(self, nodes)
            self.now_us = nodes.now_us

    def open_accounts(self, nodes):
        """Ask the banks for their votes, as a running gateway does."""
        store, users = nodes.gateway.store, {user.name: user for user in self.users}
        for name, banks in run_without_loop(store.registry.load_pending(users)).items():
            for bank in banks:
                opening = opening_of(name, bank, users[name].account_at(bank).opening_minor, "INR")
                nodes.submit(with_opening_id(opening, 0))
                if run_without_loop(nodes.banks[bank].store.load_accounts([name])):
                    run_without_loop(store.commit(GatewayChanges(registry=RegistryWrites(opened=[(name, bank)]))))

    async def apply(self, users):
        request = users_request(users, mode=admin_pb2.APPLY_MODE_OVERWRITE, dry_run=True)
        request.confirmed[:] = [planned.id for planned in (await self.node.call("ApplyUsers", request)).changes]
        request.dry_run = False
        await self.node.call("ApplyUsers", request)

    async def edit_file(self, name, entry):
        edited = {**self.file, name: entry}
        await self.apply(filter(None, edited.values()))
        self.file = {name: entry for name, entry in edited.items() if entry}

    async def try_logins(self, name):
        """Yield a session and the credential for everything that lets the user in."""
        for credential in (*self.passwords.get(name, ()), *self.devices.get(name, ())):
            self.monotonic.now_s += 3600  # This refills the limit on wrong passwords.
            with suppress(RpcError):
                if isinstance(credential, str):
                    login = await self.node.access.passwords.log_in(name, credential, CONSOLE)
                    yield self.api.as_token(login.token), credential
                else:
                    yield await self.api.log_in_with(credential), credential

    async def as_user(self, name, method, /, **fields):
        """Call the gateway as the user, with any confirmation. Returns the response and the session."""
        for session, credential in [login async for login in self.try_logins(name)][-1:]:
            if isinstance(credential, str) and method in ("CreateApiKey", "BeginPasskeyRegistration"):
                fields["password"] = credential
            try:
                return await self.api.call(session, method, **fields), session
            except PasskeyRequired:
                return await self.api.confirm(session, credential, method, **fields), session
        raise RpcError("cannot log in")

    async def rights(self):
        """Return everything that anybody can do. Each right begins with the user or setting that it concerns."""
        rights = set()
        async with self.gateway() as store:
            registry = self.node.registry
            for user in self.users:
                rights |= {(user.name, *right) async for right in self.rights_of(user, store)}
                rights |= {(user.name, *right) async for right in self.rights_of_accounts(user)}
            for name, secret in self.keys:
                with suppress(RpcError):
                    await self.node.access.api_keys.admit(secret, self.unique("192.0.2."))
                    self.node.access.authenticator.authenticate(secret, "any certificate")
                    rights.add((name, "use the API key", secret))
            for endpoint in await store.tables.endpoints.read_rows():
                set_caller(OPERATOR)
                request = webhook_pb2.CheckEndpointRequest(endpoint_id=endpoint.id)
                if (found := (await self.webhooks.CheckEndpoint(request, None)).endpoint).secret:
                    rights.add((endpoint.user, "receive events", found.url, found.secret))
            for kind, originals in ((Kind.CHARGE, self.mandates), (Kind.CAPTURE, self.authorizations)):
                for key in (transaction.key for transaction in originals):
                    ending = end_key(key) if kind is Kind.CHARGE else key
                    if await store.load_decisions([key]) and not await store.load_follow_ons([ending]):
                        rights.add(("", kind, key))
            rights |= {("", "log in at", provider) for provider in registry.providers.values()}
            rights |= {("", "act alone")} if not registry.second_approver else set()
            for bank in registry.banks.values():
                cap_minor = bank.net_debit_cap_minor or max(AMOUNTS)
                rights |= {("", "owe", bank.name, minor) for minor in AMOUNTS if minor <= cap_minor}
        return rights

    async def rights_of(self, user, store):
        async for session, credential in self.try_logins(user.name):
            yield "log in", credential, session.principal.role
        for token in self.links:
            with suppress(RpcError):
                if (await self.api.call(CONSOLE, "CheckActivation", token=token)).user == user.name:
                    yield "activate", token
        if user.identity and self.node.registry.admits(user):
            yield "log in", user.identity, user.role
        if user.merchant:
            for right in (user.merchant.name, *user.merchant.origins):
                yield "be trusted as", right
        for name in (await store.registry.load_display_names([user.name])).values():
            yield "be shown as", name

    async def rights_of_accounts(self, user):
        for account in user.accounts:
            if account.iban:
                yield "be paid at", account.iban
            async with await database_at(self.site.paths[account.bank]).open_bank(account.bank) as ledger:
                found = await ledger.load_accounts([user.name])
            if found and found[0].status is AccountStatus.ACTIVE:
                yield "be paid", account.bank
                for limit in (
                    UserLimits.__struct_fields__ if user.is_enabled and user.role is Role.CUSTOMER else ()
                ):
                    for minor in AMOUNTS:
                        if minor <= (getattr(user.limits or NO_LIMITS, limit) or minor):
                            yield "be debited", account.bank, limit, minor


# -- users.json -----------------------------------------------------------------


def random_entry(campus, name):
    random, role = campus.random, campus.random.choice([Role.CUSTOMER, *Role])
    accounts = {random.choice(BANKS): random.choice([0, 500, 5_000_000])}
    return DeclaredUser(name, role, campus.new_hash(name), accounts, omitted=("is_disabled", "limits", "merchant"))


@change
async def declare_user(campus):
    await campus.edit_file(name := campus.unique("declared"), random_entry(campus, name))


@change
async def edit_entry(campus):
    random = campus.random
    entry = random.choice([*campus.file.values()])
    edit = random.choice([
        {"password_hash": campus.new_hash(entry.name)},
        {"is_disabled": not entry.is_disabled},
        {"limits": UserLimits(random.choice(AMOUNTS), None)},
        {"accounts": {random.choice(BANKS): 300, **entry.accounts}},
        {"ibans": {} if entry.ibans else {next(iter(entry.accounts)): "DE89370400440532013000"}},
    ])  # fmt: skip
    await campus.edit_file(entry.name, dataclasses.replace(entry, omitted=(), **edit))


@change
async def delete_entry(campus):
    await campus.edit_file(campus.random.choice(sorted(campus.file.keys() - {"alice", "bob"}) or ["nobody"]), None)


@change
async def declare_user_without_the_file(campus):
    await campus.apply([*campus.file.values(), random_entry(campus, campus.unique("intruder"))])


# -- the operator's calls -------------------------------------------------------


@change
async def add_user(campus):
    name, role = campus.unique("added"), campus.random.choice([Role.CUSTOMER, *Role])
    await campus.node.add(name, role=role, password_hash=campus.new_hash(name), accounts=[{"bank": "HDFC"}])


def setting(draw, condition=lambda _: True):
    @change
    async def change_user(campus):
        name = campus.pick(condition)
        await campus.node.change(name, **draw(campus, name))


def is_customer(user):
    return user.role is Role.CUSTOMER and not user.identity


setting(lambda campus, name: {"password_hash": campus.new_hash(name), "remove_passkeys": True})
setting(lambda campus, _: {"role": campus.random.choice([*Role])})
setting(lambda *_: {"is_disabled": True})
setting(lambda *_: {"is_disabled": False}, lambda user: user.is_disabled and not user.is_unenrolled)
setting(lambda campus, _: {"limits": {"per_payment_minor": campus.random.choice(AMOUNTS)}})
setting(lambda campus, _: {"limits": {"per_day_minor": campus.random.choice(AMOUNTS)}})
setting(lambda *_: {"remove_per_payment_limit": True, "remove_per_day_limit": True}, lambda user: user.limits)
setting(
    lambda *_: {"accounts": [{"bank": "SBI", "opening_minor": 700}]},
    lambda user: not (user.account_at("SBI") or user.enrolled_by),
)
setting(lambda campus, _: {"display_name": campus.unique("Anna ")})
setting(lambda campus, _: {"subject": campus.unique("staff")}, lambda user: user.role is not Role.CUSTOMER)
setting(lambda *_: {"subject": ""}, lambda user: user.identity and not user.enrolled_by)
setting(lambda *_: {"remove_merchant": True}, lambda user: user.merchant)
for _ in range(2):
    setting(
        lambda campus, name: {
            "merchant": {
                "name": campus.random.choice([name, name, f"New {name}"]),
                "origins": campus.random.sample(ORIGINS, campus.random.randint(1, 2)),
            }
        },
        is_customer,
    )


@change
async def secure_user(campus):
    await campus.api.secure(campus.pick())


@change
async def lock_user(campus):
    request = admin_pb2.SecureUserRequest(name=campus.pick(), **WHY)
    access = campus.node.access
    await campus.node.engine.query(partial(lock, access.registry, access.authenticator, OPERATOR, request))


@change
async def invite_user(campus):
    request = admin_pb2.ChangeUserRequest(name=campus.pick(), invite=True, **WHY)
    campus.links.append((await campus.node.call("ChangeUser", request)).link.token)


@change
@change
async def apply_settings(campus):
    random = campus.random
    banks = {name: Bank(name, net_debit_cap_minor=random.choice([None, *AMOUNTS])) for name in BANKS}
    providers = [
        {
            "name": name,
            "issuer": random.choice(["https://id.example"] * 3 + ["https://thief.example"]),
            "client_id": "pay",
        }
        for name in ("HDFC", "staff")
    ]
    request = banks_request(banks, providers=providers, second_approver=not campus.node.registry.second_approver)
    await campus.node.call("ApplyBanks", request)


# -- a bank's calls -------------------------------------------------------------


@change
async def enrol_customer(campus):
    removed = [(user.name, user.identity.subject) for user in campus.users if user.is_unenrolled]
    await campus.bank.enrol("HDFC", **dict([*removed, (campus.unique("enrolled"), campus.unique("subject"))]))


@change
async def relink_customer(campus):
    for user in [user for user in campus.users if user.enrolled_by][:1]:
        await campus.bank.relink("HDFC", **{user.name: (user.identity.subject, campus.unique("subject"))})


@change
async def remove_customer(campus):
    await campus.bank.remove("HDFC", campus.pick(lambda user: user.enrolled_by))


# -- the users' calls -----------------------------------------------------------


@change
async def accept_invitation(campus):
    for token in campus.links[-1:]:
        password = campus.new_password(claimed_user(token))
        await campus.api.call(CONSOLE, "Activate", token=token, new_password=password)


@change
async def change_password(campus):
    name = campus.pick_active(lambda user: user.password_digest)
    for _, password in [login async for login in campus.try_logins(name)]:
        await campus.node.log_in(name, password, campus.new_password(name))


@change
async def add_passkey(campus):
    name, device = campus.pick_active(), Authenticator(ORIGIN)
    begun, session = await campus.as_user(name, "BeginPasskeyRegistration", origin=ORIGIN, name="Phone")
    await campus.api.call(session, "AddPasskey", device.create(begun.options), name="Phone")
    campus.devices.setdefault(name, []).append(device)


@change
async def replace_passkey(campus):
    for user in [user for user in campus.users if user.passkeys and user.is_enabled][:1]:
        begun, session = await campus.as_user(user.name, "BeginPasskeyRegistration", origin=ORIGIN, name="New")
        await campus.api.call(
            session, "AddPasskey", (device := Authenticator(ORIGIN)).create(begun.options), name="New"
        )
        campus.devices[user.name].append(device)
        await campus.as_user(user.name, "RemovePasskey", id=user.passkeys[0].id)


@change
@change
async def create_key(campus):
    name = campus.pick_active(is_customer)
    created, _ = await campus.as_user(name, "CreateApiKey", name="shop", scopes=["SCOPE_READ"])
    campus.keys.append((name, created.secret))


@change
async def pair_till(campus):
    name = campus.pick_active(lambda user: user.merchant)
    fields = {"name": "till", "scopes": ["SCOPE_PAIRING"], "expires_in": {"seconds": 600}}
    code = (await campus.as_user(name, "CreateApiKey", **fields))[0].secret
    await campus.node.access.api_keys.admit(code, "")
    campus.keys += [(name, code), (name, (await campus.api.call(campus.api.as_token(code), "PairTill")).secret)]


@change
async def revoke_key(campus):
    for user in campus.users:
        for key in user.api_keys[-1:]:
            await campus.api.call(OPERATOR, "RevokeUserApiKey", user=user.name, id=key.id, **WHY)


async def change_endpoint(campus, name, words):
    own = [endpoint.id for endpoint in await campus.node.store.tables.endpoints.of_user(name)]
    for session, _ in [login async for login in campus.try_logins(name)][-1:]:
        set_caller(session), current_call.set(Mock(peer=Mock(valid_from=1)))
        feed = FeedService(Mock(), campus.node.engine, Mock(), UTC, campus.node.registry)
        request = webhook_pb2.AuthorizeEndpointChangeRequest(
            endpoint_id=own[-1] if own and words != "create" else f"we_{next(campus.numbers):06}",
            change=words,
            values={"url": campus.unique("https://shop.example/"), "secret": campus.unique("secret")},
            cursor=(await feed.ListEvents(feed_pb2.ListEventsRequest(after="now"), None)).cursor,
        )
        with suppress(RpcError):
            await campus.webhooks.AuthorizeEndpointChange(request, None)


def endpoint_change(words):
    @change
    async def change_endpoints(campus):
        for name in ("alice", "bob"):
            await change_endpoint(campus, name, words)


for words in ("create", "url", "rotate_secret", "enable", "disable", "delete"):
    endpoint_change(words)


# -- transactions ---------------------------------------------------------------


def account_operation(*kinds):
    @change
    def change_account(campus, nodes):
        user = campus.random.choice([user for user in campus.users if user.accounts])
        bank = campus.random.choice(user.accounts).bank
        for kind in kinds:
            found = run_without_loop(nodes.banks[bank].store.load_accounts([user.name]))
            minor = {Kind.DEPOSIT: 9000, Kind.WITHDRAWAL: max([1, *(account.posted for account in found)])}.get(
                kind, 0
            )
            nodes.submit(replace(order(kind, user.name, minor), payer_bank=bank, payee_bank=bank))


for kinds in (
    [Kind.DEPOSIT],
    [Kind.FREEZE],
    [Kind.UNFREEZE],
    [Kind.FREEZE, Kind.UNFREEZE],
    [Kind.WITHDRAWAL, Kind.CLOSE],
):
    account_operation(*kinds)


@change
def let_a_merchant_collect(campus, nodes):
    with suppress(AssertionError):  # The account may be frozen.
        campus.mandates.append(grant(nodes))
    answer = nodes.submit(held := authorization(5, 2**62))
    campus.authorizations += [held] if isinstance(answer, Decided) and answer.decision.is_committed else []


@change
def stop_a_merchant_from_collecting(campus, nodes):
    for granted in campus.random.sample(campus.mandates, min(1, len(campus.mandates))):
        nodes.submit(revocation_of(granted, "alice", nodes.now_us))
    for held in campus.random.sample(campus.authorizations, min(1, len(campus.authorizations))):
        nodes.submit(void_of(held, new_id(), BY_OPERATOR))


# -- the rule -------------------------------------------------------------------


async def begin(campus):
    await campus.apply(campus.file.values())
    await apply_settings(campus)


async def equip(campus):
    """Give the busiest users something to lose."""
    for user in (user for user in campus.users if user.name in ("alice", "bob")):
        if not ([login async for login in campus.try_logins(user.name)] and is_customer(user)):
            fields = {"role": Role.CUSTOMER, "subject": "", "is_disabled": False, "remove_passkeys": True}
            await campus.node.change(user.name, password_hash=campus.new_hash(user.name), **fields)
        await campus.node.change(user.name, merchant={"name": user.name, "origins": ORIGINS})
        for words in ("delete", "create"):
            await change_endpoint(campus, user.name, words)
    campus.users = await campus.node.store.registry.read_users("", 999)
    await create_key(campus)


async def start_again(campus):
    await campus.node.call("ApplyUsers", users_request(campus.file.values(), mode=admin_pb2.APPLY_MODE_ADD))


def test_the_histories_change_every_field_of_a_user_that_allows_something(site, monkeypatch):
    """For a new field, decide how it goes back in `step_back`, and add a change and a right for it."""
    campus, changed = Campus(site, Random(0), monkeypatch), set()
    for step in (begin, *CHANGES, *CHANGES):
        before = {user.name: user for user in campus.users}
        campus.make(step)
        for user in campus.users:
            old = before.get(user.name, user)
            changed |= {name for name in User.__struct_fields__ if getattr(old, name) != getattr(user, name)}
    assert changed | ALLOWS_NOTHING | MAIL_SAFEGUARDS == set(User.__struct_fields__)


@pytest.mark.parametrize("seed", range(int(os.environ.get("HISTORIES", "1"))))
def test_nobody_can_do_anything_that_they_could_not_do_both_at_that_moment_and_at_the_end(site, monkeypatch, seed):
    campus = Campus(site, random := Random(seed), monkeypatch)
    for step in (begin, *random.sample(CHANGES, len(CHANGES))):
        campus.make(step)
    # In a long discarded history, one change of a password would hide whatever else survives. So the history goes
    # back many times, until every kind of change has been discarded.
    remaining = random.sample(CHANGES, len(CHANGES))
    while remaining:
        for step in (equip, *random.sample(CHANGES, 2)):
            campus.make(step)
        then, to_us = asyncio.run(campus.rights()), campus.tick()
        campus.make(lambda _, nodes: nodes.pay(1))
        for _ in range(min(len(remaining), random.randint(1, 8))):
            campus.make(remaining.pop())
        go_back(campus, to_us, then, asyncio.run(campus.rights()))


def go_back(campus, to_us, then, at_the_end):
    site = campus.site
    os.utime(site.folder.config, ns=(time.time_ns(),) * 2)
    plans = []
    back = site.recover(to_us=to_us, accept_loss=True, confirm=plans.append).step_back
    afterwards = asyncio.run(campus.rights())
    assert afterwards <= then & at_the_end
    words = set(re.findall(r"\w+", " ".join(describe_plan(plans[0]))))
    unlisted = [
        right for right in at_the_end - afterwards if right[0] not in {"", *words} and right[1] != "activate"
    ]
    assert unlisted == [], "the plan names everybody who loses something"

    campus.make(start_again)
    gained = asyncio.run(campus.rights()) - afterwards
    assert {f"{name}@{bank}" for name, right, bank, *_ in gained if right in ("be paid", "be debited")} <= {
        *back.reopened
    }
    assert {right for _, right, *_ in gained} <= {"be paid", "be debited", "be paid at"}
    assert {right for right in gained if right[1] == "be debited"} <= at_the_end
    assert all(
        sum(minor for name, minor in site.contents()[bank].items() if name[0] != "@") <= CEILING_MINOR
        for bank in BANKS
    )


@pytest.mark.parametrize(
    ("then", "now", "kept"),
    [(None, 900, None), (900, None, None), (None, 5, 5), (5, None, 5), (900, 800, 800), (900, 900, 900)],
)
def test_a_limit_above_the_default_is_a_grant(then, now, kept):
    users = (User("alice", Role.CUSTOMER, "", "", limits=minor and UserLimits(minor)) for minor in (then, now))
    assert take_user_back(*users, 0, UserLimits(100)).limits == (kept and UserLimits(kept))
