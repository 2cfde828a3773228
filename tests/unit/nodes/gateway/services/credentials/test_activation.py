"""Activation links and promotions, at a gateway without a network."""

import asyncio
from dataclasses import replace

import pytest

from nodes.common.clock import clock
from nodes.core.roles import Role
from nodes.core.users import changes as rules
from nodes.core.users.registry import ProviderIdentity, User
from nodes.gateway.services.credentials.revocations import Revoker
from nodes.rpc.errors import NotFound, Unauthenticated
from tests.support.authenticator import Authenticator
from tests.support.gateway.administered import entry, hash_cheaply
from tests.support.gateway.calling import ORIGIN, Passkeys, refusal
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.enrolling import CONSOLE

pytestmark = pytest.mark.slow

PASSWORD = "seven green kettles"
WHY = {"actor": "olga", "reason": "why"}


class Links(Passkeys):
    async def invite(self, name="alice", caller=OPERATOR, **fields):
        return (await self.call(caller, "ChangeUser", name=name, invite=True, **WHY, **fields)).link

    async def check(self, token, **fields):
        return await self.call(CONSOLE, "CheckActivation", token=token, **fields)

    async def choose_password(self, token, password=PASSWORD, **fields):
        return await self.call(CONSOLE, "Activate", token=token, new_password=password, **fields)

    async def choose_passkey(self, token):
        device, checked = Authenticator(ORIGIN), await self.check(token, origin=ORIGIN)
        await self.call(CONSOLE, "Activate", device.create(checked.passkey_options), token=token)
        return device


@pytest.fixture
async def links(enrolling):
    return await Links(enrolling).start()


async def test_an_invitation_works_once_through_a_race_and_failovers(links):
    added = await links.call(OPERATOR, "AddUser", name="nina", role=Role.CUSTOMER, invite=True, **WHY)
    token, passwords = added.link.token, [PASSWORD, PASSWORD.upper()]
    assert added.user.needs_password
    await links.fail_over()
    for weak in ("", "nina123"):
        assert await refusal(links.choose_password(token, weak)) == "INVALID_ARGUMENT new_password"
    results = await asyncio.gather(
        *(links.choose_password(token, text) for text in passwords), return_exceptions=True
    )
    [winner] = [text for text, result in zip(passwords, results, strict=True) if not isinstance(result, NotFound)]
    await links.fail_over()
    assert await refusal(links.check(token)) == "NOT_FOUND"
    assert await links.gateway.log_in("nina", winner)
    assert token not in str(links.gateway.audit.mock_calls)


async def test_using_a_link_locks_out_the_lost_phone_and_its_session(links):
    session, lost = await links.add_first()
    link = await links.invite()
    assert links.as_token(session.token)
    assert await links.log_in_with(await links.choose_passkey(link.token))
    assert await refusal(links.log_in_with(lost))
    with pytest.raises(Unauthenticated):
        links.as_token(session.token)


async def test_using_a_link_revokes_the_granted_mandates_unless_the_operator_keeps_them(links):
    granted, received = await links.grant(), await links.grant("bob", "alice")
    for _ in range(2):  # The repeat replaces the link, and must keep the choice.
        link = await links.invite(keep_mandates=True, idempotency_key="k")
    await links.choose_password(link.token)
    link = await links.invite()
    assert await refusal(links.choose_password(link.token, "weak"))
    assert await links.active_mandates() == {granted, received}
    await links.choose_passkey(link.token)
    assert await links.active_mandates() == {received}


@pytest.mark.parametrize("crashes", [False, True])
async def test_no_mandate_outlives_a_link_through_a_crash_or_a_late_grant(links, monkeypatch, crashes):
    await links.grant()
    link, revoke = await links.invite(), Revoker.revoke_granted_mandates

    async def interfere(*arguments):
        is_used = not (await links.gateway.users())["alice"].HasField("link_expires_at")
        if not (is_used and crashes):
            await revoke(*arguments)
        if not (is_used or crashes):
            assert await links.grant()

    monkeypatch.setattr(Revoker, "revoke_granted_mandates", interfere)
    await links.choose_password(link.token)
    assert not await links.active_mandates()


async def test_every_bad_link_gets_the_same_answer(links, monkeypatch):
    replaced, link, answers = await links.invite(), await links.invite(), set()

    async def note(token):
        with pytest.raises(NotFound) as raised:
            await links.check(token)
        answers.add(raised.value.message)

    for token in ("", "é" * 50, replaced.token, link.token[:-1], link.token + "a", "c" + link.token[1:]):
        await note(token)
    assert (await links.check(link.token)).user == "alice"
    monkeypatch.setattr(clock, "now_us", link.expires_at.ToMicroseconds)
    await note(link.token)
    assert len(answers) == 1


@pytest.mark.parametrize(
    "change",
    [
        {"password_hash": hash_cheaply("new")},
        {"is_disabled": True},
        {"role": Role.AUDITOR, "remove_merchant": True},
    ],
)
async def test_a_change_of_credentials_status_or_role_voids_the_link(links, change):
    link = await links.invite()
    await links.gateway.change("alice", limits={"per_day_minor": 5})
    assert await links.check(link.token)
    await links.gateway.change("alice", **change)
    await links.gateway.change("alice", is_disabled=False)
    assert await refusal(links.check(link.token)) == "NOT_FOUND"


