"""Once a user has a passkey, no password and no session moves that user's money."""

import json
from dataclasses import replace
from uuid import uuid4

import pytest

from interbank.v1 import admin_pb2, api_key_pb2, checkout_pb2, payment_pb2
from nodes.core.roles import Role
from nodes.core.users.passkeys import PASSKEYS_MAX
from nodes.gateway.auth.login_limiter import PER_USER_AND_SOURCE
from nodes.gateway.auth.session_scope import SessionScope
from nodes.rpc.context import set_caller
from nodes.rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
)
from nodes.security.webauthn import CEREMONY_S
from tests.support.authenticator import PRESENT, Authenticator
from tests.support.gateway.administered import entry, hash_cheaply
from tests.support.gateway.calling import (
    IP_ADDRESS,
    ORIGIN,
    OTHER_HOST,
    OTHER_PORT,
    Passkeys,
    approval,
    payment,
)
from tests.support.gateway.enrolling import CONSOLE, CONTEXT
from tests.support.gateway.switch import TERMS

COMMITTED = payment_pb2.OUTCOME_COMMITTED
NEW_HASH = hash_cheaply("new")


@pytest.fixture
async def switch(enrolling):
    return await Passkeys(enrolling).start()


# -- the first passkey ----------------------------------------------------------


async def test_the_first_passkey_ends_the_password_the_sessions_and_the_api_keys(switch):
    stolen = await switch.log_in("alice", CONSOLE)
    await switch.call(stolen, "CreateApiKey", name="Shop", scopes=["SCOPE_READ"], password="alice123")
    alice, device = await switch.add_first()
    with pytest.raises(Unauthenticated, match="session has ended"):
        switch.as_token(stolen.token)
    with pytest.raises(Unauthenticated, match="password"):
        await switch.log_in("alice")
    [key] = (await switch.call(alice, "ListApiKeys")).api_keys
    assert key.status == api_key_pb2.API_KEY_STATUS_INVALIDATED
    assert (await switch.log_in_with(device)).principal.user == "alice"


async def test_a_session_alone_adds_no_passkey(switch):
    stolen, thief = await switch.log_in("alice", CONSOLE), Authenticator(ORIGIN)
    for password in ("", "a guess"):
        with pytest.raises(PermissionDenied, match="password"):
            await switch.call(stolen, "BeginPasskeyRegistration", origin=ORIGIN, name="x", password=password)
    own = await switch.log_in("bob", CONSOLE)
    begun = await switch.call(own, "BeginPasskeyRegistration", origin=ORIGIN, name="x", password="bob123")
    with pytest.raises(PermissionDenied, match="another session"):
        await switch.call(stolen, "AddPasskey", thief.create(begun.options), name="x")
    alice, _ = await switch.add_first()
    await switch.challenge(alice, "BeginPasskeyRegistration", origin=ORIGIN, name="x", password="alice123")
    of_payment = json.loads(await switch.challenge(alice, "Pay", **payment())) | {"user": {"id": ""}}
    with pytest.raises(PermissionDenied, match="something other"):
        await switch.call(alice, "AddPasskey", thief.create(json.dumps(of_payment)), name="x")
    assert len((await switch.call(alice, "ListPasskeys")).passkeys) == 1


async def test_no_password_returns_through_a_reset_or_users_json(switch):
    alice, _ = await switch.add_first()
    with pytest.raises(FailedPrecondition) as refused:
        await switch.gateway.change("alice", password_hash=NEW_HASH)
    assert refused.value.reason == "HAS_PASSKEY"
    declared = replace(entry("alice", accounts={"ICICI": 5}), password_hash=NEW_HASH)
    await switch.gateway.apply([declared])
    for password in ("alice123", "new"):
        with pytest.raises(Unauthenticated):
            await switch.gateway.log_in("alice", password)
    assert switch.as_token(alice.token)


