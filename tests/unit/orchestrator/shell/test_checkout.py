"""`approve` approves only what was confirmed. tests/e2e/test_client_checkout.py has the other commands."""

import re
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from interbank import Checkout, Mandate, MandateTerms, OutcomeUnknown, Page, PermissionDenied
from interbank.v1 import checkout_pb2 as pb
from interbank.v1.payment_pb2 import ListPaymentsResponse
from orchestrator.shell.parser import AskedMandate, CreateRequest, ListRequests, ParseError, parse
from orchestrator.shell.session import Passwords
from tests.support.client_samples import assert_sent
from tests.support.shell import PAY, Shell, shell_with, view

TERMS = MandateTerms(per_charge_minor=20_000, per_period_minor=90_000, period="month")
APPROVE = "approve https://pay.example/pay/secret from ICICI"


@pytest.fixture
def open_shell(tmp_path, closed_at_end):
    """Return a function that opens alice's shell, whose gateway has one request and counts its approvals."""

    def open_with(*, amount_minor=500, mandate=None, description="Tea", failure=None, **options):
        shell = closed_at_end(Shell(tmp_path, **options))
        shell.approvals = []
        fields = "shop@HDFC", amount_minor, "INR", description, "automatic", "", mandate, datetime.now(UTC)

        def approve(_link, _account, *, grants_mandate, password, **_):
            assert password == ("alice123" if grants_mandate else "")
            shell.approvals.append(grants_mandate)
            if failure:
                raise failure
            return view("payment")

        shell.gateway.checkout = lambda *_, **__: Checkout("id", "open", "", "Tea Shop", *fields)
        shell.gateway.approve = approve
        shell.run("login alice")
        return shell

    return open_with


@pytest.mark.parametrize(
    ("asked", "ending", "approvals"),
    [
        ({}, "", []),
        ({}, "accept 5", [False]),
        ({}, "accept 4", []),
        ({}, 'accept ""', []),
        ({}, "accept 5 --mandate", []),
        ({"mandate": TERMS}, "accept 5", []),
        ({"mandate": TERMS}, "--mandate", []),
        ({"mandate": TERMS}, "accept 5 --mandate", [True]),
        ({"mandate": TERMS, "amount_minor": 0}, "", []),
        ({"mandate": TERMS, "amount_minor": 0}, "--mandate", [True]),
    ],
)
def test_a_script_approves_only_what_its_line_states_and_is_never_asked(open_shell, asked, ending, approvals):
    shell = open_shell(**asked, answers=["yes"])
    assert (shell.run(f"{APPROVE} {ending}"), shell.approvals) == (0 if approvals else 1, approvals)


def test_a_change_of_the_password_offers_to_revoke_each_active_mandate_that_the_user_granted(open_shell, capsys):
    def mandate(mandate_id, payer="alice", status=pb.MANDATE_STATUS_ACTIVE):
        terms = {"per_charge_minor": 1, "per_period_minor": 1, "period": pb.PERIOD_DAY}
        fields = {"payer_account": f"{payer}@ICICI", "status": status, "terms": terms, "currency": "INR"}
        return Mandate.from_proto(pb.Mandate(mandate_id=mandate_id, **fields))

    passwords = Passwords("alice123", prompt=lambda _: "alice123", prompt_new=lambda: "violet ladder tuesday")
    shell, revoked = open_shell(passwords=passwords, is_interactive=True, answers=["no", "yes"]), []
    others = [mandate("received", "bob"), mandate("ended", status=pb.MANDATE_STATUS_REVOKED)]
    shell.gateway.mandates = lambda: [mandate("gym"), *others, mandate("thief")]
    shell.gateway.revoke_mandate = lambda mandate_id: revoked.append(mandate_id) or mandate(mandate_id)
    shell.run("password")
    assert (re.findall(r"(?m)^Mandate +(\w+)", capsys.readouterr().err), revoked) == (["gym", "thief"], ["thief"])


def test_a_script_that_could_not_approve_pays_nothing_before_it(open_shell):
    assert not open_shell().interpreter.check_script([PAY, APPROVE])


@pytest.mark.parametrize(("answer", "approvals"), [("yes", [True]), ("", []), ("y", []), ("no", [])])
def test_a_person_sees_the_mandate_and_the_escaped_description_and_must_type_yes(
    open_shell, capsys, answer, approvals
):
    shell = open_shell(mandate=TERMS, description="Tea\x1b[8m\u2067", is_interactive=True, answers=[answer])
    shell.run(APPROVE)
    shown = capsys.readouterr().err
    assert shell.approvals == approvals
    assert r'"Tea\x1b[8m\u2067"' in shown
    assert "Tea Shop (shop@HDFC)" in shown
    assert "without asking you again: up to ₹200.00 at a time and ₹900.00 each calendar month" in shown


def test_an_approval_without_a_response_has_an_unknown_outcome(open_shell, capsys):
    assert open_shell(failure=OutcomeUnknown("lost")).run(f"{APPROVE} accept 5") == 7
    assert "Run the same line again" in capsys.readouterr().err


