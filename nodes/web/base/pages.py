"""Builds the console's responses: whole pages, htmx fragments, and streams that update part of a page."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from urllib.parse import urlencode, urlsplit
from zoneinfo import ZoneInfo

import jinja2
import segno
from fastapi import Request, Response
from fastapi.responses import HTMLResponse, RedirectResponse, StreamingResponse
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from markupsafe import Markup
from stdnum import iban

from interbank import ClientError, PaymentView, PermissionDenied, Unauthenticated
from interbank.enums import describe_role
from interbank.names import transaction_id_from_key
from interbank.v1 import checkout_pb2
from nodes.core import kinds
from nodes.core.short_references import short_reference
from nodes.presentation import cautions, payment_recalls
from nodes.presentation.declines import explain_decline
from nodes.presentation.explain import describe_request_state
from nodes.presentation.html import template_environment
from nodes.presentation.mandates import PERIODS
from nodes.presentation.settlement import accounts_as_paid
from nodes.presentation.users import describe_status
from nodes.web.base import formats, i18n
from nodes.web.base.amounts import amount_field
from nodes.web.base.i18n import negotiate
from nodes.web.base.problems import describe_decline, explain, localize, to_notice, to_sentence
from nodes.web.base.static_files import read_static_files
from nodes.web.base.targets import allowed_target

_KIND_SETS = {
    "customer_transfers": kinds.CUSTOMER_TRANSFERS,
    "in_history": kinds.FILTERABLE - kinds.HIDDEN - (kinds.FROM_BANK & kinds.TO_BANK),
    "refundable": kinds.REFUNDABLE,
    "reserve_or_release": kinds.RESERVATIONS | kinds.RELEASES,
    "without_posting": kinds.WITHOUT_POSTING,
}
"""Sets of transaction kinds that templates can test, as in ``payment.kind in kind_sets.refundable``."""


@jinja2.pass_context
def _format_time(
    context: jinja2.runtime.Context, at: datetime | Timestamp | str, form: str = "%Y-%m-%d %H:%M:%S"
) -> str:
    """Format a time, which may be RFC 3339 text, in the cluster's time zone."""
    at = datetime.fromisoformat(at) if isinstance(at, str) else at
    at = at.ToDatetime(UTC) if isinstance(at, Timestamp) else at
    return formats.format_time(at.astimezone(ZoneInfo(context["config"].time_zone)), form)


@jinja2.pass_context
def _format_account(context: jinja2.runtime.Context, account: str) -> str:
    """Format ``user@BANK``, or the bank's own ``@BANK``. Only staff see the name of a cluster's only bank."""
    config, session = context["config"], context["session"]
    if not config.bank_suffix or (session and session.role != "customer"):
        return account.lstrip("@")
    return account.removesuffix(config.bank_suffix).lstrip("@") or str(config.operator_name)


def _to_qr_code(url: str) -> str:
    """Return a QR code as SVG, or nothing for a link that is only a path."""
    if not url.startswith("http"):
        return ""
    svg = segno.make_qr(url).svg_inline(omitsize=True, light="#fff", border=3)
    return Markup(svg)  # noqa: S704 - it has only the coordinates of the modules


_to_public_qr_code = lru_cache(maxsize=1024)(_to_qr_code)
"""For a link that is shown to payers, because an open wallet is rendered every second. Never for a credential."""


def _enum_name(message: Message, field: str) -> str:
    """Return the last word of an enum field's value, as ``paid`` for PAYMENT_REQUEST_STATUS_PAID."""
    values = message.DESCRIPTOR.fields_by_name[field].enum_type
    assert values is not None
    return str(values.values_by_number[getattr(message, field)].name).rpartition("_")[2].lower()


def _period_name(terms: checkout_pb2.MandateTerms) -> str:
    """Return the whole name of a period. The filter ``enum`` returns only its unit, which omits the anchor."""
    return checkout_pb2.Period.Name(terms.period).removeprefix("PERIOD_").lower()


def _per_request(function: Callable[..., str]) -> Callable[..., str]:
    """Prevent Jinja from applying a filter to a constant only once, in the language of the first visitor."""
    return jinja2.pass_context(lambda _context, *arguments: function(*arguments))


def load_templates(*packages: str) -> jinja2.Environment:
    """Return the Jinja environment for `render`, with each package's ``templates`` and the console's filters."""
    templates = template_environment(*packages)
    templates.add_extension("jinja2.ext.i18n")
    templates.policies["ext.i18n.trimmed"] = True
    templates.install_gettext_callables(i18n._, i18n.ngettext, newstyle=True, pgettext=i18n.pgettext)  # type: ignore[attr-defined]
    templates.globals["language"] = lambda: i18n.language_tag(i18n.current_locale.get())
    templates.globals["cautions"] = cautions
    templates.globals["recall_words"] = payment_recalls
    templates.filters.update(time=_format_time, account=_format_account)
    templates.filters.update(reason=describe_decline, cause=explain_decline, sentence=to_sentence)
    templates.filters.update(view=PaymentView.from_proto, role=describe_role, enum=_enum_name)
    templates.filters.update(accounts_as_paid=accounts_as_paid)
    templates.filters.update(qr_code=_to_qr_code, public_qr_code=_to_public_qr_code)
    templates.filters.update(request_state=describe_request_state, transaction_id=transaction_id_from_key)
    templates.filters.update(period=_period_name, describe_period=_per_request(formats.describe_period))
    templates.filters.update(money=_per_request(formats.format_money), memo=_per_request(formats.describe_memo))
    templates.filters.update(
        term=_per_request(formats.describe_term), kind_term=_per_request(formats.describe_kind)
    )
    queries = {path: file.query for path, file in read_static_files(packages).items()}
    templates.filters.update(versioned=lambda path: f"{path}?{queries[path]}")
    templates.tests["till"] = lambda key: key.scopes in (("till",), ("pairing",))
    templates.tests["term"] = formats.TERMS.__contains__
    templates.filters.update(short_reference=short_reference, user_status=describe_status)
    templates.filters.update(explain=explain, notice=to_notice, amount_field=amount_field)
    templates.filters["iban"] = iban.format
    templates.globals["periods"] = PERIODS
    templates.globals["kind_sets"] = {name: kinds.names_of(members) for name, members in _KIND_SETS.items()}
    return templates


