"""The admin service: how a file is applied to the registry, what conflicts with it, and single changes."""

from dataclasses import replace

import pytest

from interbank.v1 import admin_pb2, operator_pb2
from interbank.v1.admin_pb2 import APPLY_MODE_OVERWRITE, APPLY_MODE_UNSPECIFIED
from nodes.core.limits import UserLimits
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.core.users.registry import Merchant, StoredPassword, digest_password
from nodes.gateway.services.users import listing, users_file
from nodes.rpc.errors import Aborted, FailedPrecondition, InvalidArgument, NotFound, Unauthenticated, Unavailable
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites
from tests.support.gateway.administered import BANKS, SHELL, entry, hash_cheaply
from tests.support.gateway.calling import payment, refusal
from tests.support.registry import ACTOR, banks_request, users_request
from tests.support.statuses import codes_from

ALICE = entry("alice", accounts={"HDFC": 500}, limits=UserLimits(10, 100))
BOB = entry("bob")
NEW = "violet ladder tuesday"


@pytest.fixture
async def gateway(administered):
    """Return a gateway that has applied alice and bob, and whose bank has opened alice's account."""
    await administered.start()
    assert await administered.apply([ALICE, BOB]) == {"alice": "created", "bob": "created"}
    await write(administered, opened=[("alice", "HDFC")])
    return administered


async def write(gateway, **fields):
    await gateway.store.commit(GatewayChanges(registry=RegistryWrites(**fields)))


async def contents(gateway):
    registry = gateway.store.registry
    rows, passwords = await registry.read_rows(0, 99), await registry.read_passwords(0, 99)
    return rows, passwords, await registry.changes(), await registry.note("users")


async def can_log_in(gateway, name, password=""):
    try:
        return bool(await gateway.log_in(name, password))
    except Unauthenticated:
        return False


def accounts_of(user):
    return {each.bank: (each.opening_minor, each.is_pending) for each in user.accounts}


# -- the file -------------------------------------------------------------------


async def test_an_unchanged_file_writes_nothing(gateway):
    before = await contents(gateway)
    assert (await gateway.apply([ALICE, BOB]), await contents(gateway)) == ({}, before)


async def test_a_new_account_is_pending_and_one_that_has_left_the_file_stays(gateway):
    assert await gateway.apply([replace(ALICE, accounts={"ICICI": 7}), BOB]) == {"alice": "accounts changed"}
    assert accounts_of((await gateway.users())["alice"]) == {"HDFC": (500, False), "ICICI": (7, True)}


async def test_a_changed_field_is_set_whatever_a_command_has_made_of_it(gateway):
    await gateway.change("alice", role=Role.AUDITOR, password_hash=hash_cheaply(NEW), limits={"per_day_minor": 5})
    edited = replace(ALICE, role=Role.OPERATOR, password_hash=hash_cheaply("edited"), limits=UserLimits(None, 7))
    assert await gateway.apply([edited, BOB]) == {"alice": "password changed, role changed, limits changed"}
    alice = (await gateway.users())["alice"]
    assert (alice.role, alice.limits.per_day_minor) == (Role.OPERATOR, 7)
    assert not alice.limits.HasField("per_payment_minor")
    assert [await can_log_in(gateway, "alice", each) for each in (NEW, "edited")] == [False, True]


async def test_a_request_without_a_mode_is_refused_and_overwrites_nothing(gateway):
    await gateway.change("alice", is_disabled=True, role=Role.AUDITOR)
    with pytest.raises(InvalidArgument, match="APPLY_MODE_OVERWRITE"):
        await gateway.apply([ALICE, BOB], mode=APPLY_MODE_UNSPECIFIED)
    alice = (await gateway.users())["alice"]
    assert (alice.is_disabled, alice.role) == (True, Role.AUDITOR)


