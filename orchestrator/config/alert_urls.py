"""The file with the URLs of the alert services and of the heartbeat.

The URLs contain passwords and tokens, so every message refers to a URL only by the number of its line.
"""

from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path

TEMPLATE = """\
# The URLs for alerts. Keep this file private, and check it with `cluster alerts test`.
# Each `send_to` line is an Apprise URL. The optional `heartbeat` URL is requested every five minutes.
#
# send_to: mailtos://USER:PASSWORD@smtp.example.org?from=pay@example.org&to=admin@example.org
# send_to: ntfys://ntfy.example.org/TOPIC
# heartbeat: https://monitor.example.org/ping/TOKEN
"""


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
            urls[kind].setdefault(url, AlertUrl(kind, number, url))
        elif line and not line.startswith("#"):
            problem = problem or f"line {number} of {path} is invalid: write `send_to: URL` or `heartbeat: URL`"
    return AlertUrls(tuple(urls["send_to"].values()), tuple(urls["heartbeat"].values()), problem)


def explain_silence(path: Path) -> str:
    """Return why the file does not lead to alerts, as ``problem: remedy``, or an empty string if it does."""
    urls = read_alert_urls(path)
    if urls.error or urls.send_to:
        return urls.error
    return f"nobody receives alerts: add a `send_to` line to {path}, and run `cluster alerts test`"
