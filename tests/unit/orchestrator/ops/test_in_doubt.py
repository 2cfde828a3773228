"""In-doubt transactions are listed and retried whichever nodes are down or faulty."""

from threading import Barrier
from types import SimpleNamespace

import pytest

from interbank import OutcomeUnknown, PermissionDenied, Unavailable
from interbank.names import Identity, PeerKind
from interbank.v1 import bank_pb2
from orchestrator.config.cluster_yaml import load_config
from orchestrator.ops.admin_client import NO_RESPONSE, AdminClient
from orchestrator.ops.in_doubt import list_in_doubt, retry_in_doubt

BANKS = ["HDFC", "ICICI", "SBI"]


def holds(payer):
    key = bank_pb2.TransactionKey(payment_id=bytes(16), payer=payer, epoch=1)
    hold = bank_pb2.BankTransaction(
        key=key,
        state=bank_pb2.TRANSACTION_STATE_PREPARED,
        kind=1,
        debit_account="alice",
        credit_account="bob",
        amount_minor=5,
        currency="INR",
    )
    return bank_pb2.ListInDoubtResponse(holds=[hold])


@pytest.fixture
def cluster_that(tmp_path, monkeypatch):
    """Return a function that returns the configuration of a cluster whose nodes respond as ``respond(node)``."""
    banks = ", ".join(f"{name}: {{address: localhost:{port}}}" for port, name in enumerate(BANKS, 1))
    (tmp_path / "cluster.yaml").write_text(f"banks: {{{banks}}}")
    tls = SimpleNamespace(identity=Identity("test", PeerKind.OPERATOR))
    monkeypatch.setattr("orchestrator.ops.admin_client.load_operator_tls", lambda _: tls)
    monkeypatch.setattr(AdminClient, "_open", lambda _: None)
    monkeypatch.setattr(AdminClient, "close", lambda _: None)

    def configure(respond):
        monkeypatch.setattr(AdminClient, "_call", lambda client, *_, **__: respond(client._peer.name or "gateway"))
        return load_config(tmp_path / "cluster.yaml")

    return configure


def test_banks_are_queried_concurrently_and_an_error_of_one_hides_no_other(cluster_that):
    all_called = Barrier(len(BANKS))

    def respond(bank):
        all_called.wait(timeout=10)
        if bank == "SBI":
            return bank_pb2.SendInquiryResponse(requested=2, decided=1)
        raise Unavailable("down") if bank == "HDFC" else PermissionDenied("denied")

    assert retry_in_doubt(cluster_that(respond), ()) == ({"SBI": (2, 1)}, {"HDFC": NO_RESPONSE, "ICICI": "denied"})


@pytest.mark.parametrize("error", [Unavailable("down"), OutcomeUnknown("timed out")])
def test_transactions_are_listed_while_the_gateway_is_unavailable(cluster_that, error):
    def respond(node):
        if node == "gateway":
            raise error
        return holds("alice")

    transactions, errors = list_in_doubt(cluster_that(respond))
    assert [(each.bank, each.gateway) for each in transactions] == [
        (bank, f"cannot be queried: {error}") for bank in BANKS
    ]
    assert errors == {}


def test_an_impossible_hold_is_reported_as_an_error_of_its_bank(cluster_that):
    transactions, errors = list_in_doubt(cluster_that(lambda _: holds("\x1b[2J")))
    assert transactions == []
    assert errors["SBI"].startswith("SBI sent an invalid response: payer")
