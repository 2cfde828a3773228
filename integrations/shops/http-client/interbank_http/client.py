"""The client class, which calls the API, retries failed calls and checks a shop's settings."""

import json
import re
import shlex
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import quote, urlencode, urlsplit
from urllib.request import getproxies, proxy_bypass

import urllib3

from interbank_http.errors import AccessDenied, ApiError, Declined, Error, OutcomeUnknown, SettingsError

_Json = dict[str, Any]

_API_KEY = re.compile(r"ibk_[a-z0-9._-]+_[0-9a-f]{56}")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_REPEATABLE_ACTIONS = ("cancel", "revoke")
"""These POST requests are safe to repeat although they have no idempotency key."""
_PAUSE_S = 0.5
"""The pause before the second attempt. Each later pause is twice as long."""


class Client:
    """A client for the gateway's HTTP API, which authenticates with an API key. Threads can share one client.

    Creating a client does not contact the API. A call raises `ApiError` if the API rejects the request and a retry
    would not help. It raises `OutcomeUnknown` if it fails for any other reason. The client uses the proxy in the
    environment variable ``HTTPS_PROXY``, if that is set.

    Args:
        url: The base URL of the API, such as ``https://api.pay.example.org``.
        api_key: The API key, which begins with ``ibk_``.
        ca_pem: The cluster's CA certificate as PEM text. If you pass it, the client trusts no other CA. Omit it if
            the API is behind a reverse proxy with a publicly trusted certificate.
        timeout_s: The timeout of each attempt, in seconds.
        attempts: The maximum number of attempts for each call.

    Raises:
        SettingsError: The URL, the API key or the CA certificate is malformed.
    """

    def __init__(
        self, url: str, api_key: str, ca_pem: str | None = None, timeout_s: float = 10, attempts: int = 3
    ) -> None:
        self.url = _parse_url(url)
        """The base URL of the API, without a trailing slash or ``/v1``."""
        if not _API_KEY.fullmatch(api_key := (api_key or "").strip()):
            raise SettingsError(
                "api_key",
                "The API key is incomplete. Copy the whole key, which begins with ibk_ and ends with 56"
                " hexadecimal digits.",
            )
        self._authorization, self._attempts = f"Bearer {api_key}", attempts
        options: dict[str, Any] = {"ssl_context": _trust(ca_pem), "timeout": timeout_s, "retries": False}
        proxy = None if proxy_bypass(urlsplit(self.url).netloc) else getproxies().get("https")
        self._pool = _proxy_pool(proxy, options) if proxy else urllib3.PoolManager(**options)

    def get(self, *path: str, **query: object) -> _Json:
        """Send a GET request, and return the JSON response.

        Args:
            *path: The segments of the path after ``/v1/``. For example, ``get("payment_requests", key)`` requests
                ``/v1/payment_requests/KEY``.
            **query: The query parameters. A parameter whose value is None is omitted, and a list is sent as a
                repeated parameter.
        """
        return self._call("GET", path, query)

    def list(self, *path: str, **query: object) -> Iterator[_Json]:
        """Iterate over all items of a list endpoint, fetching further pages as they are needed.

        The arguments are the same as for `get`, as in ``list("payments", kind="refund")``.
        """
        while True:
            page = self.get(*path, **query)
            yield from page["data"]
            if not page["has_more"]:
                return
            query["cursor"] = page["next_cursor"]

    def post(self, *path: str, body: Mapping[str, object] | None = None, idempotency_key: str = "") -> _Json:
        """Send a POST request, and return the JSON response.

        Args:
            *path: The segments of the path after ``/v1/``.
            body: The request body, which is sent as JSON.
            idempotency_key: The value of the ``Idempotency-Key`` header. Without a key, the client does not retry
                the request, unless it is a cancellation or a revocation, which is always safe to repeat.

        Raises:
            Declined: The request ordered a transaction, and the transaction was declined.
        """
        return self._call("POST", path, {}, body, idempotency_key)

    def patch(self, *path: str, body: Mapping[str, object]) -> _Json:
        """Send a PATCH request with a JSON ``body``, and return the updated object.

        ``path`` contains the segments of the path after ``/v1/``.
        """
        return self._call("PATCH", path, {}, body)

    def delete(self, *path: str) -> None:
        """Send a DELETE request. ``path`` contains the segments of the path after ``/v1/``."""
        self._call("DELETE", path, {})

    def check(
        self,
        *,
        scopes: Iterable[str] = (),
        currency: str | None = None,
        return_url: str | None = None,
        payee_account: str | None = None,
    ) -> _Json:
        """Ask the API whether a shop with the given settings can accept payments.

        The method always checks that the API key is valid and belongs to a merchant.

        Args:
            scopes: The scopes that the API key must have.
            currency: The ISO 4217 code of the shop's currency, which must be the gateway's currency. If you omit
                it, the currency is not checked.
            return_url: A URL to which customers return after paying. Its origin must be registered for the
                merchant. If you omit it, the origins are not checked.
            payee_account: The merchant's account that receives the payments. If you omit it, the merchant must
                have exactly one account.

        Returns:
            The API's description of the key, which includes its ``user``, ``scopes``, ``accounts`` and
            ``merchant``.

        Raises:
            SettingsError: A setting is wrong, or the API cannot be reached. The error describes the first problem
                that was found.
        """
        key = self._read_current_key()
        user, accounts = key["user"], ", ".join(key["accounts"])
        if missing := [scope for scope in scopes if scope not in key["scopes"]]:
            raise SettingsError(
                "api_key",
                f"The API key is missing scopes that the shop needs: {', '.join(missing)}. Create a key with the"
                f" scopes {', '.join([*key['scopes'], *missing])}.",
            )
        if key["merchant"] is None:
            raise SettingsError(
                "api_key",
                f"The API key belongs to {user}, who is not a merchant. Ask the gateway's operator to run"
                f" `cluster user set {user} --merchant NAME --origin ORIGIN`.",
            )
        if currency is not None and currency.upper() != key["currency"]:
            raise SettingsError(
                "currency", f"The gateway settles only in {key['currency']}, but the shop sells in {currency}."
            )
        if payee_account and payee_account.strip().lower() not in map(str.lower, key["accounts"]):
            raise SettingsError(
                "payee_account", f"{payee_account} is not one of the accounts of {user}: {accounts}."
            )
        if not payee_account and len(key["accounts"]) != 1:
            problem = f"Choose the account that receives the payments: {accounts}."
            raise SettingsError("payee_account", problem if accounts else f"{user} has no account yet.")
        origins = key["merchant"]["origins"]
        if return_url is not None and (origin := _origin_of(return_url)) not in origins:
            options = f"--merchant {shlex.quote(key['merchant']['name'])}"
            options += "".join(f" --origin {registered}" for registered in [*origins, origin])
            raise SettingsError(
                "return_url",
                f"Customers could not return to the shop, because {origin} is not a registered origin of {user}."
                f" Ask the gateway's operator to run `cluster user set {user} {options}`.",
            )
        return key

    def _read_current_key(self) -> _Json:
        try:
            key = self.get("api_keys", "current")
        except AccessDenied as error:
            raise SettingsError("api_key", str(error)) from None
        except ApiError as error:
            advice = " It must be the URL of the HTTP API." * (error.code != "unknown_host")
            raise SettingsError("url", f"The server at {self.url} answered: {error}.{advice}") from None
        except OutcomeUnknown as error:
            reason = error.__cause__.args[0] if error.__cause__ and error.__cause__.args else None
            if isinstance(reason, ssl.SSLCertVerificationError):
                raise SettingsError(
                    "ca_pem",
                    f"The certificate of {self.url} is not trusted: {reason.verify_message.rstrip('.')}. Unless"
                    " the API has a public certificate, the shop needs the cluster's certs/ca/ca.crt.",
                ) from None
            raise SettingsError("url", f"{error} Check the URL, and that the gateway is running.") from None
        if "scopes" not in key:
            raise SettingsError("url", f"The server at {self.url} is not the gateway's HTTP API.")
        return key

    def _call(
        self,
        method: str,
        path: tuple[str, ...],
        query: Mapping[str, object],
        body: Mapping[str, object] | None = None,
        idempotency_key: str = "",
    ) -> _Json:
        url = f"{self.url}/v1/{'/'.join(quote(segment, safe='') for segment in path)}"
        if parameters := {name: value for name, value in query.items() if value is not None}:
            url += f"?{urlencode(parameters, doseq=True)}"
        headers = {"Authorization": self._authorization, "Accept": "application/json"}
        if body is not None:
            headers["Content-Type"] = "application/json"
        if idempotency_key:  # The API reads the header as UTF-8, and Python writes headers as Latin-1.
            headers["Idempotency-Key"] = idempotency_key.encode().decode("latin-1")
        content = None if body is None else json.dumps(body).encode()
        is_repeatable = method != "POST" or bool(idempotency_key) or path[-1] in _REPEATABLE_ACTIONS
        for attempt in range(self._attempts - 1 if is_repeatable else 0):
            try:
                return self._attempt(method, url, headers, content)
            except AccessDenied:
                raise
            except OutcomeUnknown:
                time.sleep(_PAUSE_S * 2**attempt)
        return self._attempt(method, url, headers, content)

    def _attempt(self, method: str, url: str, headers: dict[str, str], content: bytes | None) -> _Json:
        try:
            response = self._pool.request(method, url, body=content, headers=headers, redirect=False)
        except urllib3.exceptions.HTTPError as error:
            raise OutcomeUnknown(f"No response came from {self.url} ({_describe(error)}).") from error
        try:
            return self._read_response(method, response)
        except Error as error:
            if request_id := response.headers.get("Request-Id"):
                error.http_request_id = request_id
                error.add_note(f"Request-Id: {request_id}")
            raise

    def _read_response(self, method: str, response: urllib3.BaseHTTPResponse) -> _Json:
        if response.status == HTTPStatus.NO_CONTENT and method == "DELETE":
            return {}
        try:
            document = response.json()
        except ValueError:
            document = None
        if isinstance(document, dict) and HTTPStatus.OK <= response.status < HTTPStatus.MULTIPLE_CHOICES:
            return document
        # Only the API's own problem documents are believed. A proxy's error page says nothing about the outcome.
        if not (isinstance(document, dict) and {"status", "code", "detail", "retry"} <= document.keys()):
            raise OutcomeUnknown(
                f"{self.url} returned status {response.status}, but the response is not from the API."
            )
        if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            raise AccessDenied(f"The gateway refused the API key: {document['detail']}.")
        if document["retry"] == "same_key" or (document["code"] == "unknown_host" and method != "GET"):
            raise OutcomeUnknown(f"The gateway could not answer: {document['detail']}.")
        raise (Declined if document["code"] == "declined" else ApiError)(document)


