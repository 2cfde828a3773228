"""Customers of a running cluster, who pay with the client library."""

from functools import partial

from interbank import PaymentRequest, Unauthenticated, new_payment_id
from orchestrator.config.cluster_yaml import load_config
from orchestrator.shell.session import connect
from tests.support.load import ROUTES, Load

_PER_CLIENT = 20


def customers_of(folder) -> Load:
    """Return customers that reconnect every few payments, with the current certificate, and one that stays."""
    connected = partial(connect, load_config(folder / "cluster.yaml"))
    often = [partial(_pay_with_a_new_client, connected, route) for route in ROUTES]
    return Load(*often, partial(_pay_with_one_client, connected, ROUTES[0]), begins_with=40)


def _pay_with_a_new_client(connected, route, load_config: Load) -> None:
    user, payer, payee = route
    with connected() as client:
        client.log_in(user, f"{user}123")
        for _ in range(_PER_CLIENT):
            _pay(client, payer, payee, load_config)


def _pay_with_one_client(connected, route, load_config: Load) -> None:
    user, payer, payee = route
    with connected() as client:
        client.log_in(user, f"{user}123")
        while not load_config.is_over:
            try:
                _pay(client, payer, payee, load_config)
            except Unauthenticated:
                # The client had to switch to another certificate, for which this login is not valid.
                client.log_in(user, f"{user}123")


def _pay(client, payer, payee, load_config: Load) -> None:
    request = PaymentRequest(new_payment_id(), payer, payee, 1, "INR")
    result = client.pay(request, timeout_s=60)  # other tests may need the machine as well
    assert result.outcome == "committed", result
    load_config.has_paid()