async def test_a_session_from_a_provider_cannot_add_the_first_passkey_however_recent_it_is(switch):
    await switch.enrolling.enrol("HDFC", carol="subject")
    await switch.enrolling.enrol("ICICI", mallory="subject")
    (stolen, _), (_, own_options) = await switch.log_in_to_add("HDFC"), await switch.log_in_to_add("ICICI")
    with pytest.raises(FailedPrecondition, match="provider"):
        await switch.call(stolen, "BeginPasskeyRegistration", origin=ORIGIN, name="Phone")
    with pytest.raises(PermissionDenied, match="another session"):
        await switch.call(stolen, "AddPasskey", Authenticator(ORIGIN).create(own_options), name="Phone")


async def test_the_passkey_of_a_providers_user_confirms_but_does_not_log_in(switch):
    await switch.enrolling.enrol("HDFC", carol="subject")
    _, device = await switch.add_first_at("HDFC")
    await switch.enrolling.enrol("HDFC", carol="subject")
    await switch.fail_over()
    carol, options = await switch.log_in_to_add("HDFC")
    assert not options
    await switch.challenge(carol, "Pay", **payment() | {"payer_account": "carol@HDFC"})
    assert (await switch.confirm(carol, device, "CreateApiKey", name="Shop", scopes=["SCOPE_READ"])).secret
    with pytest.raises(PermissionDenied):
        await switch.log_in_with(device)


async def test_a_passkey_gives_no_lasting_access_if_the_providers_logins_are_never_fresh(switch):
    await switch.enrolling.declare(HDFC={"fresh_login": "never"})
    await switch.enrolling.enrol("HDFC", carol="subject")
    carol, device = await switch.add_first_at("HDFC")
    await switch.add_further(carol, device)
    with pytest.raises(PermissionDenied, match="fresh login"):
        await switch.call(carol, "CreateApiKey", name="Shop", scopes=["SCOPE_READ"])


async def test_a_providers_user_replaces_a_lost_passkey_through_an_activation_link(switch):
    await switch.enrolling.enrol("HDFC", carol="subject")
    (on_lost_phone, lost), new = await switch.add_first_at("HDFC"), Authenticator(ORIGIN)
    order = admin_pb2.ChangeUserRequest(name="carol", invite=True, actor="priya", reason="lost phone")
    token = (await switch.gateway.call("ChangeUser", order)).link.token
    checked = await switch.call(CONSOLE, "CheckActivation", token=token, origin=ORIGIN)
    created = new.create(checked.passkey_options)
    done = await switch.call(CONSOLE, "Activate", created, token=token, name="Phone", start_session=True)
    assert not done.HasField("login")
    with pytest.raises(Unauthenticated):
        switch.as_token(on_lost_phone.token)
    carol = switch.as_token(await switch.enrolling.log_in("HDFC", "subject"))
    with pytest.raises(PermissionDenied):
        await switch.add_further(carol, lost)
    await switch.add_further(carol, new)


async def test_a_relinked_customer_has_no_passkey(switch):
    await switch.enrolling.enrol("HDFC", carol="subject")
    await switch.add_first_at("HDFC")
    await switch.enrolling.relink("HDFC", carol=("subject", "another"))
    assert not switch.as_token(await switch.enrolling.log_in("HDFC", "another")).principal.needs_passkey


@pytest.mark.parametrize(("subject", "kept"), [("subject", 1), ("another", 0), ("", 0)])
async def test_staff_keep_their_passkeys_only_with_the_same_subject(switch, subject, kept):
    await switch.enrolling.declare()
    await switch.gateway.add("heidi", role=Role.OPERATOR, subject="subject", password_hash="")
    await switch.add_first_at("staff")
    assert len((await switch.gateway.change("heidi", subject=subject)).passkeys) == kept


async def test_a_name_of_64_characters_fits_the_user_handle_which_differs_between_clusters(switch):
    name, handles = "z9._-" * 12 + "abcz", set()
    await switch.gateway.add(name)
    for cluster_id in ("one", "another"):
        switch.gateway.passkeys = replace(switch.gateway.passkeys, cluster_id=cluster_id)
        await switch.fail_over()
        _, device = await switch.add_first(name)
        assert len(device.user_handle) <= 86, "64 bytes in base64"
        assert (await switch.log_in_with(device)).principal.user == name
        handles.add(device.user_handle)
        await switch.gateway.change(name, password_hash=hash_cheaply(f"{name}123"), remove_passkeys=True)
    assert len(handles) == 2


# -- confirmations --------------------------------------------------------------


