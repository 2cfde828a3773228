"""The sender and a real SMTP server: a mail arrives, waits or is rejected, but is never lost or sent in clear."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from interbank.v1.admin_pb2 import ListUsersRequest
from nodes.common.clock import clock
from nodes.common.tasks import cancel_all
from nodes.core.users.mail import MailKind, MailState, new_mail
from nodes.gateway.services.mail.outbox import Letter
from nodes.gateway.services.mail.sender import MailSender, compose
from nodes.security.mail_server import MailError
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites
from tests.support.gateway.administered import entry
from tests.support.gateway.fixtures import administered as administered
from tests.support.gateway.fixtures import open_store as open_store
from tests.support.gateway.fixtures import store as store
from tests.support.plain_ca import plain_ca
from tests.support.smtp import HANG_UP, PASSWORD, SmtpServer, link_in
from tests.support.timing import until

pytestmark = pytest.mark.slow

URL, ANNA = "https://pay.example", "anna@uni.example"
DAY_S = 86_400
ONLY_REJECTED = ListUsersRequest(only_rejected=True)


@pytest.fixture
def server(tmp_path):
    with SmtpServer(tmp_path / "smtp") as server:
        yield server


@pytest.fixture
async def gateway(administered):
    """Return a gateway in which anna's invitation is queued."""
    administered.mail_secret = b"secret"
    await administered.start()
    await administered.apply([entry("alice")])
    await invite(administered, "anna")
    return administered


async def invite(gateway, name, **fields):
    await gateway.add(name, password_hash="", invite=True, contact=f"{name}@uni.example", **fields)


async def states(gateway):
    mails = await gateway.engine.query(lambda state: state.store.tables.read_page("mail"))
    return [mail.state for mail in mails]


@asynccontextmanager
async def sending(gateway, settings):
    """Run a sender, and yield a function that lists the codes of its warnings."""
    sender = MailSender(gateway.engine, gateway.registry, settings, URL)
    task = asyncio.create_task(sender.run())
    try:
        yield lambda: [warning.code for warning in sender.warnings()]
        assert not task.done()
    finally:
        await cancel_all(task)


async def test_a_requested_link_goes_first_and_all_share_one_connection(gateway, server):
    await invite(gateway, "bert", language="de-CH")
    link = RegistryWrites(mails=[new_mail("bert", MailKind.LINK, 1, "en")])
    await gateway.engine.query(lambda state: state.store.commit(GatewayChanges(registry=link)))
    async with sending(gateway, server.settings()):
        await until(lambda: len(server.messages) == 3)
    sent = [(mail["To"], mail["Content-Language"]) for mail in server.messages]
    assert sent == [("bert@uni.example", "en"), ("anna@uni.example", "en"), ("bert@uni.example", "de")]
    assert server.messages[1]["Subject"] != server.messages[2]["Subject"]
    assert server.logins == 1
    for mail in server.messages:
        assert link_in(mail).startswith(f"{URL}/activate#")
        assert all(mail[name] for name in ("Date", "Message-ID", "Auto-Submitted"))


async def test_the_sender_pauses_after_each_mail(gateway, server, monkeypatch):
    await invite(gateway, "bert")
    pauses, sleep = [], asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: pauses.append(seconds) or sleep(seconds))
    async with sending(gateway, server.settings(per_minute=1)):
        await until(lambda: 60 in pauses)
    assert len(server.messages) == 1


class Post:
    """Runs a sender on a clock that leaps over its pauses."""

    def __init__(self, gateway, settings):
        self.gateway, self.settings, self.now_us = gateway, settings, clock.now_us()
        self.sender = MailSender(gateway.engine, gateway.registry, settings, URL)

    async def run(self, seconds, *, leap_s=5):
        """Let time pass. It leaps by ``leap_s`` whenever no mail is due."""
        end_us = self.now_us + seconds * 10**6
        while self.now_us < end_us:
            pause_s = await self.sender.send_next()
            self.now_us += int((leap_s if pause_s is None else pause_s) * 10**6)

    async def run_days(self, days):
        """Let days pass, with two minutes of attempts in each."""
        for _ in range(days):
            self.now_us += (DAY_S - 120) * 10**6
            await self.run(120, leap_s=30)

    async def fail_over(self):
        self.sender.close()
        await self.gateway.start()
        self.sender = MailSender(self.gateway.engine, self.gateway.registry, self.settings, URL)

    @property
    def warnings(self):
        return [warning.code for warning in self.sender.warnings()]

    async def given_up(self):
        """Return the members whom staff see."""
        return [user.name for user in (await self.gateway.call("ListUsers", ONLY_REJECTED)).users]


@pytest.fixture
async def post(gateway, server, monkeypatch):
    post = Post(gateway, server.settings(per_minute=30))
    monkeypatch.setattr(clock, "now_us", lambda: post.now_us)
    yield post
    post.sender.close()