async def test_an_unchanged_file_overwrites_what_it_declares_after_a_warning_but_not_a_password(gateway):
    await gateway.change("alice", is_disabled=True, role=Role.AUDITOR, password_hash=hash_cheaply(NEW))
    [change] = (await gateway.apply_page([ALICE, BOB])).changes
    assert (change.overwrites, len(change.warnings)) == (True, 2)
    assert (await gateway.users())["alice"].role == Role.CUSTOMER
    assert [await can_log_in(gateway, "alice", each) for each in ("alice123", NEW)] == [False, True]


async def test_a_removed_user_is_disabled_keeps_the_accounts_and_returns_with_the_same_entry(gateway):
    assert await gateway.apply([BOB]) == {"alice": "disabled, because the user was removed from the file"}
    alice = (await gateway.users())["alice"]
    assert (alice.is_disabled, alice.is_declared, accounts_of(alice)) == (True, False, {"HDFC": (500, False)})
    assert not await can_log_in(gateway, "alice")
    assert await gateway.apply([ALICE, BOB]) == {"alice": "enabled"}


async def test_a_disabled_user_is_not_enabled_by_leaving_the_file_and_returning(gateway):
    await gateway.change("alice", is_disabled=True)
    for users in ([BOB], [replace(ALICE, omitted=("is_disabled",)), BOB]):
        await gateway.apply(users)
    assert not await can_log_in(gateway, "alice")


async def test_a_user_who_was_never_in_the_file_or_was_enabled_after_leaving_it_is_left_alone(gateway):
    await gateway.add("carol")
    await gateway.apply([BOB])
    await gateway.change("alice", is_disabled=False)
    assert await gateway.apply([BOB]) == {}
    assert [await can_log_in(gateway, name) for name in ("alice", "carol")] == [True, True]


async def test_the_opening_balance_of_a_pending_account_can_be_corrected(gateway):
    for minor in (1, 2):
        await gateway.apply([ALICE, replace(BOB, accounts={"HDFC": minor})])
    assert accounts_of((await gateway.users())["bob"]) == {"HDFC": (2, True)}


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize(
    ("conflicting", "message"),
    [
        (replace(ALICE, accounts={"HDFC": 501}), "alice@HDFC was opened with 5.00 INR, but the file has 5.01"),
        (entry("bob"), "bob is the name of a user who was removed"),
        (entry("carol"), "carol already exists, and is not from this file"),
    ],
    ids=["opening balance", "removed user", "added user"],
)
async def test_a_conflict_changes_nothing(gateway, conflicting, message, dry_run):
    await gateway.add("carol")
    await gateway.apply([ALICE])
    before = await contents(gateway)
    request = users_request([entry("aaron"), conflicting], mode=APPLY_MODE_OVERWRITE, dry_run=dry_run)
    with pytest.raises(FailedPrecondition, match=message):
        await gateway.call("ApplyUsers", request)
    assert await contents(gateway) == before


async def test_a_dry_run_describes_the_changes_and_makes_none(gateway):
    before = await contents(gateway)
    users = await gateway.apply_page([ALICE, entry("carol")], digest="2", dry_run=True)
    banks = await gateway.call("ApplyBanks", banks_request({"SBI": Bank("SBI")}, dry_run=True))
    assert [each.name for each in (*users.changes, *banks.changes)] == ["bob", "carol", "HDFC", "ICICI", "SBI"]
    assert (await contents(gateway), gateway.registry.banks) == (before, BANKS)


async def test_of_two_files_that_are_applied_at_once_the_earlier_is_aborted_and_neither_passes_for_applied(
    gateway,
):
    async def send(digest, users, **fields):
        await gateway.apply_page(users, digest=digest, **fields)
        return (await gateway.call("ApplyBanks", banks_request(BANKS, dry_run=True))).users_digest

    assert [await send(digest, [ALICE], is_last=False) for digest in ("1", "2")] == ["", ""]
    with pytest.raises(Aborted):
        await send("1", [entry("carol")], after="alice")
    assert [await send("2", [BOB], after="alice") for _ in range(2)] == ["2", "2"]
    assert list(await gateway.users()) == ["alice", "bob"]


