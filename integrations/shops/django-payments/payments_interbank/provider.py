"""The django-payments provider.

Each payment in the shop corresponds to one payment request at the gateway. The payment's token is the idempotency
key of that request.

Only ``InterbankProvider._synchronize`` changes a payment. It reads the request from the API while the payment's
row is locked. A webhook or a returning customer only triggers this synchronization, so it does not matter how
often or in which order they arrive.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from typing import Any

import interbank_http
from django.conf import settings
from django.db import router, transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.utils.module_loading import import_string
from django.utils.translation import gettext as _
from django.views.decorators.debug import sensitive_variables
from interbank_http import ApiError, Declined, InvalidWebhook, SettingsError, from_minor, one_line, to_minor
from payments import PaymentError, PaymentStatus, RedirectNeeded, get_payment_model
from payments.core import BasicProvider, get_base_url, provider_factory

from payments_interbank import browser
from payments_interbank.models import KeySequence
from payments_interbank.state import PAID, UNPAID, PaymentRequest, expected_state, is_obsolete

logger = logging.getLogger("payments_interbank")

SCOPES = ("requests", "refunds")
SITE_KEY = "django_payments_site"
"""The metadata key that distinguishes this shop's payment requests from those of the merchant's other shops."""

_EXPIRES_IN_MAX_S = 30 * 24 * 3600
_SYNCHRONIZED_FIELDS = ("status", "message", "captured_amount", "transaction_id")
_REFUNDED_BY = "_interbank_refunded_by"


class OutcomeUnknown(PaymentError):
    """The gateway did not respond, so the call may or may not have taken effect. It is safe to repeat the call."""


class InterbankProvider(BasicProvider):
    """Accepts payments through the gateway's HTTP API. For a guide, see docs/how-to/django-payments.md.

    Creating the provider does not contact the gateway. Its methods raise `OutcomeUnknown` if the gateway does not
    respond. If the gateway rejects or declines an operation, they raise a ``PaymentError`` whose ``code`` is the
    gateway's reason.

    Args:
        url: The base URL of the HTTP API.
        api_key: The merchant's API key, which needs the scopes ``requests`` and ``refunds``.
        webhook_secret: The signing secret of the shop's webhook endpoint.
        currency: The currency of the payments, as an ISO 4217 code.
        ca_file: The path of the cluster's CA certificate. Omit it if the API has a publicly trusted certificate.
        payee_account: The account that receives the payments. You can omit it if the merchant has only one
            account.
        expires_in: How long a customer has to approve a payment, in seconds, up to 30 days.
        capture: Whether an approval moves the money immediately. If it is false, the amount is only reserved until
            you capture or release it.

    Raises:
        interbank_http.SettingsError: An option is malformed.
    """

    @sensitive_variables()
    def __init__(  # noqa: PLR0913 - keyword arguments
        self,
        *,
        url: str,
        api_key: str,
        webhook_secret: str,
        currency: str,
        ca_file: str | Path | None = None,
        payee_account: str | None = None,
        expires_in: int = 3600,
        capture: bool = True,
    ) -> None:
        super().__init__(capture=capture)
        try:
            ca_pem = Path(ca_file).read_text(encoding="ascii", errors="replace") if ca_file else None
        except OSError as error:
            raise SettingsError("ca_pem", f"{ca_file} cannot be read: {error.strerror}.") from None
        self.client = interbank_http.Client(url, api_key, ca_pem)
        interbank_http.check_webhook_secret(webhook_secret or "")
        if not (isinstance(expires_in, int) and 0 < expires_in <= _EXPIRES_IN_MAX_S):
            raise SettingsError("expires_in", f"Give a whole number of seconds from 1 to {_EXPIRES_IN_MAX_S}.")
        try:
            self.minor_unit = from_minor("1", str(currency))
        except ValueError:
            raise SettingsError("currency", f"{currency!r} is not an ISO 4217 code, such as INR.") from None
        self.currency, self.payee_account = currency.upper(), payee_account
        self._webhook_secret, self._expires_in_s = webhook_secret, expires_in

    def get_form(self, payment, data=None):
        """Raise ``RedirectNeeded`` to send the customer to the gateway's approval page.

        If the payment can no longer be approved, the customer is sent to the shop's success or failure page
        instead. Call this method only for the payment's own customer, because the payment's token is not secret.
        """
        with _locked(payment):
            if payment.status in UNPAID and not payment.transaction_id:
                self._create_request(payment)
            request = self._synchronize(payment)
        if request and payment.status in UNPAID:
            raise RedirectNeeded(browser.start_url(payment, self.get_return_url(payment), request["url"]))
        raise RedirectNeeded(_outcome_url(payment))

    def get_token_from_request(self, payment, request: HttpRequest) -> str:
        """Verify a webhook, and return the token of the payment that it concerns."""
        try:
            event = interbank_http.verify_webhook(request.body, request.headers, self._webhook_secret)
        except InvalidWebhook as error:
            raise PaymentError(str(error), code=HTTPStatus.BAD_REQUEST) from None
        if event["type"] == "history.truncated":
            message = "The gateway may have lost the payments and refunds after %s. Compare them with its records."
            logger.error(message, event["data"]["history_ends_at"])
        token = event["data"].get("id" if event["type"].startswith("payment_request.") else "request_id")
        if not token or not get_payment_model()._default_manager.filter(token=token).exists():
            # The framework's own answer would be 400 or 404, which makes the gateway resend the event for days.
            raise PaymentError(
                "The event is not about a payment in this shop, and was ignored.", code=HTTPStatus.OK
            )
        return token

    def process_data(self, payment, request: HttpRequest) -> HttpResponse:
        """Handle a webhook, or the customer's departure or return.

        A customer who returns without paying cancels the payment. Any browser other than the one that began the
        payment cancels nothing, and is not sent to the shop's success or failure page.
        """
        is_return = request.method == "GET"
        if (provider := provider_of(payment)) is None:
            logger.error("Payment %s has an event at the gateway, but now uses another provider.", payment.pk)
            return HttpResponse(status=HTTPStatus.NO_CONTENT)
        if is_return and payment.status in UNPAID and (departure := browser.start(payment, request)):
            return departure
        is_customer = is_return and browser.has_started(payment, request)
        try:
            provider.synchronize(payment, cancel_if_open=is_customer)
        except PaymentError as error:
            logger.warning("Payment %s could not be updated: %s", payment.pk, error)
            if not is_return or payment.status in UNPAID:
                # The customer may have paid, so the shop's page for a failure would invite a second payment.
                return render(request, "payments_interbank/pending.html", status=HTTPStatus.SERVICE_UNAVAILABLE)
        if is_return and not is_customer:
            return render(request, "payments_interbank/other_browser.html")
        return redirect(_outcome_url(payment)) if is_return else HttpResponse(status=HTTPStatus.NO_CONTENT)

    def synchronize(self, payment, *, cancel_if_open: bool = False) -> None:
        """Update a payment from the gateway's current record."""
        with _locked(payment):
            self._synchronize(payment, cancel_if_open=cancel_if_open)

    def cancel(self, payment) -> None:
        """Cancel the payment request at the gateway, so that the customer can no longer pay through its link."""
        with _locked(payment):
            request = self._synchronize(payment, cancel_if_open=True, announced_by_caller=PaymentStatus.CANCELLED)
        if request and request["status"] == "paid":
            message = _("The customer has already paid. Refund or release the payment instead.")
            raise PaymentError(message, code="request_already_paid")

    def capture(self, payment, amount=None) -> None:
        """Capture all or part of an authorization, and release the rest.

        The method returns None because it has already updated the payment. If it returned the amount,
        django-payments would send the ``status_changed`` signal a second time.
        """
        with _locked(payment):
            result = self._transact(payment, "capture", amount)
            self._synchronize(payment)
        _require_commit(result)

    def release(self, payment) -> None:
        """Release an authorization. The call also succeeds if it was already released or has expired."""
        with _locked(payment):
            result = self._transact(payment, "void")
            self._synchronize(payment, announced_by_caller=PaymentStatus.REFUNDED)
        if payment.status != PaymentStatus.REFUNDED:
            _require_commit(result)

    def refund(self, payment, amount=None) -> Decimal:
        """Refund ``amount``, or everything that has not been refunded yet, and return the refunded amount.

        After `OutcomeUnknown`, calling this method again with the same amount retries the same refund and does not
        make a second one.
        """
        with _locked(payment):
            amount_before = payment.captured_amount
            result = self._transact(payment, "refund", amount)
            self._synchronize(payment)
        _require_commit(result)
        refunded = from_minor(result["amount_minor"], result["currency"])
        payment.message = ""
        if result["replayed"] and payment.captured_amount == amount_before:
            message = _("An earlier attempt had already refunded %(amount)s, so nothing more was refunded.")
            payment.message = message % {"amount": refunded}
            logger.warning("Payment %s: %s", payment.pk, payment.message)
        # The refund is already recorded, but the framework will subtract it from this instance again, and save.
        payment.captured_amount += refunded
        setattr(payment, _REFUNDED_BY, self)
        return refunded

    def _create_request(self, payment) -> None:
        if payment.currency.upper() != self.currency:
            message = _("This payment method accepts only %(currency)s.")
            raise PaymentError(message % {"currency": self.currency}, code="invalid_request")
        body = {
            "amount_minor": self._to_minor(payment.total),
            "currency": self.currency,
            "description": one_line(payment.description),
            "end_to_end_id": one_line(payment.pk, 35),
            "expires_in": self._expires_in_s,
            "capture": "automatic" if self._capture else "manual",
            "return_url": self.get_return_url(payment),
            "metadata": {SITE_KEY: get_base_url()},
        }
        if self.payee_account:
            body["payee_account"] = self.payee_account
        try:
            self.client.post("payment_requests", body=body, idempotency_key=payment.token)
        except ApiError as error:
            # A conflict means that an earlier attempt created the request, and that the payment has changed since.
            if error.code != "idempotency_conflict":
                raise

    def _transact(self, payment, operation: str, amount=None) -> dict[str, Any]:
        """Order a refund, a capture or a void, and return the transaction, which is committed or declined."""
        body = {} if amount is None else {"amount_minor": self._to_minor(amount)}
        prefix = f"{payment.token}/{operation}/{body.get('amount_minor', 'all')}"
        sequence, _created = KeySequence.objects.using(_database_of(payment)).get_or_create(prefix=prefix)
        path: tuple[str, ...]
        if operation == "refund":
            path, body = ("refunds",), {**body, "request_id": payment.token}
        else:
            path = ("payment_requests", payment.token, operation)
        while True:
            try:
                result = self.client.post(*path, body=body, idempotency_key=sequence.key)
            except Declined as declined:
                result = declined.payment | {"detail": str(declined)}
            sequence.advance()
            # A replayed decline belongs to an earlier attempt, and says nothing about this one.
            if result["outcome"] == "committed" or not result["replayed"]:
                return result

    def _synchronize(
        self, payment, *, cancel_if_open: bool = False, announced_by_caller: str = ""
    ) -> PaymentRequest | None:
        """Update a locked payment from its request, and return the request, or None if it never had one.

        After ``cancel`` and ``release``, the framework itself sends ``status_changed`` for the status
        ``announced_by_caller``. That status is only stored here, so that a webhook does not announce it as well.
        """
        try:
            request = self.client.get("payment_requests", payment.token)
        except ApiError as error:
            if error.code == "not_found" and not payment.transaction_id:
                return None
            raise
        if (cancel_if_open and request["status"] == "open") or is_obsolete(payment, request):
            try:
                request = self.client.post("payment_requests", payment.token, "cancel")
            except ApiError as error:
                if error.code != "request_already_paid":
                    raise
                request = error.problem["payment_request"]
        state = expected_state(payment, request)
        if state.describes(payment) and payment.transaction_id == request["transaction_id"]:
            return request
        if state.needs_attention:
            logger.error("Payment %s: %s", payment.pk, state.message)
        payment.transaction_id, payment.captured_amount = request["transaction_id"], state.captured_amount
        if state.status == announced_by_caller:
            payment.status = state.status
        payment.save(update_fields=[*_SYNCHRONIZED_FIELDS, "modified"])
        if state.status != payment.status:
            payment.change_status(state.status, state.message)
        return request

    def _to_minor(self, amount) -> str:
        try:
            return to_minor(Decimal(str(amount)), self.currency)
        except ValueError as error:
            raise PaymentError(f"{error}.", code="invalid_request") from None


