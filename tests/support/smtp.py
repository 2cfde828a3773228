"""A real SMTP server that requires STARTTLS and a password, keeps what it receives, and can misbehave."""

import asyncio
import math
import re
import ssl
from email import message_from_bytes, policy
from email.message import EmailMessage
from functools import partial
from pathlib import Path
from typing import Any, Self

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import SMTP, AuthResult

from interbank.names import PeerKind
from nodes.security.mail_server import MailSettings
from orchestrator.config.ports import reserve_port
from tests.support.credentials import Authority
from tests.support.timing import wait_until

SENDER, USERNAME, PASSWORD = "pay@campus.example", "postmaster", "the mail s3cret"
HANG_UP = "hang up"


def link_in(mail: EmailMessage) -> str:
    """Return the only URL in a mail."""
    [link] = re.findall(r"https?://\S+", mail.get_content())
    return link


class _Protocol(SMTP):
    """A session that fails where its server's ``failures`` say so. The greeting counts as the command CONNECT."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        for command, method in self._smtp_methods.items():
            self._smtp_methods[command] = partial(self._answer, command, method)

    async def _answer(self, command: str, method: Any, argument: str) -> None:
        self.event_handler.logins += command == "AUTH"
        if not await self._fail(command):
            await method(argument)

    async def _handle_client(self) -> None:
        if await self._fail("CONNECT"):
            self.transport.close()
        else:
            await super()._handle_client()

    async def _fail(self, command: str) -> bool:
        failure = self.event_handler.failures.get(command)
        if failure == HANG_UP:
            self.transport.abort()
        elif failure:
            await self.push(failure)
        return bool(failure)


class _Controller(Controller):
    """A controller that closes its connections when it stops, as a server's process would."""

    def factory(self) -> SMTP:
        self.protocols.append(protocol := _Protocol(self.handler, **self.SMTP_kwargs))
        return protocol

    def start(self) -> None:
        self.protocols: list[SMTP] = []
        super().start()

    def stop(self, no_assert: bool = False) -> None:
        async def drop() -> None:
            self.server.close()
            for _ in range(5):  # A connection needs several turns of the loop to be accepted, and to close.
                for each in self.protocols:
                    if transport := each._original_transport or each.transport:
                        transport.abort()
                await asyncio.sleep(0)

        asyncio.run_coroutine_threadsafe(drop(), self.loop).result()
        super().stop(no_assert)


class SmtpServer:
    """The server, whose CA is in the new directory ``folder``. It runs inside ``with``, and after `start`.

    ``failures`` maps a command, such as ``MAIL``, to the response that replaces the usual one, or to `HANG_UP`.
    Once ``quota`` mails have arrived, every recipient gets a bare 550, as at a provider's sending limit.

    ``messages`` contains the accepted mails, and ``recipients`` the envelope's recipients of each. A test may set
    ``is_slow``, which withholds the response to a recipient, ``reply``, such as ``451 later``, which is the
    response to every mail, and ``refused``, which maps an address to a response such as ``550 unknown``.
    """

    def __init__(
        self, folder: Path, *, has_tls: bool = True, tls: tuple[Path, ssl.SSLContext] | None = None
    ) -> None:
        self.port, self._folder = reserve_port(), folder
        authority = Authority(folder)
        self.ca, files = authority.ca, authority.leaf(authority.identity(PeerKind.API))
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if has_tls else None
        if self._context:
            self._context.load_cert_chain(files.certificate, files.key)
        if tls:
            self.ca, self._context = tls
        self._controller: Controller | None = None
        self.messages: list[EmailMessage] = []
        self.recipients: list[list[str]] = []
        self.logins = self.attempts = 0
        self.is_slow, self.reply = False, ""
        self.refused: dict[str, str] = {}
        self.failures: dict[str, str] = {}
        self.quota = math.inf

    def configure(self, cluster: Path, *, per_minute: int = 6000, language: str = "en") -> None:
        """Add the section `mail` to the cluster.yaml in the directory ``cluster``, which must have a console."""
        (cluster / "mail.secret").touch(0o600)
        (cluster / "mail.secret").write_text(f"{PASSWORD}\n")
        (cluster / "mail-ca.crt").write_bytes(self.ca.read_bytes())
        with (cluster / "cluster.yaml").open("a") as file:
            file.write(
                f"\nmail:\n  server: localhost:{self.port}\n  sender: {SENDER}\n  username: {USERNAME}\n"
                f"  ca_file: mail-ca.crt\n  per_minute: {per_minute}\n  language: {language}\n"
            )

    def settings(self, **changes: Any) -> MailSettings:
        """Return the settings with which a gateway in the test's own process reaches this server."""
        (password_file := self._folder / "mail.secret").write_text(PASSWORD)
        values = {"server": f"localhost:{self.port}", "sender": SENDER, "sender_name": "Campus Pay"}
        values |= {"username": USERNAME, "password_file": password_file, "ca_file": self.ca, "per_minute": 6000}
        return MailSettings(**values | changes)

    def mails_to(self, address: str) -> list[EmailMessage]:
        """Return the mails that have arrived for an address, oldest first."""
        return [mail for mail, to in zip(self.messages, self.recipients, strict=False) if address in to]

    def wait_for(self, address: str, count: int = 1) -> EmailMessage:
        """Wait until ``count`` mails have arrived for an address, and return the last of those."""
        wait_until(lambda: len(self.mails_to(address)) >= count, f"mail {count} to {address}")
        return self.mails_to(address)[count - 1]

    def start(self) -> None:
        """Start to listen, always on the same port."""
        self._controller = _Controller(
            self,
            "127.0.0.1",
            self.port,
            server_hostname="localhost",
            ready_timeout=120,
            tls_context=self._context,
            require_starttls=bool(self._context),
            authenticator=self._authenticate,
            auth_require_tls=bool(self._context),
        )
        self._controller.start()

    def stop(self) -> None:
        """Go down, and drop all connections."""
        if self._controller:
            self._controller.stop()
        self._controller = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _authenticate(self, _server: object, session: Any, *arguments: Any) -> AuthResult:
        session.is_known = (arguments[-1].login, arguments[-1].password) == (USERNAME.encode(), PASSWORD.encode())
        return AuthResult(success=session.is_known, handled=False)

    async def handle_RCPT(self, _server: object, session: Any, envelope: Any, address: str, _: object) -> str:
        self.attempts += 1
        while self.is_slow:  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.02)
        if not getattr(session, "is_known", False):
            return "530 5.7.0 Authentication required"
        if len(self.messages) >= self.quota:
            return "550 Requested action not taken: mailbox unavailable"
        if address in self.refused:
            return self.refused[address]
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server: object, _session: object, envelope: Any) -> str:
        if self.reply:
            return self.reply
        self.recipients.append(list(envelope.rcpt_tos))
        self.messages.append(message_from_bytes(envelope.content, policy=policy.default))
        return "250 OK"
