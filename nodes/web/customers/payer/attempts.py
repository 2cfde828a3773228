"""A payer's attempt to approve a payment request, which is kept in a cookie until its outcome is known.

The approval page submits any attempt that it finds in the cookie for its link, so an attacker must not be able to
write that cookie. Because a page on another port of the same host can set cookies, the value is signed for one
link and one session.
"""

import hmac
from typing import NamedTuple

from fastapi import Request, Response

from nodes.security.tokens import LIFETIME_S_MAX
from nodes.web.base import cookie_jar
from nodes.web.base.sessions import Session


class Attempt(NamedTuple):
    """The idempotency key of an approval, the payer's chosen bank, and whether the approval grants a mandate.

    ``duplicate_id`` names the equal payment of which the payer has been warned, if any.
    """

    payment_id: str
    bank: str
    grants_mandate: bool
    duplicate_id: str = ""


def write_attempt(request: Request, response: Response, link: str, session: Session, attempt: Attempt) -> None:
    """Store ``attempt`` in a signed cookie that is valid only for ``link`` and ``session``."""
    value = f"{attempt.payment_id}.{attempt.bank}.{attempt.grants_mandate:d}.{attempt.duplicate_id}"
    cookie_jar.start_flow(request, response, _name(link), f"{value}.{_sign(value, link, session)}", LIFETIME_S_MAX)


def read_attempt(request: Request, link: str, session: Session) -> Attempt | None:
    """Return the attempt that this session has made for ``link``, if any."""
    value, _, signature = cookie_jar.get_cookie(request, _name(link)).rpartition(".")
    if not hmac.compare_digest(signature.encode(), _sign(value, link, session).encode()):
        return None
    payment_id, bank, grants_mandate, *duplicate_id = value.split(".")
    return Attempt(payment_id, bank, grants_mandate == "1", *duplicate_id)


def may_have_attempt(request: Request, link: str) -> bool:
    """Return whether the browser has an attempt cookie for ``link``.

    The cookie is not verified, so it may be forged or belong to a session that has ended.
    """
    return bool(cookie_jar.get_cookie(request, _name(link)))


def delete_attempt(request: Request, response: Response, link: str) -> None:
    """Tell the browser to delete its attempt cookie for ``link``."""
    cookie_jar.delete_cookie(request, response, _name(link))


def _name(link: str) -> str:
    return cookie_jar.flow_cookie_name("attempt", link)


def _sign(value: str, link: str, session: Session) -> str:
    return hmac.digest(session.csrf_token.encode(), f"attempt {link} {value}".encode(), "sha256").hex()
