"""A compromised gateway: with its own certificate and key, it sends banks payments that nobody ordered.

Everything that may be wrong with an order is in tests/unit/core/test_authority.py, with a login in
tests/unit/bank/test_grants.py.
"""

import time
from uuid import uuid4

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from interbank.names import PeerKind
from interbank.v1 import bank_pb2, payment_pb2
from nodes.core.models import DecisionMessage, Prepare
from tests.integration.security.site import write_transact

HOUR_US = 3_600_000_000


def ask(site, bank, prepare, *, keys=None):
    """Send a prepare as the gateway, and then its abort; return the bank's vote, as (kind, reason)."""
    undo = DecisionMessage(prepare.payment_id, prepare.payer, prepare.epoch, commit=False)
    requests = [
        write_transact([prepare], keys=[site.token_key] if keys is None else keys),
        write_transact(decides=[undo], number=2),
    ]
    end = site.stream("BankService/Transact", requests, node=bank, files=site.leaf(PeerKind.GATEWAY))
    said = [bank_pb2.TransactResponse.FromString(response).votes for response in end.responses]
    [vote] = [vote for votes in said for vote in zip(votes.kinds, votes.reasons, strict=True)]
    return vote


def order(**fields):
    return Prepare(uuid4().bytes, "alice", 1, "ICICI", "bob", "HDFC", 100, "INR")._replace(**fields)


YES = bank_pb2.VOTE_KIND_YES, payment_pb2.DECLINE_REASON_UNSPECIFIED
NO = bank_pb2.VOTE_KIND_NO, payment_pb2.DECLINE_REASON_NOT_AUTHORIZED
NOW_US = time.time_ns() // 1000

WRONG = [
    ("no login", lambda site: order()),
    ("another amount", lambda site: site.authorise(order())._replace(amount_minor=101)),
    ("taken after its end", lambda site: site.authorise(order(), accepted_at_us=NOW_US + 2 * HOUR_US)),
]


@pytest.mark.parametrize("bank", ["ICICI", "HDFC"])
@pytest.mark.parametrize("make", [pytest.param(make, id=name) for name, make in WRONG])
def test_each_bank_votes_no_on_a_payment_that_nobody_ordered(site, make, bank):
    before = site.books()
    assert ask(site, bank, make(site)) == NO
    assert site.books() == before


@pytest.mark.parametrize("bank", ["ICICI", "HDFC"])
def test_each_bank_votes_yes_on_a_payment_that_was_ordered(site, bank):
    assert ask(site, bank, site.authorise(order())) == YES


def test_a_login_is_checked_only_with_the_keys_that_the_gateway_sent_last(site):
    prepare = site.authorise(order())
    stranger = ec.generate_private_key(ec.SECP256R1())
    assert ask(site, "ICICI", prepare, keys=[stranger]) == NO
    # Only the current keys count, so that a retired key is gone for good.
    assert ask(site, "ICICI", site.authorise(order())) == YES
