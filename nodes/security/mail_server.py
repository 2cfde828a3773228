"""The mail server through which the gateway sends links to members, and the options that configure it.

Nothing is sent, not even the password, before TLS has begun and the server's certificate has been verified.

Source: RFC 3207; RFC 8314.
"""

import asyncio
import re
import ssl
from contextlib import closing
from dataclasses import dataclass, fields
from pathlib import Path

import aiosmtplib
import click

from interbank.names import split_address
from nodes.common.errors import ConfigError
from nodes.common.process import combine_options, parse_address
from nodes.security.outgoing_tls import accept_plain_cas

PER_MINUTE_DEFAULT = 30
TIMEOUT_S = 30.0
"""How long the server may take for each step of the protocol."""
_IMPLICIT_TLS_PORT = 465
_CLOSING = aiosmtplib.SMTPStatus.domain_unavailable
_UNKNOWN_MECHANISM = aiosmtplib.SMTPStatus.parameter_not_implemented
_SENDER = re.compile(r"[A-Za-z0-9_+-]+(\.[A-Za-z0-9_+-]+)*@[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)*")


class MailError(Exception):
    """The mail server cannot be used at present. The message says why, and what to do about it."""


class LoginRefused(MailError):
    """The mail server has answered the user name and the password with the SMTP ``code``."""

    def __init__(self, settings: MailSettings, code: int) -> None:
        super().__init__(
            f"the mail server {settings.server} refuses the login with code {code}:"
            f" check `mail.username` and {settings.password_file}"
        )
        self.code = code


def parse_sender(text: str) -> str:
    """Return ``text`` if it is a bare email address. Otherwise, raise ValueError."""
    if not _SENDER.fullmatch(text):
        raise ValueError(f"{text!r} is not an email address without a name, such as pay@example.org")
    return text


