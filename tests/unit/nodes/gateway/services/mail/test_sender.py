"""The sender and a real SMTP server: a mail arrives, waits or is rejected, but is never lost or sent in clear."""

import asyncio
from contextlib import asynccontextmanager

import pytest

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
from tests.support.smtp import SmtpServer, link_in
from tests.support.timing import until

URL = "https://pay.example"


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


@pytest.mark.parametrize(
    "fault",
    ["down", "slow", "451 later", "554 spam", "to 450 4.2.0 greylisted", "to 550 5.7.1 no relay", "password"],
)
async def test_a_failure_is_one_warning_and_loses_no_mail(gateway, server, fault, monkeypatch):
    await invite(gateway, "bert")
    settings = server.settings()
    password = settings.password_file.read_text()
    if fault == "down":
        server.stop()
    elif fault == "slow":
        server.is_slow = True
        monkeypatch.setattr("nodes.security.mail_server.TIMEOUT_S", 0.5)
    elif fault == "password":
        settings.password_file.write_text("wrong")
    elif fault.startswith("to "):
        server.refused = dict.fromkeys(["anna@uni.example", "bert@uni.example"], fault[3:])
    else:
        server.reply = fault
    async with sending(gateway, settings) as warnings:
        await until(warnings)
        assert (warnings(), await states(gateway)) == (["mail_failing"], [MailState.QUEUED] * 2)
        server.is_slow, server.reply, server.refused = False, "", {}
        settings.password_file.write_text(password)
        if fault == "down":
            server.start()
        await until(lambda: server.mails_to("anna@uni.example") and server.mails_to("bert@uni.example"))
        await until(lambda: not warnings())


@pytest.mark.parametrize("response", ["550 5.1.1 unknown", "550 unknown"])
async def test_a_rejected_address_is_reported_until_it_is_corrected(gateway, server, response):
    server.refused["anna@uni.example"] = response
    await invite(gateway, "bert")
    async with sending(gateway, server.settings()) as warnings:
        await until(lambda: server.mails_to("bert@uni.example"))
        assert (warnings(), (await states(gateway))[0]) == (["mail_rejected"], MailState.REJECTED)
        await gateway.change("anna", contact="anna@mail.example")
        await until(lambda: server.mails_to("anna@mail.example") and not warnings())


@pytest.mark.parametrize("fault", ["no STARTTLS", "another CA", "the host's CAs", "no password"])
async def test_an_unverified_server_gets_neither_the_password_nor_a_mail(gateway, tmp_path, fault):
    with SmtpServer(tmp_path / "smtp", has_tls=fault != "no STARTTLS") as server:
        changes = {
            "another CA": {"ca_file": SmtpServer(tmp_path / "other").ca},
            "the host's CAs": {"ca_file": None},
            "no password": {"password_file": tmp_path / "missing"},
        }
        with pytest.raises(MailError):
            await MailSender(
                gateway.engine, gateway.registry, server.settings(**changes.get(fault, {})), URL
            ).send_next()
    assert (server.logins, server.attempts, await states(gateway)) == (0, 0, [MailState.QUEUED])


@pytest.mark.parametrize("language", ["en", "de"])
@pytest.mark.parametrize("kind", MailKind)
def test_no_name_injects_a_header_or_a_link(tmp_path, kind, language):
    settings = SmtpServer(tmp_path / "smtp").settings(sender_name='=?utf-8?q?=0D=0ABcc:?= "https://evil.example')
    letter = Letter(new_mail("www.evil.example", kind, 1), "anna@uni.example", language, "token", is_reset=False)
    mail = compose(letter, settings, URL, 1)
    assert b"\nBcc" not in mail.as_bytes()
    assert [each.addr_spec for each in mail["From"].addresses] == [settings.sender]
    assert "evil.example" not in (text := mail.get_content())
    assert text.count("https://") == (kind in (MailKind.LINK, MailKind.INVITATION))
    assert "www.evil.example" in text.replace("\N{ZERO WIDTH SPACE}", "")
