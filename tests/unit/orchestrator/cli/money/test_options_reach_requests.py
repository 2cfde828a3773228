"""Each option of each command that moves money reaches the command's request.

A new command or option fails here until it has a row. The commands run up to their request, with the real
`AdminClient` and without a connection.
"""

import shlex
from typing import NamedTuple
from uuid import UUID

import click
import pytest
from click.testing import CliRunner
from google.protobuf import text_format
from google.protobuf.message_factory import GetMessageClass

from interbank.connection import Connection
from interbank.names import format_transaction_id, payment_id_from_key, transaction_id_from_key
from interbank.v1 import admin_pb2, bank_pb2, funding_pb2
from nodes.common.errors import CommandError
from nodes.core.closed_loop.bank_transfers import State
from orchestrator.admin import client
from orchestrator.admin.registry import users
from orchestrator.cli.main import cluster
from tests.support import camt

CONFIG = """
currency: EUR
gateway: {address: localhost:1000}
banks: {UNI: {address: localhost:1001}}
console: {address: localhost:1002}
"""
FILES = {
    "cluster.yaml": CONFIG.encode(),
    "two.yaml": CONFIG.replace("banks: {", "banks: {COOP: {address: localhost:1003}, ").encode(),
    "rows.csv": b"account,amount\nanna@UNI,7\n",
    "phones.csv": b"account,amount,phone\nanna@UNI,8,none\n",
    "latin.csv": "account,amount,reason\nanna@UNI,7,Müsli\n".encode("cp1252"),
    "members.csv": b"name,bank,opening_balance\nanna,UNI,7\n",
    "member-phones.csv": b"name,bank,opening_balance,phone\nanna,UNI,8,none\n",
    "latin-members.csv": "name,bank,display_name\nanna,UNI,Müller\n".encode("cp1252"),
    "leavers.csv": b"ben\n",
    "leaver-phones.csv": b"name,phone\nben,none\n",
    "latin-leavers.csv": "ben,DE02120300000000202051,Müller\n".encode("cp1252"),
    "may.xml": camt.file_of(camt.booking("2026-05-04", "12.34")),
    "password": b"seven green lanterns",
}
HELD = UUID(int=1).bytes, "anna"
PAYMENT = format_transaction_id(*HELD)

NOT_SENT = "the request is not sent"
ASKS = "without the option, the request is not sent unless a person agrees"
LOCAL = "the option only chooses how the result is saved"


class Command(NamedTuple):
    """``options`` maps each parameter to the arguments that use it, and to the text that the request then has.

    The arguments are added to ``usual``, or replace it if they start with "=". An option that is added must change
    the request. Arguments are empty for a parameter that ``usual`` already gives.
    """

    usual: str
    request: str
    options: dict[str, tuple[str, str]]


BY = {"--by": ("--by olga", 'actor: "olga"')}
REASON = {"--reason": ("--reason typo", 'reason: "typo"')}
ORDER = {
    **BY,
    "--reason": ("--reason typo", 'memo: "typo"'),
    "--id": ("--id slip-9", f'payment_id: "{payment_id_from_key("slip-9")}"'),
}
CONFIRMED = {"--yes": ("", ASKS), "--dry-run": ("--dry-run", NOT_SENT)}
MERCHANT = {
    "--merchant": ("--merchant Kiosk", 'name: "Kiosk"'),
    "--origin": ("--merchant Kiosk --origin https://a.example", 'origins: "https://a.example"'),
    "--cashier": ("--merchant Kiosk --cashier", "is_cashier: true"),
}
PERSON = {
    **BY,
    **REASON,
    **MERCHANT,
    "name": ("", 'name: "anna"'),
    "--role": ("--role auditor", "role: ROLE_AUDITOR"),
    "--account": ("--account UNI=5", 'accounts { bank: "UNI" opening_minor: 500 }'),
    "--display-name": ("--display-name Anna", 'display_name: "Anna"'),
    "--contact": ("--contact m-17", 'contact: "m-17"'),
    "--subject": ("--subject sub-1", 'subject: "sub-1"'),
}