async def test_an_approved_link_needs_its_code_and_only_its_holder_can_use_up_the_guesses(links):
    link = await links.invite(caller=OPERATOR._replace(approver=CONSOLE))
    for _ in range(11):
        await refusal(links.check("c" + "a" * 32 + link.token[33:], code=link.code))
    for code in ("", *"123456789"):
        assert await links.check(link.token, code=link.code.lower().replace("-", " ").replace("0", "o"))
        assert await refusal(links.choose_password(link.token, code=code)) == "NOT_FOUND"
    assert await refusal(links.check(link.token, code=link.code)) == "RESOURCE_EXHAUSTED"


async def test_a_repeated_command_replaces_an_unused_link_but_not_a_used_one(links):
    await links.invite(idempotency_key="k")
    await links.choose_passkey((await links.invite(idempotency_key="k")).token)
    assert not (await links.invite(idempotency_key="k")).token


async def test_a_passkey_prompt_belongs_to_one_link(links):
    options = (await links.check((await links.invite("bob")).token, origin=ORIGIN)).passkey_options
    credential, link = Authenticator(ORIGIN).create(options), await links.invite()
    assert "PERMISSION_DENIED" in await refusal(links.call(CONSOLE, "Activate", credential, token=link.token))


async def test_staff_who_need_a_passkey_cannot_choose_a_password(links):
    links.gateway.passkeys = replace(links.gateway.passkeys, is_required_for_staff=True)
    await links.fail_over()
    link = await links.invite(role=Role.AUDITOR, remove_merchant=True)
    assert await refusal(links.choose_password(link.token)) == "FAILED_PRECONDITION"
    assert await links.log_in_with(await links.choose_passkey(link.token))


@pytest.mark.parametrize(("method", "name"), [("AddUser", "nina"), ("ChangeUser", "alice")])
async def test_the_console_cannot_set_a_password(links, method, name):
    await links.gateway.add("olga", role=Role.OPERATOR)
    fields = {"role": Role.CUSTOMER, "password_hash": hash_cheaply("new"), "operator_password": "olga123"}
    call = links.call(await links.log_in("olga", CONSOLE), method, name=name, **fields, **WHY)
    assert await refusal(call) == "INVALID_ARGUMENT password_hash"


async def test_applying_users_json_keeps_a_link_and_the_password_that_it_set(links):
    nina = entry("nina")
    await links.gateway.apply([nina])
    link = await links.invite("nina")
    await links.gateway.apply([nina])
    await links.choose_password(link.token)
    await links.gateway.apply([nina])
    assert await links.gateway.log_in("nina", PASSWORD)


@pytest.mark.parametrize("has_passkey", [False, True])
@pytest.mark.parametrize("is_by_file", [False, True])
@pytest.mark.parametrize("new", [{}, {"password_hash": hash_cheaply("new")}])
async def test_a_promotion_leaves_only_a_password_that_comes_with_it(links, has_passkey, is_by_file, new):
    gateway, nina = links.gateway, entry("nina", Role.AUDITOR)
    await gateway.apply([nina])
    if has_passkey:
        await links.add_first("nina")
    if is_by_file:
        nina = replace(nina, **new)
    else:
        await gateway.change("nina", role=Role.OPERATOR, **new)
    await gateway.apply([replace(nina, role=Role.OPERATOR)])
    user = (await gateway.users())["nina"]
    assert (user.role, len(user.passkeys), user.needs_password) == (Role.OPERATOR, 0, not new)
    assert not new or await gateway.log_in("nina", "new")


def test_a_promotion_removes_the_subject_that_an_operator_may_have_chosen():
    auditor = User("nina", Role.AUDITOR, "", "", identity=ProviderIdentity("staff", "issuer", "olga-2"))
    assert rules.set_role(auditor, Role.AUDITOR).identity
    assert not rules.set_role(auditor, Role.OPERATOR).identity


async def test_a_disabled_user_gets_a_link_only_together_with_being_enabled(links):
    await links.gateway.change("alice", is_disabled=True)
    assert await refusal(links.invite()) == "FAILED_PRECONDITION"
    assert (await links.check((await links.invite(is_disabled=False)).token)).user == "alice"


@pytest.mark.parametrize("role", [Role.CUSTOMER, Role.AUDITOR, Role.OPERATOR])
async def test_a_link_greets_its_user_and_logs_in_only_a_customer(links, role):
    added = await links.call(
        OPERATOR, "AddUser", name="nina", role=role, invite=True, display_name="Nina Roth", **WHY
    )
    checked = await links.check(added.link.token)
    assert (checked.display_name, checked.is_reset) == ("Nina Roth", False)
    done = await links.choose_password(added.link.token, start_session=True)
    assert bool(done.login.token and links.as_token(done.login.token)) == (role == Role.CUSTOMER)
    assert (await links.check((await links.invite("nina")).token)).is_reset