async def invite_many(gateway, count):
    for number in range(count):
        await invite(gateway, f"member{number}")


@pytest.mark.parametrize("failure", ["421 4.3.2 closing", "451 later", "554 no", HANG_UP])
async def test_a_failure_at_any_stage_loses_no_mail_however_long_it_lasts(post, server, failure):
    for number, stage in enumerate(["CONNECT", "EHLO", "STARTTLS", "AUTH", "MAIL", "RCPT", "DATA"]):
        await invite(post.gateway, f"first{number}")
        await invite(post.gateway, f"second{number}")
        server.failures = {stage: failure}
        await post.fail_over()
        await post.run(5)
        post.now_us += 5 * DAY_S * 10**6
        await post.run(10)
        assert post.warnings == ["mail_failing"], stage
        server.failures = {}
        post.now_us += 15 * 60 * 10**6
        await post.run(10)
        assert (post.warnings, len(server.messages)) == ([], 2 * number + 3), stage


@pytest.mark.parametrize("fault", ["down", "slow", "554 5.7.1 spam"])
async def test_mails_wait_for_a_server_that_is_down_or_slow_or_refuses_their_text(
    post, server, fault, monkeypatch
):
    await invite(post.gateway, "bert")
    with monkeypatch.context() as patch:
        if fault == "down":
            server.stop()
        elif fault == "slow":
            server.is_slow = True
            patch.setattr("nodes.security.mail_server.TIMEOUT_S", 0.5)
        else:
            server.reply = fault
        await post.run(3)
    assert (post.warnings, await states(post.gateway)) == (["mail_failing"], [MailState.QUEUED] * 2)
    server.is_slow, server.reply = False, ""
    if fault == "down":
        server.start()
    await post.run(30)
    assert (post.warnings, len(server.messages)) == ([], 2)


@pytest.mark.parametrize("per_day", [1, 3])
async def test_a_sending_limit_that_returns_every_day_drops_no_invitation(post, server, per_day):
    await invite_many(post.gateway, 7 * per_day - 1)
    for day in range(1, 8):
        server.quota = day * per_day
        await post.run_days(1)
        assert (len(server.messages), await post.given_up()) == (server.quota, [])
        await post.fail_over()
    assert len({message["To"] for message in server.messages}) == 7 * per_day


async def test_a_limit_that_is_just_below_the_pace_drops_no_invitation(post, server):
    await invite_many(post.gateway, 11)
    start_us = post.now_us
    while MailState.QUEUED in await states(post.gateway):
        server.quota = 1 + (post.now_us - start_us) // 4_100_000
        await post.run(1)
    assert len(server.messages) == 12


async def test_a_requested_link_does_not_wait_for_all_the_mails_that_a_limit_has_held_up(post, server):
    await invite_many(post.gateway, 5)
    server.quota = 0
    await post.run(90)
    server.quota = 2
    link = RegistryWrites(mails=[new_mail("member4", MailKind.LINK, 1)])
    await post.gateway.engine.query(lambda state: state.store.commit(GatewayChanges(registry=link)))
    await post.run(4)
    assert link_in(server.messages[1]).startswith(f"{URL}/activate#r")


async def test_a_plain_ca_is_trusted_if_it_is_named_and_a_failed_verification_gives_its_reason(tmp_path):
    with SmtpServer(tmp_path / "smtp", tls=plain_ca(tmp_path)) as server:
        await server.settings().check()
        with pytest.raises(MailError, match="unable to get local issuer certificate"):
            await server.settings(ca_file=None).check()


async def test_the_warning_about_unclear_refusals_names_the_members_and_both_causes(post, server):
    server.refused = dict.fromkeys([ANNA, "member0@uni.example"], "550 no")
    await invite_many(post.gateway, 1)
    await post.run(120)
    [warning] = post.sender.warnings()
    assert all(word in warning.text for word in ("anna", "member0", "addresses", "sending limit"))


@pytest.mark.parametrize(
    "response", ["550 5.1.1 unknown", "550 no mailbox (#5.1.1)", "552 5.2.2 full", "551 moved"]
)
async def test_an_unknown_address_is_given_up_at_once_and_reported_until_it_is_corrected(post, server, response):
    server.refused[ANNA] = response
    await post.run(1)
    assert (post.warnings, await post.given_up()) == (["mail_rejected"], ["anna"])
    await post.gateway.change("anna", contact="anna@mail.example")
    await post.run(4)
    assert (post.warnings, server.recipients) == ([], [["anna@mail.example"]])


@pytest.mark.parametrize("response", ["550 unknown", "550 5.7.1 no", "550 5.1.8 bad sender", "571 what"])
async def test_an_unclear_refusal_is_final_once_it_is_repeated_after_another_mail_was_accepted(
    post, server, response
):
    server.refused = dict.fromkeys([ANNA, "member0@uni.example", "member1@uni.example"], response)
    await invite_many(post.gateway, 2)
    await post.run(120)
    assert not await post.given_up()
    await invite(post.gateway, "bert")
    await post.run(1)
    await post.fail_over()
    await post.run(20)
    assert (post.warnings, await post.given_up()) == (["mail_rejected"], ["anna", "member0", "member1"])
    assert server.recipients == [["bert@uni.example"]]


