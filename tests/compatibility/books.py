"""What release 4.0 began to store: signatures, marks, write-offs, the settlement of one debt, and recalls.

As in `treasury`, one part of this history precedes the recorded backup, and the other is only in the commit log.
"""

from datetime import UTC, datetime, timedelta

from google.protobuf.json_format import MessageToDict

from interbank.deadlines import deadlines
from interbank.v1 import bank_statement_pb2, cash_pb2
from interbank.v1.payment_recall_pb2 import ListPaymentRecallsRequest
from interbank.v1.reconciliation_pb2 import GetReconciliationRequest
from interbank.v1.settlement_pb2 import GetWindowRequest
from orchestrator.admin.client import connect_gateway
from orchestrator.config.cluster_yaml import load_config
from tests.support import camt
from tests.support.running_cluster import RunningCluster

_WHY = {"actor": "dave", "reason": "checked"}
_SIGN = "--sign", "--allow-unresolved", "--yes", "--by=dave"


def write_before_backup(cluster: RunningCluster) -> None:
    """Settle window 3, and sign window 2. The real account must have a balance of 50, and keeps it."""
    today = datetime.now(UTC).date()
    day = str(today - timedelta(days=1))
    entries = [camt.booking(day, *entry) for entry in (("0.20", "ICICI"), ("3", "grant"), ("-3.20", "rent"))]
    (cluster.folder / "books.xml").write_bytes(camt.file_of(*entries, opening="50", last=str(today)))
    cluster.run("account", "deposit-statement", "books.xml", "--yes", expect=3)
    cluster.run("bank", "confirm", "3", "ICICI", "--reference=RTGS 3", "--bank=HDFC")
    with connect_gateway(load_config(cluster.folder / "cluster.yaml")) as gateway:
        dispositions = {20: "TRANSFER_DISPOSITION_SETTLEMENT", 300: "TRANSFER_DISPOSITION_OWN_MONEY"}
        for transfer in gateway.call(bank_statement_pb2.ListUnmatchedTransfersRequest()).transfers:
            if answer := dispositions.get(transfer.entry.amount_minor):
                gateway.call(bank_statement_pb2.ResolveTransferRequest(id=transfer.id, disposition=answer, **_WHY))
        [rescued] = gateway.call(cash_pb2.ListRescuedRequest()).transactions
    cluster.run("account", "mark-cash", rescued.transaction_id, "--reason=receipt 17")
    cluster.run("books", "2", "--bank=HDFC", *_SIGN)
    cluster.run("bank", "recall", "refuse", _recall_payment(cluster), "--reason=Goods delivered", "--bank=HDFC")


def write_after_backup(cluster: RunningCluster) -> None:
    """Sign window 3, and return a part of a recalled payment."""
    cluster.run("books", "3", "--bank=HDFC", *_SIGN)
    recall_id = _recall_payment(cluster, "--amount=0.04")
    cluster.run("bank", "recall", "accept", recall_id, "--amount=0.04", "--bank=HDFC")
    cluster.run("recall", "confirm", recall_id, "--reason=HDFC has confirmed it", "--by=dave")


def _recall_payment(cluster: RunningCluster, *options: str) -> str:
    with cluster.client("alice") as alice:
        paid = alice.pay("alice@ICICI", "bob@HDFC", "0.05", "EUR")
    terms = "--reason=wrong-amount", "--note=Zu viel für den Kaffee", "--bank=ICICI"
    return cluster.report("bank", "recall", "request", paid.transaction_id, *terms, *options)["id"]


def observe(cluster: RunningCluster, *, is_whole: bool) -> dict:
    """Return the facts that do not change as the recording ages. Those that the backup lacks need ``is_whole``."""
    with connect_gateway(load_config(cluster.folder / "cluster.yaml")) as gateway:
        facts = {
            "settled window": gateway.call(GetWindowRequest(number=3)).window,
            "rescued cash": gateway.call(cash_pb2.ListRescuedRequest()),
        }
        for recall in gateway.call(ListPaymentRecallsRequest()).recalls:
            facts[recall.id] = recall
        for window in 3, 2:
            signed = gateway.call(GetReconciliationRequest(bank="HDFC", window=window), deadlines.slow_call_s)
            if is_whole or signed.HasField("signature"):  # Release 4.0 signed them in the other order.
                facts[f"signature {window}"] = signed.signature
                facts |= {f"line {line.code} of {window}": line for line in signed.lines}
        assert any(name.startswith("signature") for name in facts)
    return {name: MessageToDict(message, preserving_proto_field_name=True) for name, message in facts.items()}