mail_options = combine_options(
    click.option(
        "--mail-server",
        type=parse_address,
        metavar="HOST:PORT",
        help="The SMTP server through which members receive their activation links. It must offer STARTTLS, or TLS"
        " on port 465. By default, the gateway sends no mail.",
    ),
    click.option("--mail-sender", type=parse_sender, metavar="ADDRESS", help="The address that mail comes from."),
    click.option("--mail-sender-name", default="Payments", help="The name of the service in each mail."),
    click.option("--mail-username", help="The user name at the mail server. The default is `--mail-sender`."),
    click.option("--mail-password-file", type=Path, metavar="FILE", help="A file with the mail password."),
    click.option(
        "--mail-ca-file",
        type=Path,
        metavar="FILE",
        help="The CA certificates that verify the mail server, as a PEM file. The default is the host's CAs.",
    ),
    click.option("--mail-language", default="en", help="The language of mail to members who have not chosen one."),
    click.option(
        "--mail-per-minute",
        type=click.IntRange(min=1),
        default=PER_MINUTE_DEFAULT,
        show_default=True,
        help="The maximum number of mails that the gateway sends in a minute.",
    ),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MailSettings:
    """How to send mail. The files are read for each connection, so an edit needs no restart."""

    server: str
    sender: str
    sender_name: str
    username: str | None
    password_file: Path
    ca_file: Path | None = None
    language: str = "en"
    per_minute: int = PER_MINUTE_DEFAULT

    def _read_password(self) -> str:
        try:
            lines = self.password_file.read_text("utf-8-sig").splitlines()
        except (OSError, UnicodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "not UTF-8"
            raise ConfigError(
                f"{self.password_file} cannot be read ({reason}): write the mail server's password into that file"
            ) from None
        if len(lines) != 1 or not lines[0]:
            raise ConfigError(f"{self.password_file} has no password: write it into that file, as one line")
        return lines[0]

    def read_login(self) -> bytes:
        """Return the server, the user name and the password as one secret value. Raises `MailError`."""
        try:
            return f"{self.server}\n{self.username or self.sender}\n{self._read_password()}".encode()
        except ConfigError as error:
            raise MailError(str(error)) from error

    def read_credentials(self) -> tuple[str, ssl.SSLContext]:
        """Return the password, and the context that verifies the server. Raises `ConfigError`."""
        password = self._read_password()
        try:
            return password, accept_plain_cas(ssl.create_default_context(cafile=self.ca_file))
        except OSError as error:
            raise ConfigError(f"{self.ca_file} is not a readable PEM file: correct `mail.ca_file`") from error

    async def connect(self) -> aiosmtplib.SMTP:
        """Return an encrypted connection that has logged in. Close it. Raises `MailError`."""
        try:
            password, context = await asyncio.to_thread(self.read_credentials)
        except ConfigError as error:
            raise MailError(str(error)) from error
        host, port = split_address(self.server)
        connection = aiosmtplib.SMTP(
            hostname=host,
            port=port,
            local_hostname=self.sender.partition("@")[2],
            use_tls=port == _IMPLICIT_TLS_PORT,
            start_tls=port != _IMPLICIT_TLS_PORT,
            tls_context=context,
            timeout=TIMEOUT_S,
        )
        try:
            await connection.connect()
            await _log_in(connection, self.username or self.sender, password)
        except BaseException as error:
            connection.close()
            if isinstance(error, aiosmtplib.SMTPException | OSError | ValueError):
                raise self.explain(error) from error
            raise
        return connection

    async def check(self) -> None:
        """Log in and name the sender, but send nothing. Raises `MailError`."""
        with closing(await self.connect()) as connection:
            try:
                await connection.mail(self.sender)
                await connection.quit()
            except (aiosmtplib.SMTPException, OSError) as error:
                raise self.explain(error) from error

    def explain(self, error: Exception) -> MailError:
        """Describe a failure. The server's own words are left out, because they could quote a mail's link."""
        if isinstance(error, aiosmtplib.SMTPAuthenticationError) and error.code != _CLOSING:
            return LoginRefused(self, error.code)
        cause = error if isinstance(error, ssl.SSLError) else error.__cause__
        if isinstance(error, aiosmtplib.SMTPSenderRefused):
            problem = f"refuses the sender with code {error.code}: check `mail.sender`, and its sending limit"
        elif isinstance(error, aiosmtplib.SMTPResponseException):
            problem = f"responds with code {error.code}: check its log, and `mail.per_minute`"
        elif isinstance(cause, ssl.SSLCertVerificationError):
            reason = cause.verify_message.rstrip(".")
            problem = (
                f"has a certificate that is not trusted ({reason}): check it, `mail.server` and `mail.ca_file`"
            )
        elif isinstance(cause, ssl.SSLError):
            problem = f"fails the TLS handshake ({cause.reason}): check the port in `mail.server`"
        elif isinstance(error, OSError):
            problem = "cannot be reached, or does not respond in time: check that it runs, and `mail.server`"
        else:
            problem = "does not offer STARTTLS and a login with a password: check the port in `mail.server`"
        return MailError(f"the mail server {self.server} {problem}")


async def _log_in(connection: aiosmtplib.SMTP, username: str, password: str) -> None:
    """Offer the password once. `SMTP.login` repeats it with each mechanism, and each counts towards a ban."""
    await connection.ehlo()
    mechanisms = {
        "plain": connection.auth_plain,
        "login": connection.auth_login,
        "cram-md5": connection.auth_crammd5,
    }
    for name, log_in in mechanisms.items():
        if name in connection.server_auth_methods:
            try:
                await log_in(username, password)
            except aiosmtplib.SMTPAuthenticationError as error:
                if error.code != _UNKNOWN_MECHANISM:
                    raise
            else:
                return
    raise aiosmtplib.SMTPNotSupported("the server accepts no password")


@dataclass(frozen=True, kw_only=True)
class MailOptions:
    """The values of `mail_options`, as a part of a program's options."""

    mail_server: str | None
    mail_sender: str | None
    mail_sender_name: str
    mail_username: str | None
    mail_password_file: Path | None
    mail_ca_file: Path | None
    mail_language: str
    mail_per_minute: int

    @property
    def mail(self) -> MailSettings | None:
        """The settings, or None if there is no mail server. Raises `ConfigError` if they are incomplete."""
        if not self.mail_server:
            return None
        if not (self.mail_sender and self.mail_password_file):
            raise ConfigError("--mail-server needs --mail-sender and --mail-password-file")
        return MailSettings(**{each.name: getattr(self, f"mail_{each.name}") for each in fields(MailSettings)})