async def test_every_transaction_that_reaches_a_bank_and_every_new_api_key_needs_the_passkey(switch):
    bob = await switch.log_in("bob")
    paid = await switch.call(bob, "Pay", **payment("bob", "alice"))
    held = [(await switch.call(bob, "Authorize", **payment("bob", "alice"))).payment for _ in range(2)]
    fields = approval(await switch.ask("alice"), payer_account="bob@HDFC", grants_mandate=True)
    mandate_id = (await switch.call(bob, "Approve", **fields)).payment.mandate_id
    calls = [
        ("Pay", payment()),
        ("Authorize", payment()),
        ("Refund", {"payment_id": str(uuid4()), "original_id": paid.transaction_id}),
        ("Capture", {"payment_id": str(uuid4()), "original_id": held[0].transaction_id}),
        ("Void", {"payment_id": str(uuid4()), "original_id": held[1].transaction_id}),
        ("Charge", {"payment_id": str(uuid4()), "mandate_id": mandate_id, "amount_minor": 1}),
        ("Approve", approval(await switch.ask(amount_minor=5))),
        ("Approve", approval(await switch.ask(), grants_mandate=True, password="alice123")),
    ]
    alice, device = await switch.add_first()
    for method, fields in calls:
        before = switch.decisions
        options = await switch.challenge(alice, method, **fields)
        assert switch.decisions == before
        answer = await switch.call(alice, method, device.sign(options), **fields)
        assert getattr(answer, "payment", answer).outcome == COMMITTED
        assert switch.consents[-1].token
    key = {"name": "Shell", "scopes": ["SCOPE_READ"], "password": "alice123"}
    assert (await switch.confirm(alice, device, "CreateApiKey", **key)).secret


async def test_a_session_with_a_passkey_has_no_token_for_the_banks_and_sends_no_batch(switch):
    alice, _ = await switch.add_first()
    assert not alice.principal.bank_token
    set_caller(alice)
    with pytest.raises(PermissionDenied, match="API key"):
        await anext(switch.payments.PayMany(None, CONTEXT))
    with pytest.raises(PermissionDenied):
        switch.payments.parse_payment(payment_pb2.PayRequest(**payment()), alice)


async def test_withdrawing_something_needs_no_passkey(switch):
    mandate_id, (alice, device) = await switch.grant(), await switch.add_first()
    created = await switch.confirm(alice, device, "CreateApiKey", name="Shell", scopes=["SCOPE_READ"])
    await switch.call(alice, "RevokeApiKey", id=created.api_key.id)
    await switch.call(alice, "RevokeMandate", mandate_id=mandate_id)
    assert not await switch.active_mandates()


@pytest.mark.parametrize(
    "change",
    [
        {"amount_minor": 6},
        {"payee_account": "dave@HDFC"},
        {"payee_account": "bob@ICICI"},
        {"payer_account": "alice@ICICI"},
        {"currency": "EUR"},
        {"payment_id": "6f1c1d0e-52a1-4c3b-9d57-0b8a4c1e7f20"},
        {"creditor_reference": "RF18539007547034"},
    ],
    ids=str,
)
async def test_a_confirmation_pays_only_what_was_signed(switch, change):
    (alice, device), order = await switch.add_first(), payment()
    signed = device.sign(await switch.challenge(alice, "Pay", **order))
    for method, fields in (("Pay", order | change), ("Authorize", order)):
        with pytest.raises(PermissionDenied, match="something other"):
            await switch.call(alice, method, signed, **fields)
    assert not switch.consents
    assert (await switch.call(alice, "Pay", signed, **order)).outcome == COMMITTED


async def test_a_confirmation_grants_only_the_mandate_that_was_signed(switch):
    small, large = await switch.ask(), await switch.ask(mandate=TERMS | {"per_period_minor": 5000})
    (alice, device), order = await switch.add_first(), approval(small, grants_mandate=True)
    assert not (await switch.call(alice, "GetOwnCheckout", link=small)).needs_fresh_authentication
    signed = device.sign(await switch.challenge(alice, "Approve", **order))
    with pytest.raises(PermissionDenied, match="something other"):
        await switch.call(alice, "Approve", signed, **order | {"link": large})
    assert not await switch.active_mandates()