def change_of_account(kind, amount=""):
    options = {**ORDER, "account": ("", f'kind: TRANSACTION_KIND_{kind} account: "anna@UNI"')}
    if amount:
        options |= {"amount": ("", "amount_minor: 1250"), "--cash": ("--cash", "is_cash: true")}
    return Command(f"anna@UNI {amount} --id a --reason why", "ChangeAccountRequest", options)


def funding_file(kind):
    rest = "--id a --reason why --yes"
    options = {
        **BY,
        **REASON,
        **CONFIRMED,
        "file": ("", f"kind: TRANSACTION_KIND_{kind}"),
        "--id": ("--id may", f'key: "{payment_id_from_key("may")}"'),
        "--cash": ("--cash", "is_cash: true"),
        "--rows-are-new": ("--rows-are-new", "rows_are_new: true"),
        "--encoding": (f"=latin.csv {rest} --encoding windows-1252", 'reason: "Müsli"'),
        "--ignore-column": (f"=phones.csv {rest} --ignore-column phone", "amount_minor: 800"),
    }
    return Command(f"rows.csv {rest}", "RunBatchRequest", options)


COMMANDS = {
    "account deposit": change_of_account("DEPOSIT", "12.50"),
    "account withdraw": change_of_account("WITHDRAWAL", "12.50"),
    "account freeze": change_of_account("FREEZE"),
    "account unfreeze": change_of_account("UNFREEZE"),
    "account close": change_of_account("CLOSE"),
    "account mark-cash": Command(f"{PAYMENT} --reason why", "MarkCashRequest", {
        **BY,
        **REASON,
        "transaction_ids": ("", f'transaction_ids: "{PAYMENT}" is_cash: true'),
        "--undo": ("--undo", f'transaction_ids: "{PAYMENT}" actor:'),
    }),
    **{f"recall {verb}": Command("rcl_1 --reason why", f"{verb.title()}PaymentRecallRequest", {
        **BY,
        **REASON,
        "recall_id": ("", 'recall_id: "rcl_1"'),
    }) for verb in ("confirm", "reject")},
    "account deposit-file": funding_file("DEPOSIT"),
    "account withdraw-file": funding_file("WITHDRAWAL"),
    "account deposit-statement": Command("may.xml --yes", "ImportStatementRequest", {
        **BY,
        **CONFIRMED,
        "files": ("", "amount_minor: 1234"),
        "--correct": ("--correct=-4.90 --reason fee", "difference_minor: -490"),
        "--reason": ("--correct=-4.90 --reason fee", 'reason: "fee"'),
        "--earlier-cash": ("--earlier-cash 30", "earlier_cash_minor: 3000"),
    }),
    "payment refund": Command(f"{PAYMENT} --id a --reason why", "ReversePaymentRequest", {
        **ORDER,
        "original_id": ("", f'original_id: "{PAYMENT}"'),
        "--amount": ("--amount 2", "amount_minor: 200"),
    }),
    "payment void": Command(f"{PAYMENT} --id a --reason why", "VoidAuthorizationRequest", {
        **ORDER,
        "name": ("", f'original_id: "{PAYMENT}"'),
        "--of": ("=order --of ben --reason why", f'original_id: "{transaction_id_from_key("order", "ben")}"'),
    }),
    "indoubt resolve": Command(f"UNI {PAYMENT} --abort --reason why", "ResolveInDoubtRequest", {
        **BY,
        **REASON,
        "bank": ("", 'bank: "UNI"'),
        "payment_id": ("", 'payer: "anna"'),
        "--commit": ("--commit", "commit: true"),
    }),
    "settlement close": Command("7", "CloseWindowRequest", {**BY, "number": ("", "number: 7")}),
    "settlement settle": Command("7 --reference RTGS", "SettleWindowRequest", {
        **BY,
        "number": ("", "number: 7"),
        "--reference": ("", 'reference: "RTGS"'),
    }),
    "settlement confirm": Command("7 icici hdfc --reference RTGS", "SettleDebtRequest", {
        **BY,
        "number": ("", "number: 7"),
        "debtor": ("", 'debtor: "ICICI"'),
        "creditor": ("", 'creditor: "HDFC"'),
        "--reference": ("", 'reference: "RTGS"'),
    }),
    "settlement mark": Command("E1 --reason why", "ResolveTransferRequest", {
        **BY,
        **REASON,
        "entry_id": ("", 'id: "E1"'),
        "--as": ("--as other-debit", "disposition: TRANSFER_DISPOSITION_OTHER_DEBIT"),
    }),
    "payout run": Command("--members --out out --yes", "PlanPayoutRunRequest StartPayoutRunRequest", {
        **BY,
        "--yes": ("", ASKS),
        "--members": ("", 'bank: "UNI" actor:'),
        "--execution-date": ("--execution-date 2027-03-01", 'execution_date: "2027-03-01"'),
        "--stalls": ("=--stalls 12 --out out --yes", "window: 12"),
        "--bank": ("--bank COOP --file two.yaml --no-order-waits", 'bank: "COOP"'),
        "--no-order-waits": (
            "=--members --out out --yes --bank COOP --file two.yaml --no-order-waits",
            'recovery_confirmation: "seen"',
        ),
        "--exclude": ("--exclude ben@UNI", 'excluded_accounts: "ben@UNI"'),
        "--out": ("", LOCAL),
        "--dialect": ("", LOCAL),
    }),
    "payout abandon": Command("RUN1", "AbandonPayoutRunRequest", {**BY, "run_id": ("", 'run_id: "RUN1"')}),
    "payout download": Command("RUN1 --out out", "GetPayoutRunRequest DownloadPayoutFileRequest", {
        **BY,
        "run_id": ("", '"RUN1"'),
        "--out": ("", LOCAL),
        "--dialect": ("", LOCAL),
    }),
    "payout resolve": Command("paid-by-hand P1 --reason why", "ResolvePayoutsRequest", {
        **BY,
        **REASON,
        "resolution": ("", "resolution: PAYOUT_RESOLUTION_PAID_BY_HAND"),
        "payout_ids": ("", 'payout_ids: "P1"'),
        "--run": ("=put-back --run RUN1 --reason why", 'run_id: "RUN1"'),
        "--cash": ("--cash", "is_cash: true"),
        "--accept-loss": ("--accept-loss 4.50", "loss_minor: 450"),
        "--unrelated-debit": ("--unrelated-debit E1", 'unrelated_debit_ids: "E1"'),
    }),
    "payout resolve-debits": Command("E1 --reason why", "ResolveDebitsRequest", {
        **BY,
        **REASON,
        "entry_ids": ("", 'entry_ids: "E1"'),
        "--withdraw": ("--withdraw cafe@UNI=150", 'withdrawals { account: "cafe@UNI" amount_minor: 15000 }'),
        "--paid-run": ("--paid-run RUN2", 'payout_ids: "P2"'),
        "--paid": ("--paid P1", 'payout_ids: "P1"'),
        "--accept-loss": ("--accept-loss 4.50", "loss_minor: 450"),
    }),
    "payout confirm-account": Command("--balance 12.50", "ConfirmAccountRequest", {
        **BY,
        "--bank": ("--bank other", 'bank: "OTHER"'),
        "--balance": ("", "closing_balance_minor: 1250"),
        "--no-statements": ("=--no-statements", 'bank: "UNI" actor:'),
    }),
    "payout confirm-correction": Command("C1 --reason why", "ConfirmCorrectionRequest", {
        **BY,
        **REASON,
        "correction_id": ("", 'id: "C1"'),
    }),
    "payout dismiss": Command("E1 --reason why", "ResolveTransferRequest|ResolveTransfersRequest", {
        **BY,
        **REASON,
        "entry_ids": ("", 'transfers { id: "E1" }'),
        "--keep-payouts": ("--keep-payouts", "keep_payouts: true"),
        "--take-back": ("--take-back anna@UNI=1.90", 'take_back_account: "anna@UNI" take_back_minor: 190'),
    }),
    "reconcile": Command("UNI --correct --reason why --yes", "ReconcileRequest", {
        **BY,
        **REASON,
        "bank": ("", "UNI "),
        "--correct": ("", "correct: true"),
        "--yes": ("", ASKS),
    }),
    "user add": Command("anna --password-file password", "AddUserRequest", {
        **PERSON,
        "--subject": ("=anna --subject sub-1", 'subject: "sub-1"'),
        "--invite": ("=anna --invite", "invite: true"),
        "--password-file": ("", "password_hash:"),
    }),
    "user set": Command("anna --end-sessions", "ChangeUserRequest", {
        **PERSON,
        "--end-sessions": ("", "end_sessions: true"),
        "--per-payment": ("--per-payment 5", "per_payment_minor: 500"),
        "--per-day": ("--per-day none", "remove_per_day_limit: true"),
        "--no-display-name": ("--no-display-name", 'display_name: ""'),
        "--no-contact": ("--no-contact", 'contact: ""'),
        "--no-subject": ("--no-subject", 'subject: ""'),
        "--no-merchant": ("--no-merchant", "remove_merchant: true"),
        "--restore-mail-links": ("--restore-mail-links", "restore_mail_links: true"),
        # Anna is a cashier with an origin, and whatever is not given stays as it is.
        "--merchant": ("--merchant Gate", '{ name: "Gate" origins: "https://desk.example" is_cashier: true }'),
        "--origin": ("--origin https://a.test", '{ name: "Desk" origins: "https://a.test" is_cashier: true }'),
        "--no-origins": ("--no-origins", '{ name: "Desk" is_cashier: true }'),
        "--cashier": ("--no-cashier", '{ name: "Desk" origins: "https://desk.example" }'),
        "--float": ("--float 9", 'origins: "https://desk.example" is_cashier: true float_minor: 900 }'),
    }),
    "user iban": Command("anna --set DE02 --account-holder Cafe", "SetPayoutDestinationRequest", {
        **BY,
        **REASON,
        "name": ("", 'user: "anna"'),
        "--set": ("", 'iban: "DE02"'),
        "--account-holder": ("", 'holder: "Cafe"'),
        "--bank": ("--bank UNI", 'bank: "UNI"'),
        "--remove": ("=anna --remove", 'user: "anna" actor:'),
    }),
    "user import": Command("members.csv --links links.csv", "ImportUsersRequest", {
        **BY,
        **REASON,
        "file": ("", "opening_minor: 700"),
        "--links": ("", LOCAL),
        "--renew": ("--renew", "renew: true"),
        "--encoding": ("=latin-members.csv --links links.csv --encoding windows-1252", '"Müller"'),
        "--ignore-column": ("=member-phones.csv --links links.csv --ignore-column phone", "opening_minor: 800"),
    }),
    "user leave": Command("anna --reason why --yes", "OffboardUsersRequest", {
        **BY,
        **REASON,
        **CONFIRMED,
        "names": ("", 'name: "anna"'),
        "--list": ("=--list leavers.csv --reason why --yes", 'name: "ben"'),
        "--encoding": ("=--list latin-leavers.csv --encoding windows-1252 --reason why --yes", '"Müller"'),
        "--ignore-column": ("=--list leaver-phones.csv --ignore-column phone --reason why --yes", 'name: "ben"'),
    }),
}  # fmt: skip
MOVE_NO_MONEY = {
    "account": "ls rescued",
    "indoubt": "ls retry",
    "payment": "explain ls show",
    "payout": "check ls show",
    "recall": "ls",
    "settlement": "export ls positions show",
    "user": "disable enable hash-password invite keys ls mandates passwd revoke-key revoke-mandate secure",
}


