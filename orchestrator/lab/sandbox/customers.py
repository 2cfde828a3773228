"""Test customers, and the routes with which they approve payment requests.

No decline is imitated. The operator empties, freezes, closes or limits a real account, and the customer then uses
the real API. Like a demo user, a test customer has the user name followed by ``123`` as a password.
"""

import asyncio
import hashlib
import json
import re
import secrets
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Annotated, Any, Literal, get_args
from urllib.parse import quote
from uuid import uuid4

import httpx
from fastapi import APIRouter, Depends, Request, Response
from fastapi.responses import JSONResponse
from pydantic import Field

from interbank import Client
from interbank.api_keys import SCOPES
from interbank.deadlines import deadlines
from interbank.money import AMOUNT_MAX
from interbank.names import split_account
from interbank.v1 import access_pb2, account_pb2, admin_pb2
from interbank.v1 import payment_pb2 as pb
from interbank.v1.operator_pb2 import GetStatusRequest
from nodes.core.mandates import format_mandate_id
from nodes.core.models import PAYMENT_ID_BYTES
from nodes.core.process_names import GATEWAY
from nodes.http_api.openapi import KEY_HEADER, REPLAYED_HEADER
from nodes.http_api.payments import IdOrKey, idempotency_key
from nodes.http_api.schemas import JsonRoute, Page, Resource, StrictModel, TransactionResult
from nodes.http_server.problems import Problem, invalid_request
from nodes.security.passwords import hash_password
from orchestrator.admin.client import AdminClient, connect_bank, connect_gateway
from orchestrator.admin.money.accounts import list_accounts
from orchestrator.config.users import read_users
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.sandbox.faults import run_with_fault
from orchestrator.lab.sandbox.files import MERCHANT
from orchestrator.lab.sandbox.state import CurrentSandbox, Sandbox

router = APIRouter(prefix="/v1/test", route_class=JsonRoute)

Decline = Literal["insufficient_funds", "account_frozen", "account_closed", "user_limit_exceeded"]
_PREDEFINED: dict[Decline | None, str] = {
    None: "test-payer",
    "insufficient_funds": "test-no-money",
    "account_frozen": "test-frozen",
    "account_closed": "test-closed",
    "user_limit_exceeded": "test-over-limit",
}
_ACTOR, _WHY = "sandbox", "test customer"
_FLOAT_MINOR = 100_000_000
_AMOUNT = re.compile(rb'"amount_minor"\s*:\s*"?([0-9]{1,16})')
_LINK_SECRET = re.compile(r"[A-Za-z0-9_-]{43}")

_hash_password = lru_cache(len(_PREDEFINED))(hash_password)


class NewMerchant(StrictModel):
    """The registration of a test's own shop. The default name is the user name."""

    name: str = ""
    origins: list[str] = Field(default_factory=list)


class NewCustomer(StrictModel):
    """The request body that creates a test customer."""

    balance_minor: str = Field(default="10000000", pattern="^(0|[1-9][0-9]{0,14})$")
    bank: str = ""
    decline: Decline | None = None
    merchant: NewMerchant | bool = False


class Approval(StrictModel):
    """Who approves. ``password`` is needed only for a user who is neither a test customer nor a demo user."""

    account: str = ""
    password: str = ""


class Refusal(StrictModel):
    """The reason for which payments are to be declined."""

    reason: Decline | None = None


class Customer(Resource):
    """A test customer with its credentials, and the reason for which its payments are declined, if any."""

    user: str
    account: str
    password: str
    api_key: str = ""
    decline: Decline | None = None


@dataclass(frozen=True)
class _Asked:
    """A payment request, as far as its approval depends on it."""

    link_secret: str
    amount_minor: int
    mandate: Mapping[str, Any] | None
    payer: str | None


def hash_predefined_passwords() -> None:
    """Cache the hashes that `Customers.add_predefined` needs. Call this while the gateway starts."""
    for user in _PREDEFINED.values():
        _hash_password(_password_of(user))