def _parse_url(url: str) -> str:
    """Return the URL without a final slash or ``/v1``, which people copy from examples."""
    url = (url or "").strip().rstrip("/").removesuffix("/v1")
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme == "https" and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or re.search(r"[@?#\s]", url):
        raise SettingsError("url", "The URL of the API must begin with https://, as in https://api.example.org.")
    return url


def _trust(ca_pem: str | None) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cadata=(ca_pem or "").strip() or None)
    except (ssl.SSLError, TypeError):
        message = "The CA certificate is not valid. Copy the whole text of the cluster's certs/ca/ca.crt."
        raise SettingsError("ca_pem", message) from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # It rejects the CA that a plain `openssl req -x509` makes.
    return context


def _proxy_pool(proxy: str, options: dict[str, Any]) -> urllib3.PoolManager:
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    headers = urllib3.make_headers(proxy_basic_auth=urllib3.util.parse_url(proxy).auth)
    return urllib3.ProxyManager(proxy, proxy_headers=headers, **options)


def _origin_of(url: str) -> str:
    """Return the origin of a URL as a browser writes it."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.lower().removesuffix(f':{_DEFAULT_PORTS.get(parts.scheme)}')}"


def _describe(error: BaseException) -> str:
    """Return the operating system's reason, since urllib3's own messages contain the addresses of objects."""
    cause = error.__cause__ or error.__context__ or error
    return getattr(cause, "strerror", None) or str(cause) or type(cause).__name__