class Sent(Exception):
    """Ends a command once it has sent its last request."""


def respond(request):
    """Return the least that lets a command go on to its next request."""
    if isinstance(request, list):
        results = [{"row": row} for part in request for row in part.batch.rows]
        return [funding_pb2.PreviewLargeBatchResponse(results=results)]
    name = type(request).__name__.removesuffix("Request")
    desk = {"name": "Desk", "origins": ["https://desk.example"], "is_cashier": True, "float_minor": 100}
    run = {"id": "RUN1", "bank": "UNI", "currency": "EUR"}
    fields = {
        "ListUsers": lambda: {"users": [{"name": "anna", "merchant": desk}]},
        "PreviewOffboarding": lambda: {"rows": [{"leaver": leaver} for leaver in request.leavers]},
        "PreviewUserImport": lambda: {
            "verdicts": [{"outcome": admin_pb2.IMPORT_OUTCOME_ADDED} for _ in request.members]
        },
        "PreviewStatement": lambda: {
            "has_news": True,
            "transfers": [{"state": State.MATCHED, "entry": {"currency": "EUR"}}],
        },
        "PreviewPayoutRun": lambda: {"run": run},
        "PlanPayoutRun": lambda: {"run": run},
        "GetPayoutEvidence": lambda: {"recovery": {"confirmation": "seen"}} if request.bank == "COOP" else {},
        "ListPayouts": lambda: {"payouts": [{"id": "P2"}]} if request.run_id == "RUN2" else {},
        "GetPayoutRun": lambda: {"run": run},
        "GetReconciliation": lambda: {"currency": "EUR"},
        "ListPaymentRecalls": lambda: {"recalls": [{"amount_minor": 5}]},
        "ListInDoubt": lambda: {"holds": [{"key": {"payment_id": HELD[0], "payer": HELD[1]}}]},
        "Reconcile": lambda: {"stopped": "restored"},
    }.get(name, dict)()
    return GetMessageClass(request.DESCRIPTOR.file.message_types_by_name[f"{name}Response"])(**fields)


