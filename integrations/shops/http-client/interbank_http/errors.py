"""The exceptions of the HTTP client. Their messages never contain an API key or a webhook secret."""

from typing import Any


class Error(Exception):
    """The base class of all exceptions that the ``interbank_http`` package defines."""

    http_request_id: str | None = None
    """The Request-Id header of the response that caused the error, or None if there was none.

    The gateway's operator can find the request with ``cluster logs --http-request ID``.
    """


class SettingsError(Error):
    """One of the shop's settings is wrong. The message tells the shop's administrator how to correct it."""

    def __init__(self, setting: str, message: str) -> None:
        super().__init__(message)
        self.setting = setting
        """The name of the setting that is wrong.

        It is ``url``, ``api_key``, ``ca_pem``, ``currency``, ``payee_account``, ``return_url`` or
        ``webhook_secret``.
        """


class InvalidWebhook(Error):
    """A webhook is forged, damaged or more than five minutes old.

    Ignore its content, and respond with status 400.
    """


class OutcomeUnknown(Error):
    """A call to the API failed, and may or may not have taken effect.

    Repeat the call later with the same idempotency key.
    """


class AccessDenied(OutcomeUnknown):
    """The API rejected the API key, or the key lacks a scope that the call requires.

    This is a subclass of `OutcomeUnknown`, because an earlier attempt with the same idempotency key may have
    succeeded while the API key was still valid.
    """


class ApiError(Error):
    """The API rejected the request, and would reject the same request again."""

    def __init__(self, problem: dict[str, Any]) -> None:
        super().__init__(problem["detail"])
        self.problem = problem
        """The body of the error response, which is a problem document as defined in RFC 9457."""
        self.status: int = problem["status"]
        """The HTTP status code of the response."""
        self.code: str = problem["code"]
        """The machine-readable error code, such as ``not_found`` or ``idempotency_conflict``."""


class Declined(ApiError):
    """The gateway declined the transaction, for example because of insufficient funds.

    The decline is final for its idempotency key. To try again, use a new key.
    """

    @property
    def payment(self) -> dict[str, Any]:
        """The declined transaction, as the API returned it.

        Its ``"reason"`` item contains the cause of the decline.
        """
        payment: dict[str, Any] = self.problem["payment"]
        return payment