# -- what is in force -----------------------------------------------------------


async def test_an_altered_password_hash_lets_nobody_in_until_the_file_restores_it(gateway):
    await write(gateway, passwords={"alice": StoredPassword(hash_cheaply("mallory"))})
    assert [await can_log_in(gateway, "alice", each) for each in ("mallory", "alice123")] == [False, False]
    await gateway.apply([ALICE, BOB])
    assert await can_log_in(gateway, "alice")


async def test_limits_follow_each_change_and_hold_for_a_session_that_outlives_a_restart(gateway):
    def limits():
        return gateway.state.coordinator.limiter.users.get("alice")

    token = await gateway.log_in("alice")
    assert limits() == UserLimits(10, 100)
    await gateway.change("alice", limits={"per_day_minor": 0}, remove_per_payment_limit=True)
    assert limits() == UserLimits(None, 0)
    assert (await gateway.start()).authenticator.authenticate(token, SHELL).user == "alice"
    assert limits() == UserLimits(None, 0)
    await gateway.change("alice", remove_per_day_limit=True)
    assert limits() is None


async def test_a_gateway_that_awaits_an_apply_serves_nobody_until_that_one_and_does_not_wait_again(gateway):
    token = await gateway.log_in("alice")
    await gateway.start("up")
    for start_id in ("", "earlier", "up"):
        status = operator_pb2.GetStatusResponse()
        gateway.access.describe(status)
        assert "cluster apply" in status.not_ready_reason
        assert "not_applied" in codes_from(gateway.access.describe)
        with pytest.raises(Unavailable):
            gateway.access.registry.require_open()  # as a bank's registration does
        with pytest.raises(Unavailable):
            gateway.access.authenticator.authenticate(token, SHELL)
        for call in (gateway.log_in, gateway.add, gateway.change):
            with pytest.raises(Unavailable):
                await call("bob")
        await gateway.apply([ALICE, BOB], start_id=start_id)
    for access in (gateway.access, await gateway.start("up")):
        assert access.authenticator.authenticate(token, SHELL).user == "alice"


async def test_a_gateway_without_users_is_not_opened_by_its_banks_alone(administered):
    await administered.start()
    with pytest.raises(FailedPrecondition, match="has no users yet"):
        await administered.call("ApplyBanks", banks_request(BANKS))
    assert not administered.registry.is_open


async def test_another_currency_is_refused(gateway):
    with pytest.raises(FailedPrecondition, match="the accounts are in INR"):
        await gateway.call("ApplyBanks", banks_request(BANKS, currency="EUR"))


async def test_caps_are_in_force_at_once_and_after_a_restart(gateway):
    await gateway.apply([ALICE, BOB], BANKS | {"HDFC": Bank("HDFC", net_debit_cap_minor=0)})
    assert gateway.state.coordinator.limiter.caps == {"HDFC": 0}
    await gateway.start()
    assert gateway.state.coordinator.limiter.caps == {"HDFC": 0}


# -- single users ---------------------------------------------------------------


@pytest.mark.parametrize("name", ["alice", "BOB"])
async def test_a_name_is_never_given_to_somebody_else(gateway, name):
    await gateway.apply([ALICE])
    with pytest.raises(FailedPrecondition, match="there is already a user"):
        await gateway.add(name)


async def test_a_repeated_request_is_recorded_once(gateway):
    password_hash = hash_cheaply(NEW)
    for _ in range(2):
        await gateway.add("carol", password_hash=BOB.password_hash, idempotency_key="1")
    for _ in range(2):
        await gateway.change("carol", password_hash=password_hash, idempotency_key="2")
    rows = await gateway.store.registry.read_rows(2, 9)
    assert [(row.name, row.user.changed_by) for row in rows] == [("carol", ACTOR)] * 2