def configured_variants() -> list[str]:
    """Return the names of the variants in PAYMENT_VARIANTS that use this provider or a subclass of it."""
    names = []
    for name, (path, _options) in getattr(settings, "PAYMENT_VARIANTS", {}).items():
        with suppress(ImportError):  # Another provider's library may be missing, which is not our concern.
            if isinstance(handler := import_string(path), type) and issubclass(handler, InterbankProvider):
                names.append(name)
    return names


def provider_of(payment) -> InterbankProvider | None:
    """Return the provider of the payment's variant, or None if the shop has switched it to another provider."""
    with suppress(ValueError):
        if isinstance(provider := provider_factory(payment.variant, payment), InterbankProvider):
            return provider
    return None


def synchronize_after_refund(instance, **_arguments) -> None:
    """Synchronize a payment again after ``BasePayment.refund`` has saved it.

    django-payments saves every field of the payment after the provider has returned and released its lock. That
    save would overwrite another refund that was recorded in the meantime.
    """
    if provider := vars(instance).pop(_REFUNDED_BY, None):
        try:
            provider.synchronize(instance)
        except PaymentError as error:  # The refund has succeeded, and the reconciliation will check the payment.
            logger.warning("Payment %s could not be checked after its refund: %s", instance.pk, error)


@contextmanager
def _locked(payment) -> Iterator[None]:
    """Lock the payment's row and reload its state. Within the block, the client's errors become `PaymentError`."""
    database = _database_of(payment)
    rows = type(payment)._base_manager.using(database).select_for_update()
    try:
        with transaction.atomic(using=database):
            payment.refresh_from_db(using=database, fields=list(_SYNCHRONIZED_FIELDS), from_queryset=rows)
            yield
    except interbank_http.OutcomeUnknown as error:
        message = _("The outcome is not known yet, and it is safe to try again.")
        raise OutcomeUnknown(f"{message} {error}", code="outcome_unknown", gateway_message=str(error)) from error
    except ApiError as error:
        message = _("The gateway refused the request: %(reason)s.") % {"reason": error}
        raise PaymentError(message, code=error.code, gateway_message=str(error)) from error


def _database_of(payment) -> str:
    return router.db_for_write(type(payment), instance=payment)


def _outcome_url(payment) -> str:
    return payment.get_success_url() if payment.status in PAID else payment.get_failure_url()


def _require_commit(result: dict[str, Any]) -> None:
    """Raise `PaymentError` for a decline. Call it outside `_locked`, which would roll back what was recorded."""
    if result["outcome"] != "committed":
        detail = result["detail"]
        raise PaymentError(f"{detail[0].upper()}{detail[1:]}.", code=result["reason"], gateway_message=detail)
