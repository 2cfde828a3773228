"""The leader's task that sends the queued mails, one at a time and at the configured pace.

It waits for the mail server only between engine queries, so a slow server delays no payment. A mail leaves the
queue after the server has accepted it, so a crash can repeat a mail, but cannot lose one.
`nodes.core.users.mail_refusals` decides what becomes of a mail that the server refuses.

Source: RFC 5322; RFC 3834 (``Auto-Submitted``).
"""

import asyncio
from datetime import UTC, datetime
from email.headerregistry import Address
from email.message import EmailMessage
from email.utils import make_msgid
from functools import partial

from nodes.common.clock import clock
from nodes.core.users.mail import Mail, MailState
from nodes.core.users.mail_refusals import Refusal, postpone, single_out
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.mail import outbox
from nodes.gateway.services.mail.connection import MailConnection
from nodes.gateway.services.mail.outbox import Letter
from nodes.presentation.mails import choose_language, write_mail
from nodes.security.mail_server import LoginRefused, MailError, MailSettings
from nodes.telemetry.warning_codes import NodeWarning, WarningCode

_POLL_S = 2.0
_BACKOFF_MIN_S, _BACKOFF_MAX_S = 1.0, 30.0
_IN_DOUBT_MAX = 5
"""How many mails in doubt are offered before each other mail. Servers hang up after about twenty refusals."""


