"""Login, logout, and the session of the current request.

The console leaves authorization to the gateway: each screen calls the gateway with the session's token. The only
exceptions are that a customers-only console rejects all other roles itself, and a passkeys-only console all other
logins.

The console caches each session's user and role in order to render its pages. That cache grants access only while
the gateway is unavailable, and then only to view the status of the nodes and to undo a fault
(`Session.authorize`).
"""

import asyncio
import math
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Annotated
from urllib.parse import urlencode

from cachetools import LRUCache
from fastapi import APIRouter, Depends, Request, Response, params
from fastapi.responses import PlainTextResponse
from starlette.formparsers import MultiPartParser

from interbank import (
    ClientError,
    OutcomeUnknown,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
    Unavailable,
)
from interbank.deadlines import deadlines
from interbank.enums import describe_role
from interbank.v1 import oidc_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.common.clock import clock
from nodes.common.scheduling.rate_limits import source_of
from nodes.core.users.passkeys import CREDENTIAL_CHARACTERS_MAX
from nodes.core.users.providers import STAFF
from nodes.http_server.gateway import Metadata, cancel_on_disconnect
from nodes.http_server.problems import Problem, invalid_request
from nodes.http_server.request_notes import request_notes
from nodes.rpc.calls import PagedRequest, UnaryRequest, find_method, method_path, request_next_page
from nodes.rpc.context import DEVICE_NAME_KEY, DEVICE_TOKEN_KEY, FORWARDED_FOR_KEY, PASSKEY_CREDENTIAL_KEY
from nodes.rpc.fair_queue import Busy, FairQueue
from nodes.rpc.interceptors.access_control import load_access_rules
from nodes.security.tokens import digest_token
from nodes.web.base import cookies
from nodes.web.base.demo_users import working_demo_users
from nodes.web.base.devices import name_device
from nodes.web.base.i18n import ENGLISH, _, current_locale
from nodes.web.base.links import SEND_PATH
from nodes.web.base.pages import page, redirect
from nodes.web.base.problems import TRANSLATED
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.base.targets import allowed_target

_CONFIRM_INTERVAL_S = 2.0
_UPLOAD_BYTES_MAX = 24 * 1024 * 1024
"""An earlier dependency of a route can allow another size in ``request.state.upload_bytes_max``."""
MultiPartParser.spool_max_size = 0  # Never spool, because a confined console has no directory for temporary files.
_CONFIRM_TIMEOUT_S = 1.0
_BEFORE_REQUIRED_PASSKEY = "/security", "/activity", "/logout", cookies.APPROVAL_PATH


_passkey_credential = ContextVar("passkey_credential", default="")
"""The passkey credential of the current request. It is not stored in `Session`, because all requests with the same
cookie share its fields."""
_device_token = ContextVar("device_token", default="")
"""The device token of the current request, for a form that asks for the password again."""

router = APIRouter()


@dataclass(slots=True)
class _Credentials:
    """The secrets of a session. They are slots, which keeps them out of the ``__dict__`` that is cached."""

    token: str
    csrf_token: str


