"""Deposits and withdrawals from a file, against the gateway's service and real ledgers."""

import json
from contextlib import nullcontext

import pytest
from anyio.from_thread import start_blocking_portal
from click.testing import CliRunner
from tenacity import stop_after_attempt

from interbank import FailedPrecondition, IdempotencyConflict, NotStarted, OutcomeUnknown, retry
from interbank.connection import REQUEST_BYTES_MAX
from interbank.errors import from_pay_error
from interbank.file_registration import file_payment_id
from interbank.names import payment_id_from_key
from interbank.v1.account_pb2 import ChangeAccountRequest
from nodes.core.coordinator import BankUnavailable
from nodes.core.models import Kind
from nodes.gateway.rejections import rejection_error
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.bulk_funding.service import FundingService
from nodes.gateway.services.payments.codec import error_to_proto
from nodes.rpc import errors
from nodes.rpc.context import set_caller
from nodes.storage import database_at
from orchestrator.cli.money.accounts import account, payment_refund
from tests.support.fake_admin import FakeAdmin
from tests.support.gateway.administered import Administered
from tests.support.gateway.engine import OPERATOR
from tests.support.gateway.funding import OPENING_MINOR, start_with_banks
from tests.support.lazy_names import replace_everywhere

pytestmark = pytest.mark.slow

CONFIG = "currency: INR\ngateway: {address: localhost:1000}\n"
CONFIG += "banks: {HDFC: {address: localhost:1001}, ICICI: {address: localhost:1002}}\n"


class Operator(FakeAdmin):
    """Runs the commands, and stands in for their connection. The gateway runs in the thread of ``portal``."""

    def __init__(self, folder, portal):
        self.folder, self.portal = folder, portal
        self.before_run = lambda: None

    async def start(self):
        self.gateway = Administered(await database_at(self.folder / "gateway.db").open_gateway())
        self.banks = await start_with_banks(self.gateway, self.folder)
        self.hdfc = self.banks["HDFC"]
        self._funding = FundingService(self.gateway.engine, self.gateway.submitter, "INR")
        self._accounts = AccountService(self.gateway.engine, self.gateway.submitter)

    async def stop(self):
        await self.gateway.close()
        for store in self.gateway.store, *(bank.state.store for bank in self.banks.values()):
            await store.close()

    def _call(self, method, *requests):
        async def call():
            set_caller(OPERATOR)
            return await method(*requests, None)

        assert all(request.ByteSize() <= REQUEST_BYTES_MAX for request in requests)
        try:
            return self.portal.call(call)
        except errors.Unavailable as error:
            raise NotStarted(error.message, error.retry_after_s) from None
        except errors.FailedPrecondition as error:
            raise (FailedPrecondition if "ledger" in error.message else IdempotencyConflict)(
                error.message
            ) from None

    def ChangeAccount(self, request):
        return self._call(self._accounts.ChangeAccount, request)

    def change_as_release_3_0(self, payment_id, kind, account, amount_minor=0):
        """Order a single change under a derived ID, which only the commands of that release do."""
        fields = {
            "account": account,
            "amount_minor": amount_minor,
            "currency": "INR",
            "memo": "why",
            "actor": "eve",
        }
        self.call(ChangeAccountRequest(payment_id=payment_id, kind=kind, **fields))

    def stream(self, requests, _timeout_s):
        async def collect(*arguments):
            async def send():
                for request in arguments[:-1]:
                    yield request

            return [response async for response in self._funding.PreviewLargeBatch(send(), None)]

        return self._call(collect, *requests)

    def RunBatch(self, request):
        interfere, self.before_run = self.before_run, lambda: None
        interfere()
        return self._call(self._funding.RunBatch, request)

    def gains(self):
        """Return how much alice and bob have gained at HDFC."""
        return self.portal.call(self.hdfc.gains)

    def decline_deposits(self, is_declining=True):
        self.hdfc.state.participant.ceiling_minor = 0 if is_declining else None

    def invoke(self, *arguments, answer=""):
        options = ["--reason", "why", "--by", "eve", "-o", "json", "-f", str(self.folder / "cluster.yaml")]
        return CliRunner().invoke(account, [*arguments, *options], input=answer)

    def run(self, *rows, verb="deposit", key="may", header="Account;Amount", answer="y\n", options=()):
        (path := self.folder / "rows.csv").write_text("\r\n".join([header, *rows]), "utf-8-sig")
        return self.invoke(f"{verb}-file", str(path), "--id", key, *options, answer=answer)


