"""Which payments the Overview lists as affected by faults."""

from types import SimpleNamespace

from interbank.v1.payment_pb2 import PayRequest
from nodes.web.staff.cluster.overview import _list_affected, _without_commands
from nodes.web.staff.demo_load import DemoPayment
from nodes.web.staff.monitor import ObservedFault


def test_missed_health_checks_do_not_displace_the_payments_that_a_kill_has_delayed():
    request = PayRequest(payer_account="alice@ICICI", payee_account="bob@HDFC")
    kill = ObservedFault("ICICI down", {"ICICI"}, 0, 1)
    faults = [
        kill,
        *(
            ObservedFault("any label", {"gateway"}, at, at + 1, is_only_unresponsive=True)
            for at in range(2, 20, 2)
        ),
    ]
    delayed = [DemoPayment(request, each.started_at, each.ended_at) for each in faults]
    console = SimpleNamespace(
        monitor=SimpleNamespace(faults=faults),
        load=SimpleNamespace(delayed=delayed, waiting=[]),
        config=SimpleNamespace(banks=["HDFC", "ICICI"]),
    )
    assert (delayed[0], kill) in _list_affected(console, 30)


def test_a_warning_is_cut_before_the_clause_that_quotes_a_command():
    problem = "gateway: cannot check the ledgers: no response from 10.0.0.1, or from SBI"
    for advice in "", "; run `cluster audit`", ": run `cluster certs renew`, and then `cluster up`":
        assert _without_commands(problem + advice) == problem
