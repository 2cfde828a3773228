"""The example's URLs, and one that runs a test's code in the shop's process, as the shop's own code would run."""

import json
import threading
from collections import defaultdict
from contextlib import contextmanager
from decimal import Decimal

from django.db import connection, transaction
from django.db.models.signals import pre_save
from django.dispatch import receiver
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from payments import PaymentError
from payments.signals import status_changed
from shop.models import Payment
from shop.urls import urlpatterns

announcements = defaultdict(list)
"""The committed ``status_changed`` signals of each payment, by its token."""
receivers = {}
"""What a test wants to do on ``status_changed``, by token."""
gates = defaultdict(threading.Event)


@receiver(status_changed)
def record(instance, **_):
    announcement = [instance.status, f"{Decimal(instance.captured_amount):.2f}"]
    transaction.on_commit(lambda: announcements[instance.token].append(announcement))
    receivers.get(instance.token, lambda _: None)(instance)


@contextmanager
def pausing_before_full_save(payment):
    """Pause where the framework saves every field after a refund, until the gate ``resume`` opens."""

    def pause(instance, update_fields, **_):
        if instance is payment and update_fields is None:
            assert not connection.in_atomic_block
            gates["paused"].set()
            assert gates["resume"].wait(120)

    pre_save.connect(pause)
    try:
        yield
    finally:
        pre_save.disconnect(pause)
        gates.clear()


@csrf_exempt
def run(request):
    """Run ``code`` with a freshly loaded ``payment``. Respond with its variable ``result``, or with its error."""
    call = json.loads(request.body)
    names = {
        **globals(),
        "session": request.session,
        "payment": Payment.objects.filter(token=call["token"]).first(),
    }
    try:
        exec(call["code"], names)
    except PaymentError as error:
        return JsonResponse({"result": error.code})
    return JsonResponse({"result": names.get("result")})


urlpatterns = [*urlpatterns, path("run/", run)]
