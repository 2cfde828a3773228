"""The staff's list of payments, with an action for each operation of django-payments."""

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ActionForm
from payments import PaymentError

from shop.models import Payment


class AmountForm(ActionForm):
    """Adds an amount to the list's actions."""

    amount = forms.DecimalField(required=False, widget=forms.TextInput({"placeholder": "all", "size": 8}))


@admin.register(Payment)
class PaymentAdmin(admin.ModelAdmin):
    """Payments change only through the actions, so their fields cannot be edited."""

    list_display = fields = readonly_fields = [
        "id",
        "description",
        "status",
        "total",
        "captured_amount",
        "message",
    ]
    actions = ["refund", "capture", "release", "cancel"]
    action_form = AmountForm

    def has_add_permission(self, request):
        """Only customers create payments."""
        return False

    def has_delete_permission(self, request, obj=None):
        """Keep every payment, because it is the shop's record of money."""
        return False

    @admin.action(description="Refund", permissions=["change"])
    def refund(self, request, payments):
        """Refund the amount, or all that remains."""
        self._apply(request, payments, lambda payment: payment.refund(_amount_in(request)))

    @admin.action(description="Capture", permissions=["change"])
    def capture(self, request, payments):
        """Capture the amount, or all that is reserved."""
        self._apply(request, payments, lambda payment: payment.capture(_amount_in(request)))

    @admin.action(description="Release", permissions=["change"])
    def release(self, request, payments):
        """Release what is reserved."""
        self._apply(request, payments, Payment.release)

    @admin.action(description="Cancel", permissions=["change"])
    def cancel(self, request, payments):
        """Cancel payments that have not been paid."""
        self._apply(request, payments, Payment.cancel)

    def _apply(self, request, payments, operation):
        for payment in payments:
            try:
                operation(payment)
            except (PaymentError, ValueError) as error:  # The framework raises ValueError for a wrong status.
                messages.error(request, f"Payment {payment.pk}: {error}")
            else:
                summary = f"Payment {payment.pk} is {payment.status}, with {payment.captured_amount} captured."
                messages.success(request, f"{summary} {payment.message}")


def _amount_in(request):
    return AmountForm.base_fields["amount"].clean(request.POST.get("amount"))