@pytest.fixture
def operator(tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").write_text(CONFIG)
    monkeypatch.setattr("nodes.gateway.services.users.codec.validate_password_hash", lambda _: None)
    with start_blocking_portal() as portal:
        operator = Operator(tmp_path, portal)
        portal.call(operator.start)
        replace_everywhere(
            monkeypatch, "orchestrator.admin.client.connect_gateway", lambda _: nullcontext(operator)
        )
        yield operator
        portal.call(operator.stop)


def test_a_german_file_is_paid_once_for_each_key_and_only_after_confirmation(operator):
    rows = "Alice@hdfc;1.200,50 ₹", "bob@HDFC;0,5", ";"
    for unconfirmed in ({"answer": "n\n"}, {"answer": ""}, {"options": ["--dry-run", "--yes"]}):
        assert "₹1,201.00" in operator.run(*rows, **unconfirmed).stderr
    assert operator.gains() == [0, 0]
    for key, times in (("may", 1), ("may", 1), ("june", 2)):
        assert operator.run(*rows, key=key).exit_code == 0
        assert operator.gains() == [120_050 * times, 50 * times]


def test_a_reordered_and_corrected_file_completes_what_an_earlier_run_left(operator):
    operator.run("alice@HDFC;1")
    assert operator.run("bob@HDFC;3", "alice@HDFC;2", "alice@HDFC;1", "alice@HDFC;1,00").exit_code == 0
    assert operator.gains() == [400, 300]


def test_a_changed_amount_of_a_completed_row_is_an_error_and_a_changed_account_gets_a_warning(operator):
    operator.run("alice@HDFC;1")
    assert operator.run("alice@HDFC;2", "bob@HDFC;1").exit_code
    assert operator.gains() == [100, 0]
    [warning] = json.loads(operator.run("bob@HDFC;1", options=["--yes"]).stdout)["warnings"]
    assert "alice@HDFC" in warning


def test_the_command_adds_its_own_advice_to_the_errors_of_the_gateway(operator):
    operator.run("bob@HDFC;1")
    changed, unknown = str(operator.run("bob@HDFC;2", "nobody@HDFC;2").exception).splitlines()[-2:]
    assert ("--id" in changed, "cluster account ls" in unknown) == (True, True)


def test_a_declined_row_is_tried_again(operator):
    operator.decline_deposits()
    result = operator.run("alice@HDFC;1", options=["--yes"])
    declined = [{"line": 2, "account": "alice@HDFC", "reason": "balance_limit_exceeded"}]
    assert (result.exit_code, json.loads(result.stdout)["declined"]) == (3, declined)
    operator.decline_deposits(False)
    for _ in range(2):
        assert (operator.run("alice@HDFC;1").exit_code, operator.gains()) == (0, [100, 0])


@pytest.mark.parametrize(("amount", "exit_code"), [(1, 0), (2, 1)])
def test_a_run_whose_preview_missed_another_run_pays_nothing_twice(operator, amount, exit_code):
    operator.before_run = lambda: operator.run("alice@HDFC;1")
    assert (operator.run(f"alice@HDFC;{amount}").exit_code, operator.gains()) == (exit_code, [100, 0])


def test_a_file_that_exceeds_a_request_is_checked_as_a_whole_and_paid_once(operator):
    rows = [f"{user}@{bank};0,01;{'x' * 140}" for user in ("alice", "bob") for bank in operator.banks] * 250
    operator.hdfc.ceiling_room_minor = 499
    assert "ceiling" in str(operator.run(*rows, header="account;amount;reason").exception)
    operator.hdfc.ceiling_room_minor = 500
    for _ in range(2):
        assert (operator.run(*rows, header="account;amount;reason").exit_code, operator.gains()) == (0, [250, 250])
    assert "line 2" in str(operator.run(*rows[:1] * 1000, header="account;amount;reason", key="june").exception)


def test_a_freeze_under_the_id_of_a_row_does_not_block_the_batch(operator):
    taken = file_payment_id("alice@HDFC", f"DEPOSIT {payment_id_from_key('may')}", 0)
    assert operator.invoke("freeze", "bob@HDFC", "--id", taken).exit_code == 2
    operator.change_as_release_3_0(taken, Kind.FREEZE, "bob@HDFC")
    for _ in range(2):
        assert (operator.run("alice@HDFC;1").exit_code, operator.gains()) == (0, [100, 0])


def test_a_whole_balance_is_paid_out_once_and_an_empty_account_is_skipped(operator):
    operator.run("bob@HDFC;10", verb="withdraw", key="earlier")
    for deposited_minor in (0, 100):
        assert operator.run("alice@HDFC;all", "bob@HDFC;ALL", verb="withdraw").exit_code == 0
        assert operator.gains() == [deposited_minor - OPENING_MINOR, -OPENING_MINOR]
        operator.run("alice@HDFC;1")


def test_the_remaining_deposits_must_fit_under_the_ceiling_together(operator):
    operator.hdfc.ceiling_room_minor = 200
    assert "ceiling" in str(operator.run("alice@HDFC;2", "bob@HDFC;2").exception)
    assert operator.gains() == [0, 0]
    operator.run("alice@HDFC;2")
    operator.run("alice@HDFC;2", "bob@HDFC;2")
    operator.run("bob@HDFC;3", verb="withdraw")
    assert operator.gains() == [200, -100]


def test_the_warning_about_repeated_accounts_stays_short(operator):
    [warning] = json.loads(operator.run(*["bob@HDFC;1"] * 200, options=["--dry-run"]).stdout)["warnings"]
    assert len(warning) < 200


def test_a_receipts_reference_is_not_reversed_but_leads_to_the_search(operator):
    options = ["--reason", "why", "-f", str(operator.folder / "cluster.yaml")]
    assert "ls --reference 666-925" in CliRunner().invoke(payment_refund, ["666 925", *options]).stderr


def test_a_file_with_any_error_moves_no_money(operator):
    def error(*rows, **options):
        return str(operator.run(*rows, **options).exception)

    for amount in ("", "0", "-1", "1.200", "1,005", "all", "5 €", "1;2", '"1', "9" * 16):
        assert "line 3" in error("alice@HDFC;1", f"bob@HDFC;{amount}"), amount
    for row in ("bob;1", "carol@HDFC;1", "bob@NONE;1", "bob@HDFC;10,01", "alice@HDFC;all", "alice@HDFC;9,50"):
        assert "line" in error("alice@HDFC;1", row, verb="withdraw"), row
    for header in ("account;sum;x", "account;amount;amount", "account;amount;kind", "account;amount;currency"):
        assert "line" in error("alice@HDFC;1;USD", header=header), header
    for row in ("bob@HDFC,12,50", "bob@HDFC,1," + "x" * 141):
        assert "line 3" in error("alice@HDFC,1,", row, header="account,amount,reason"), row
    operator.banks["ICICI"].has_own_ledger = True
    assert "no money was moved, because ICICI has" in error("alice@HDFC;1", "bob@ICICI;1")
    operator.banks["ICICI"].error = ConnectionError()
    assert "no money was moved, because ICICI is" in error("alice@HDFC;1", "bob@ICICI;1")
    operator.invoke("freeze", "bob@HDFC")
    assert "line 3" in error("alice@HDFC;1", "bob@HDFC;1")
    assert operator.gains() == [0, 0]


WITH_IDS = {"header": "ID;Account;Amount"}


@pytest.mark.parametrize("verb", ["deposit", "withdraw"])
@pytest.mark.parametrize("column", ["Debit/credit", "Type", "Soll/Haben", "-"])
def test_an_unknown_column_moves_no_money_until_the_operator_names_it(operator, verb, column):
    file = {"header": f"account;amount;{column}", "verb": verb}
    for options in ([], ["--ignore-column", "other"]):
        error = str(operator.run("alice@HDFC;2;Debit", **file, options=options).exception)
        assert (column in error, "--ignore-column" in error, operator.gains()) == (True, True, [0, 0])
    assert column in operator.run("alice@HDFC;2;x", **file, options=["--ignore-column", column.upper()]).stderr
    assert operator.gains() == [200 if verb == "deposit" else -200, 0]


@pytest.mark.parametrize(
    ("header", "row", "named"),
    [
        ("account;amount;Amount", "bob@HDFC;1;2", "'Amount'"),
        ("account;amount;", "bob@HDFC;1;Debit", "column 3"),
        ("account;sum", "bob@HDFC;1", "amount"),
        ("account;amount", "bob@HDFC;1-", "separate files"),
        ("account;amount;id", "bob@HDFC;1;", "the id"),
        ("account;amount;id", "bob@HDFC;1;1,23457E+11", "the id"),
        ("account;amount;id", "bob@HDFC;1;R\u200b1", "the id"),
        ("account;amount;id", "bob@HDFC;1;R1\nbob@HDFC;1;r1", "the id"),
    ],
)
def test_the_error_names_the_column_whose_meaning_is_in_doubt(operator, header, row, named):
    assert named in str(operator.run(row, header=header).exception)
    assert operator.gains() == [0, 0]


@pytest.mark.parametrize("key", ["monday", "tuesday"])
def test_a_row_with_an_id_is_credited_once_in_all_batches(operator, key):
    operator.run("R1;alice@HDFC;1", "007;bob@HDFC;2", **WITH_IDS, key="monday")
    rows, options = ("7;bob@HDFC;2", "R3;alice@HDFC;1"), ["--yes"]
    if key == "monday":  # R3 may be what has become of R1.
        assert "--rows-are-new" in str(operator.run(*rows, **WITH_IDS, key=key, options=options).exception)
        options.append("--rows-are-new")
    for _ in range(2):
        result = operator.run(*rows, **WITH_IDS, key=key, options=options)
        assert (json.loads(result.stdout)["warnings"], operator.gains()) == ([], [200, 200])


@pytest.mark.parametrize(
    ("row", "verb"),
    [("R1;alice@HDFC;2", "deposit"), ("R1;bob@HDFC;1", "deposit"), ("R1;alice@HDFC;1", "withdraw")],
)
def test_an_id_cannot_be_used_for_another_transaction_even_by_a_run_that_missed_it(operator, row, verb):
    operator.before_run = lambda: operator.run("R1;alice@HDFC;1", **WITH_IDS)
    assert operator.run(row, **WITH_IDS, verb=verb, key="june").exit_code == 1
    assert "line 3" in str(operator.run("R2;bob@HDFC;5", row, **WITH_IDS, verb=verb, key="june").exception)
    assert operator.gains() == [100, 0]


def test_a_declined_row_keeps_its_id_free_for_a_correction(operator):
    operator.decline_deposits()
    assert operator.run("R1;alice@HDFC;1", **WITH_IDS).exit_code == 3
    operator.decline_deposits(False)
    for key in ("june", "july"):
        assert (operator.run("R1;bob@HDFC;2", **WITH_IDS, key=key).exit_code, operator.gains()) == (0, [0, 200])


def test_a_batch_that_began_without_ids_resumes_with_them(operator):
    begun = file_payment_id("alice@HDFC", f"DEPOSIT {payment_id_from_key('may')}", 0)
    operator.change_as_release_3_0(begun, Kind.DEPOSIT, "alice@HDFC", 100)
    for _ in range(2):
        result = operator.run("R1;alice@HDFC;1", "R2;alice@HDFC;1", "R3;bob@HDFC;3", **WITH_IDS, answer="n\n")
        assert "₹1.00 on line 2 is skipped" in result.stderr
        operator.run("R1;alice@HDFC;1", "R2;alice@HDFC;1", "R3;bob@HDFC;3", **WITH_IDS)
        assert operator.gains() == [200, 300]


def test_a_file_that_has_lost_its_ids_is_not_credited_again(operator):
    operator.run("R1;alice@HDFC;1", **WITH_IDS)
    assert (operator.run("alice@HDFC;1").exit_code, operator.gains()) == (1, [100, 0])


def test_a_whole_balance_with_an_id_is_paid_out_once(operator):
    for key in ("may", "june"):
        assert operator.run("P1;alice@HDFC;all", **WITH_IDS, verb="withdraw", key=key).exit_code == 0
        operator.run("alice@HDFC;1", key=key)
    assert operator.gains() == [200 - OPENING_MINOR, 0]


def test_the_plan_says_that_a_ceiling_cannot_be_checked(operator):
    operator.hdfc.ceiling_room_minor = None
    assert "ceiling of HDFC" in operator.run("alice@HDFC;1", answer="n\n").stderr


@pytest.mark.parametrize("is_first_lost", [False, True])
@pytest.mark.parametrize("command", ["reversal", "deposit", "file"])
def test_a_failure_says_either_not_started_or_unknown(operator, monkeypatch, command, is_first_lost):
    def fail(_):
        raise lost.pop() if lost else from_pay_error(error_to_proto(rejection_error(BankUnavailable("HDFC"))))

    lost = [OutcomeUnknown("no response")] * is_first_lost
    operator.ChangeAccount = operator.ReversePayment = operator.RunBatch = fail
    monkeypatch.setattr(retry, "stop_before_delay", lambda _: stop_after_attempt(2))
    if command == "reversal":
        options = ["--reason", "why", "-f", str(operator.folder / "cluster.yaml")]
        result = CliRunner().invoke(payment_refund, [payment_id_from_key("sale"), *options])
    elif command == "deposit":
        result = operator.invoke("deposit", "bob@HDFC", "1", "--id", "slip")
    else:
        result = operator.run("bob@HDFC;1")
    text = " ".join([result.stderr, str(result.exception), *getattr(result.exception, "__notes__", ())])
    assert ("not started" in text, "unknown" in text or "may not" in text) == (not is_first_lost, is_first_lost)


@pytest.mark.parametrize("options", [(), ("--cash",)])
def test_the_option_cash_marks_single_deposits_and_the_rows_of_a_file(operator, options):
    assert operator.run("alice@HDFC;1", options=options).exit_code == 0
    assert operator.invoke("withdraw", "bob@HDFC", "1", "--id", "slip", *options).exit_code == 0
    decisions = operator.portal.call(
        operator.gateway.engine.query, lambda state: state.store.read_decisions(0, 99)
    )
    assert [decision.transaction.is_cash for decision in decisions[-2:]] == [bool(options)] * 2