def compose(letter: Letter, settings: MailSettings, console_url: str) -> EmailMessage:
    """Return the mail for a letter. Its link leads to ``console_url``."""
    language = choose_language(letter.language, settings.language)
    # The parser of headers would decode an encoded word, which can contain a line break.
    service = " ".join(settings.sender_name.replace("=?", "= ?").split())
    link = f"{console_url.removesuffix('/')}/activate#{letter.token}"
    text = write_mail(
        letter.mail.kind.name,
        language,
        service=service,
        user=letter.mail.user,
        link=link,
        has_lost_request=letter.has_lost_request,
    )
    message = EmailMessage()
    message["From"] = Address(service, addr_spec=settings.sender)
    message["To"] = Address(username=(parts := letter.recipient.partition("@"))[0], domain=parts[2])
    message["Subject"] = text.subject
    message["Date"] = datetime.fromtimestamp(letter.written_at_us // 10**6, UTC)
    message["Message-ID"] = make_msgid(domain=settings.sender.partition("@")[2])
    message["Auto-Submitted"] = "auto-generated"
    message.set_content(text.body, cte="quoted-printable")
    message["Content-Language"] = language
    return message


class MailSender:
    """Sends the mails of one term. Keep `run` running."""

    def __init__(self, engine: PaymentEngine, registry: LiveRegistry, settings: MailSettings, url: str) -> None:
        self._engine = engine
        self._registry = registry
        self._settings = settings
        self._console_url = url
        self._connection = MailConnection(engine, registry, settings)
        self._pace_s = 60 / settings.per_minute
        self._backoff_s = _BACKOFF_MIN_S
        self._problem = ""
        self._rejected = 0
        self._in_doubt: list[Mail] = []
        self._was_overtaken = False
        """Whether a mail in doubt has just taken the turn of the most urgent one, which must not starve."""

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings for the gateway's status. However many mails wait, a failure is one warning."""
        found = []
        if self._problem:
            found.append(NodeWarning(WarningCode.MAIL_FAILING, f"mails wait, because {self._problem}"))
        elif self._in_doubt:
            found.append(self._describe_doubt())
        if self._rejected:
            text = f"members whose mail was given up: {self._rejected:,}; see the list of users"
            found.append(NodeWarning(WarningCode.MAIL_REJECTED, text))
        if self._registry.is_open and not self._registry.has_mail:
            text = "no link is mailed until you confirm that the existing addresses become credentials"
            found.append(NodeWarning(WarningCode.MAIL_UNCONFIRMED, f"{text}: run `cluster apply --add-only`"))
        return found

    def _describe_doubt(self) -> NodeWarning:
        code = self._in_doubt[0].refusal_code
        answer = f"with code {code}" if code else "without an answer"
        members = ", ".join(dict.fromkeys(mail.user for mail in self._in_doubt))
        if len(self._in_doubt) == 1:
            text = f"the mail to {members} was refused {answer}, and is tried again for up to four days"
            return NodeWarning(WarningCode.MAIL_POSTPONED, f"{text}: the address may be wrong")
        more = ", and perhaps others," if len(self._in_doubt) == _IN_DOUBT_MAX else ""
        text = (
            f"the mail server {self._settings.server} has refused the mails to {members}{more} {answer}: either"
            " their addresses are wrong, or the server has reached its sending limit (see `mail.per_minute`)"
        )
        return NodeWarning(WarningCode.MAIL_FAILING, text)

    async def run(self) -> None:
        """Run until cancelled."""
        try:
            while True:
                self._registry.mail_queued.clear()
                if (pause_s := await self.send_next()) is None:
                    await self._wait_for_mail()
                else:
                    await asyncio.sleep(pause_s)
        finally:
            self.close()

    def close(self) -> None:
        """Drop the connection to the mail server."""
        self._connection.close()

    async def send_next(self) -> float | None:
        """Try to send one mail. Return the seconds to wait before the next, or None if no mail is due."""
        if not (mail := await self._engine.query(self._find_due)):
            return None
        try:
            pause_s = await self._send(mail)
        except LoginRefused as error:
            self._problem = str(error)
            return _POLL_S  # Until the connection's own pause ends, it only looks for a new password.
        except MailError as error:
            self._problem = str(error)
            return self._back_off()
        await self._engine.query(self._read_refusals)
        return pause_s

    async def _send(self, mail: Mail) -> float:
        """Offer the mails in doubt, and then ``mail``, until the server accepts one. Return the pause."""
        others = [other for other in self._in_doubt if other.id != mail.id]
        goes_first, self._was_overtaken = self._was_overtaken, False
        refused = []
        for other in [] if goes_first else others:
            if letter := await self._prepare(other):
                if not (refusal := await self._submit(letter)):
                    self._was_overtaken = True
                    return self._pace_s
                refused.append((other, refusal))
        if not (letter := await self._prepare(mail)):
            return 0
        if refusal := await self._submit(letter):
            return await self._record_refusal(mail, refusal, are_others_in_doubt=bool(others))
        for other, refusal in refused:
            await self._engine.query(partial(outbox.update, other, single_out(other, refusal, clock.now_us())))
        return self._pace_s

    async def _prepare(self, mail: Mail) -> Letter | None:
        return await self._engine.query(partial(outbox.prepare, self._registry, mail, clock.now_us()))

    async def _submit(self, letter: Letter) -> Refusal | None:
        """Return the server's refusal, or record that it has accepted the mail. Raises `MailError`."""
        message = compose(letter, self._settings, self._console_url)
        refusal = await self._connection.submit(message, letter.recipient)
        self._problem = ""
        if not refusal:
            self._backoff_s = _BACKOFF_MIN_S
            await self._engine.query(partial(outbox.mark_sent, letter.mail, letter.written_at_us))
        return refusal

    async def _record_refusal(self, mail: Mail, refusal: Refusal, *, are_others_in_doubt: bool) -> float:
        now_us = clock.now_us()
        if not (waiting := postpone(mail, refusal, now_us, are_others_in_doubt=are_others_in_doubt)):
            await self._engine.query(partial(outbox.mark_rejected, mail, now_us))
            return self._pace_s
        await self._engine.query(partial(outbox.update, mail, waiting))
        return self._back_off() if waiting.is_in_doubt else self._pace_s

    def _back_off(self) -> float:
        """Return the pause after a failure, which doubles until a mail is accepted."""
        pause_s, self._backoff_s = self._backoff_s, min(2 * self._backoff_s, _BACKOFF_MAX_S)
        return max(pause_s, self._pace_s)

    async def _read_refusals(self, state: GatewayState) -> None:
        self._rejected = await state.store.tables.mail.count_rejected_users()
        self._in_doubt = await state.store.tables.mail.in_doubt(_IN_DOUBT_MAX)

    async def _find_due(self, state: GatewayState) -> Mail | None:
        await self._read_refusals(state)
        if not (self._registry.is_open and self._registry.has_mail and clock.is_trusted):
            return None
        mails = state.store.tables.mail
        if due := await mails.due(clock.now_us(), 1):
            return due[0]
        if self._problem and not await mails.count(MailState.QUEUED):
            self._problem = ""
        return None

    async def _wait_for_mail(self) -> None:
        try:
            await asyncio.wait_for(self._registry.mail_queued.wait(), _POLL_S)
        except TimeoutError:
            await self._connection.quit()
