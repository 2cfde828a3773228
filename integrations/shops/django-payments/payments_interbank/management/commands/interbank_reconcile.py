"""The management command ``interbank_reconcile``, which updates the payments whose webhooks were missed."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile

import interbank_http
from django.core.management import BaseCommand, CommandError
from payments import get_payment_model
from payments.core import get_base_url, provider_factory

from payments_interbank.provider import SITE_KEY, configured_variants, provider_of
from payments_interbank.state import PaymentRequest, expected_state, holds_money, is_obsolete

_PAGE_SIZE = 500


class Command(BaseCommand):
    """Compares the merchant's payment requests at the gateway with the shop's payments, one page at a time.

    The command starts from the gateway's list, so that it also finds money for which the shop has no payment.
    """

    help = (
        "Compare the shop's payments with the payment gateway's records. Update the payments whose webhooks were"
        " missed, and report any money that the gateway received for a payment that the shop does not have."
    )

    def add_arguments(self, parser):
        """Add ``--days``."""
        text = "Check the payments that were started within the last DAYS days (default: %(default)s)."
        parser.add_argument("--days", type=int, default=90, help=text)

    def handle(self, *, days: int, verbosity: int, **_options):
        """Raise `CommandError` if the gateway cannot be read, or if a payment needs a person's attention."""
        self.updated, self.problems = 0, 0
        since, seen_merchants = datetime.now(UTC) - timedelta(days=days), set()
        for variant in configured_variants():
            client = provider_factory(variant).client
            try:
                # Variants that differ only in their way of capturing have the same list.
                if (merchant := (client.url, client.get("api_keys", "current")["user"])) not in seen_merchants:
                    seen_merchants.add(merchant)
                    for page in _pages(client, since):
                        self._reconcile_page(page)
            except interbank_http.Error as error:
                self._report(f"The payments of {variant} could not be listed: {error}")
        if verbosity:
            self.stdout.write(f"Payments updated: {self.updated}")
        if self.problems:
            raise CommandError(f"Problems that need attention: {self.problems}")

    def _reconcile_page(self, requests: list[PaymentRequest]) -> None:
        rows = get_payment_model()._default_manager.filter(token__in=[request["id"] for request in requests])
        payments, site = {payment.token: payment for payment in rows}, get_base_url()
        for request in requests:
            payment = payments.get(request["id"])
            if payment and (provider := provider_of(payment)):
                if is_obsolete(payment, request) or not expected_state(payment, request).describes(payment):
                    self._update(provider, payment)
            elif holds_money(request) and (payment or request["metadata"].get(SITE_KEY) == site):
                fault = f"payment {payment.pk} now uses another provider" if payment else "its payment is missing"
                self._report(
                    f"The request {request['transaction_id']} ({request['description']}) was paid by"
                    f" {request['payer_account']}, but {fault}. Refund or void it in the gateway's console."
                )

    def _update(self, provider, payment) -> None:
        try:
            provider.synchronize(payment)
        except Exception as error:  # The shop's receivers run here, and one payment must not block the others.
            self._report(f"Payment {payment.pk} could not be updated: {error!r}")
        else:
            self.updated += 1

    def _report(self, problem: str) -> None:
        self.problems += 1
        self.stderr.write(problem)


def _pages(client: interbank_http.Client, since: datetime) -> Iterator[list[PaymentRequest]]:
    newest_first = client.list("payment_requests", limit=_PAGE_SIZE)
    requests = takewhile(lambda request: datetime.fromisoformat(request["created_at"]) >= since, newest_first)
    while page := list(islice(requests, _PAGE_SIZE)):
        yield page
