"""Loads the pages of the console, and submits their forms."""

import time
from collections.abc import Mapping
from pathlib import Path

import httpx
import lxml.html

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


def submit(browser: httpx.Client, path: str, typed: Mapping[str, str | Path], presses: int = 1) -> str:
    """Fill in the page's first form that has the first ``typed`` field, and return the last answer.

    Each further press sends the form that the answer contains, or else the same form with the answer's fields.
    """
    page = lxml.html.document_fromstring(browser.get(path, follow_redirects=True).raise_for_status().text)
    form, *_ = page.cssselect(f"form[method=post]:has([name={next(iter(typed))}])")
    for _ in range(presses):
        buttons = {button.get("name"): button.get("value") for button in form.cssselect("button[name]")[:1]}
        names = {field.get("name") for field in form.cssselect("[name]")}
        values = dict(form.form_values()) | buttons | {name: typed[name] for name in typed.keys() & names}
        files = {name: (it.name, it.read_bytes()) for name, it in values.items() if isinstance(it, Path)}
        texts = {name: it for name, it in values.items() if name not in files}
        answer = browser.post(form.action, data=texts, files=files, headers={"HX-Request": "true"})
        if not answer.is_success:
            raise CommandError(f"{path} responded with status {answer.status_code}: {answer.text[:300]}")
        shown = lxml.html.document_fromstring(f"<html>{answer.text}")
        form.extend(shown.cssselect("body > :not(form):not(:has(form))"))
        form, *_ = *shown.cssselect("form[method=post]:has([name=reason])"), form
    return answer.text