@pytest.mark.parametrize(
    ("response", "others"), [("450 4.2.0 later", 0), ("450 4.2.0 later", 2), ("421 bye", 2), ("550 no", 0)]
)
async def test_an_address_that_stays_refused_is_given_up_after_four_days(post, server, response, others):
    server.refused[ANNA] = response
    await invite_many(post.gateway, others)
    await post.run(60)
    await post.fail_over()
    await post.run_days(3)
    assert (post.warnings, len(server.messages)) == ([] if others else ["mail_postponed"], others)
    await post.run_days(2)
    assert (post.warnings, await post.given_up()) == (["mail_rejected"], ["anna"])
    attempts = server.attempts
    await post.run_days(1)
    assert server.attempts == attempts


async def test_a_greylisted_mail_that_then_meets_a_limit_arrives(post, server):
    server.refused[ANNA], server.quota = "450 4.2.0 greylisted", 2
    await invite(post.gateway, "bert")
    await post.run(30)
    server.quota = 1
    await post.run(120)
    server.refused, server.quota = {}, 2
    await post.run(300, leap_s=60)
    assert server.mails_to(ANNA)


async def test_a_member_is_no_longer_reported_once_a_mail_reaches_her_address(post, server):
    link = RegistryWrites(mails=[new_mail("anna", MailKind.LINK, 1)])
    await post.gateway.engine.query(lambda state: state.store.commit(GatewayChanges(registry=link)))
    server.refused[ANNA] = "550 5.1.1 unknown"
    await post.run(4)
    assert await post.given_up() == ["anna"]
    server.refused = {}
    await post.gateway.change("anna", invite=True)
    await post.run(1)
    assert (post.warnings, await post.given_up()) == ([], [])


async def test_a_refused_password_is_offered_again_only_after_15_minutes_or_a_change(post, server):
    post.settings.password_file.write_text("wrong")
    await post.run(15)
    await post.fail_over()
    post.now_us += 14 * 60 * 10**6
    await post.run(40)
    assert (post.warnings, server.logins) == (["mail_failing"], 1)
    await post.run(15)
    assert server.logins == 2
    post.settings.password_file.write_text(PASSWORD, "utf-8-sig")
    await post.run(1)
    assert (post.warnings, server.logins, len(server.messages)) == ([], 3, 1)


@pytest.mark.parametrize(
    ("contact", "recipient"),
    [
        ("a@müller.example", "a@xn--mller-kva.example"),
        ("A <a@MÜLLER.example>, 4711", "a@xn--mller-kva.example"),
        ("a@straße.example", "a@xn--strae-oqa.example"),
    ],
)
async def test_an_international_domain_is_mailed_in_its_ascii_form(post, server, contact, recipient):
    await post.gateway.change("anna", contact=contact)
    await post.run(10)
    [invitation] = server.mails_to(recipient)
    assert invitation["To"] == recipient


@pytest.mark.parametrize("fault", ["no STARTTLS", "another CA", "the host's CAs", "no password"])
async def test_an_unverified_server_gets_neither_the_password_nor_a_mail(gateway, tmp_path, fault):
    with SmtpServer(tmp_path / "smtp", has_tls=fault != "no STARTTLS") as server:
        changes = {
            "another CA": {"ca_file": SmtpServer(tmp_path / "other").ca},
            "the host's CAs": {"ca_file": None},
            "no password": {"password_file": tmp_path / "missing"},
        }
        post = Post(gateway, server.settings(**changes.get(fault, {})))
        await post.sender.send_next()
    assert post.warnings == ["mail_failing"]
    assert (server.logins, server.attempts, await states(gateway)) == (0, 0, [MailState.QUEUED])


@pytest.mark.parametrize("language", ["en", "de"])
@pytest.mark.parametrize("kind", MailKind)
def test_no_name_injects_a_header_or_a_link(tmp_path, kind, language):
    settings = SmtpServer(tmp_path / "smtp").settings(sender_name='=?utf-8?q?=0D=0ABcc:?= "https://evil.example')
    letter = Letter(new_mail("www.evil.example", kind, 1), "anna@uni.example", language, "token", False, 1)
    mail = compose(letter, settings, URL)
    assert b"\nBcc" not in mail.as_bytes()
    assert [each.addr_spec for each in mail["From"].addresses] == [settings.sender]
    assert "evil.example" not in (text := mail.get_content())
    assert text.count("https://") == (kind in (MailKind.LINK, MailKind.INVITATION))
    assert "www.evil.example" in text.replace("\N{ZERO WIDTH SPACE}", "")