@dataclass
class Session(_Credentials):
    """The session of a logged-in user. All requests with the same cookie share the fields that are declared here.

    ``role`` is customer, operator or auditor, and ``expires_at`` is a Unix time.
    """

    user: str = ""
    role: str = ""
    provider: str = ""
    """The OIDC provider at which the user logs in. Empty for a user with a password or a passkey."""
    merchant_name: str = ""
    """Empty unless the user is a registered merchant."""
    is_cashier: bool = False
    has_passkey: bool = False
    must_add_passkey: bool = False
    expires_at: float = 0.0
    host: str = ""
    """The IP address of the latest request."""
    confirmed_s: float = -_CONFIRM_INTERVAL_S
    has_ended: bool = False

    @property
    def metadata(self) -> Metadata:
        """The gRPC metadata that authenticates calls to the gateway as this user."""
        metadata = (
            ("authorization", f"Bearer {self.token}"),
            (FORWARDED_FOR_KEY, self.host),
            *request_notes().metadata,
        )
        optional = (PASSKEY_CREDENTIAL_KEY, _passkey_credential.get()), (DEVICE_TOKEN_KEY, _device_token.get())
        return (*metadata, *((key, value) for key, value in optional if value))

    async def call[ResponseT](
        self, console: Console, request: UnaryRequest[ResponseT], timeout_s: float | None = None
    ) -> ResponseT:
        """Make a call like `Gateway.call`, as this user. Raises `ClientError`."""
        try:
            return await console.gateway.call(request, timeout_s, metadata=self.metadata)
        except Unauthenticated:
            self.has_ended = True  # so that an outage does not revive it
            raise

    async def pages[ResponseT](
        self, console: Console, request: PagedRequest[ResponseT], timeout_s: float | None = None
    ) -> AsyncGenerator[ResponseT]:
        """Yield each page of a list, with one `call` for each."""
        following: PagedRequest[ResponseT] | None = request
        while following is not None:
            listed = await self.call(console, following, timeout_s)
            following = request_next_page(following, listed)
            yield listed

    async def authorize(
        self, console: Console, request: UnaryRequest[object], *, in_outage: Collection[str]
    ) -> None:
        """Ask the gateway to authorize an action, by making a call as `call` does.

        If the gateway is unavailable, the action is still allowed for the roles in ``in_outage``.
        """
        is_exempt = self.role in in_outage
        try:
            await self.call(console, request, _CONFIRM_TIMEOUT_S if is_exempt else deadlines.call_s)
        except Unavailable, OutcomeUnknown:
            if not is_exempt:
                raise

    async def confirm(self, console: Console) -> None:
        """Check with the gateway that the session is still valid, and refresh its user and role.

        Raises `ClientError` if the session has ended, or if the gateway is unavailable and has never confirmed it.
        """
        if self.has_ended:
            raise Unauthenticated("this session has ended: log in again")
        if time.monotonic() - self.confirmed_s < _CONFIRM_INTERVAL_S:
            return
        try:
            listed = await self.call(
                console,
                pb.ListSessionsRequest(),
                # Only a session that was confirmed before can continue without the response.
                _CONFIRM_TIMEOUT_S if self.user else deadlines.call_s,
            )
            self.user, self.role, self.provider = listed.user, describe_role(listed.role), listed.provider
            self.has_passkey, self.must_add_passkey = listed.has_passkey, listed.must_add_passkey
            self.merchant_name, self.is_cashier = listed.merchant_name, listed.is_cashier
            self.expires_at = max(
                (each.expires_at.seconds for each in listed.sessions if each.is_current), default=0
            )
        except Unavailable, OutcomeUnknown:
            if clock.now_s() >= self.expires_at:
                raise
        self.confirmed_s = time.monotonic()


_sessions = LRUCache[bytes, dict[str, object]](10_000)
"""The shared fields of each `Session`, by the digest of its token."""
_logouts: set[asyncio.Task[None]] = set()
_visitors = FairQueue(64, per_source=16)
"""The gateway counts all visitors at one address as one reader, and always lets a reader queue 16 reads."""


def _find_session(cookie: cookies.Cookie) -> Session:
    session = Session(cookie.token, cookie.csrf_token)
    session.__dict__ = _sessions.setdefault(digest_token(cookie.token), vars(session))
    return session


def source_address(request: Request) -> str:
    """Return the browser's IP address, or "" if it is not valid.

    A trusted proxy can report arbitrary text, which gRPC metadata might not be able to carry.
    """
    with suppress(ValueError):
        return str(ip_address(request.client.host.partition("%")[0] if request.client else ""))
    return ""


def visitor_metadata(request: Request) -> Metadata:
    """Return what the gateway learns about a browser that is not logged in, or is logging in."""
    return (
        (FORWARDED_FOR_KEY, source_address(request)),
        (DEVICE_NAME_KEY, name_device(request.headers.get("user-agent", ""))),
        *request_notes().metadata,
    )


async def call_as_visitor[ResponseT](
    request: Request, console: Console, message: UnaryRequest[ResponseT], timeout_s: float | None = None
) -> ResponseT:
    """Make a short call like `Session.call`, for a browser that is not logged in. Raises `ClientError`.

    A crowd waits here, before the deadline starts, instead of exceeding the gateway's limits for one address.
    """
    async with wait_in(_visitors, source_of(source_address(request))):
        metadata = visitor_metadata(request)
        return await console.gateway.call(message, timeout_s or deadlines.call_s, metadata=metadata)


@asynccontextmanager
async def wait_in(queue: FairQueue, source: str) -> AsyncIterator[None]:
    """Hold a turn in ``queue``. If it is full, raise the same `ResourceExhausted` as a call to a busy gateway."""
    try:
        async with queue.turn(source):
            yield
    except Busy as error:
        raise ResourceExhausted(error.message, retry_after_s=error.retry_after_s) from None


