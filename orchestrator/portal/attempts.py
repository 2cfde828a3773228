"""A payer's attempt to approve a request, which the browser keeps until its outcome is known.

The approval page repeats the attempt that it finds in the link's cookie, so nobody else may be able to write one.
A page on another port of the same host can set cookies. The value is therefore signed for one link and session.
"""

import hmac
from typing import NamedTuple

from fastapi import Request, Response

from nodes.security.tokens import LIFETIME_S_MAX
from orchestrator.portal import cookie_jar
from orchestrator.portal.sessions import Session


class Attempt(NamedTuple):
    """The idempotency key of an approval, the payer's bank, and whether the button granted a mandate."""

    payment_id: str
    bank: str
    grants_mandate: bool


def write_attempt(request: Request, response: Response, link: str, session: Session, attempt: Attempt) -> None:
    """Give the browser ``attempt``, for the page of ``link`` alone."""
    value = f"{attempt.payment_id}.{attempt.bank}.{attempt.grants_mandate:d}"
    cookie_jar.start_flow(request, response, _name(link), f"{value}.{_sign(value, link, session)}", LIFETIME_S_MAX)


def read_attempt(request: Request, link: str, session: Session) -> Attempt | None:
    """Return the attempt that this session has made for ``link``, if any."""
    value, _, signature = cookie_jar.get_cookie(request, _name(link)).rpartition(".")
    if not hmac.compare_digest(signature.encode(), _sign(value, link, session).encode()):
        return None
    payment_id, bank, grants_mandate = value.split(".")
    return Attempt(payment_id, bank, grants_mandate == "1")


def may_have_attempt(request: Request, link: str) -> bool:
    """Return whether the browser has an attempt for ``link``, even a forged one or one of an ended session."""
    return bool(cookie_jar.get_cookie(request, _name(link)))


def delete_attempt(request: Request, response: Response, link: str) -> None:
    """Tell the browser to forget its attempt."""
    cookie_jar.delete_cookie(request, response, _name(link))


def _name(link: str) -> str:
    return cookie_jar.flow_cookie_name("attempt", link)


def _sign(value: str, link: str, session: Session) -> str:
    return hmac.digest(session.csrf_token.encode(), f"attempt {link} {value}".encode(), "sha256").hex()