@pytest.fixture
def send(tmp_path, monkeypatch):
    """Return a function that runs a command, and returns the text of its requests, or None if it sent none."""
    monkeypatch.chdir(tmp_path)
    for name, content in FILES.items():
        (tmp_path / name).write_bytes(content)

    def connect(self, address, _, bank=None):
        self._address, self._peer_name = address, bank or ""

    monkeypatch.setattr(client, "load_operator_tls", lambda _: None)
    monkeypatch.setattr(client.AdminClient, "__init__", connect)
    monkeypatch.setattr(client.AdminClient, "close", lambda _: None)
    monkeypatch.setattr(client, "_VALIDATORS", {})
    monkeypatch.setattr(users, "is_running", lambda _: True)

    def run(name, arguments):
        wanted, texts = COMMANDS[name].request.replace("|", " ").split(), []
        last = COMMANDS[name].request.split()[-1].split("|")

        def call(connection, _, request, **__):
            is_preview = isinstance(request, bank_pb2.ReconcileRequest) and not request.correct
            if type(request).__name__ in wanted and not is_preview:
                text = text_format.MessageToString(request, as_one_line=True, as_utf8=True)
                texts.append(f"{connection._peer_name} {text}")
                if type(request).__name__ in last:
                    raise Sent
            return respond(request)

        monkeypatch.setattr(Connection, "_call", call)
        words = [*name.split()[1:], *shlex.split(arguments)]
        result = CliRunner().invoke(find_command(name.split()[0]), words, input="")
        if isinstance(result.exception, Sent):
            return " ".join(texts)
        if not isinstance(result.exception, SystemExit | CommandError | None):
            raise result.exception
        assert result.exit_code != 2, result.output
        return None

    return run