def create_api_key(cluster: ClusterHandle, user: str, password: str, daily_limit_minor: int) -> str:
    """Return the secret of a new API key with every scope. This needs only the gateway. Raises `ClientError`."""

    def create() -> str:
        with Client(cluster.config.addresses[GATEWAY], cluster.load_tls()) as client:
            client.login(user, password, renew=False)
            key = client.create_api_key(_ACTOR, SCOPES, password=password, daily_limit_minor=daily_limit_minor)
        return key.secret

    return cluster.retry(create)


class Customers:
    """The test customers of a sandbox. Methods raise `Problem` or `ClientError`. Hold the sandbox's lock."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.by_user: dict[str, Customer] = {}
        self.declined_approvals = Counter[str]()
        """How many declines have been reported, by the common part of the generated idempotency keys."""
        self._sandbox = sandbox
        self._api = sandbox.connect_api(sandbox.cluster.tls_files.certificate)
        self._banks = [name for name, bank in sandbox.config.banks.items() if not bank.ledger]
        """The banks at which the operator can fund an account. The first is the default."""
        self._tokens: dict[str, str] = {}
        self._changing = asyncio.Lock()
        self._float_minor = _FLOAT_MINOR
        """The default payer's opening balance."""
        self._spent_minor = 0
        """How much the default payer has been asked to pay since its last top-up."""

    async def add_predefined(self) -> None:
        """Create the default payer, and one customer for each decline, and return once the cluster is ready.

        Most of the work needs only the gateway, and is done while the other nodes are still starting.
        """
        config, wait_until_ready = self._sandbox.config, partial(self._sandbox.wait_until_ready, is_new=True)
        shop_banks = next(user.accounts for user in read_users(config) if user.name == MERCHANT)
        self._banks.sort(key=lambda bank: bank in shop_banks)  # By default, a payment involves two banks.
        if not self._banks:
            await wait_until_ready()
            return
        if config.banks[self._banks[0]].ceiling is not None:
            await wait_until_ready()  # The opening balances of users.json take up room.
        if (room_minor := await self._read_room(self._banks[0])) is not None:
            self._float_minor = min(_FLOAT_MINOR, room_minor // 10)  # The tests' own customers need the rest.
        wanted = [NewCustomer(balance_minor="0" if reason else str(self._float_minor)) for reason in _PREDEFINED]
        await asyncio.gather(wait_until_ready(), *map(self.add, _PREDEFINED.values(), wanted, strict=False))
        for reason in get_args(Decline):
            await self.make_decline(self.get_predefined(reason), reason)

    def get_predefined(self, reason: Decline | None = None) -> Customer:
        """Return the predefined customer who is declined for ``reason``, or else the default payer."""
        self._require_banks()
        return self.by_user[_PREDEFINED[reason]]

    async def add(self, user: str, wanted: NewCustomer) -> Customer:
        """Create a customer, and return it once its account is open."""
        banks = self._require_banks()
        if (bank := wanted.bank.upper() or banks[0]) not in banks:
            raise invalid_request(("bank", f"must be one of {', '.join(banks)}"))
        customer = Customer(user=user, account=f"{user}@{bank}", password=_password_of(user))
        request = admin_pb2.AddUserRequest(
            name=user,
            role=access_pb2.ROLE_CUSTOMER,
            password_hash=await asyncio.to_thread(_hash_password, customer.password),
            actor=_ACTOR,
            reason=_WHY,
            idempotency_key=str(uuid4()),
        )
        request.accounts.add(bank=bank, opening_minor=int(wanted.balance_minor))
        if wanted.merchant:
            merchant = wanted.merchant if isinstance(wanted.merchant, NewMerchant) else NewMerchant()
            request.merchant.CopyFrom(admin_pb2.Merchant(name=merchant.name or user, origins=merchant.origins))
        async with nullcontext() if self._sandbox.config.banks[bank].ceiling is None else self._changing:
            if (room_minor := await self._read_room(bank)) is not None and int(wanted.balance_minor) > room_minor:
                detail = f"the ceiling of {bank} leaves room for {room_minor} minor units: lower `balance_minor`"
                raise Problem(422, "failed_precondition", detail)
            await self._operate(lambda gateway: gateway.call(request))
            customer.api_key = await asyncio.to_thread(
                create_api_key, self._sandbox.cluster, user, customer.password, AMOUNT_MAX - 1
            )
            await self._read_balance(customer)
        if wanted.decline:
            await self.make_decline(customer, wanted.decline)
        self.by_user[user] = customer
        return customer

    async def make_decline(self, customer: Customer, reason: Decline) -> None:
        """Put the customer into the state in which its payments are declined for ``reason``."""
        async with self._changing:
            if reason == "user_limit_exceeded":
                limits = admin_pb2.UserLimits(per_payment_minor=0)
                request = admin_pb2.ChangeUserRequest(name=customer.user, limits=limits, actor=_ACTOR, reason=_WHY)
                await self._operate(lambda gateway: gateway.call(request, deadlines.slow_call_s))
            elif reason == "account_frozen":
                await self._change_account(customer, pb.TRANSACTION_KIND_FREEZE)
            else:
                balance = await self._read_balance(customer)
                if reason == "account_closed" and balance.reserved_minor:
                    detail = f"{customer.account} cannot be closed: capture or void its authorizations first"
                    raise Problem(422, "failed_precondition", detail)
                if balance.available_minor:
                    await self._change_account(customer, pb.TRANSACTION_KIND_WITHDRAWAL, balance.available_minor)
                if reason == "account_closed":
                    await self._change_account(customer, pb.TRANSACTION_KIND_CLOSE)
            customer.decline = reason

    async def restore_balance(self, user: str, amount_minor: int = 0) -> None:
        """Undo what other tests have done to a predefined customer's balance, before it pays this amount."""
        if user == _PREDEFINED["insufficient_funds"]:
            await self.make_decline(self.get_predefined("insufficient_funds"), "insufficient_funds")
        elif user == _PREDEFINED[None]:
            # The balance would not show the payments that are about to be made, so they are counted instead.
            async with self._changing:
                spent_minor = min(self._spent_minor + amount_minor, AMOUNT_MAX)
                with suppress(Problem):  # If the bank is down or at its ceiling, the payment gets its real result.
                    if spent_minor > self._float_minor // 2:
                        await self._change_account(self.get_predefined(), pb.TRANSACTION_KIND_DEPOSIT, spent_minor)
                        spent_minor = 0
                    self._spent_minor = spent_minor

    async def prepare_for(self, body: bytes) -> None:
        """Restore a predefined balance if a request to the real API names its owner or one of its mandates."""
        for user in self.by_user.keys() & {_PREDEFINED["insufficient_funds"], _PREDEFINED[None]}:
            mandate_suffix = format_mandate_id((bytes(PAYMENT_ID_BYTES), user))[-len(user) :]  # the encoded payer
            if user.encode() in body.lower() or mandate_suffix.encode() in body:
                await self.restore_balance(user, sum(map(int, _AMOUNT.findall(body))))

    async def find_account(self, user: str) -> str:
        """Return the first account of any user."""
        query = account_pb2.ListAccountsRequest(user=user)
        if not (accounts := await self._operate(lambda gateway: list_accounts(gateway, query).accounts)):
            raise Problem(422, "failed_precondition", f"only {user} may pay this request, and has no account")
        return accounts[0].account

    async def find_request(self, name: str, authorization: str, payer: Approval) -> _Asked:
        """Return the caller's payment request with this ID or key, or anyone's request with this link secret."""
        path = f"/v1/payment_requests/{quote(name, safe='')}"
        response = await self._sandbox.api.get(path, headers={"Authorization": authorization})
        if response.is_client_error and _LINK_SECRET.fullmatch(name):
            user = _split(payer.account or self.get_predefined().account)[0]
            response = await self.post_as(user, "/v1/checkout/lookup", {"url": name}, password=payer.password)
            found = _require_success(response)
        else:
            found = _require_success(response)
            name = found["url"].rpartition("/")[2]
        return _Asked(name, int(found["amount_minor"] or 0), found["mandate"], found.get("payer"))

    async def post_as(
        self, user: str, path: str, body: Mapping[str, object], key: bytes = b"", *, password: str = ""
    ) -> httpx.Response:
        """Call the real API in a session of ``user``. The default password is that of a test customer."""

        async def post() -> httpx.Response:
            headers = {b"Authorization": f"Bearer {self._tokens[user]}".encode(), KEY_HEADER.encode(): key}
            return await self._api.post(path, json=body, headers=headers)

        if user in self._tokens and (response := await post()).status_code != HTTPStatus.UNAUTHORIZED:
            return response
        password = password or _password_of(user)
        login = await self._api.post("/v1/sessions", json={"user": user, "password": password})
        if login.status_code == HTTPStatus.UNAUTHORIZED:
            raise invalid_request(("account", f"{user} cannot log in: use a test customer, or send `password`"))
        self._tokens[user] = _require_success(login)["token"]
        return await post()

    def _require_banks(self) -> list[str]:
        if not self._banks:
            raise Problem(422, "failed_precondition", "test customers need a bank without its own ledger: add one")
        return self._banks

    async def _read_room(self, bank: str) -> int | None:
        """Return the minor units that still fit under the bank's ceiling, or None if it has no ceiling."""

        def read() -> int:
            with connect_bank(self._sandbox.config, bank) as node:
                return self._sandbox.cluster.retry(lambda: node.call(GetStatusRequest())).bank.ceiling_room_minor

        return None if self._sandbox.config.banks[bank].ceiling is None else await asyncio.to_thread(read)

    async def _read_balance(self, customer: Customer) -> pb.Balance:
        """Wait for the account, which the gateway opens in the background, and return its balance."""
        poll, bank = self._sandbox.cluster.poll, customer.account.partition("@")[2]
        query = account_pb2.ListAccountsRequest(user=customer.user, bank=bank)
        accounts = await self._operate(lambda gateway: poll(lambda: list_accounts(gateway, query).accounts))
        if not accounts:
            raise Problem(503, "unavailable", f"{bank} does not respond: run `cluster status` to find the cause")
        return accounts[0]

    async def _change_account(
        self, customer: Customer, kind: pb.TransactionKind.ValueType, amount_minor: int = 0
    ) -> None:
        request = account_pb2.ChangeAccountRequest(
            payment_id=str(uuid4()),
            kind=kind,
            account=customer.account,
            amount_minor=amount_minor,
            currency=self._sandbox.config.currency,
            actor=_ACTOR,
            memo=_WHY,
        )
        change = (await self._operate(lambda gateway: gateway.call(request))).payment
        if change.outcome != pb.OUTCOME_COMMITTED:
            reason = pb.DeclineReason.Name(change.reason).removeprefix("DECLINE_REASON_").lower()
            raise Problem(422, "failed_precondition", f"the change to {customer.account} was declined: {reason}")

    async def _operate[Result](self, call: Callable[[AdminClient], Result]) -> Result:
        def run() -> Result:
            with connect_gateway(self._sandbox.config) as gateway:
                return self._sandbox.cluster.retry(partial(call, gateway))

        return await asyncio.to_thread(run)


async def _current_customers(request: Request) -> Customers:
    customers: Customers = request.app.state.customers
    return customers


CurrentCustomers = Annotated[Customers, Depends(_current_customers)]


@router.get("/customers")
async def list_customers(customers: CurrentCustomers) -> Page[Customer]:
    """List the predefined customers."""
    return Page[Customer].whole(map(customers.get_predefined, _PREDEFINED))


@router.post("/customers", status_code=HTTPStatus.CREATED)
async def create_customer(
    sandbox: CurrentSandbox, customers: CurrentCustomers, body: NewCustomer | None = None
) -> Customer:
    """Create a customer that no other test knows."""
    async with sandbox.lock.shared():
        return await customers.add(f"test-{secrets.token_hex(6)}", body or NewCustomer())


@router.post("/customers/{user}/decline")
async def decline_customer(
    sandbox: CurrentSandbox, customers: CurrentCustomers, user: str, body: Refusal | None = None
) -> Customer:
    """Have a customer's payments declined from now on."""
    customer, reason = customers.by_user.get(user), (body or Refusal()).reason or "insufficient_funds"
    if customer is None or user in _PREDEFINED.values():
        raise Problem(404, "not_found", "only a customer from POST /v1/test/customers can be changed: create one")
    if customer.decline not in (None, "insufficient_funds", reason):
        detail = f"{user} already declines with {customer.decline}: create another customer"
        raise Problem(422, "failed_precondition", detail)
    if customer.decline != "account_closed":
        async with sandbox.lock.shared():
            await customers.make_decline(customer, reason)
    return customer


@router.post(
    "/payment_requests/{id:path}/approve", status_code=HTTPStatus.CREATED, response_model=TransactionResult
)
async def approve_request(
    request: Request,
    sandbox: CurrentSandbox,
    customers: CurrentCustomers,
    name: IdOrKey,
    body: Approval | None = None,
) -> Response:
    """Approve a payment request and any mandate, and respond as ``POST /v1/checkout/approve`` does."""
    body = body or Approval()
    async with sandbox.lock.shared():
        asked = await customers.find_request(name, request.headers["authorization"], body)
        if asked.payer and not body.account:
            body.account = await customers.find_account(asked.payer)
    body.account = body.account or customers.get_predefined().account
    return await _approve(request, sandbox, customers, asked, body)


@router.post(
    "/payment_requests/{id:path}/decline", status_code=HTTPStatus.CREATED, response_model=TransactionResult
)
async def decline_request(
    request: Request,
    sandbox: CurrentSandbox,
    customers: CurrentCustomers,
    name: IdOrKey,
    body: Refusal | None = None,
) -> Response:
    """Let a predefined customer try to approve a payment request, and return the declined transaction."""
    async with sandbox.lock.shared():
        asked = await customers.find_request(
            name,
            request.headers["authorization"],
            Approval(account=customers.get_predefined("insufficient_funds").account),
        )
    possible: tuple[Decline, ...] = (
        get_args(Decline) if asked.amount_minor else ("account_frozen", "account_closed")
    )
    if (reason := (body or Refusal()).reason or possible[0]) not in possible:
        raise invalid_request(("reason", f"must be {' or '.join(possible)}, because the request has no amount"))
    payer = Approval(account=customers.get_predefined(reason).account)
    response = await _approve(request, sandbox, customers, asked, payer)
    if response.status_code == HTTPStatus.PAYMENT_REQUIRED:
        payment = json.loads(bytes(response.body))["payment"]
        if payment["reason"] == reason:
            headers = {name: value for name, value in response.headers.items() if not name.startswith("content-")}
            return JSONResponse(payment, HTTPStatus.CREATED, headers)
    return response


async def _approve(
    request: Request, sandbox: Sandbox, customers: Customers, asked: _Asked, payer: Approval
) -> Response:
    account = _split(payer.account)
    user = request.state.initiator = account[0]
    # The generated key changes only after the caller has seen a decline, as the key of a correct client does.
    stem = hashlib.sha256(f"{asked.link_secret} {account}".encode()).hexdigest()[:24]
    key = f"approval-{stem}-{customers.declined_approvals[stem]}"
    request.state.idempotency_key = idempotency_key(request) if KEY_HEADER in request.headers else key
    header = request.headers.get(KEY_HEADER, key).encode("latin-1")
    body = {
        "url": asked.link_secret,
        "payer_account": payer.account,
        "password": payer.password or _password_of(user),
        "grants_mandate": asked.mandate is not None,
        "known_periods": [asked.mandate["period"]] if asked.mandate else [],
    }

    async def send() -> Response:
        await customers.restore_balance(user, asked.amount_minor)
        reply = await customers.post_as(user, "/v1/checkout/approve", body, header, password=payer.password)
        names = "Content-Type", "Request-Id", "Retry-After", REPLAYED_HEADER
        headers = {name: reply.headers[name] for name in names if name in reply.headers}
        return Response(reply.content, reply.status_code, headers)

    response = await run_with_fault(sandbox, request, send)
    if response.status_code == HTTPStatus.PAYMENT_REQUIRED:
        customers.declined_approvals[stem] += 1
    return response


def _split(account: str) -> tuple[str, str]:
    if (parts := split_account(account)) is None:
        raise invalid_request(("account", "must be an account in the form user@BANK"))
    return parts


def _password_of(user: str) -> str:
    return f"{user}123"


def _require_success(response: httpx.Response) -> Any:
    """Return the JSON in a response of the real API, or raise its `Problem`."""
    document = response.json()
    if response.is_error:
        raise Problem(response.status_code, document["code"], document["detail"])
    return document
