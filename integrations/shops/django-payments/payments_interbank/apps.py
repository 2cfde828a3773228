"""Registers the system checks, and the receiver that completes a refund."""

from django.apps import AppConfig
from django.core import checks
from django.db.models.signals import post_save


class InterbankConfig(AppConfig):
    """The application ``payments_interbank``."""

    name = "payments_interbank"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self):
        """Connect the checks and the receiver."""
        # They import models. Django inspects this module too early for that, which would resolve a lazy import.
        from payments_interbank.checks import check_gateway, check_settings  # noqa: PLC0415
        from payments_interbank.provider import synchronize_after_refund  # noqa: PLC0415

        checks.register(check_settings, "interbank")
        checks.register(check_gateway, "interbank", deploy=True)
        # No sender is named, because a shop may refund through a proxy or a subclass of its payment model.
        post_save.connect(synchronize_after_refund)
