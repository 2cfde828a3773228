"""The shop's payments. A real shop would link each payment to an order."""

from django.db import models
from django.urls import reverse
from payments.models import BasePayment


class Payment(BasePayment):
    """One attempt to pay for an order."""

    class Meta:
        indexes = [models.Index(fields=["token"])]  # Every webhook finds its payment by the token.

    def get_success_url(self):
        """Return the page for a customer who has paid."""
        return reverse("order", args=[self.token])

    def get_failure_url(self):
        """Return the page for a customer who has not paid."""
        return reverse("order", args=[self.token])