async def current_session(request: Request, console: CurrentConsole) -> Session:
    """Return the request's session. Raises `ClientError`, or `Problem` for a form without its CSRF token."""
    cookie = cookies.read_cookie(request, console.server.tls, request.url.path)
    session = _find_session(cookie)
    session.host = source_address(request)
    await session.confirm(console)
    request_notes().user = session.user
    if console.config.customers_only and session.role != "customer":  # the cookie is from another replica
        raise Unauthenticated("log in first")
    # A cookie is valid at every replica. A passkey replaces the password, but not the login at a provider.
    if console.config.passkeys_only and (session.provider or not session.has_passkey):
        raise Unauthenticated("log in first")
    request.state.session, request.state.cookie = session, cookie
    if session.role != "customer" and not request.url.path.startswith(cookies.APPROVAL_PATH):
        current_locale.set(ENGLISH)  # The staff's screens are not translated, but share parts with the customers'.
    if session.role == "operator":  # Only an operator uploads files.
        request.state.body_bytes_max = getattr(request.state, "upload_bytes_max", _UPLOAD_BYTES_MAX)
    await require_csrf_token(request, session)
    if session.must_add_passkey and not request.url.path.startswith(_BEFORE_REQUIRED_PASSKEY):
        # The gateway refuses such a session too, but `Session.authorize` must do so without the gateway.
        raise Problem(303, "passkey_missing", "add a passkey first", headers={"Location": "/security"})
    _forward_credential(request)
    _device_token.set(cookies.read_device_token(request, console.server.tls, session.user))
    return session


async def is_cookie_withheld(request: Request, console: Console) -> bool:
    """Return whether a logged-in customer has followed a link from another site, and so lacks the main cookie.

    The browser sends that cookie if a page of this site opens the link again, as logged_in.html.j2 does. Staff are
    excluded, so that no other site can read in their name or open their forms.
    """
    if request.method == "GET" and request.headers.get("sec-fetch-site") == "cross-site":
        with suppress(ClientError):
            return (await _confirm_cookie(request, console, cookies.APPROVAL_PATH)).role == "customer"
    return False


def enter_new_session(
    request: Request, console: Console, started: pb.LoginResponse, response: Response
) -> Session:
    """Like `adopt_session`, but return the approval page's session, in which the rest of this request runs."""
    cookie = cookies.Cookie(started.approval_token, secrets.token_hex(32), _idle_deadline_s(console))
    request.state.cookie, request.state.has_new_wallet = cookie, started.token != started.approval_token
    adopt_session(request, console, started, response, request.url.path, csrf_token=cookie.csrf_token)
    session = request.state.session = _find_session(cookie)
    session.host = source_address(request)
    _forward_credential(request)
    return session


async def is_wallet_open(request: Request, console: Console, user: str) -> bool:
    """Return whether the console's pages would open for ``user`` without a login. If in doubt, return False."""
    if getattr(request.state, "has_new_wallet", False):
        return True
    with suppress(ClientError):
        return (await _confirm_cookie(request, console, "/")).user == user
    return False


async def _confirm_cookie(request: Request, console: Console, path: str) -> Session:
    session = _find_session(cookies.read_cookie(request, console.server.tls, path))
    session.host = source_address(request)
    await session.confirm(console)
    return session


def _forward_credential(request: Request) -> None:
    credential = request.headers.get(PASSKEY_CREDENTIAL_KEY, "")
    if not (credential.isascii() and credential.isprintable()) or len(credential) > CREDENTIAL_CHARACTERS_MAX:
        raise invalid_request((PASSKEY_CREDENTIAL_KEY, "is not a valid passkey credential"))
    _passkey_credential.set(credential)


CurrentSession = Annotated[Session, Depends(current_session)]


async def require_csrf_token(request: Request, session: Session) -> None:
    """Raise `Problem` if the request submits a form without the session's CSRF token."""
    if request.method not in ("GET", "HEAD"):
        # The size of the body is limited already, and one field can contain a whole list.
        presented = str((await request.form(max_part_size=_UPLOAD_BYTES_MAX)).get("csrf_token", ""))
        if not secrets.compare_digest(presented.encode(errors="replace"), session.csrf_token.encode()):
            raise Problem(403, "csrf", "this form belongs to another session: reload the page")