@pytest.mark.parametrize(
    ("name", "account", "error"),
    [
        ("nobody", {"bank": "ICICI"}, NotFound),
        ("alice", {"bank": "HDFC", "opening_minor": 1}, FailedPrecondition),
        ("alice", {"bank": "AXIS"}, InvalidArgument),
        ("alice", {"bank": "ICICI", "opening_minor": -1}, InvalidArgument),
    ],
)
async def test_a_refused_change_sets_none_of_its_fields(gateway, name, account, error):
    before = await contents(gateway)
    with pytest.raises(error):
        await gateway.change(name, is_disabled=True, accounts=[account])
    assert await contents(gateway) == before


async def test_ending_the_sessions_leaves_the_user_enabled(gateway):
    token = await gateway.log_in("alice")
    assert (await gateway.change("alice", end_sessions=True)).sessions == 0
    with pytest.raises(Unauthenticated):
        (await gateway.start()).authenticator.authenticate(token, SHELL)
    assert await can_log_in(gateway, "alice")


async def test_users_are_listed_by_prefix_and_in_pages(gateway, monkeypatch):
    for name in ("al", "akz", "al-x", "am"):
        await gateway.add(name)
    monkeypatch.setattr(listing, "USERS_PAGE", 2)
    first = await gateway.call("ListUsers", admin_pb2.ListUsersRequest(prefix="AL", page_size=9))
    last = await gateway.call(
        "ListUsers", admin_pb2.ListUsersRequest(prefix="al", page_token=first.next_page_token)
    )
    assert [[each.name for each in page.users] for page in (first, last)] == [["al", "al-x"], ["alice"]]
    assert not last.next_page_token


async def test_a_file_that_takes_a_user_back_sets_what_it_declares(gateway):
    await gateway.apply([ALICE])
    await gateway.change("bob", is_disabled=False)
    await gateway.apply([ALICE, replace(BOB, is_disabled=True, limits=UserLimits(1))])
    bob = (await gateway.users())["bob"]
    assert (bob.is_disabled, bob.limits.per_payment_minor) == (True, 1)


async def test_an_exposed_gateway_accepts_no_demo_password_whoever_has_enabled_it(gateway):
    await gateway.change("bob", password_hash=hash_cheaply(NEW))
    gateway.registry.refuses_demo_passwords = True
    assert (await can_log_in(gateway, "alice"), await can_log_in(gateway, "bob", NEW)) == (False, True)


async def test_an_exposed_gateway_accepts_no_demo_password_under_another_name(gateway):
    await gateway.change("bob", password_hash=hash_cheaply("dave123"))
    assert await can_log_in(gateway, "bob", "dave123")
    gateway.registry.refuses_demo_passwords = True
    assert not await can_log_in(gateway, "bob", "dave123")


@pytest.mark.parametrize("prefix", ["a" * 63 + "\0b", "a\0", "a" * 65, "%"])
async def test_a_prefix_that_no_name_can_have_does_not_reach_the_database(gateway, prefix):
    with pytest.raises(InvalidArgument, match="prefix"):
        await gateway.users(prefix=prefix)


SHOP = {"name": "Shop", "origins": ["https://shop.example"]}


async def test_a_merchant_is_overwritten_like_any_field_and_ends_no_session(gateway):
    await gateway.log_in("bob")
    bob = replace(BOB, merchant=Merchant("Shop", ("https://shop.example",)))
    assert await gateway.apply([ALICE, bob]) == {"bob": "merchant changed"}
    listed = (await gateway.users())["bob"].merchant
    assert {"name": listed.name, "origins": list(listed.origins)} == SHOP
    assert not (await gateway.change("bob", remove_merchant=True)).HasField("merchant")
    assert (await gateway.change("alice", merchant=SHOP)).merchant.name == "Shop"
    assert await gateway.apply([replace(ALICE, omitted=("merchant",)), BOB]) == {}
    assert await gateway.apply([ALICE, bob]) == dict.fromkeys(["alice", "bob"], "merchant changed")
    assert await gateway.apply([ALICE, replace(BOB, merchant=Merchant("Books"))]) == {"bob": "merchant changed"}
    assert await gateway.apply([ALICE, BOB]) == {"bob": "merchant changed"}
    users = await gateway.users()
    assert (users["bob"].HasField("merchant"), users["bob"].sessions) == (False, 1)


