"""The management command ``interbank_check``, which checks the shop's settings against the gateway."""

from django.core.management import BaseCommand, CommandError
from django.urls import reverse
from payments.core import get_base_url

from payments_interbank.provider import configured_variants


class Command(BaseCommand):
    """Runs the provider's system checks, including the one that uses the network."""

    help = "Check the shop's settings against the payment gateway, and print the webhook URL of each variant."
    requires_system_checks = ()

    def handle(self, **_options):
        """Raise `CommandError` unless every variant can take payments."""
        if not (variants := configured_variants()):
            raise CommandError("No entry of PAYMENT_VARIANTS uses payments_interbank.provider.InterbankProvider.")
        self.check(tags=["interbank"], include_deployment_checks=True)
        for variant in variants:
            webhook_url = get_base_url() + reverse("static_process_payment", kwargs={"variant": variant})
            self.stdout.write(f"{variant} can take payments. Its webhook URL is {webhook_url}")
