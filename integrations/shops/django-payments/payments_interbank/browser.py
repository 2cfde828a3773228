"""Recognizes the browser that began a payment.

The return URL contains only the payment's token, which anyone who has the payment link can read. ``get_form``
receives no request and cannot set a cookie, so it sends the customer to the approval page by way of a signed
*start URL* in the shop, which sets the cookie. The gateway never sees that URL.
"""

from urllib.parse import urlencode

from django.core.signing import BadSignature, Signer
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect

_COOKIE = "interbank_payment"


def start_url(payment, return_url: str, link: str) -> str:
    """Return the URL that marks a browser as the customer's, and then leads to the payment link."""
    return f"{return_url}?{urlencode({'start': _signer(payment).sign_object(link)})}"


def start(payment, request: HttpRequest) -> HttpResponse | None:
    """Return the response to a request for the payment's start URL, or None for any other request."""
    try:
        response = redirect(_signer(payment).unsign_object(request.GET.get("start", "")))
    except BadSignature:
        return None
    response.set_signed_cookie(
        _COOKIE, payment.token, path=request.path, secure=request.is_secure(), httponly=True, samesite="Lax"
    )
    return response


def has_started(payment, request: HttpRequest) -> bool:
    """Return whether the request comes from a browser that has opened the payment's start URL."""
    return request.get_signed_cookie(_COOKIE, None) == payment.token


def _signer(payment) -> Signer:
    return Signer(salt=f"payments_interbank.start.{payment.token}")