async def test_only_a_customer_is_a_merchant(gateway):
    assert (await gateway.add("shop", merchant=SHOP)).merchant.name == "Shop"
    await gateway.change("bob", merchant={"name": "Books"})
    before = await contents(gateway)
    for refused in (
        lambda: gateway.add("frank", role=Role.AUDITOR, merchant=SHOP),
        lambda: gateway.change("shop", role=Role.OPERATOR),
        lambda: gateway.change("alice", role=Role.OPERATOR, merchant=SHOP),
        lambda: gateway.apply([ALICE, replace(BOB, role=Role.OPERATOR, omitted=("merchant",))]),
        lambda: gateway.apply([ALICE, BOB, entry("frank", Role.AUDITOR, merchant=Merchant("Shop"))]),
    ):
        with pytest.raises(
            (FailedPrecondition, InvalidArgument), match=r"only (a customer|for a user with the role customer)"
        ):
            await refused()
    assert await contents(gateway) == before
    assert (await gateway.change("shop", role=Role.OPERATOR, remove_merchant=True)).role == Role.OPERATOR


@pytest.mark.parametrize(
    "merchant",
    [Merchant(""), Merchant("Shop", ("https://shop.example/",)), Merchant("Shop", ("http://shop:3000",))],
)
async def test_the_gateway_validates_a_merchant_in_every_request(gateway, merchant):
    fields = {"name": merchant.name, "origins": merchant.origins}
    for refused in (
        lambda: gateway.add("shop", merchant=fields),
        lambda: gateway.change("bob", merchant=fields),
        lambda: gateway.apply([ALICE, replace(BOB, merchant=merchant)]),
    ):
        with pytest.raises(InvalidArgument, match=r"^merchant: .* must"):
            await refused()


# -- merchant names -------------------------------------------------------------


async def test_no_route_registers_a_name_that_looks_like_that_of_a_merchant_even_a_disabled_one(gateway):
    await gateway.add("cafe", merchant={"name": "Café Olé"})
    await gateway.change("cafe", is_disabled=True)
    before = await contents(gateway)
    imitations = "Café O1é", "Café\u02bc Olé", "\u13dfafé Olé"
    for name in *imitations, "Café Olé", "CAFE-OLE", "Cafe\u0301Ole\u0301", "\u0421\u0430fé Olé", "\uff23afé 0Ié":
        with pytest.raises(FailedPrecondition):
            await gateway.add("mallory", merchant={"name": name})
        with pytest.raises(FailedPrecondition):
            await gateway.change("bob", merchant={"name": name})
        with pytest.raises(FailedPrecondition):
            await gateway.apply([ALICE, replace(BOB, merchant=Merchant(name))])
    assert await contents(gateway) == before
    await gateway.change("cafe", remove_merchant=True)
    assert (await gateway.change("bob", merchant={"name": "Café Olé"})).merchant.name == "Café Olé"


async def test_merchants_can_have_and_swap_names_that_read_differently(gateway):
    for one, other in ("Mail", "Mall"), ("Mall", "Mail"), ("काका", "कोको"), ("パン", "バン"), ("Bar 1", "Bar 2"):
        users = [replace(ALICE, merchant=Merchant(one)), replace(BOB, merchant=Merchant(other))]
        assert [*await gateway.apply(users)] == ["alice", "bob"]


async def test_a_dry_run_finds_a_merchant_name_that_is_on_two_pages(gateway):
    alice, bob = (replace(user, merchant=Merchant("Shop")) for user in (ALICE, BOB))
    await gateway.apply_page([alice], dry_run=True, is_last=False)
    with pytest.raises(FailedPrecondition):
        await gateway.apply_page([bob], dry_run=True, after="alice")


