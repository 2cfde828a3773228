"""The transfers of IBM's AMLSim, replayed through real nodes, have the outcomes of a sequential calculation.

The data is not in this repository. SAMPLE_DATA names a folder with amlsim/20K_fanin200cycle200.tgz, which is in
the folder sample of github.com/IBM/AMLSim. The replay takes about six minutes of CPU time.
"""

import asyncio
import csv
import io
import os
import tarfile
import time
from collections import Counter, defaultdict
from dataclasses import replace
from pathlib import Path
from uuid import uuid7

import grpc
import pytest
from cryptography import x509

from interbank.money import parse_amount
from interbank.names import PeerKind
from interbank.tls import certificate_thumbprint, dial, load_tls
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.security.signing_keys import load_token_keys
from nodes.security.tokens import TokenIssuer
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges, Session, SessionChanges
from tests.support.credentials import CLUSTER
from tests.support.registry import declare
from tests.support.running_nodes import BANKS, RunningNodes

SAMPLE_DATA = os.environ.get("SAMPLE_DATA")
pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not SAMPLE_DATA, reason="needs SAMPLE_DATA, a folder with amlsim/20K_fanin200cycle200.tgz"),
    pytest.mark.cluster,
    pytest.mark.timeout(3600),  # Beside other tests, its four processes get only a small share of the CPU.
]


def read_table(name):
    with tarfile.open(Path(SAMPLE_DATA, "amlsim/20K_fanin200cycle200.tgz")) as archive:
        return list(
            csv.DictReader(io.StringIO(archive.extractfile(f"20K_fanin200cycle200/{name}").read().decode()))
        )


def account(number):
    return f"u{number}@{list(BANKS)[int(number) % len(BANKS)]}"


def declare_users(nodes, balances):
    customer, owners = declare("x"), [each.split("@") for each in balances]
    nodes.users = {
        user: replace(customer, name=user, accounts={bank: balances[f"{user}@{bank}"]}) for user, bank in owners
    }


async def store_sessions(nodes):
    """Give every user a session before the gateway starts: verifying 20,000 passwords would take ten minutes."""
    certificate = x509.load_pem_x509_certificate(nodes.client_files.certificate.read_bytes())
    issuer = TokenIssuer(load_token_keys(nodes.token_key), CLUSTER)
    thumbprint, now, tokens, created = certificate_thumbprint(certificate), time.time(), {}, []
    nodes.seed("gateway")
    async with await database_at(nodes.location("gateway")).open_gateway() as store:
        for user in await store.registry.read_users("", len(nodes.users)):
            name = user.name
            tokens[name], expires_at = issuer.issue(name, user.role, token_id=name, thumbprint=thumbprint, now=now)
            created.append(
                Session(name, name, user.credential_digest, "client/shell", thumbprint, now, expires_at)
            )
        await store.commit(GatewayChanges(sessions=SessionChanges(created=created)))
    return tokens


def independent_groups(transfers):
    """Return groups in which no account occurs twice, and in which each account's transfers keep their order."""
    groups, next_group = defaultdict(list), Counter()
    for payer, payee, amount_minor in transfers:
        number = max(next_group[payer], next_group[payee])
        next_group[payer] = next_group[payee] = number + 1
        groups[number].append((payer, payee, amount_minor))
    return groups.values()


async def replay(nodes, transfers, tokens):
    outcomes = Counter()

    async def send(remaining):
        for payer, payee, amount_minor in remaining:
            request = pb.PayRequest(
                payment_id=str(uuid7()),
                payer_account=payer,
                payee_account=payee,
                amount_minor=amount_minor,
                currency="INR",
            )
            metadata = [("authorization", f"Bearer {tokens[payer.partition('@')[0]]}")]
            try:
                response = await stub.Pay(request, metadata=metadata, timeout=60)
                outcomes[pb.DeclineReason.Name(response.reason) if response.reason else "committed"] += 1
            except grpc.aio.AioRpcError as error:
                outcomes[error.code().name] += 1

    tls, gateway = load_tls(nodes.client_files, kind=PeerKind.CLIENT), nodes.authority.identity(PeerKind.GATEWAY)
    async with dial(nodes.addresses["gateway"], tls, gateway) as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)
        for remaining in map(iter, independent_groups(transfers)):
            await asyncio.gather(*(send(remaining) for _ in range(64)))
    return outcomes


async def test_the_transfers_of_amlsim_have_the_outcomes_of_a_sequential_calculation(tmp_path):
    balances = {
        account(row["nodeid"]): parse_amount(row["init_balance"], "INR") for row in read_table("nodes.csv")
    }
    transfers = [
        (account(row["sourceNodeId"]), account(row["targetNodeId"]), parse_amount(row["value"], "INR"))
        for row in read_table("transactions.csv")
    ]
    with RunningNodes(tmp_path) as nodes:
        declare_users(nodes, balances)
        tokens = await store_sessions(nodes)
        nodes.spawn("gateway", "--payment-timeout=30s")
        nodes.start(*BANKS)
        assert await replay(nodes, transfers, tokens) == {
            "committed": 46_538,
            "DECLINE_REASON_INSUFFICIENT_FUNDS": 74_005,
            "INVALID_ARGUMENT": 15,  # the payer is the payee
        }
        assert sum(bank.totals[0].customers_minor for bank in nodes.totals().banks) == 5_600_953_52
        assert not nodes.audit().findings