async def test_a_confirmed_mandate_starts_at_the_time_that_its_banks_are_told(switch):
    anchored = checkout_pb2.PERIOD_ANCHORED_YEAR
    switch.gateway.engine.coordinator.connect("HDFC", [], {})
    link, (alice, device) = await switch.ask(mandate=TERMS | {"period": anchored}), await switch.add_first()
    order = approval(link, grants_mandate=True, known_periods=[anchored])
    signed = device.sign(await switch.challenge(alice, "Approve", **order))
    assert (await switch.call(alice, "Approve", signed, **order)).payment.outcome == COMMITTED
    [mandate] = (await switch.call(alice, "ListMandates")).mandates
    assert mandate.terms.starts_at.ToMicroseconds() == switch.consents[-1].accepted_at_us


async def test_a_confirmation_is_good_once_for_one_session_and_for_five_minutes(switch):
    (alice, device), key = await switch.add_first(), {"name": "Shell", "scopes": ["SCOPE_READ"]}
    signed, late = [device.sign(await switch.challenge(alice, "CreateApiKey", **key)) for _ in range(2)]
    with pytest.raises(PermissionDenied, match="another session"):
        await switch.call(await switch.log_in_with(device), "CreateApiKey", signed, **key)
    with pytest.raises(PermissionDenied, match="something other"):
        await switch.call(alice, "CreateApiKey", signed, **key | {"scopes": ["SCOPE_REFUNDS"]})
    await switch.call(alice, "CreateApiKey", signed, **key)
    switch.gateway.clock.now_s += CEREMONY_S - 1
    with pytest.raises(PermissionDenied, match="already been used"):
        await switch.call(alice, "CreateApiKey", signed, **key)
    await switch.challenge(alice, "CreateApiKey", **key)  # so a thief of the session cannot repeat it either
    switch.gateway.clock.now_s += 2
    for credential in (signed, late):
        with pytest.raises(PermissionDenied, match="expired"):
            await switch.call(alice, "CreateApiKey", credential, **key)
    assert len((await switch.call(alice, "ListApiKeys")).api_keys) == 1


async def test_only_the_users_own_passkey_confirms_and_only_on_the_consoles_own_page(switch):
    (alice, device), (_, of_bob), order = await switch.add_first(), await switch.add_first("bob"), payment()
    options, forger = await switch.challenge(alice, "Pay", **order), Authenticator(ORIGIN)
    forger.credential_id = device.credential_id
    refused = [
        (of_bob.sign(options), "not accepted"),
        (forger.sign(options), "not accepted"),
        (device.sign(options, PRESENT), "not accepted"),
        (device.sign(options, crossOrigin=True), "not accepted"),
        (device.sign(options, origin=OTHER_HOST), "not accepted"),
        (device.sign(options, origin="https://pay.example:8000"), f"open this page at {ORIGIN}"),
        (device.sign(options, origin="https://shop.pay.example"), f"open this page at {ORIGIN}"),
        (device.sign(await switch.login_options()), "another session"),
        ("[]", "cannot be read"),
    ]
    for credential, message in refused:
        with pytest.raises(PermissionDenied, match=message):
            await switch.call(alice, "Pay", credential, **order)
    assert not switch.consents
    assert (await switch.call(alice, "Pay", device.sign(options, origin=OTHER_PORT), **order)).outcome == COMMITTED


async def test_after_a_failover_a_retry_gets_its_outcome_and_an_unknown_payment_gets_a_new_challenge(switch):
    (alice, device), paid, unsent = await switch.add_first(), payment(), payment()
    await switch.confirm(alice, device, "Pay", **paid)
    signed = device.sign(await switch.challenge(alice, "Pay", **unsent))
    await switch.fail_over()
    alice, before = switch.as_token(alice.token), switch.decisions
    retried = await switch.call(alice, "Pay", **paid)
    assert (retried.outcome, retried.replayed) == (COMMITTED, True)
    with pytest.raises(FailedPrecondition, match="amount"):
        await switch.call(alice, "Pay", **paid | {"amount_minor": 500})
    with pytest.raises(PermissionDenied, match="before a restart"):
        await switch.call(alice, "Pay", signed, **unsent)
    assert switch.decisions == before
    assert (await switch.confirm(alice, device, "Pay", **unsent)).outcome == COMMITTED