async def test_merchants_who_already_share_a_name_can_still_be_managed(gateway, monkeypatch):
    twins = [replace(user, merchant=Merchant("Shop")) for user in (ALICE, BOB)]
    with monkeypatch.context() as patch:
        patch.setattr("nodes.core.users.merchants.MerchantNames.require_unique", lambda *_: None)
        await gateway.apply(twins)
    await gateway.start()
    assert [*await gateway.apply([*twins, entry("carol", merchant=Merchant("Books"))])] == ["carol"]
    await gateway.change("alice", merchant={"name": "Shop", "origins": ["https://a.example"]}, display_name="Shop")
    assert (await gateway.change("bob", merchant={"name": "Kiosk"})).merchant.name == "Kiosk"


@pytest.mark.slow
async def test_a_new_user_gets_every_field_and_a_later_change_keeps_the_others(gateway):
    accounts = [{"bank": "HDFC", "opening_minor": 3}, {"bank": "ICICI", "opening_minor": 4}]
    await gateway.add(
        "carol",
        accounts=accounts,
        limits={"per_payment_minor": 1, "per_day_minor": 2},
        merchant=SHOP,
        display_name="Carol Berg",
    )
    carol = await gateway.change("carol", limits={"per_day_minor": 9})
    assert accounts_of(carol) == {"HDFC": (3, True), "ICICI": (4, True)}
    assert (carol.limits.per_payment_minor, carol.limits.per_day_minor) == (1, 9)
    assert (carol.display_name, carol.merchant.origins, carol.is_declared) == (
        "Carol Berg",
        SHOP["origins"],
        False,
    )


@pytest.mark.slow
async def test_a_file_removes_more_users_than_one_page_examines(gateway, monkeypatch):
    zed = entry("zed")
    await gateway.apply([ALICE, BOB, entry("carol"), entry("dan"), zed])
    monkeypatch.setattr(users_file, "USERS_PAGE", 1)
    pages = [await gateway.apply_page([zed])]
    while after := pages[-1].next_after:
        pages.append(await gateway.apply_page([zed], after=after))
    assert [change.name for page in pages for change in page.changes] == ["alice", "bob", "carol", "dan"]


@pytest.mark.slow
async def test_a_user_matches_only_with_the_own_password_and_without_pending_accounts(gateway):
    await gateway.change("alice", accounts=[{"bank": "ICICI"}], is_disabled=True)
    candidates = [
        {"name": name, "password_digest": digest_password(ALICE.password_hash)} for name in ("alice", "bob")
    ]
    [user] = (await gateway.call("MatchUsers", admin_pb2.MatchUsersRequest(candidates=candidates))).users
    assert (user.name, user.banks, user.is_disabled) == ("alice", ["HDFC"], True)


@pytest.mark.slow
async def test_a_bank_that_leaves_the_file_stays_admitted_if_it_has_paid_or_still_runs(services):
    for bank in BANKS:
        await services.gateway.store.save_bank(bank, "localhost:1")
    await services.order("alice", "Pay", **payment())
    for stopped, admitted in ("HDFC", ["HDFC", "ICICI", "SBI"]), ("ICICI", ["HDFC", "SBI"]):
        services.gateway.engine.bank_disconnected(stopped)
        await services.gateway.call("ApplyBanks", banks_request({"SBI": Bank("SBI")}))
        assert list(services.gateway.registry.banks) == admitted


@pytest.mark.slow
async def test_an_account_in_a_banks_own_ledger_is_linked_only_without_an_opening_balance(services):
    gateway = services.gateway
    bank = gateway.engine.banks.connections["ICICI"]
    bank.has_own_ledger, bank.balances = True, [{"account": "carol@ICICI"}]
    for method, name in (gateway.add, "carol"), (gateway.change, "bob"):
        assert (
            await refusal(method(name, accounts=[{"bank": "ICICI", "opening_minor": 1}])) == "FAILED_PRECONDITION"
        )
        assert "ICICI" in accounts_of(await method(name, accounts=[{"bank": "ICICI"}]))