def requires_role_for(request_type: type[UnaryRequest[object]]) -> params.Depends:
    """Return a route dependency that refuses the roles that may not call the RPC with this type of request.

    A route needs it if anything can fail before that call, such as the validation of a form. Only the gateway
    writes the audit log, so the dependency sends it an empty request to deny. Permitted roles cause no call.
    """
    method = find_method(request_type)
    rule = load_access_rules([method.containing_service.full_name])[method_path(method)]
    roles = {describe_role(role) for role in (rule.console or rule).roles}

    async def check(console: CurrentConsole, session: CurrentSession) -> None:
        if session.role not in roles:
            await session.call(console, request_type())
            raise PermissionDenied("your role does not allow this")

    return params.Depends(check)


def asks_for_wallet(request: Request) -> bool:
    """Return whether a login on the approval page is to open the wallet too.

    That page decides, and adds the parameter ``wallet`` to its forms. The parameter needs no signature, because it
    counts only in a request from this site, and whoever has the credentials could also log in at /login.
    """
    return "wallet" in request.query_params and request.headers.get("sec-fetch-site") == "same-origin"


def login_scope(console: Console, path: str, *, opens_wallet: bool) -> pb.SessionScope.ValueType:
    """Return the scope of a login for the page at ``path``. The gateway enforces it."""
    if path.startswith(cookies.APPROVAL_PATH):
        return pb.SESSION_SCOPE_CUSTOMER if opens_wallet else pb.SESSION_SCOPE_APPROVAL
    is_for_customers = console.config.customers_only or path.startswith(SEND_PATH)
    return pb.SESSION_SCOPE_CUSTOMER if is_for_customers else pb.SESSION_SCOPE_UNSPECIFIED


def refuse_if_passkeys_only(console: Console) -> None:
    """Raise `Problem` if this console accepts only passkeys. Call it before any other credential is checked."""
    if console.config.passkeys_only:
        raise Problem(403, "permission_denied", _("you can log in here only with a passkey"), cause=TRANSLATED)


async def start_session(
    request: Request, console: Console, login: pb.LoginRequest, response: Response
) -> Response:
    """Log in at the gateway, and return ``response`` with the session's cookies. Raises `ClientError`."""
    refuse_if_passkeys_only(console)
    login.scope = login_scope(console, request.url.path, opens_wallet=asks_for_wallet(request))
    device_token = cookies.read_device_token(request, console.server.tls, login.user)
    metadata = *visitor_metadata(request), (DEVICE_TOKEN_KEY, device_token)
    call = console.gateway.call(login, deadlines.login_s, metadata=metadata)
    started = await cancel_on_disconnect(request, call)
    return adopt_session(request, console, started, response, request.url.path)


def adopt_session(
    request: Request,
    console: Console,
    started: pb.LoginResponse,
    response: Response,
    path: str,
    *,
    csrf_token: str = "",
) -> Response:
    """Add the cookies of a session that has just started to ``response``, and return it.

    ``path`` is the page for which the user logged in. If ``response`` contains a form, pass its ``csrf_token``.
    """
    request_notes().user = started.user
    tokens = {"/": started.token, cookies.APPROVAL_PATH: started.approval_token}
    if started.token == started.approval_token:  # The login had the approval scope.
        del tokens["/"]
    own_path = cookies.APPROVAL_PATH if path.startswith(cookies.APPROVAL_PATH) else "/"
    for page_path, token in tokens.items():
        in_form = csrf_token if page_path == own_path else ""
        cookie = cookies.Cookie(token, in_form or secrets.token_hex(32), _idle_deadline_s(console))
        cookies.write_cookie(request, response, console.server.tls, cookie, page_path)
        session = _find_session(cookie)
        session.user, session.role = started.user, describe_role(started.role)
        session.expires_at, session.must_add_passkey = started.expires_at.seconds, started.must_add_passkey
        session.has_passkey = started.has_passkey  # A busy gateway may not answer `Session.confirm` in time.
        if page_path == cookies.APPROVAL_PATH:  # The login's response contains everything that this page needs.
            session.confirmed_s = time.monotonic()
    if started.device_token:
        cookies.write_device_token(request, response, console.server.tls, started.user, started.device_token)
    return response


