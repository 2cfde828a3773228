"""The bank's engine, from the gateway's protobuf message to the response: authorization fails closed."""

import asyncio
import time

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from interbank.v1 import bank_pb2 as pb
from nodes.bank.authorization import TokenVerifier
from nodes.bank.engine import BankEngine
from nodes.core.authorization import PayerAuthorization, fingerprint
from nodes.core.models import Prepare, Reason, VoteKind
from nodes.core.validation import ProtocolError
from nodes.gateway.codec import prepares_to_proto, votes_from_proto
from nodes.security.signing_keys import TokenKeys
from nodes.security.tokens import TokenIssuer
from nodes.security.users import Role
from tests.support.databases import make_bank_store

CLUSTER = "payments.test"
ISSUER = TokenIssuer(TokenKeys(ec.generate_private_key(ec.SECP256R1())), CLUSTER)
NOW = int(time.time())
TOKENS = {
    user: ISSUER.issue(user, Role.CUSTOMER, token_id="id", thumbprint="t", now=NOW)[0] for user in ("alice", "bob")
}


def prepare(number, payer, token_of):
    unauthorized = Prepare(bytes([number]) * 16, payer, 3, "HDFC", "carol", "ICICI", 5, "INR")
    if token_of is None:
        return unauthorized
    authorization = PayerAuthorization(TOKENS[token_of], fingerprint(unauthorized.payment_fields), NOW * 10**6)
    return unauthorized._replace(authorization=authorization)


def request(*prepares):
    return pb.TransactRequest(epoch=3, prepares=prepares_to_proto(prepares), token_keys=ISSUER.public_keys())


@pytest.fixture
async def engine():
    engine = BankEngine("HDFC", make_bank_store(alice=100, bob=100), TokenVerifier(CLUSTER), report=pytest.fail)
    running = asyncio.create_task(engine.run())
    yield engine
    running.cancel()


async def votes_on(engine, message):
    responses = asyncio.Queue()
    engine.receive(message, responses.put_nowait)
    return [(vote.kind, vote.reason) for vote in votes_from_proto((await responses.get()).votes)]


YES, NOT_AUTHORIZED = (VoteKind.YES, Reason.NONE), (VoteKind.NO, Reason.NOT_AUTHORIZED)


async def test_only_prepares_with_their_own_payers_token_get_a_yes(engine):
    cases = [("alice", "alice"), ("bob", "bob"), ("alice", "alice"), ("alice", "bob"), ("alice", None)]
    message = request(*(prepare(number, *case) for number, case in enumerate(cases)))
    assert list(message.prepares.tokens) == [*TOKENS.values(), ""], "each token is sent once"
    assert await votes_on(engine, message) == [YES, YES, YES, NOT_AUTHORIZED, NOT_AUTHORIZED]
    assert len(engine.ledger.holds) == 3


async def test_nothing_is_authorized_before_the_gateway_has_sent_its_keys(engine):
    message = request(prepare(1, "alice", "alice"))
    message.ClearField("token_keys")
    assert await votes_on(engine, message) == [NOT_AUTHORIZED]


async def test_a_prepare_that_refers_to_a_missing_token_is_a_protocol_error(engine):
    message = request(prepare(1, "alice", "alice"))
    message.prepares.token_indexes[0] = 1
    with pytest.raises(ProtocolError, match="token_indexes"):
        engine.receive(message, pytest.fail)


@pytest.mark.parametrize("column", ["payers", "token_indexes", "fingerprints", "accepted_at_us"])
async def test_a_message_with_a_short_column_is_rejected(engine, column):
    message = request(prepare(1, "alice", "alice"), prepare(2, "alice", "alice"))
    del getattr(message.prepares, column)[1:]
    with pytest.raises(ValueError, match=r"shorter|longer|length"):
        engine.receive(message, pytest.fail)
