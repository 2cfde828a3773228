"""What release 3.2 began to store: the real account, cash, payouts, leavers, and members who are invited by mail.

One part of this history precedes the recorded backup, and the other is only in the commit log, so that both
formats contain the new records.
"""

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from interbank.deadlines import deadlines
from interbank.v1 import bank_statement_pb2, cash_pb2
from interbank.v1.admin_pb2 import ListUsersRequest
from interbank.v1.payout_pb2 import DownloadPayoutFileRequest, GetPayoutDestinationRequest, ListPayoutsRequest
from interbank.v1.reconciliation_pb2 import GetReconciliationRequest
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.payouts import list_payouts, list_runs
from orchestrator.config.cluster_yaml import load_config
from tests.support import camt
from tests.support.payout_evidence import vouch_for_accounts
from tests.support.running_cluster import RunningCluster

_STALL_IBAN, _LEAVER_IBAN = "NL91ABNA0417164300", "DE02120300000000202051"
_USER_FIELDS = "display_name contact language mail_state mail_address merchant owed_minor is_disabled"
_PAYOUT_FIELDS = "id run_id account amount_minor state end_to_end_id withdrawal_id sent_date"
"""The IBAN of a payout that was sent is erased after 30 days, so only the leaver's file is compared for IBANs."""


def write_before_backup(cluster: RunningCluster) -> None:
    """Import a member, record cash, and pay a stall. The real account must have a balance of 50."""
    _import_member(cluster, "greta,HDFC,Greta Weiß,greta@campus.example,4821,de")
    cluster.run("user", "set", "desk", "--float=80")
    cluster.run("account", "deposit", "desk@HDFC", "50", "--cash", "--id=float", "--reason=float")
    with connect_gateway(load_config(cluster.folder / "cluster.yaml")) as gateway:
        hand_in = cash_pb2.HandInCashRequest(account="desk@HDFC", amount_minor=2000, actor="dave", reason="Monday")
        hand_in.write_off_minor = 1000
        gateway.call(hand_in)
        cluster.run("user", "add", "cafe", "--invite", "--account=HDFC=12.50", "--merchant=Café Müller")
        cluster.run("user", "iban", "cafe", "--set", _STALL_IBAN, "--account-holder=Café Müller")
        cluster.run("settlement", "close", "4")
        _pay_out(cluster, "--stalls=4", "--exclude=shop@HDFC", "--no-order-waits")
        [payout] = list_payouts(gateway, ListPayoutsRequest(user="cafe"))
    day = f"{payout.withdrawn_at.ToDatetime():%F}"
    entries = camt.payout_debit(day, "12.50", payout.end_to_end_id, _STALL_IBAN), camt.booking(day, "-2", "fee")
    (cluster.folder / "payouts.xml").write_bytes(camt.file_of(*entries, opening="50", closing="34.50"))
    cluster.run("account", "deposit-statement", "payouts.xml", "--correct=-1", "--reason=lost entry", "--yes")


def write_after_backup(cluster: RunningCluster) -> None:
    """Import a member, and let two leave. Lena's payout is in a downloaded file, and Mia's is still owed."""
    _import_member(cluster, "hugo,HDFC,Hugo Roth,hugo@campus.example,4822,en")
    for name, row in ("lena", f"lena,{_LEAVER_IBAN},Lena Groß"), ("mia", "mia"):
        cluster.run("user", "add", name, "--invite", "--account=HDFC", f"--display-name={name.title()} Groß")
        cluster.run("account", "deposit", f"{name}@HDFC", "7", "--cash", f"--id={name}", "--reason=top-up")
        (cluster.folder / "leavers.csv").write_text(f"{row}\n")
        cluster.run("user", "leave", "--list=leavers.csv", "--reason=graduated", "--yes")
        if name == "lena":
            _pay_out(cluster, "--members")


def _import_member(cluster: RunningCluster, row: str) -> None:
    (cluster.folder / "members.csv").write_text(f"name,bank,display_name,email,member_number,language\n{row}\n")
    cluster.run("user", "import", "members.csv")


def _pay_out(cluster: RunningCluster, *options: str) -> None:
    vouch_for_accounts(cluster.folder)
    cluster.run("payout", "run", "--bank=HDFC", "--out=payouts", "--yes", *options)


def observe(cluster: RunningCluster, *, is_whole: bool) -> dict:
    """Return the facts that do not change as the recording ages. Those that the backup lacks need ``is_whole``."""
    with connect_gateway(load_config(cluster.folder / "cluster.yaml")) as gateway:
        users = {user.name: user for user in gateway.call(ListUsersRequest()).users}
        drawers = gateway.call(cash_pb2.ListDrawersRequest())
        real = gateway.call(bank_statement_pb2.ListUnmatchedTransfersRequest())
        facts = {"drawers": _fields(drawers), "real account": _fields(real, "accounts")}
        facts["stall's IBAN"] = _fields(gateway.call(GetPayoutDestinationRequest(user="cafe")).destination)
        for name in ("greta", "desk", "cafe", *(("hugo", "lena", "mia") if is_whole else ())):
            facts[name] = _fields(users[name], _USER_FIELDS)
            facts[name]["payouts"] = [
                _fields(row, _PAYOUT_FIELDS) for row in list_payouts(gateway, ListPayoutsRequest(user=name))
            ]
        if is_whole:
            for window in 4, 0:
                books = gateway.call(GetReconciliationRequest(bank="HDFC", window=window), deadlines.slow_call_s)
                facts[f"books {window}"] = _fields(
                    books, "lines owed_minor held_minor surplus_minor explained_minor"
                )
            runs = list(list_runs(gateway))
            facts["runs"] = [_fields(run, "id window state message_id file_digest totals") for run in runs]
            facts["leaver's file"] = gateway.call(
                DownloadPayoutFileRequest(run_id=runs[0].id, actor="dave"), deadlines.slow_call_s
            ).content.decode()
    return facts


def _fields(message: Message, names: str = "") -> dict:
    """Return the fields of a message that ``names`` lists, or else all of them."""
    fields = MessageToDict(message, preserving_proto_field_name=True, always_print_fields_with_no_presence=True)
    return {name: fields.get(name) for name in names.split() or fields}