async def test_the_audit_log_names_the_passkey_of_a_confirmation(switch):
    (alice, device), order = await switch.add_first(), payment()
    [passkey] = (await switch.call(alice, "ListPasskeys")).passkeys
    await switch.confirm(alice, device, "Pay", **order)
    recorded = switch.gateway.audit.record.call_args
    assert (recorded.args[1], recorded.kwargs) == (
        "confirm",
        {"passkey": passkey.id, "payment_id": order["payment_id"]},
    )


async def test_a_malformed_public_key_is_refused_with_its_cause_and_keeps_the_password(switch):
    alice, device = await switch.log_in("alice", CONSOLE), Authenticator(ORIGIN)
    device.public_key = device.public_key[:-8] + bytes(8)
    begun = await switch.call(alice, "BeginPasskeyRegistration", origin=ORIGIN, name="Phone", password="alice123")
    with pytest.raises(PermissionDenied, match="not added") as refusal:
        await switch.call(alice, "AddPasskey", device.create(begun.options), name="Phone")
    assert "public key" in refusal.value.cause
    assert await switch.log_in("alice")


# -- logins ---------------------------------------------------------------------


async def test_a_login_is_good_once_and_only_for_the_owner_of_the_passkey(switch):
    (_, of_alice), (_, of_bob) = await switch.add_first(), await switch.add_first("bob")
    signed = of_alice.sign(await switch.login_options())
    await switch.call(CONSOLE, "CompletePasskeyLogin", signed)
    with pytest.raises(PermissionDenied, match="already been used"):
        await switch.call(CONSOLE, "CompletePasskeyLogin", signed)
    for handle in (of_alice.user_handle, "", "AAAAAAAAAAAAAAAA"):
        of_bob.user_handle = handle
        with pytest.raises(PermissionDenied, match="not accepted"):
            await switch.log_in_with(of_bob)
    await switch.gateway.change("alice", is_disabled=True)
    with pytest.raises(PermissionDenied, match="not accepted"):
        await switch.log_in_with(of_alice)


async def test_an_operators_passkey_starts_no_session_on_the_approval_page(switch):
    (_, of_dave), (_, of_alice) = await switch.add_first("dave"), await switch.add_first()
    with pytest.raises(PermissionDenied, match="not accepted"):
        await switch.log_in_with(of_dave, scope=payment_pb2.SESSION_SCOPE_APPROVAL)
    assert (await switch.log_in_with(of_alice, scope=payment_pb2.SESSION_SCOPE_APPROVAL)).principal.is_for_approval


async def test_wrong_answers_are_limited_by_address_and_strangers_keep_nobody_out(switch):
    alice, device = await switch.add_first()
    options, stranger, forger = (
        await switch.login_options(),
        CONSOLE._replace(host="192.0.2.1"),
        Authenticator(ORIGIN),
    )
    forger.user_handle = device.user_handle
    for _ in range(PER_USER_AND_SOURCE.burst):
        with pytest.raises(PermissionDenied):
            await switch.call(stranger, "CompletePasskeyLogin", forger.sign(options))
    with pytest.raises(ResourceExhausted):
        await switch.call(stranger, "CompletePasskeyLogin", forger.sign(options))
    assert (await switch.call(stranger, "CompletePasskeyLogin", device.sign(options))).login.user == "alice"
    with pytest.raises(ResourceExhausted):
        await switch.call(stranger, "CompletePasskeyLogin", forger.sign(options))
    with pytest.raises(PermissionDenied):
        await switch.call(CONSOLE, "CompletePasskeyLogin", forger.sign(options))
    paid = await switch.confirm(alice._replace(host=stranger.host), device, "Pay", **payment())
    assert paid.outcome == COMMITTED


@pytest.mark.parametrize("origin", [IP_ADDRESS, "https://evil.example", ""])
async def test_a_page_at_another_address_is_told_where_passkeys_work_before_any_prompt(switch, origin):
    alice = await switch.log_in("alice", CONSOLE)
    for method, fields in (
        ("BeginPasskeyLogin", {}),
        ("BeginPasskeyRegistration", {"name": "x", "password": "alice123"}),
    ):
        with pytest.raises(FailedPrecondition, match=f"open this page at {ORIGIN}"):
            await switch.call(alice, method, origin=origin, **fields)