def _idle_deadline_s(console: Console) -> int:
    return math.ceil(clock.now_s() + console.config.idle_timeout)


@router.get("/activity")
@router.post("/activity")
async def report_activity(request: Request, console: CurrentConsole, _session: CurrentSession) -> Response:
    """Respond with the number of seconds until the session's idle deadline.

    A POST also postpones the deadline. Only a payment extends a session too, so pages that refresh themselves do
    not keep it alive. activity.js sends the POST when a person clicks, types or scrolls, and receive.js sends it
    while a stall's screen is visible.
    """
    response = PlainTextResponse(str(request.state.cookie.remaining_s))
    if request.method == "POST":
        # Work in the console keeps the approval page's cookie valid too, but not the other way round.
        is_approval = request.url.path.startswith(cookies.APPROVAL_PATH)
        for path in [cookies.APPROVAL_PATH] if is_approval else ["/", cookies.APPROVAL_PATH]:
            postpone_idle_deadline(request, console, response, path)
    return response


def postpone_idle_deadline(request: Request, console: Console, response: Response, path: str) -> None:
    """Renew the request's cookie for the page at ``path``, unless that cookie is missing or has timed out."""
    with suppress(Unauthenticated):
        cookie = cookies.read_cookie(request, console.server.tls, path)
        extended = cookie._replace(idle_deadline_s=_idle_deadline_s(console))
        cookies.write_cookie(request, response, console.server.tls, extended, path)


async def list_providers(request: Request, console: Console) -> list[str]:
    """Return the OIDC providers at which this console's users can log in. Raises `ClientError`."""
    if console.config.passkeys_only:
        return []
    query = oidc_pb2.ListProvidersRequest()
    listed = await call_as_visitor(request, console, query)
    return [each for each in listed.providers if each != STAFF or not console.config.customers_only]


@router.get("/")
async def home(session: CurrentSession) -> Response:
    """Redirect to the home screen for the user's role."""
    return redirect("/account" if session.role == "customer" else "/overview")


@router.get("/login")
@router.head("/login")
async def login_form(request: Request, console: CurrentConsole) -> Response:
    """Show the login form. The query parameter ``next`` is the page to return to afterwards."""
    return await login_page(request, console, request.query_params.get("next", ""))


async def login_page(  # noqa: PLR0913
    request: Request,
    console: Console,
    target: str,
    status: int = 200,
    error: str = "",
    *,
    user: str = "",
    field: object = None,
) -> Response:
    """Respond with the login form. After a successful login, the browser goes to ``target``.

    ``field`` is the field to which ``error`` refers, if it refers to only one.
    """
    offered, providers = {}, []
    with suppress(ClientError):  # nobody can log in then
        providers = await list_providers(request, console)
        working = await working_demo_users(console.gateway, console.config.demo_users)
        offered = {each.name: describe_role(each.role) for each in working}
    query = urlencode({"next": allowed_target(target)}) if target else ""
    context = {
        "offered": offered,
        "providers": providers,
        "query": query,
        "removed": request.query_params.get("removed"),
    }
    is_idle = cookies.has_timed_out(request, console.server.tls, "/")
    return page(request, "login.html.j2", status, error=error, user=user, field=field, is_idle=is_idle, **context)


@router.post("/logout")
async def log_out(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """End the session, and go to the login page, or back to the till on a phone that is paired as one."""
    target = "/till" if cookies.has_till_cookie(request, console.server.tls) else "/login"
    return await end_session(request, console, session, redirect(target))


async def end_session(request: Request, console: Console, session: Session, response: Response) -> Response:
    """End a session, and return ``response`` with the console's and the approval page's cookies deleted.

    The console stops accepting the session immediately. The logout at the gateway is retried in the background if
    the gateway is unavailable.
    """
    session.has_ended = True
    logout = asyncio.create_task(_end_at_gateway(console, session))
    _logouts.add(logout)
    logout.add_done_callback(_logouts.discard)
    await asyncio.wait([logout], timeout=_CONFIRM_TIMEOUT_S)
    cookies.delete_cookie(request, response, console.server.tls)
    return response


async def _end_at_gateway(console: Console, session: Session) -> None:
    with suppress(ClientError):
        while clock.now_s() < session.expires_at:
            with suppress(Unavailable, OutcomeUnknown):
                await session.call(console, pb.LogoutRequest())
                return
            await asyncio.sleep(_CONFIRM_INTERVAL_S)
