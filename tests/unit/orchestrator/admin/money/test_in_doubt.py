"""In-doubt transactions are listed and retried whichever nodes are down or faulty."""

import json
from threading import Barrier
from types import SimpleNamespace
from uuid import UUID

import pytest

from interbank import OutcomeUnknown, PermissionDenied, Unavailable
from interbank.group_ids import format_group_id, list_leg_ids
from interbank.names import Identity, PeerKind, format_transaction_id
from interbank.v1 import bank_pb2
from orchestrator.admin.client import NO_RESPONSE, AdminClient
from orchestrator.admin.money.in_doubt import list_in_doubt, retry_in_doubt
from orchestrator.config.cluster_yaml import load_config
from tests.support.fake_admin import FakeAdmin

ID = UUID("01890a5d-ac96-774b-bcce-b302099a8057")
BANKS = ["HDFC", "ICICI", "SBI"]


def holds(payer):
    key = bank_pb2.TransactionKey(payment_id=ID.bytes, payer=payer, epoch=1)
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
    monkeypatch.setattr("orchestrator.admin.client.load_operator_tls", lambda _: tls)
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


@pytest.mark.slow
def test_the_list_says_what_is_held_for_whom(cluster_that, run):
    cluster_that(lambda node: SimpleNamespace(statuses=["a", "b", "c"]) if node == "gateway" else holds("alice"))
    first, *_ = json.loads(run("indoubt", "ls", "-o", "json").stdout)["in_doubt"]
    assert (first["debit_account"], first["credit_account"]) == ("alice", "bob")
    *start, _, _, amount, status = run("indoubt", "ls").stdout.splitlines()[-1].split()
    assert start == ["SBI", format_transaction_id(ID.bytes, "alice"), "payment", "alice", "1"]
    assert (amount, status) == ("₹0.05", "c")


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["--commit", "--abort"])
def test_a_resolution_needs_an_outcome_and_exactly_one_payment(cluster_that, run, monkeypatch, outcome):
    def resolve(*words):
        return run("indoubt", "resolve", "SBI", "--reason", "lost", *words).code

    both, sent = holds("alice"), []
    both.MergeFrom(holds("bob"))
    cluster_that(lambda _: both)
    nodes = FakeAdmin(ListInDoubt=lambda _: both, ResolveInDoubt=sent.append, SendInquiry=lambda _: None)
    monkeypatch.setattr(AdminClient, "call", nodes.call)
    of_bob = format_transaction_id(ID.bytes, "bob")
    assert [resolve(str(ID), outcome), resolve(of_bob), resolve(of_bob, outcome)] == [1, 2, 0]
    [request] = sent
    assert (request.bank, request.transaction.payer, request.commit) == ("SBI", "bob", outcome == "--commit")


@pytest.mark.slow
def test_the_resolution_of_a_leg_names_its_group(cluster_that, run, monkeypatch):
    held, (_, leg_id) = holds("alice"), list_leg_ids(ID.bytes, 2)
    held.holds[0].key.payment_id = leg_id
    cluster_that(lambda _: held)
    nodes = FakeAdmin(ListInDoubt=lambda _: held, ResolveInDoubt=lambda _: None, SendInquiry=lambda _: None)
    monkeypatch.setattr(AdminClient, "call", nodes.call)
    leg = format_transaction_id(leg_id, "alice")
    done = run("indoubt", "resolve", "SBI", leg, "--commit", "--reason", "lost", "-o", "json")
    assert json.loads(done.stdout)["group_id"] == format_group_id(leg_id, "alice")