# -- the life cycle -------------------------------------------------------------


async def test_a_removal_needs_a_passkey_ends_the_sessions_and_leaves_the_last_one(switch):
    alice, lost = await switch.add_first()
    created = await switch.confirm(alice, lost, "CreateApiKey", name="Shop", scopes=["SCOPE_READ"])
    kept_id, kept = await switch.add_further(alice, lost)
    await switch.call(alice, "RenamePasskey", id=kept_id, name="Blue key")
    first, second = (await switch.call(alice, "ListPasskeys")).passkeys
    assert (first.name, second.name, second.host) == ("Phone", "Blue key", "pay.example")
    thief = await switch.log_in_with(lost)
    await switch.confirm(alice, kept, "RemovePasskey", id=first.id)
    await switch.fail_over()
    for session in (alice, thief):
        with pytest.raises(Unauthenticated):
            switch.as_token(session.token)
    with pytest.raises(PermissionDenied, match="not accepted"):
        await switch.log_in_with(lost)
    alice = await switch.log_in_with(kept)
    with pytest.raises(FailedPrecondition, match="only passkey"):
        await switch.call(alice, "RemovePasskey", id=kept_id)
    with pytest.raises(NotFound):
        await switch.call(alice, "RemovePasskey", id=first.id)
    assert (await switch.call(alice, "ListApiKeys")).api_keys == [created.api_key]


async def test_a_passkey_that_is_removed_during_its_login_starts_no_session(switch):
    gateway, (alice, phone) = switch.gateway, await switch.add_first()
    stolen_id, _ = await switch.add_further(alice, phone)
    verified = await gateway.registry.load_enabled("alice", gateway.state)
    await switch.confirm(alice, phone, "RemovePasskey", id=stolen_id)
    with pytest.raises(Unauthenticated):
        await gateway.access.sessions.log_in_verified(verified, CONSOLE, SessionScope.ANY)


async def test_a_user_has_at_most_ten_passkeys(switch):
    alice, device = await switch.add_first()
    for _ in range(PASSKEYS_MAX - 1):
        await switch.add_further(alice, device, OTHER_HOST)
    with pytest.raises(FailedPrecondition, match="remove one first"):
        await switch.call(alice, "BeginPasskeyRegistration", origin=ORIGIN, name="One more")


@pytest.mark.parametrize("is_secured", [False, True])
async def test_an_operator_replaces_lost_passkeys_with_a_password(switch, is_secured):
    alice, lost = await switch.add_first()
    with pytest.raises(InvalidArgument, match="requires a new password"):
        await switch.gateway.change("alice", remove_passkeys=True)
    if is_secured:
        assert (await switch.secure()).user.needs_password
    changed = await switch.gateway.change("alice", password_hash=NEW_HASH, remove_passkeys=not is_secured)
    assert not changed.passkeys
    with pytest.raises(Unauthenticated):
        switch.as_token(alice.token)
    with pytest.raises(PermissionDenied):
        await switch.log_in_with(lost)
    assert await switch.gateway.log_in("alice", "new")


async def test_only_staff_must_add_the_passkey_that_the_cluster_requires(switch):
    earlier = await switch.log_in("dave", CONSOLE)
    await switch.gateway.add("erin", role=Role.AUDITOR)
    await switch.enrolling.declare()
    await switch.gateway.add("heidi", role=Role.OPERATOR, subject="subject", password_hash="")
    switch.gateway.passkeys = replace(switch.gateway.passkeys, is_required_for_staff=True)
    await switch.fail_over()
    assert switch.as_token(earlier.token).principal.must_add_passkey
    assert (await switch.log_in("erin")).principal.must_add_passkey
    assert switch.as_token(await switch.enrolling.log_in("staff", "subject")).principal.must_add_passkey
    (heidi, _), (dave, _) = await switch.add_first_at("staff"), await switch.add_first("dave")
    assert not any(session.principal.must_add_passkey for session in (heidi, dave, await switch.log_in("alice")))
