"""The allow list of pages to which a browser may be redirected after a login.

An attacker can put anything in the parameter ``next``. A target must never lead to another site. It must also
never lead to ``/login/PROVIDER``, where a bank's provider could ask for the password again or replace the session.
Browsers, proxies and redirects each decode and normalize a path in their own way, so only paths that none of them
would change are allowed.
"""

import re

from nodes.web.base.links import APPROVAL_PAGE

PAGES = (
    "/",
    "/account",
    "/account/api-keys",
    "/account/desk",
    "/account/mandates",
    "/account/mandates/{}",
    "/account/payout",
    "/account/receive",
    "/account/receive/payments",
    "/account/receive/poster",
    "/account/requests",
    "/account/statement",
    "/account/takings",
    "/account/takings/search",
    "/account/tills",
    "/account/top-up",
    "/account/webhooks",
    "/accounts",
    "/accounts/{}",
    "/audit-log",
    "/chaos",
    "/drawers",
    "/drawers/rescued",
    "/drawers/{}",
    "/in-doubt",
    "/in-doubt/{}/{}",
    "/overview",
    "/payments",
    "/payments/{}",
    "/payouts",
    "/payouts/evidence",
    "/payouts/new",
    "/payouts/{}",
    "/proposals",
    "/proposals/{}",
    "/recalls",
    "/recalls/{}",
    "/reconciliation",
    "/reconciliation/{}",
    "/reversals/{}",
    "/scan",
    "/security",
    "/send",
    "/settlement",
    "/settlement/{}",
    "/to/{}",
    "/top-ups",
    "/top-ups/several",
    "/top-ups/{}",
    "/users",
    "/users/_import/file",
    "/users/_leave/list",
    "/users/_new/merchant",
    "/users/{}",
    "/users/{}/leave",
    "/users/{}/lost-phone",
)
"""The console's pages, besides the approval page. Each ``{}`` stands for a name or an ID."""

_SEGMENT = "[A-Za-z0-9_](?:[A-Za-z0-9_.@-]|%40)*"
_PAGE = re.compile("|".join(path.replace("{}", _SEGMENT) for path in PAGES))
_QUERY = re.compile("[A-Za-z0-9_.~%+=&@:,*-]+")
_LENGTH_MAX = 200
"""The length is limited because the target is stored in a cookie during a login at an OIDC provider."""


def allowed_target(target: str) -> str:
    """Return ``target`` if it is one of the console's pages, and otherwise "/". An unusual query is dropped."""
    path, _, query = target.partition("?")
    if APPROVAL_PAGE.fullmatch(path):
        return path
    if len(path) > _LENGTH_MAX or not _PAGE.fullmatch(path):
        return "/"
    return target if len(target) <= _LENGTH_MAX and _QUERY.fullmatch(query) else path
