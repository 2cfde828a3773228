"""The leader's task that sends the queued mails, one at a time and at the configured pace.

It waits for the mail server only between engine queries, so a slow server delays no payment. A mail leaves the
queue after the server has accepted it, so a crash can repeat a mail, but cannot lose one.

Source: RFC 5322; RFC 3834 (``Auto-Submitted``); RFC 3463 (enhanced status codes).
"""

import asyncio
import re
from contextlib import suppress
from datetime import UTC, datetime
from email.headerregistry import Address
from email.message import EmailMessage
from email.utils import make_msgid
from functools import partial

import aiosmtplib

from nodes.common.clock import clock
from nodes.core.users.mail import MailState
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.mail import outbox
from nodes.gateway.services.mail.outbox import Letter
from nodes.presentation.mails import choose_language, write_mail
from nodes.security.mail_server import MailError, MailSettings
from nodes.telemetry.warning_codes import NodeWarning, WarningCode

_POLL_S = 2.0
_PAUSE_RANGE_S = 0.25, 30.0
"""The pause after a failure, which doubles until a mail is accepted."""
_RETRY_MAX_S = 900
_ENHANCED_CODE = re.compile(r"5\.\d+\.\d+")
_BAD_RECIPIENT = re.compile(r"5\.(1\.([1-46]|10)|2\.1)")


def compose(letter: Letter, settings: MailSettings, console_url: str, now_us: int) -> EmailMessage:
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
    message["Date"] = datetime.fromtimestamp(now_us // 10**6, UTC)
    message["Message-ID"] = make_msgid(domain=settings.sender.partition("@")[2])
    message["Auto-Submitted"] = "auto-generated"
    message.set_content(text.body, cte="quoted-printable")
    message["Content-Language"] = language
    return message


def is_unknown_recipient(refusal: aiosmtplib.SMTPRecipientRefused) -> bool:
    """Return whether a refusal is about the address, as opposed to the login, the sender or a policy on relaying.

    Servers report those in response to the recipient too, and one wrong setting must not lose every invitation.
    """
    if enhanced := _ENHANCED_CODE.match(refusal.message):
        return bool(_BAD_RECIPIENT.fullmatch(enhanced[0]))
    return refusal.code in (501, 550, 551, 553)


class MailSender:
    """Sends the mails of one term. Keep `run` running."""

    def __init__(self, engine: PaymentEngine, registry: LiveRegistry, settings: MailSettings, url: str) -> None:
        self._engine = engine
        self._registry = registry
        self._settings = settings
        self._console_url = url
        self._connection: aiosmtplib.SMTP | None = None
        self._problem = ""
        self._rejected = 0

    def warnings(self) -> list[NodeWarning]:
        """Return the warnings for the gateway's status. However many mails wait, a failure is one warning."""
        found = []
        if self._problem:
            found.append(NodeWarning(WarningCode.MAIL_FAILING, f"mails wait, because {self._problem}"))
        if self._rejected:
            text = f"addresses that the mail server has rejected: {self._rejected:,}; see the list of users"
            found.append(NodeWarning(WarningCode.MAIL_REJECTED, text))
        if self._registry.is_open and not self._registry.has_mail:
            text = "no link is mailed until you confirm that the existing addresses become credentials"
            found.append(NodeWarning(WarningCode.MAIL_UNCONFIRMED, f"{text}: run `cluster apply --add-only`"))
        return found

    async def run(self) -> None:
        """Run until cancelled."""
        pause_s = _PAUSE_RANGE_S[0]
        try:
            while True:
                self._registry.mail_queued.clear()
                try:
                    has_sent = await self.send_next()
                except MailError as error:
                    self._problem = str(error)
                    await asyncio.sleep(max(pause_s, 60 / self._settings.per_minute))
                    pause_s = min(2 * pause_s, _PAUSE_RANGE_S[1])
                    continue
                if has_sent:
                    self._problem, pause_s = "", _PAUSE_RANGE_S[0]
                    await asyncio.sleep(60 / self._settings.per_minute)
                else:
                    await self._wait_for_mail()
        finally:
            self._disconnect()

    async def send_next(self) -> bool:
        """Send the most urgent mail, or return False if none is due. Raises `MailError` if it has to wait."""
        now_us = clock.now_us()
        if not (letter := await self._engine.query(partial(self._take, now_us))):
            return False
        mail, message = letter.mail, compose(letter, self._settings, self._console_url, now_us)
        try:
            await self._submit(message, letter.recipient)
        except (aiosmtplib.SMTPException, OSError) as error:
            cause = error.recipients[0] if isinstance(error, aiosmtplib.SMTPRecipientsRefused) else error
            if isinstance(cause, aiosmtplib.SMTPRecipientRefused) and is_unknown_recipient(cause):
                await self._engine.query(partial(outbox.mark_rejected, mail, now_us))
                return True
            # The fault may lie with this one mail, so the others go first.
            self._disconnect()
            due_at_us = clock.now_us() + min(2**mail.attempts, _RETRY_MAX_S) * 10**6
            await self._engine.query(partial(outbox.postpone, mail, due_at_us))
            raise self._settings.explain(cause) from None
        await self._engine.query(partial(outbox.mark_sent, mail, now_us))
        return True

    async def _take(self, now_us: int, state: GatewayState) -> Letter | None:
        mails = state.store.tables.mail
        self._rejected = await mails.count_rejected_users()
        if not (self._registry.is_open and self._registry.has_mail and clock.is_trusted):
            return None
        for mail in await mails.due(now_us, 1):
            self._registry.mail_queued.set()  # Look again at once if this mail turns out to be obsolete.
            return await outbox.prepare(self._registry, mail, now_us, state)
        if self._problem and not await mails.count(MailState.QUEUED):
            self._problem = ""
        return None

    async def _submit(self, message: EmailMessage, recipient: str) -> None:
        if self._connection and not await _is_alive(self._connection):
            self._disconnect()
        self._connection = self._connection or await self._settings.connect()
        await self._connection.send_message(message, sender=self._settings.sender, recipients=[recipient])

    async def _wait_for_mail(self) -> None:
        try:
            await asyncio.wait_for(self._registry.mail_queued.wait(), _POLL_S)
        except TimeoutError:
            if self._connection:
                with suppress(aiosmtplib.SMTPException, OSError):
                    await self._connection.quit(timeout=_POLL_S)
            self._disconnect()

    def _disconnect(self) -> None:
        if self._connection:
            self._connection.close()
        self._connection = None


async def _is_alive(connection: aiosmtplib.SMTP) -> bool:
    """Servers end a connection after some time or number of mails, which is no reason for a warning."""
    with suppress(aiosmtplib.SMTPException, OSError):
        await connection.rset()
        return True
    return False
