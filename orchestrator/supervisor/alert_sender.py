"""Delivers one message or heartbeat: ``python -m orchestrator.supervisor.alert_sender < request``.

The request is a JSON object with ``kind``, ``url``, ``title`` and ``body``. Each delivery has its own process,
so the supervisor never loads Apprise, and a service that hangs delays nothing else.

A library's errors can quote the URL, which is secret. The only output is therefore one of the fixed causes below,
or the reason for which OpenSSL has rejected a certificate.
"""

import json
import logging
import re
import signal
import ssl
import sys
from io import StringIO

lazy import apprise
lazy import httpx

from nodes.security.outgoing_tls import accept_plain_cas
from orchestrator.output.errors import DECLINED, OK

_TIMEOUT_S = 45
_HEARTBEAT_TIMEOUT_S = 15.0
_CAUSES = {
    r"refused": "the connection was refused",
    r"name or service|name resolution|nodename|no address": "the host name was not found",
    r"timed out": "the service did not respond",
    r"authentication|\(535,|error=40[13]": "the service rejected the credentials, in which `%` is written as %25",
    r"error=404": "the service does not know this URL",
    r"error=\d{3}": "the service responded with an error",
}


def _explain(details: str) -> str:
    # The reason ends before a comma, after which it would name the host.
    if reason := re.search(r"certificate verify failed: ([a-z -]*[a-z])", details, re.IGNORECASE):
        return f"the service's certificate is not trusted ({reason[1]})"
    causes = (cause for pattern, cause in _CAUSES.items() if re.search(pattern, details, re.IGNORECASE))
    return next(causes, "the service could not be reached, or rejected the request")


def _send_message(url: str, title: str, body: str) -> str:
    services = apprise.Apprise()
    if not services.add(url):
        return "it is not a valid Apprise URL"
    details = StringIO()
    logger = logging.getLogger(apprise.LOGGER_NAME)
    logger.addHandler(logging.StreamHandler(details))
    logger.setLevel(logging.DEBUG)  # Apprise logs the underlying error only at this level.
    if services.notify(body, title, body_format=apprise.NotifyFormat.TEXT):
        return ""
    return _explain(details.getvalue().replace(body, ""))


def _send_heartbeat(url: str) -> str:
    if not url.lower().startswith(("http://", "https://")):
        return "it is not an HTTP URL"
    trust = ssl.create_default_context()
    response = httpx.get(url, timeout=_HEARTBEAT_TIMEOUT_S, follow_redirects=False, verify=trust)
    if response.is_redirect:  # A login page would respond with 200, although no heartbeat has arrived.
        return "the service responded with a redirect, which is not followed"
    return "" if response.is_success else f"the service responded with status {response.status_code}"


def _accept_plain_cas_everywhere() -> None:
    """Apprise takes no TLS context, so change the defaults of this process, which only sends one message."""
    create = ssl.create_default_context
    ssl.create_default_context = lambda *arguments, **options: accept_plain_cas(create(*arguments, **options))
    ssl.VERIFY_X509_STRICT = ssl.VERIFY_DEFAULT  # type: ignore[misc]  # urllib3 reads it when it is imported.


def main() -> None:
    """Exit with 0 after a delivery, with `DECLINED` after printing the cause of a failure, or by SIGALRM."""
    signal.alarm(_TIMEOUT_S)  # This also ends a process whose supervisor has been killed.
    logging.getLogger().addHandler(logging.NullHandler())
    _accept_plain_cas_everywhere()
    request = json.load(sys.stdin)
    try:
        if request["kind"] == "heartbeat":
            cause = _send_heartbeat(request["url"])
        else:
            cause = _send_message(request["url"], request["title"], request["body"])
    except Exception as error:
        cause = _explain(str(error))
    sys.stdout.write(cause)
    sys.exit(DECLINED if cause else OK)


if __name__ == "__main__":
    main()
