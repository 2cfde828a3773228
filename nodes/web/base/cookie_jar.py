"""Sets, reads and deletes the console's cookies, all of which are HttpOnly and have the path /.

Over HTTPS, this module adds the prefix ``__Host-`` to each name, so callers omit it. A browser accepts such a
cookie only from this exact host and only over HTTPS. Neither a sibling domain nor an attacker on the network can
therefore plant one.
"""

import hashlib
import re
from typing import Literal

from fastapi import Request, Response

_HOST_PREFIX = "__Host-"
_FLOW_NAME = re.compile("[a-z]+-[0-9a-f]{16}")
LIFETIME_S_MAX = 400 * 24 * 3600
"""The longest lifetime that browsers allow."""
FLOWS_MAX = 10
"""The maximum number of cookies for each kind of flow, such as logins in progress. The limit is needed because
proxies reject a Cookie header larger than about 8 KiB."""


def set_cookie(
    request: Request,
    response: Response,
    name: str,
    value: str,
    *,
    same_site: Literal["strict", "lax"] = "lax",
    max_age_s: int | None = None,
) -> None:
    """Set a cookie in the response. Without ``max_age_s``, the cookie lasts until the browser is closed."""
    prefix = _prefixes(request)[0]
    response.set_cookie(prefix + name, value, max_age_s, secure=bool(prefix), httponly=True, samesite=same_site)


def get_cookie(request: Request, name: str) -> str:
    """Return the value of a cookie, or "" if the request has none of that name."""
    received = _received(request)
    return next((received[prefix + name] for prefix in _prefixes(request) if prefix + name in received), "")


def delete_cookie(request: Request, response: Response, name: str) -> None:
    """Tell the browser to delete a cookie."""
    for prefix in _prefixes(request):
        response.delete_cookie(prefix + name, secure=bool(prefix))


def flow_cookie_name(kind: str, key: str) -> str:
    """Return the cookie name for one of several concurrent flows, such as logins in different tabs.

    ``key`` identifies the flow, and cannot be recovered from the name.
    """
    return f"{kind}-{hashlib.sha256(key.encode(errors='replace')).hexdigest()[:16]}"


def start_flow(request: Request, response: Response, name: str, value: str, max_age_s: int) -> None:
    """Set the cookie of a new flow.

    ``name`` must come from `flow_cookie_name`. If the browser would then have more than `FLOWS_MAX` cookies of
    this kind, the oldest are deleted.
    """
    kind = name.rpartition("-")[0]
    starts = tuple(f"{prefix}{kind}-" for prefix in _prefixes(request))
    # Browsers send the cookies of one path in the order of their creation (RFC 6265, section 5.4).
    names = [found.removeprefix(_HOST_PREFIX) for found in _received(request) if found.startswith(starts)]
    others = [other for other in names if _FLOW_NAME.fullmatch(other) and other != name]
    for oldest in others[: 1 - FLOWS_MAX]:
        delete_cookie(request, response, oldest)
    set_cookie(request, response, name, value, max_age_s=max_age_s)


def _prefixes(request: Request) -> list[str]:
    """Return the prefixes under which cookies are read. New cookies get the first."""
    if request.url.scheme != "https":
        return [""]
    # With a public URL, a request on loopback has that URL too, although its browser has cookies of plain HTTP.
    return [_HOST_PREFIX, ""] if getattr(request.state, "may_be_plain_http", False) else [_HOST_PREFIX]


def _received(request: Request) -> dict[str, str]:
    # Starlette strips Unicode spaces from names, which would give the prefix to a cookie that any host can plant.
    pairs = (pair.strip(" ").partition("=") for pair in ";".join(request.headers.getlist("cookie")).split(";"))
    return {name: value for name, _, value in pairs}
