"""The pages for customers."""

import logging
from decimal import Decimal

from django.shortcuts import get_object_or_404, redirect, render
from payments import PaymentError, RedirectNeeded

from shop.models import Payment

logger = logging.getLogger(__name__)


def home(request):
    """Show the only product, and create a payment when the customer buys it."""
    if request.method != "POST":
        return render(request, "shop/page.html")
    payment = Payment.objects.create(
        variant="interbank", description="Green tea, 500 g", total=Decimal("499.00"), currency="INR"
    )
    request.session["payments"] = [*request.session.get("payments", []), payment.token]
    return redirect("pay", payment.token)


def own_payment(request, token):
    """Return a payment that this session created. The token alone is no proof, because the link reveals it."""
    return get_object_or_404(Payment, token=token, token__in=request.session.get("payments", []))


def pay(request, token):
    """Send the customer to the gateway's approval page."""
    payment = own_payment(request, token)
    try:
        payment.get_form()
    except RedirectNeeded as target:
        return redirect(str(target))
    except PaymentError:
        logger.exception("Payment %s could not be started.", payment.pk)
    return render(request, "shop/page.html", {"payment": payment}, status=503)


def order(request, token):
    """Show the status of a payment."""
    return render(request, "shop/page.html", {"payment": own_payment(request, token)})
