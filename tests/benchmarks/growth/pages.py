"""Times a page of the console."""

import time

import httpx

from nodes.common.errors import CommandError

_COUNTING_TIMEOUT_S = 600


def load_s(browser: httpx.Client, path: str, expected: str) -> float:
    """Return the seconds until a page or a stream has shown ``expected``. Any status but 200 is an error."""
    started_s = time.monotonic()
    with browser.stream("GET", path, follow_redirects=bool(expected)) as response:
        if response.status_code == 200 and not expected:
            response.read()
            return time.monotonic() - started_s
        for line in response.iter_lines() if response.status_code == 200 else ():
            if expected in line:
                return time.monotonic() - started_s
            if time.monotonic() - started_s > _COUNTING_TIMEOUT_S:
                break
    raise CommandError(f"{path} responded with status {response.status_code}, and does not show {expected!r}")
