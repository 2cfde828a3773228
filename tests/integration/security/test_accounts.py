"""Only the operator's certificate changes or lists accounts, and only with a well-formed request."""

from uuid import uuid4

import pytest

from interbank.names import PeerKind
from interbank.v1 import account_pb2 as pb
from nodes.core.models import BY_OPERATOR, THE_BANK, Kind
from tests.integration.security.target import CODE, NO, vote_on
from tests.support.prepares import make_prepare

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
CHANGE, VOID, LIST = (f"AccountService/{each}" for each in ("ChangeAccount", "VoidAuthorization", "ListAccounts"))


def deposit(**wrong):
    fields = {"payment_id": str(uuid4()), "kind": Kind.DEPOSIT, "account": "alice@HDFC", "amount_minor": 100}
    return pb.ChangeAccountRequest(**fields | {"currency": "INR", "actor": "dave", "memo": "cash"} | wrong)


def void(**wrong):
    fields = {"payment_id": str(uuid4()), "original_id": str(uuid4()), "actor": "dave", "memo": "why"}
    return pb.VoidAuthorizationRequest(**fields | wrong)


def test_no_user_and_no_other_certificate_may_call_the_service(target):
    callers = [{"metadata": target.as_user(user)} for user in ("alice", "dave", "eve")]
    callers += [{}, {"files": target.leaf(PeerKind.BANK, "HDFC")}, {"files": target.leaf(PeerKind.GATEWAY)}]
    before = target.state()
    for rpc, request in (CHANGE, deposit()), (VOID, void()), (LIST, pb.ListAccountsRequest()):
        assert {target.call(rpc, request, **caller).code for caller in callers} == {CODE.PERMISSION_DENIED}
    assert target.call("BankService/ListBalances", node="HDFC").code is CODE.PERMISSION_DENIED
    assert target.state() == before


@pytest.mark.parametrize("user", ["alice", "dave"])
@pytest.mark.parametrize("claims_operator", [True, False])
def test_a_bank_votes_no_on_a_deposit_with_a_users_token(target, user, claims_operator):
    initiator = BY_OPERATOR if claims_operator else user
    prepare = make_prepare(
        kind=Kind.DEPOSIT, payer=THE_BANK, payer_bank="HDFC", payee="alice", other_initiator=initiator
    )
    assert vote_on(target, "HDFC", target.with_consent(prepare, user)) == NO


@pytest.mark.parametrize(
    ("rpc", "message", "field"),
    [
        (CHANGE, deposit(payment_id="slip-17"), "payment_id"),
        (CHANGE, deposit(kind=0), "kind"),
        (CHANGE, deposit(kind=Kind.SETTLEMENT), "kind"),
        (CHANGE, deposit(kind=Kind.OPEN), "kind"),
        (CHANGE, deposit(account="@HDFC"), "account"),
        (CHANGE, deposit(amount_minor=0), "amount_minor"),
        (CHANGE, deposit(amount_minor=-1, kind=Kind.WITHDRAWAL), "amount_minor"),
        (CHANGE, deposit(amount_minor=2**63 - 1), "amount_minor"),
        (CHANGE, deposit(kind=Kind.FREEZE), "amount_minor"),
        (CHANGE, deposit(currency=""), "currency"),
        (CHANGE, deposit(actor=""), "actor"),
        (CHANGE, deposit(memo=" "), "memo"),
        (CHANGE, deposit(memo="two\nlines"), "memo"),
        (VOID, void(original_id="order-1"), "original_id"),
        (VOID, void(memo=""), "memo"),
        (LIST, pb.ListAccountsRequest(page_token="\0"), "page_token"),
        (LIST, pb.ListAccountsRequest(user="@paid-in/INR"), "user"),
        (LIST, pb.ListAccountsRequest(status=9), "status"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_malformed_request_is_rejected_with_its_field(target, rpc, message, field):
    before = target.state()
    result = target.call(rpc, message, files=target.operator)
    assert (result.code, result.details.partition(":")[0]) == (CODE.INVALID_ARGUMENT, field)
    assert target.state() == before
