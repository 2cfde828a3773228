"""The gateway's connection to the mail server, which logs in when a mail needs it.

Servers ban a host after a few wrong passwords, so a refused login is not repeated for a while. That pause is
stored, because a restart or a failover would otherwise end it. It ends at once if the login changes.
"""

import asyncio
from contextlib import suppress
from email import policy
from email.message import EmailMessage

import aiosmtplib
from msgspec import Struct, json

from nodes.common.clock import clock
from nodes.core.users.mail_refusals import Refusal, refusal_of_recipient
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.live import LiveRegistry
from nodes.security.mail_server import LoginRefused, MailSettings
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.registry_tables import RegistryWrites

_LOGIN_NOTE = "refused mail login"
_WRONG_LOGIN_PAUSE_US = 15 * 60_000_000
_FAILED_LOGIN_PAUSE_US = 3 * 60_000_000
"""The pause if the server calls the failure temporary. By default, fail2ban bans after five in ten minutes."""
_QUIT_TIMEOUT_S = 2.0


class _RefusedLogin(Struct):
    """The value of the note. ``fingerprint`` is a MAC of the server, the user name and the password."""

    fingerprint: str
    code: int
    at_us: int

    def is_recent(self, now_us: int) -> bool:
        pause_us = _WRONG_LOGIN_PAUSE_US if self.code >= 500 else _FAILED_LOGIN_PAUSE_US
        return abs(now_us - self.at_us) < pause_us


class MailConnection:
    """Submits one mail at a time. Call `close` at the end."""

    def __init__(self, engine: PaymentEngine, registry: LiveRegistry, settings: MailSettings) -> None:
        self._engine = engine
        self._registry = registry
        self._settings = settings
        self._smtp: aiosmtplib.SMTP | None = None

    async def submit(self, message: EmailMessage, recipient: str) -> Refusal | None:
        """Return the server's refusal of a mail, or None if it has accepted the mail.

        Raises `MailError` for a failure before the recipient is named, which cannot be the fault of this mail.
        """
        smtp = await self._open()
        try:
            await smtp.mail(self._settings.sender)
        except (aiosmtplib.SMTPException, OSError) as error:
            self.close()
            raise self._settings.explain(error) from None
        try:
            await smtp.rcpt(recipient)
            await smtp.data(message.as_bytes(policy=policy.SMTP))
        except aiosmtplib.SMTPRecipientRefused as error:
            return refusal_of_recipient(error.code, error.message)
        except aiosmtplib.SMTPDataError as error:
            return Refusal(error.code)
        except aiosmtplib.SMTPException, OSError:
            self.close()
            return Refusal(0)
        return None

    async def quit(self) -> None:
        """Say goodbye to the server, and close the connection."""
        if self._smtp:
            with suppress(aiosmtplib.SMTPException, OSError):
                await self._smtp.quit(timeout=_QUIT_TIMEOUT_S)
        self.close()

    def close(self) -> None:
        """Close the connection at once. The next mail opens another."""
        if self._smtp:
            self._smtp.close()
        self._smtp = None

    async def _open(self) -> aiosmtplib.SMTP:
        if self._smtp:
            # Servers end a connection after some time or number of mails, which is no reason for a warning.
            with suppress(aiosmtplib.SMTPException, OSError):
                await self._smtp.rset()
                return self._smtp
            self.close()
        self._smtp = await self._log_in()
        return self._smtp

    async def _log_in(self) -> aiosmtplib.SMTP:
        login = await asyncio.to_thread(self._settings.read_login)
        fingerprint = self._registry.fingerprint_mail_login(login)
        if note := await self._engine.query(lambda state: state.store.registry.note(_LOGIN_NOTE)):
            refused = json.decode(note, type=_RefusedLogin)
            if refused.fingerprint == fingerprint and refused.is_recent(clock.now_us()):
                raise LoginRefused(self._settings, refused.code)
        try:
            return await self._settings.connect()
        except LoginRefused as error:
            note = json.encode(_RefusedLogin(fingerprint, error.code, clock.now_us())).decode()
            changes = GatewayChanges(registry=RegistryWrites(notes={_LOGIN_NOTE: note}))
            await self._engine.query(lambda state: state.store.commit(changes))
            raise
