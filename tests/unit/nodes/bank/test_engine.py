"""The bank's engine: the check of consent fails closed, and nobody sees what is not durable."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from interbank.v1 import audit_pb2
from interbank.v1 import bank_pb2 as pb
from nodes.audit.service import BankAuditService
from nodes.bank.consent import TokenVerifier
from nodes.bank.engine import BankEngine
from nodes.bank.gateway_client import GatewayClient
from nodes.bank.service import BankService
from nodes.core.consent import fingerprint
from nodes.core.models import Consent, DecisionMessage, Kind, Reason, VoteKind
from nodes.core.roles import Role
from nodes.core.validation import ProtocolError
from nodes.security.signing_keys import TokenKeys
from nodes.security.tokens import TokenIssuer
from nodes.wire.codec import (
    decisions_to_proto,
    head_from_proto,
    hold_from_proto,
    prepares_to_proto,
    votes_from_proto,
)
from tests.support.banks import open_bank
from tests.support.logs import SILENT
from tests.support.prepares import altered, make_prepare
from tests.support.process_clock import unconfirmed_clock
from tests.support.timing import run_ready_tasks

CLUSTER = "payments.test"
ISSUER = TokenIssuer(TokenKeys(ec.generate_private_key(ec.SECP256R1())), CLUSTER)
NOW = int(time.time())
TOKENS = {
    user: ISSUER.issue(user, Role.CUSTOMER, token_id="id", thumbprint="t", now=NOW)[0] for user in ("alice", "bob")
}


def prepare(number, payer="alice", token_of="alice", **fields):
    unauthorized = make_prepare(
        payment_id=bytes([number]) * 16,
        payer=payer,
        payer_bank="HDFC",
        payee_bank="ICICI",
        amount_minor=5,
        **fields,
    )
    if token_of is None:
        return unauthorized
    consent = Consent(TOKENS[token_of], fingerprint(unauthorized.transaction), NOW * 10**6)
    return altered(unauthorized, consent=consent)


def request(*prepares, commits=(), **fields):
    decisions = decisions_to_proto([DecisionMessage(*each.transaction.key, 3, commit=True) for each in commits])
    return pb.TransactRequest(
        epoch=3,
        prepares=prepares_to_proto(prepares),
        decisions=decisions,
        token_keys=ISSUER.public_keys(),
        **fields,
    )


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
    assert len(await engine.holds()) == 3


@pytest.mark.parametrize("error_s", [3600, -3600])
async def test_a_prepare_with_a_distant_time_gets_no_vote_and_leaves_no_record(engine, error_s):
    with unconfirmed_clock(error_s):
        assert await votes_on(engine, request(prepare(1))) == []
    assert await votes_on(engine, request(prepare(1))) == [YES]


async def test_nothing_has_consent_before_the_gateway_has_sent_its_keys(engine):
    message = request(prepare(1, "alice", "alice"))
    message.ClearField("token_keys")
    assert await votes_on(engine, message) == [NOT_AUTHORIZED]


async def test_a_prepare_that_refers_to_a_missing_token_is_a_protocol_error(engine):
    message = request(prepare(1, "alice", "alice"))
    message.prepares.token_indexes[0] = 1
    with pytest.raises(ProtocolError, match="token_indexes"):
        engine.receive(message, pytest.fail)


@pytest.mark.parametrize("column", ["payers", "kinds", "token_indexes", "fingerprints", "accepted_at_us"])
async def test_a_message_with_a_short_column_is_rejected(engine, column):
    message = request(prepare(1, "alice", "alice"), prepare(2, "alice", "alice"))
    del getattr(message.prepares, column)[1:]
    with pytest.raises(ValueError, match=r"shorter|longer|length"):
        engine.receive(message, pytest.fail)


# -- kinds and references -------------------------------------------------------


async def test_kind_and_terms_reach_the_hold_and_the_journal(engine, state):
    plain, reserving = prepare(1), prepare(2, kind=Kind.AUTHORIZATION, expires_at_us=99)
    assert await votes_on(engine, request(plain, reserving)) == [YES, YES]
    expected = [(Kind.PAYMENT, 0), (Kind.AUTHORIZATION, 99)]
    assert [(hold.kind, hold.expires_at_us) for hold in await state.store.holds()] == expected
    await votes_on(engine, request(commits=[plain, reserving]))
    assert [(entry.kind, entry.expires_at_us) for entry in await state.store.read_entries(2, 4)] == expected
    query = pb.GetTransactionsRequest(payment_id=reserving.transaction.payment_id)
    [posted] = (await BankService("HDFC", engine, None, None).GetTransactions(query, None)).transactions
    assert hold_from_proto(posted).expires_at_us == 99


@pytest.mark.parametrize(
    "fields",
    [
        {"kind": 0},
        {"kind": 99},
        {"reference": (b"short", "bob"), "kind": Kind.REFUND},
        {"reference": (bytes(16), "@paid-in"), "kind": Kind.REFUND},
    ],
)
async def test_an_unknown_kind_or_an_invalid_reference_is_a_protocol_error(engine, fields):
    with pytest.raises(ProtocolError, match=next(iter(fields))):
        engine.receive(request(prepare(1, **fields)), pytest.fail)


# -- a store that suspends ------------------------------------------------------


@pytest.fixture
def commits(state, monkeypatch):
    """Make each commit wait, before it writes, while ``allowed`` is clear."""
    commit, allowed, waiting = state.store.commit, asyncio.Event(), asyncio.Event()

    async def slow_commit(*changes):
        if not allowed.is_set():
            waiting.set()
        await allowed.wait()
        await commit(*changes)

    allowed.set()
    monkeypatch.setattr(state.store, "commit", slow_commit)
    return SimpleNamespace(allowed=allowed, waiting=waiting)


async def suspend(engine, commits, message, respond):
    commits.allowed.clear()
    engine.receive(message, respond)
    await commits.waiting.wait()


READS = {
    "GetBalances": pb.GetBalancesRequest(user="alice"),
    "ListBalances": pb.ListBalancesRequest(limit=9),
    "GetTransactions": pb.GetTransactionsRequest(payment_id=bytes([2]) * 16),
    "ListInDoubt": pb.ListInDoubtRequest(),
    "CompareHeads": pb.CompareHeadsRequest(number=2),
    "GetTotals": pb.GetTotalsRequest(),
    "ReadRecords": audit_pb2.ReadRecordsRequest(until=9),
    "ReadChain": audit_pb2.ReadChainRequest(until=9),
}


@pytest.mark.parametrize("method", READS)
async def test_a_read_during_a_commit_waits_and_then_shows_it(engine, commits, method, monkeypatch):
    monkeypatch.setattr("nodes.common.clock.clock.wall_us", lambda: NOW * 10**6)  # CompareHeads has the time.
    is_audit = method.startswith("Read")
    service = (
        BankAuditService(engine.query, engine.snapshots, None)
        if is_audit
        else BankService("HDFC", engine, None, None)
    )
    await votes_on(engine, request(prepare(1)))
    before = await getattr(service, method)(READS[method], None)
    await suspend(engine, commits, request(prepare(2), commits=[prepare(1)]), lambda _: None)
    read = asyncio.create_task(getattr(service, method)(READS[method], None))
    await run_ready_tasks()
    is_early = read.done()
    commits.allowed.set()
    assert not is_early
    assert before != await read == await getattr(service, method)(READS[method], None)


async def test_a_hold_is_not_inquired_about_before_it_is_durable(engine, commits):
    await suspend(engine, commits, request(prepare(1)), lambda _: None)
    # The client has no server, so it fails as soon as it tries to call the gateway.
    inquiry = asyncio.create_task(GatewayClient("localhost:1", None, engine, SILENT).inquire())
    await run_ready_tasks()
    is_early = inquiry.done()
    commits.allowed.set()
    assert not is_early
    with pytest.raises(AttributeError, match="tls"):
        await inquiry


async def test_during_a_commit_the_status_is_that_of_the_last_one_and_nothing_is_sent(engine, state, commits):
    await votes_on(engine, request(prepare(1), prepare(2)))
    before, responses = engine.status, asyncio.Queue()
    await suspend(engine, commits, request(commits=[prepare(1)]), responses.put_nowait)
    engine.open_stream(responses.put_nowait)
    await run_ready_tasks()
    status, sent = engine.status, responses.qsize()
    commits.allowed.set()
    assert (status, status.in_doubt, status.own_balances["@ICICI/INR"], sent) == (before, 2, 0, 0)
    assert head_from_proto((await responses.get()).head) == await state.store.chain_head()
    assert len((await responses.get()).in_doubt) == 1
    assert (engine.status.in_doubt, engine.status.own_balances["@ICICI/INR"]) == (1, 5)


async def test_a_shutdown_during_a_commit_finishes_it_and_stores_the_gateways_newest_head(
    state, commits, tmp_path
):
    engine, responses = BankEngine(state, TokenVerifier(CLUSTER), report=pytest.fail), []
    running = asyncio.create_task(engine.run())
    await suspend(engine, commits, request(prepare(1)), responses.append)
    engine.receive(request(prepare(2), head=pb.ChainHead(number=7, hash=bytes(32))), responses.append)
    engine.stop()
    commits.allowed.set()
    await running
    restarted = await open_bank(tmp_path)
    assert len(restarted.participant.in_doubt()) == len(responses) == 2
    assert (await restarted.store.newest_checkpoint("gateway")).number == 7
    await restarted.store.close()