def test_the_history_reads_past_pages_that_a_filter_has_left_short(open_shell, capsys):
    pages = {"": Page((), "a"), "a": Page((view("refund"),), "b"), "b": Page((view("refund"),), "c")}
    shell = open_shell()
    shell.gateway.history_page = lambda _size, token, _user, **_: pages[token]
    assert shell.run("history kind refund -n 2") == 0
    assert capsys.readouterr().out.count("refunded") == 2


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("request ls paid -n 5 of shop", ListRequests("paid", 5, "shop")),
        (
            "request create ₹ 5 to hdfc --manual for 1d from Alice memo to",
            CreateRequest("₹ 5", "HDFC", "to", timedelta(1), "alice", is_manual_capture=True),
        ),
        (
            "request create to HDFC mandate 9 per week until 2027-02",
            CreateRequest(None, "HDFC", mandate=AskedMandate("9", "week", "9", datetime(2027, 3, 1).astimezone())),
        ),
    ],
)
def test_a_line_is_parsed(line, command):
    assert parse(line) == command


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("approve link", "write: approve URL from"),
        ("request create to HDFC", "needs an amount, or a mandate"),
        ("request create 5 to HDFC each 5", "write: mandate 1000 per month"),
        ("request ls unpaid", "request ls [open"),
        ("charge mandate", "write: charge MANDATE AMOUNT"),
        ("history kind gift", "kind: must be one of payment"),
        ('history ref ""', "must not be empty"),
        ("history during May", "write: during 2026-12"),
    ],
)
def test_a_wrong_line_is_told_its_form(line, message):
    with pytest.raises(ParseError, match=re.escape(message)):
        parse(line)


ASKED = {"status": pb.PAYMENT_REQUEST_STATUS_OPEN, "amount_minor": 500, "currency": "INR"}


@pytest.mark.parametrize(
    ("response", "code"),
    [
        ({"checkout": ASKED | {"status": pb.PAYMENT_REQUEST_STATUS_CANCELLED}}, 1),
        ({"checkout": ASKED, "is_for_another_payer": True}, 1),
        ({"checkout": ASKED, "payment": {"outcome": "OUTCOME_PENDING"}}, 7),
    ],
)
@pytest.mark.slow
def test_a_request_that_is_closed_foreign_or_being_paid_is_not_approved(tmp_path, closed_at_end, response, code):
    shell = closed_at_end(shell_with(tmp_path, pb.GetOwnCheckoutResponse(**response)))
    assert shell.run(f"{APPROVE} accept 5") == code


@pytest.mark.slow
def test_a_declined_approval_fails_the_script(tmp_path, closed_at_end):
    responses = (
        pb.GetOwnCheckoutResponse(checkout=ASKED),
        pb.ApproveResponse(payment={"outcome": "OUTCOME_DECLINED"}),
    )
    shell = closed_at_end(shell_with(tmp_path, *responses))
    assert shell.run(f"{APPROVE} accept 5") == 3
    assert_sent(shell.gateway, payer_account="alice@ICICI")


@pytest.mark.parametrize(
    ("line", "method"), [(f"{APPROVE} accept 5", "approve"), ("request create 5 to SBI", "create_payment_request")]
)
@pytest.mark.slow
def test_a_line_without_an_id_is_retried_under_one_key(open_shell, line, method):
    shell, call = open_shell(patience_s=60), Mock(side_effect=[OutcomeUnknown("lost"), PermissionDenied("no")])
    setattr(shell.gateway, method, call)
    shell.run(line)
    first, second = (each.kwargs["idempotency_key"] for each in call.call_args_list)
    assert first
    assert first == second


@pytest.mark.parametrize(("count", "has_more"), [(1, True), (2, False)])
@pytest.mark.slow
def test_a_list_of_requests_shows_what_was_captured_and_refunded_and_whether_it_is_complete(
    tmp_path, closed_at_end, capsys, count, has_more
):
    paid = ASKED | {
        "status": pb.PAYMENT_REQUEST_STATUS_PAID,
        "is_manual_capture": True,
        "captured_minor": 400,
        "refunded_minor": 100,
    }
    closed_at_end(shell_with(tmp_path, pb.ListPaymentRequestsResponse(payment_requests=[paid] * 2))).run(
        f"request ls -n {count}"
    )
    shown = capsys.readouterr().out
    assert (re.findall(r"₹(\d)", shown), "-n COUNT" in shown) == (["5", "4", "1"] * count, has_more)


@pytest.mark.slow
def test_the_history_asks_only_for_the_payments_that_it_still_lacks(tmp_path, closed_at_end):
    shell = closed_at_end(
        shell_with(tmp_path, ListPaymentsResponse(payments=[{}], next_page_token="a"), ListPaymentsResponse())
    )
    shell.run("history -n 3 ref e of bob")
    assert_sent(shell.gateway, page_size=2, page_token="a", user="bob", filter={"end_to_end_id": "e"})
