"""The fair peer: the service that a user would otherwise write, on grpc.aio and two PostgreSQL servers.

It takes the gateway's own messages, checks a certificate-bound token, validates each payment and answers each.
"""

import hashlib
import secrets
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import Any

import grpc
import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from interbank.money import PAYMENT_MAX
from interbank.names import is_payment_id
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from orchestrator.lab.harness.workload import CURRENCY
from tests.benchmarks.batches import COMMITTED, DECLINED
from tests.benchmarks.decision_log import DecisionLog
from tests.benchmarks.postgres_2pc import Aborted, Banks, Coordinator, Transfer

_MEMO_MAX = 140
_SESSION_LIFETIME = timedelta(hours=1)
_CONFLICT = pb.PayError(code=grpc.StatusCode.ALREADY_EXISTS.value[0], message="another payment has this ID")

Context = grpc.aio.ServicerContext[Any, Any]


class FairPeer(payment_pb2_grpc.PaymentServiceServicer):
    """The three calls that the load generator makes. All users have the same ``password``."""

    def __init__(self, coordinator: Coordinator, banks: Banks, password: str) -> None:
        self._coordinator = coordinator
        self._accounts = banks.directory()
        self._customers = {user: number for number, user in enumerate(banks.users)}
        self._password = password
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._verify_cached = lru_cache(self._verify)

    async def Login(self, request: pb.LoginRequest, context: Context) -> pb.LoginResponse:
        """Return a token that is bound to the caller's certificate."""
        is_password_right = secrets.compare_digest(request.password.encode(), self._password.encode())
        if request.user not in self._customers or not is_password_right:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "wrong user or password")
        expires_at = datetime.now(UTC) + _SESSION_LIFETIME
        claims = {"sub": request.user, "exp": expires_at, "cnf": _thumbprint(_certificate(context))}
        response = pb.LoginResponse(token=jwt.encode(claims, jwt.Key.load(self._key, "ES256")), user=request.user)
        response.expires_at.FromDatetime(expires_at)
        return response

    async def Pay(self, request: pb.PayRequest, context: Context) -> pb.PayResponse:
        """Make one payment."""
        customer = await self._authenticate(context)
        try:
            await self._coordinator.pay(self._validate(request, customer))
        except ValueError as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except Aborted as error:
            await context.abort(grpc.StatusCode.ABORTED, str(error))
        return pb.PayResponse(payment_id=request.payment_id, outcome=pb.OUTCOME_COMMITTED)

    async def PayMany(
        self, requests: AsyncIterator[pb.PayManyRequest], context: Context
    ) -> AsyncIterator[pb.PayManyResponse]:
        """Decide each payment of each message separately, and answer a repeat with its recorded outcome."""
        async for request in requests:
            customer = await self._authenticate(context)
            response, transfers, valid_ids = pb.PayManyResponse(), dict[str, Transfer](), []
            add_result = response.results.add
            for payment in request.payments:
                try:
                    transfer = self._validate(payment, customer)
                except ValueError as error:
                    invalid = pb.PayError(code=grpc.StatusCode.INVALID_ARGUMENT.value[0], message=str(error))
                    add_result(payment_id=payment.payment_id, error=invalid)
                    continue
                if transfers.setdefault(transfer[0], transfer) == transfer:
                    valid_ids.append(transfer[0])
                else:
                    add_result(payment_id=transfer[0], error=_CONFLICT)
            outcomes = await self._coordinator.pay_many(transfers.values())
            for key in valid_ids:
                outcome = outcomes.get(key, COMMITTED)
                if outcome == COMMITTED:
                    add_result(payment_id=key, outcome=pb.OUTCOME_COMMITTED)
                elif outcome == DECLINED:
                    add_result(
                        payment_id=key, outcome=pb.OUTCOME_DECLINED, reason=pb.DECLINE_REASON_INSUFFICIENT_FUNDS
                    )
                else:
                    add_result(payment_id=key, error=_CONFLICT)
            yield response

    async def _authenticate(self, context: Context) -> int:
        """Return the number of the customer whose token the call has, or end the call."""
        metadata: dict[str, Any] = dict(context.invocation_metadata() or ())
        try:
            customer, expires_s = self._verify_cached(metadata.get("authorization", ""), _certificate(context))
        except jwt.InvalidTokenError as error:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, str(error))
        if expires_s < time.time():
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "the token has expired")
        return customer

    def _verify(self, authorization: str, certificate: bytes) -> tuple[int, float]:
        claims = jwt.decode(authorization.removeprefix("Bearer "), jwt.Key.load(self._key.public_key(), "ES256"))
        if claims["cnf"] != _thumbprint(certificate):
            raise jwt.InvalidTokenError("the token was issued to another certificate")
        return self._customers[claims["sub"]], claims["exp"]

    def _validate(self, request: pb.PayRequest, customer: int) -> Transfer:
        """Return the transfer that ``customer`` requests. Raises `ValueError`."""
        payment_id, amount = request.payment_id, request.amount_minor
        payer, payee = self._accounts.get(request.payer_account), self._accounts.get(request.payee_account)
        if not is_payment_id(payment_id):
            raise ValueError("payment_id is not a UUID")
        if payer is None or payer.customer != customer:
            raise ValueError("payer_account is not an account of the caller")
        if payee is None or payee.bank == payer.bank:
            raise ValueError("payee_account is not an account at the other bank")
        if not 0 < amount <= PAYMENT_MAX or request.currency != CURRENCY or len(request.memo) > _MEMO_MAX:
            raise ValueError("amount, currency or memo is invalid")
        return payment_id, payer, payee, amount


async def make_fair_peer(banks: Banks, log: Path, last_agent: bool, password: str) -> FairPeer:
    """Return the fair peer, connected to the banks. Its other calls answer UNIMPLEMENTED."""
    coordinator = await Coordinator.connect(banks, DecisionLog(log), last_agent)
    return FairPeer(coordinator, banks, password)  # type: ignore[abstract]


def _certificate(context: Context) -> bytes:
    return next(iter(context.auth_context()["x509_pem_cert"]))


def _thumbprint(certificate: bytes) -> str:
    return hashlib.sha256(certificate).hexdigest()
