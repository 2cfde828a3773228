"""The system checks. Only `check_gateway` uses the network, and Django runs it only for a deployment check."""

import inspect
import re
from uuid import uuid4

from django.conf import settings
from django.core.checks import CheckMessage, Error
from django.db import connections, router
from django.urls import NoReverseMatch, reverse
from django.utils.module_loading import import_string
from interbank_http import SettingsError
from payments import get_payment_model
from payments.core import get_base_url, provider_factory

from payments_interbank.provider import SCOPES, configured_variants

_OPTION_NAMES = {"ca_pem": "ca_file", "return_url": "PAYMENT_HOST or PAYMENT_USES_SSL"}


def check_settings(**_arguments) -> list[CheckMessage]:
    """Report the mistakes in the settings that can be detected without contacting the gateway."""
    variants = configured_variants()
    problems = [problem for variant in variants if (problem := _check_variant(variant))]
    return [*problems, *_check_project()] if variants else []


def check_gateway(**_arguments) -> list[CheckMessage]:
    """Ask the gateway whether each variant can take payments."""
    problems = []
    for variant in configured_variants():
        if _check_variant(variant):
            continue  # `check_settings` reports it.
        provider = provider_factory(variant)
        try:
            provider.client.check(
                scopes=SCOPES,
                currency=provider.currency,
                return_url=get_base_url(),
                payee_account=provider.payee_account,
            )
        except SettingsError as error:
            problems.append(_error(variant, _describe(error), "E002"))
    return problems


def _check_variant(variant: str) -> Error | None:
    path, options = settings.PAYMENT_VARIANTS[variant]
    if not re.fullmatch("[a-z-]+", variant):
        message = "Rename this variant. django-payments routes webhooks only to names that consist of a-z and -."
        return _error(variant, message, "E003")
    try:
        inspect.signature(import_string(path)).bind(**options)
    except TypeError as error:
        return _error(variant, f"The options do not match the provider's parameters: {error}.", "E001")
    try:
        provider = provider_factory(variant)
    except SettingsError as error:
        return _error(variant, _describe(error), "E001")
    decimals = -provider.minor_unit.as_tuple().exponent
    if get_payment_model()._meta.get_field("captured_amount").decimal_places < decimals:
        advice = f"Override total and captured_amount in {settings.PAYMENT_MODEL} with decimal_places={decimals}."
        return _error(variant, f"Amounts in {provider.currency} would be rounded. {advice}", "E004")
    return None


def _check_project() -> list[Error]:
    problems = []
    try:
        reverse("process_payment", kwargs={"token": uuid4()})
    except NoReverseMatch:
        hint = 'Add path("payments/", include("payments.urls")) to urlpatterns.'
        message = "The URLs of django-payments are missing, so returning customers and webhooks cannot be handled."
        problems.append(Error(message, hint, id="payments_interbank.E005"))
    connection = connections[router.db_for_write(get_payment_model())]
    mode = connection.settings_dict["OPTIONS"].get("transaction_mode") or ""
    if connection.vendor == "sqlite" and mode.upper() not in ("IMMEDIATE", "EXCLUSIVE"):
        message = (
            "SQLite cannot lock a row, so a request would fail if a webhook arrived at the same time as the"
            " customer returned to the shop."
        )
        hint = (
            'Add "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60} to the database, or use PostgreSQL.'
        )
        problems.append(Error(message, hint, id="payments_interbank.E006"))
    return problems


def _describe(error: SettingsError) -> str:
    return f"{_OPTION_NAMES.get(error.setting, error.setting)}: {error}"


def _error(variant: str, message: str, number: str) -> Error:
    return Error(message, obj=f"PAYMENT_VARIANTS[{variant!r}]", id=f"payments_interbank.{number}")
