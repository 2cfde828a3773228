"""Mailed links, at a gateway without a network or a mail server."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from interbank.v1 import admin_pb2 as pb
from nodes.common.clock import clock
from nodes.common.tasks import cancel_all
from nodes.core.roles import Role
from nodes.core.users.activation import decode_token, encode_token
from nodes.core.users.display_names import DisplayName
from nodes.core.users.mail import MailKind, address_in
from nodes.core.users.registry import Merchant
from nodes.gateway.services.credentials.activation import ActivationService
from nodes.gateway.services.mail import outbox
from nodes.gateway.services.mail.link_requests import OVERALL, PER_SOURCE, LinkRequests
from nodes.gateway.services.payouts.erasure import erase_due
from nodes.presentation.users import INVITED, LINK_EXPIRED, describe_status
from nodes.rpc.errors import ResourceExhausted, Unauthenticated
from nodes.storage.gateway_changes import GatewayChanges, RowChange
from tests.support.gateway.administered import BANKS, deliver, entry
from tests.support.gateway.calling import Passkeys, refusal
from tests.support.gateway.desk import AS_DAVE, KNOWN_HASH
from tests.support.gateway.desk import desk as desk
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.enrolling import CONSOLE
from tests.support.registry import banks_request

pytestmark = pytest.mark.slow

ADDRESS, PASSWORD = "Nina@example.org", "seven green kettles"
WHY = {"actor": "olga", "reason": "why"}
OMAR = entry("omar")
HOUR_US = 3600 * 10**6


class Office(Passkeys):
    """nina is an ordinary member with a password. ``now_s`` is the time of the rate limits."""

    now_s = 0.0

    async def request_link(self, text=ADDRESS, source="host"):
        """Request a link, and return the tokens that are mailed."""
        self.requests.accept(text, "", source)
        await self.requests.waiting.join()
        return [letter.token for letter in await deliver(self.gateway) if letter.token]

    async def invite(self, name="nina", **fields):
        return (await self.call(OPERATOR, "ChangeUser", name=name, invite=True, **WHY, **fields)).link

    async def add_invited(self, **fields):
        fields = {"name": "omar", "role": Role.CUSTOMER, "contact": "omar@example.org", "invite": True} | fields
        return (await self.call(OPERATOR, "AddUser", **fields, **WHY)).link

    async def use(self, token, **fields):
        return await self.call(CONSOLE, "Activate", token=token, new_password=PASSWORD, **fields)

    async def is_void(self, token):
        return await refusal(self.call(CONSOLE, "CheckActivation", token=token)) == "NOT_FOUND"

    async def user(self, name="nina"):
        return (await self.gateway.users())[name]

    async def stored(self):
        return await self.gateway.engine.query(lambda state: state.store.tables.read_page("mail"))


@pytest.fixture
async def office(enrolling):
    office = await Office(enrolling).start()
    gateway, gateway.mail_secret = office.gateway, b"secret"
    await office.fail_over()
    await office.enrolling.declare(staff=None)  # The administrator trusts the addresses, of which there are none.
    await gateway.add("nina", contact=f"{ADDRESS}, 4711", display_name="Nina Roe", accounts=[{"bank": "HDFC"}])
    office.requests = LinkRequests(gateway.engine, gateway.registry, lambda: office.now_s)
    running = asyncio.create_task(office.requests.run())
    yield office
    await cancel_all(running)


@pytest.fixture
def advance(monkeypatch):
    def advance(hours):
        later_us = clock.now_us() + int(hours * HOUR_US)
        monkeypatch.setattr(clock, "now_us", lambda: later_us)

    return advance


@pytest.mark.parametrize(
    "contact",
    [
        "4711",
        "a@x.org b@x.org",
        "a@x",
        "a@x.org\nBcc:b",
        '"a"@x.org',
        "=?utf-8?q?b?=@x.org",
        "a%y.org@x.org",
        "ä@x.org",
        "a@ü..org",
        "a@ü\N{FULLWIDTH COMMERCIAL AT}x.org",
    ],
)
def test_a_contact_without_exactly_one_plain_address_has_none(contact):
    assert not address_in(contact)


async def test_an_invitation_waits_through_a_failover_and_works_once(office):
    link = await office.add_invited(language="de")
    assert (link.is_mailed, link.token, link.code) == (True, "", "")
    await office.fail_over()
    assert (await office.user("omar")).mail_state == pb.MAIL_STATE_QUEUED
    [letter] = await deliver(office.gateway)
    assert (letter.recipient, letter.language, letter.is_reset) == ("omar@example.org", "de", False)
    assert (await office.user("omar")).mail_state == pb.MAIL_STATE_SENT
    await office.fail_over()
    await office.use(letter.token, language="en")
    user = await office.user("omar")
    assert (user.mail_state, user.language) == (pb.MAIL_STATE_QUALIFIES, "en")
    assert user.HasField("payouts_held_until")  # A thief may have read the invitation.
    assert await office.is_void(letter.token)
    assert not await office.stored()
    assert letter.token not in str(office.gateway.audit.mock_calls)


async def test_an_invitation_lasts_seven_days_from_its_sending(office, advance):
    await office.add_invited()
    advance(10 * 24)
    assert (await office.user("omar")).link_expires_at.ToMicroseconds() > clock.now_us()
    [letter] = await deliver(office.gateway)
    advance(7 * 24 - 1)
    assert await office.call(CONSOLE, "CheckActivation", token=letter.token)
    advance(1)
    assert await office.is_void(letter.token)
    assert (await office.user("omar")).link_expires_at.ToMicroseconds() <= clock.now_us()


async def test_a_new_invitation_voids_the_old_one_but_a_repeated_request_does_not(office):
    await office.invite()
    [old] = await deliver(office.gateway)
    await office.invite(idempotency_key="k")
    [new] = await deliver(office.gateway)
    assert (await office.invite(idempotency_key="k")).is_mailed
    assert not await deliver(office.gateway)
    assert await office.is_void(old.token)
    assert await office.use(new.token)


@pytest.mark.parametrize(
    "fields",
    [{"role": Role.AUDITOR}, {"merchant": {"name": "Stall"}}, {"contact": "4711"}, {"contact": "a@x.org b@x.org"}],
)
async def test_everybody_else_keeps_the_ceremony(office, fields):
    link = await office.add_invited(**fields)
    assert link.token
    assert not link.is_mailed
    assert not await office.request_link("omar")


async def test_a_link_voids_a_payout_request_and_both_the_page_and_the_notice_say_so(office):
    office.gateway.engine.banks.connections["HDFC"].balances = [{"status": "ACCOUNT_STATUS_ACTIVE"}]
    await office.call("nina", "RequestPayout", iban="DE02120300000000202051", holder="Nina", password="nina123")
    [token] = await office.request_link()
    assert (await office.call(CONSOLE, "CheckActivation", token=token)).voids_payout_request
    session = office.as_token((await office.use(token, start_session=True)).login.token)
    await erase_due(office.gateway.engine, clock.now_us())
    [notice] = await deliver(office.gateway)
    assert notice.has_lost_request
    assert (await office.call(session, "GetPayoutStatus")).HasField("voided_request_at")
    again = await office.call(
        session, "RequestPayout", iban="AT611904300234573201", holder="Nina", password=PASSWORD
    )
    assert again.destination.is_changed


async def test_asking_changes_nothing_and_using_a_link_resets_the_login(office, advance):
    await office.invite(keep_mandates=True)
    [invitation] = await deliver(office.gateway)
    assert await office.grant("nina", "bob")
    head = office.gateway.state.chain.head
    [first], [second] = await office.request_link(" nina@EXAMPLE.org "), await office.request_link("Nina")
    assert office.gateway.state.chain.head == head
    assert await office.gateway.log_in("nina")
    assert (await office.call(CONSOLE, "CheckActivation", token=invitation.token)).holds_payouts
    login = (await office.use(first, start_session=True)).login
    assert await office.is_void(second)
    assert await office.is_void(invitation.token)
    assert await refusal(office.gateway.log_in("nina"))
    session = office.as_token(login.token)
    assert (await office.call(session, "GetPayoutStatus")).HasField("held_until")
    assert not await office.active_mandates("nina")
    [notice] = await deliver(office.gateway)
    assert (notice.mail.kind, notice.recipient, notice.token) == (MailKind.RESET_NOTICE, ADDRESS, "")
    advance(7 * 24 + 1)
    assert not (await office.user()).HasField("payouts_held_until")


async def test_a_requested_link_lasts_an_hour_and_cannot_be_altered(office, advance):
    await office.gateway.add("omar", contact=ADDRESS)
    await office.invite()
    await deliver(office.gateway)
    [token] = await office.request_link("nina")
    secret = decode_token(token)[:20]
    for forged in (
        encode_token("r", secret, "omar"),
        encode_token("r", b"\xff" + secret[1:], "nina"),
        f"i{token[1:]}",
        "r",
        "rä",
    ):
        assert await office.is_void(forged)
    advance(0.99)
    assert await office.call(CONSOLE, "CheckActivation", token=token)
    advance(0.01)
    assert await office.is_void(token)


@pytest.mark.parametrize(
    ("change", "undo"),
    [
        ({"role": Role.AUDITOR}, {"role": Role.CUSTOMER}),
        ({"merchant": {"name": "Stall"}}, {"remove_merchant": True}),
        ({"merchant": {"name": "Desk", "is_cashier": True}}, {"remove_merchant": True}),
        ({"is_disabled": True}, {"is_disabled": False}),
        ({"contact": "4711"}, {"contact": f"{ADDRESS}, 4711"}),
    ],
)
async def test_links_die_for_good_when_a_member_stops_qualifying(office, change, undo):
    await office.invite()
    tokens = await office.request_link()
    assert len(tokens) == 2
    assert describe_status(await office.user()) != LINK_EXPIRED
    await office.gateway.change("nina", **change)
    assert describe_status(await office.user()) != INVITED
    assert not await office.request_link("nina")
    assert all([await office.is_void(token) for token in tokens])
    await office.gateway.change("nina", **undo)
    assert all([await office.is_void(token) for token in tokens])


@pytest.mark.parametrize("second_approver", [False, True])
async def test_disabling_a_member_in_the_console_voids_her_links_for_good(office, second_approver):
    await office.gateway.call("ApplyBanks", banks_request(BANKS, second_approver=second_approver))
    await office.invite()
    tokens = await office.request_link()
    await office.call(
        await office.log_in("dave", CONSOLE), "ChangeUser", name="nina", is_disabled=True, reason="why"
    )
    assert [await office.is_void(token) for token in tokens] == [True, True]
    await office.gateway.change("nina", is_disabled=False)
    assert [await office.is_void(token) for token in tokens] == [True, True]


async def test_links_die_with_the_mail_server_setting(office):
    [token], office.gateway.mail_secret = await office.request_link(), b""
    await office.fail_over()
    assert await office.is_void(token)
    assert await refusal(office.call(CONSOLE, "RequestLink", address_or_name="nina")) == "FAILED_PRECONDITION"
    assert (await office.invite()).token


async def test_a_secured_member_gets_no_link_even_after_her_next_activation(office):
    await office.call(OPERATOR, "SecureUser", name="nina", **WHY)
    assert not await office.request_link()
    await office.use((await office.invite()).token)
    assert not await office.request_link()


async def test_a_lost_phone_turns_mailed_links_off_until_they_are_restored(office):
    replaced = await office.call(OPERATOR, "SecureUser", name="nina", invite=True, idempotency_key="k", **WHY)
    await office.use(replaced.link.token)
    assert (await office.user()).mail_state == pb.MAIL_STATE_TURNED_OFF
    assert not (await office.user()).HasField("payouts_held_until")
    assert not await office.request_link()
    await office.gateway.change("nina", restore_mail_links=True)
    assert await office.request_link()


async def register_by_command(office, merchant):
    await office.gateway.change("omar", merchant={"name": merchant.name, "is_cashier": merchant.is_cashier})


async def register_in_console(office, merchant):
    fields = {"name": "omar", "merchant": {"name": merchant.name, "is_cashier": merchant.is_cashier}}
    await office.call(await office.log_in("dave", CONSOLE), "ChangeUser", **fields, **AS_DAVE)


async def register_in_file(office, merchant):
    await office.gateway.apply_page([replace(OMAR, merchant=merchant)])


@pytest.mark.parametrize("register", [register_by_command, register_in_console, register_in_file])
@pytest.mark.parametrize(
    "merchant", [Merchant("Stall"), Merchant("Desk", is_cashier=True)], ids=["stall", "cashier"]
)
async def test_a_mailed_login_ends_when_its_member_becomes_a_merchant(office, register, merchant):
    await office.gateway.apply_page([OMAR], mode=pb.APPLY_MODE_ADD)
    await office.gateway.change("omar", contact="omar@example.org")
    [token] = await office.request_link("omar")
    session = (await office.use(token, start_session=True)).login.token
    await register(office, merchant)
    for password in PASSWORD, "omar123":
        assert await refusal(office.gateway.log_in("omar", password))
    with pytest.raises(Unauthenticated):
        office.as_token(session)
    assert not await office.request_link("omar")
    await office.use((await office.invite("omar")).token)
    await register(office, Merchant("Another desk", is_cashier=True))
    assert await office.gateway.log_in("omar", PASSWORD)


async def test_a_login_that_no_mail_has_set_stays_and_a_new_password_replaces_a_mailed_one(office):
    await office.gateway.add("omar", contact="omar@example.org")
    await office.use(*await office.request_link("omar"))
    await office.gateway.change("nina", merchant={"name": "Stall"})
    await office.gateway.change("omar", merchant={"name": "Kiosk"}, password_hash=KNOWN_HASH)
    assert await office.gateway.log_in("nina")
    assert await office.gateway.log_in("omar", "known")


@pytest.mark.parametrize("is_cashier", [False, True])
async def test_the_approver_is_warned_that_a_login_by_mail_ends(desk, is_cashier):
    async def count_warnings(name):
        merchant = {"name": f"Desk {name}", "is_cashier": is_cashier}
        proposal = await desk.propose("ChangeUser", name=name, merchant=merchant, **AS_DAVE)
        return sum(detail.is_warning for detail in proposal.details)

    desk.gateway.mail_secret = b"secret"
    await desk.restart()
    await desk.enrolling.declare(staff=None)
    await desk.require(second_approver=True)
    desk.dave = await desk.log_in("dave")
    for name in "nina", "omar":
        await desk.gateway.add(name, contact=f"{name}@example.org", accounts=[{"bank": "HDFC"}])
    await desk.gateway.change("nina", invite=True)
    [letter] = await deliver(desk.gateway)
    gateway = desk.gateway
    desk.services.append(ActivationService(gateway.engine, gateway.audit, gateway.access, gateway.submitter))
    await desk.call(CONSOLE, "Activate", token=letter.token, new_password=PASSWORD)
    assert (await count_warnings("nina"), await count_warnings("omar")) == (1, 0)


async def test_every_former_address_is_told_and_then_forgotten(office):
    await office.gateway.change("nina", is_disabled=True)
    for contact in ("thief@example.org", "other@example.org"):
        await office.gateway.change("nina", contact=contact)
    letters = await deliver(office.gateway)
    assert [(it.recipient, it.token) for it in letters] == [(ADDRESS, ""), ("thief@example.org", "")]
    assert not await office.stored()


async def test_a_rejected_address_is_shown_and_its_correction_gets_the_invitation(office):
    await office.add_invited()
    await deliver(office.gateway, outbox.mark_rejected)
    user = await office.user("omar")
    assert (user.mail_state, describe_status(user)) == (pb.MAIL_STATE_REJECTED, LINK_EXPIRED)
    user = await office.gateway.change("omar", contact="right@example.org")
    assert (user.mail_state, describe_status(user)) == (pb.MAIL_STATE_QUEUED, INVITED)
    assert [it.recipient for it in await deliver(office.gateway) if it.token] == ["right@example.org"]


async def test_an_invitation_that_is_renewed_while_the_old_one_is_sent_stays_queued(office):
    await office.invite()
    [old] = await office.stored()
    await office.invite()
    await office.gateway.engine.query(lambda state: outbox.mark_sent(old, clock.now_us(), state))
    assert await deliver(office.gateway)


@pytest.mark.parametrize("removal", [{"contact": "4711"}, {"contact": ""}, {"display_name": ""}])
async def test_disabling_a_member_and_changing_her_address_in_steps_hides_nothing(office, removal):
    for change in {"is_disabled": True}, removal, {"language": "de"}, {"contact": "thief@example.org"}:
        await office.gateway.change("nina", **change)
    assert [it.recipient for it in await deliver(office.gateway)] == [ADDRESS]


async def test_a_departure_erases_the_members_mails_and_causes_none(office):
    await office.gateway.add("omar", contact="omar@example.org")
    await office.gateway.change("omar", contact="new@example.org", invite=True)
    assert len(await office.stored()) == 2
    await office.call(OPERATOR, "OffboardUser", name="omar", idempotency_key="k", **WHY)
    assert not await office.stored()


async def test_a_flood_sends_few_mails_and_leaves_the_member_a_link_that_works(office):
    counts = [len(await office.request_link(text, f"host{n}")) for n, text in enumerate(["nina", ADDRESS] * 5)]
    assert sum(counts) == 3
    office.now_s += 44 * 60
    assert not await office.request_link()
    office.now_s += 60
    assert [len(await office.request_link(text)) for text in ("nina", ADDRESS)] == [1, 0]
    assert await office.gateway.log_in("nina")


async def test_a_source_is_limited_whomever_it_names_and_a_flood_stops_no_newcomer(office):
    for number in range(PER_SOURCE[0]):
        office.requests.accept(f"nobody{number}", "", "one")
    for text in ("nina", "nobody"):
        with pytest.raises(ResourceExhausted):
            office.requests.accept(text, "", "one")
    for number in range(OVERALL[0]):
        office.requests.accept("nobody\0", "", f"bot{number}")
    with pytest.raises(ResourceExhausted):
        office.requests.accept("nobody", "", "bot0")
    assert await office.request_link(source="newcomer")


@pytest.mark.parametrize(("pattern", "per_second"), [("nobody", 500), ("nobody{}", 15)])
async def test_a_neighbour_who_repeats_or_varies_his_requests_does_not_use_up_hers(office, pattern, per_second):
    for second in range(60):
        office.now_s += 1
        await office.requests.waiting.join()
        for number in range(per_second):
            with suppress(ResourceExhausted):
                office.requests.accept(pattern.format(second * per_second + number), "", "campus")
    assert await office.request_link("nina", "campus")


async def test_a_name_that_was_copied_from_a_mail_gets_a_link(office):
    await office.gateway.add("anna.s", contact="anna@example.org")
    assert await office.request_link("anna\N{ZERO WIDTH SPACE}.s")


@pytest.mark.parametrize("typed", ["omar@Müller.example", "omar@xn--mller-kva.example"])
async def test_an_international_domain_is_found_in_either_spelling(office, typed):
    await office.gateway.add("omar", contact="omar@müller.example")
    assert await office.request_link(typed)


async def test_the_addresses_of_an_earlier_release_are_found(office):
    gateway = office.gateway
    old = RowChange(
        "display_name", [DisplayName("nina", "", 0, "old@example.org", 1)], DisplayName.__struct_fields__[1:]
    )
    await gateway.engine.query(lambda state: state.store.commit(GatewayChanges(rows=[old])))
    office.requests = LinkRequests(gateway.engine, gateway.registry)
    running = asyncio.create_task(office.requests.run())
    assert await office.request_link("old@example.org")
    await cancel_all(running)
