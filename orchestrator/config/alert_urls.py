"""The file with the URLs of the alert services and of the heartbeat.

The URLs contain passwords and tokens, so every message refers to a URL only by the number of its line.
"""

import re
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote, unquote

TEMPLATE = """\
# The URLs for alerts. Keep this file private, and check it with `cluster alerts test`.
# Each `send_to` line is an Apprise URL. The optional `heartbeat` URL is requested every five minutes.
#
# send_to: mailtos://USER:PASSWORD@smtp.example.org?from=pay@example.org&to=admin@example.org
# send_to: ntfys://ntfy.example.org/TOPIC
# heartbeat: https://monitor.example.org/ping/TOKEN
"""
_LOGIN = re.compile(r"(?P<scheme>\w+://)(?P<user>[^:/?#]*):(?P<password>[^/?#]*)@")
_MAIL_URL = re.compile(
    r"\w+://([^/?#]*@)?(\[[^\]]*\]|[^:/?#@]*)(:[0-9]+)?"  # the login, the host and the port
    r"(/[^?#]*)?"  # the recipients
    r"(\?[^=@#]*(=.*)?)?"  # the options
)
"""A password with a raw ``/``, ``?`` or ``#`` pushes the real host into the later parts, which rarely fit."""


@dataclass(frozen=True, slots=True)
class AlertUrl:
    """One line of the file. ``kind`` is ``send_to`` or ``heartbeat``."""

    kind: str
    line: int
    url: str = field(repr=False)

    @property
    def fingerprint(self) -> str:
        """An identifier that stays the same when the line moves."""
        return sha256(self.url.encode()).hexdigest()[:16]


@dataclass(frozen=True, slots=True)
class AlertUrls:
    """The usable lines of the file, and what is wrong with the rest of it."""

    send_to: tuple[AlertUrl, ...] = ()
    heartbeats: tuple[AlertUrl, ...] = ()
    error: str = ""
    """A message of the form ``problem: remedy``, or an empty string."""


def read_alert_urls(path: Path) -> AlertUrls:
    """Read the file. An invalid line does not keep the other lines from being used."""
    try:
        lines = path.read_text(encoding="utf-8-sig", errors="replace").split("\n")
    except OSError as error:
        return AlertUrls(error=f"{path} cannot be read ({error.strerror}): put the URLs for alerts into that file")
    urls: dict[str, dict[str, AlertUrl]] = {"send_to": {}, "heartbeat": {}}
    problem = ""
    for number, line in enumerate(map(str.strip, lines), 1):
        kind, _, url = (part.strip() for part in line.partition(":"))
        if kind in urls and "://" in url:
            if fault := _diagnose_mail_login(url := _encode_login(url)):
                problem = problem or f"line {number} of {path} is invalid: {fault}"
            else:
                urls[kind].setdefault(url, AlertUrl(kind, number, url))
        elif line and not line.startswith("#"):
            problem = problem or f"line {number} of {path} is invalid: write `send_to: URL` or `heartbeat: URL`"
    return AlertUrls(tuple(urls["send_to"].values()), tuple(urls["heartbeat"].values()), problem)


def _encode_login(url: str) -> str:
    """Percent-encode a user name and a password. Apprise would cut them at a colon, an at sign or a space."""
    if not (login := _LOGIN.match(url)):
        return url
    user, password = (quote(part, safe="%!$&'()*+=") for part in login.group("user", "password"))
    return f"{login['scheme']}{user}:{password}@{url[login.end() :]}"


def _diagnose_mail_login(url: str) -> str:
    """Return what to correct in a mail URL whose password would be sent wrongly, or an empty string."""
    if not url.lower().startswith("mailto"):
        return ""
    if not _MAIL_URL.fullmatch(url):
        return "write USER:PASSWORD@HOST, with `/` as %2F, `?` as %3F, `#` as %23 and `%` as %25 in the password"
    if (login := _LOGIN.match(url)) and not unquote(login["user"] + login["password"]).isascii():
        return "choose a mail user and a password of ASCII characters only, and write `%` in them as %25"
    return ""


def explain_silence(path: Path) -> str:
    """Return why the file does not lead to alerts, as ``problem: remedy``, or an empty string if it does."""
    urls = read_alert_urls(path)
    if urls.error or urls.send_to:
        return urls.error
    return f"nobody receives alerts: add a `send_to` line to {path}, and run `cluster alerts test`"
