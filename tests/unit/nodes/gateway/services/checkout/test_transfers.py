"""Transfers on the approval page, and the login whose signature also confirms a payment."""

import asyncio
from uuid import uuid4

import pytest

from interbank.v1 import payment_pb2 as pb
from tests.support.authenticator import PRESENT
from tests.support.gateway.calling import ORIGIN, Passkeys, approval, payment, refusal
from tests.support.gateway.enrolling import CONSOLE
from tests.support.gateway.switch import TERMS

DENIED = "PERMISSION_DENIED passkey"


@pytest.fixture
async def switch(enrolling):
    return await Passkeys(enrolling).start()


def order(**changes):
    transfer = {"payment_id": str(uuid4()), "payee_account": "bob@HDFC", "amount_minor": 5}
    return {"payer_account": "alice@HDFC", "transfer": transfer | changes}


async def log_in_to_pay(switch, device, signed, claimed=None, **faults):
    begun = await switch.call(CONSOLE, "BeginPasskeyLogin", origin=ORIGIN, approval=signed)
    credential = device.sign(begun.challenge.options, **faults)
    done = await switch.call(
        CONSOLE, "CompletePasskeyLogin", credential, approval=claimed or signed, scope=pb.SESSION_SCOPE_APPROVAL
    )
    return switch.as_token(done.login.token), credential


async def test_a_login_confirms_only_the_signed_transfer_in_its_own_session(switch):
    (other, device), signed = await switch.add_first(), order()
    session, credential = await log_in_to_pay(switch, device, signed)
    await switch.gateway.add("eve", merchant={"name": "Den"}, accounts=[{"bank": "HDFC"}])
    for change in {"amount_minor": 6}, {"payee_account": "eve@HDFC"}, {"payment_id": str(uuid4())}:
        assert (
            await refusal(switch.call(session, "Approve", credential, **order(**signed["transfer"] | change)))
            == DENIED
        )
    assert await refusal(switch.call(other, "Approve", credential, **signed)) == DENIED
    forged = credential.replace('"signature": "M', '"signature": "N')
    assert await refusal(switch.call(session, "Approve", forged, **signed)) == DENIED
    await switch.challenge(session, "Approve", **signed)
    assert (await switch.call(session, "Approve", credential, **signed)).payment.outcome == pb.OUTCOME_COMMITTED
    await switch.fail_over()
    assert (await switch.call(session, "Approve", **signed)).replayed


async def test_a_login_confirms_nothing_that_it_has_not_signed_with_user_verification(switch):
    _, device = await switch.add_first()
    assert await refusal(log_in_to_pay(switch, device, order(), flags=PRESENT)) == DENIED
    for signed in order(), None:
        assert await refusal(log_in_to_pay(switch, device, signed, order())) == DENIED
    session, credential = await log_in_to_pay(switch, device, None)
    assert await refusal(switch.call(session, "Pay", credential, **payment())) == DENIED


async def test_a_login_confirms_its_request_once_and_never_a_mandate(switch):
    async def ask(**fields):
        fields |= {"request_id": str(uuid4()), "amount_minor": 5, "currency": "INR", "description": "Tea"}
        return (await switch.call("bob", "CreatePaymentRequest", **fields)).payment_request.url

    (_, device), link = await switch.add_first(), await ask()
    session, credential = await log_in_to_pay(switch, device, {"link": link})
    assert await refusal(switch.call(session, "Approve", credential, **approval(await ask()))) == DENIED
    await switch.call(session, "Approve", credential, **approval(link))
    assert await refusal(switch.call(session, "Approve", credential, **approval(link))) == DENIED
    grant = approval(await ask(mandate=TERMS), grants_mandate=True)
    session, credential = await log_in_to_pay(switch, device, grant)
    assert await refusal(switch.call(session, "Approve", credential, **grant)) == DENIED


async def test_an_approval_token_neither_pays_nor_looks_up_a_person_and_nobody_pays_for_another(switch):
    await switch.gateway.add("carol", accounts=[{"bank": "HDFC"}])
    login = await switch.call(CONSOLE, "Login", user="alice", password="alice123")
    session, to_carol = switch.as_token(login.approval_token), order(payee_account="carol@HDFC")
    assert await refusal(switch.call(session, "Approve", **to_carol)) == "NOT_FOUND link"
    assert await refusal(switch.call(session, "GetOwnCheckout", transfer=to_carol["transfer"])) == "NOT_FOUND link"
    assert await refusal(switch.call("bob", "Approve", **to_carol)) == "PERMISSION_DENIED"


async def test_of_equal_transfers_that_race_one_is_paid_until_the_warning_lapses(switch, monkeypatch):
    session = await switch.log_in("alice")
    answers = await asyncio.gather(*(switch.call(session, "Approve", **order()) for _ in range(3)))
    assert [answer.HasField("duplicate") for answer in answers] == [False, True, True]
    monkeypatch.setattr("nodes.gateway.services.payments.duplicates._WINDOW_US", -1)
    assert (await switch.call(session, "Approve", **order())).HasField("payment")