def find_command(name):
    command = cluster
    for word in name.split():
        command = command.get_command(click.Context(command), word)
    return command


@pytest.mark.parametrize("group", MOVE_NO_MONEY)
def test_every_command_has_a_table_unless_it_moves_no_money(group):
    listed = [name.split()[1] for name in COMMANDS if name.startswith(f"{group} ")]
    assert sorted(find_command(group).commands) == sorted(listed + MOVE_NO_MONEY[group].split())


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_has_a_row(name):
    parameters = {max(parameter.opts, key=len) for parameter in find_command(name).params}
    assert parameters - {"--file", "--output"} == COMMANDS[name].options.keys()


@pytest.mark.parametrize(
    ("name", "option"),
    [(name, option) for name, it in COMMANDS.items() for option, row in it.options.items() if row[1] != LOCAL],
)
def test_an_option_reaches_the_request(send, name, option):
    usual, (arguments, expected) = COMMANDS[name].usual, COMMANDS[name].options[option]
    without = send(name, usual)
    assert without is not None
    if expected == ASKS:
        assert send(name, usual.replace(option, "")) is None
    elif expected == NOT_SENT:
        assert send(name, f"{usual} {arguments}") is None
    elif arguments:
        assert expected not in without
        assert expected in send(name, arguments[1:] if arguments[0] == "=" else f"{usual} {arguments}")
    else:
        assert expected in without