def render(request: Request, template: str, **context: object) -> str:
    """Render a template to a string.

    In addition to ``context``, the template can use ``config``, ``waiting_proposals``, ``has_doubts``, ``path``,
    ``is_switch_only``, ``session``, ``cookie`` and ``browser_language``, which can differ from the language of a
    page for staff.
    """
    console, session = request.app.state.console, getattr(request.state, "session", None)
    context["cookie"] = getattr(request.state, "cookie", None)
    context["browser_language"] = negotiate(request.headers.get("accept-language", "")).language
    context.setdefault("waiting_proposals", console.waiting_proposals)
    context["has_doubts"] = console.has_doubts
    context["is_switch_only"] = console.is_switch_only
    templates: jinja2.Environment = request.app.state.templates
    return templates.get_template(template).render(
        config=console.config, path=request.url.path, session=session, **context
    )


def page(request: Request, template: str, status: int = 200, **context: object) -> Response:
    """Return an HTML response that is rendered from a template."""
    return HTMLResponse(render(request, template, **context), status)


def receipt(request: Request, template: str, **context: object) -> Response:
    """Respond to an htmx form with a template that replaces the form."""
    response = page(request, template, 200, **context)
    response.headers.update({"HX-Retarget": "closest form", "HX-Reswap": "outerHTML"})
    return response


def redirect(path: str) -> Response:
    """Redirect the browser to another page, with status 303."""
    return RedirectResponse(path, 303)


def load_page(path: str) -> Response:
    """Respond to a form by making the browser load a whole page, with htmx or without JavaScript."""
    return HTMLResponse(headers={"HX-Redirect": path, "Refresh": f"0; url={path}"})


def toast(request: Request, text: str, command: str = "", status: int = 200, field: object = "") -> Response:
    """Respond to an htmx form with a brief message and, optionally, the equivalent command line.

    A message about one of the form's fields is shown beside that ``field`` instead.
    """
    response = page(
        request, "toast.html.j2", status, text=text, command=command, field=field, is_error=status >= 400
    )
    response.headers.update({"HX-Retarget": "#toast", "HX-Reswap": "innerHTML"})
    return response


async def live(
    request: Request,
    render_fragment: Callable[[], Awaitable[str]],
    interval_s: float = 1.0,
    is_due: Callable[[], bool] = lambda: True,
) -> Response:
    """Stream a page fragment as server-sent events, sending it again whenever it changes.

    The template macro ``live`` receives the events. While ``render_fragment`` raises `ClientError`, the page keeps
    the last fragment and marks it as stale. The stream ends when the session ends, or at the idle deadline of the
    request's cookie. Raises `PermissionDenied` if the gateway denies access to the first fragment.

    While ``is_due`` returns False, the last fragment counts as current and the gateway is not called. It must
    therefore return True once the session has ended or the gateway has become unavailable.
    """
    has_session = hasattr(request.state, "session")  # A till has none.

    async def render_or_fail() -> str | ClientError:
        try:
            if has_session:
                await request.state.session.confirm(request.app.state.console)
            return await render_fragment()
        except ClientError as error:
            return error

    async def events(current: str | ClientError) -> AsyncIterator[str]:
        previous = None
        while not isinstance(current, Unauthenticated):
            if has_session and request.state.cookie.remaining_s <= 0:
                return  # the browser connects again, which succeeds only if it has a newer cookie
            if isinstance(current, ClientError):
                yield _event("stale", localize(current).detail)
            else:
                yield _event("current", "") + (_event("", current) if current != previous else "")
                previous = current
            with suppress(TimeoutError):
                await asyncio.wait_for(request.app.state.stop.wait(), interval_s)
                return  # the server waits for its responses to end
            if isinstance(current, ClientError) or is_due():
                current = await render_or_fail()
        yield "event: logged-out\ndata:\n\n"

    if isinstance(first := await render_or_fail(), PermissionDenied):
        raise first
    return StreamingResponse(events(first), media_type="text/event-stream")


def _event(name: str, data: str) -> str:
    lines = "".join(f"data: {line}\n" for line in data.splitlines() or [""])
    return f"event: {name}\n{lines}\n" if name else f"{lines}\n"


async def respond_with_error(request: Request, error: Exception) -> Response:
    """Respond to an error with a toast for htmx, a page for a browser, or a problem document for other clients."""
    problem = localize(error)
    is_htmx, is_browser = "hx-request" in request.headers, "text/html" in request.headers.get("accept", "")
    if problem.status == 401 and (is_htmx or is_browser):
        asked = urlsplit(
            request.headers.get("hx-current-url", str(request.url) if request.method == "GET" else "")
        )
        target = allowed_target(f"{asked.path}?{asked.query}")
        login = "/login" if target == "/" else f"/login?{urlencode({'next': target})}"
        return Response(status_code=401, headers={"HX-Redirect": login}) if is_htmx else redirect(login)
    if location := (problem.headers or {}).get("Location"):
        return load_page(location) if is_htmx else redirect(location)
    if is_htmx:
        return toast(request, explain(problem), status=problem.status, field=problem.members.get("field"))
    return page(request, "error.html.j2", problem.status, problem=problem) if is_browser else problem.to_response()
