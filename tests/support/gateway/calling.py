"""The gateway's services without a network, called by the names of their methods."""

import asyncio
from datetime import UTC
from uuid import uuid4

import pytest

from interbank.v1 import (
    account_pb2,
    activation_pb2,
    admin_pb2,
    api_key_pb2,
    checkout_pb2,
    file_pb2,
    passkey_pb2,
    payment_group_pb2,
    payment_pb2,
    payout_pb2,
)
from nodes.gateway.auth.passkeys import PasskeyRequired
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.credentials.activation import ActivationService
from nodes.gateway.services.credentials.api_keys import ApiKeyService
from nodes.gateway.services.credentials.passkeys import PasskeyService
from nodes.gateway.services.payments.files import FileService
from nodes.gateway.services.payments.groups import PaymentGroupService
from nodes.gateway.services.payouts.service import PayoutService
from nodes.rpc.context import set_caller
from nodes.rpc.errors import RpcError
from tests.support.authenticator import Authenticator
from tests.support.gateway.administered import ORIGINS
from tests.support.gateway.engine import settle
from tests.support.gateway.enrolling import CONSOLE, CONTEXT
from tests.support.gateway.switch import Switch


def payment(payer="alice", payee="bob", **changes):
    accounts = {"payer_account": f"{payer}@HDFC", "payee_account": f"{payee}@HDFC"}
    return {"payment_id": str(uuid4()), **accounts, "amount_minor": 5, "currency": "INR", **changes}


def approval(link, **changes):
    return {"payment_id": str(uuid4()), "link": link, "payer_account": "alice@HDFC", **changes}


def assert_fields(message, **expected):
    assert {name: getattr(message, name) for name in expected} == expected


async def refusal(call) -> str:
    """Return the status code with which a call fails, followed by the fields that the error names."""
    with pytest.raises(RpcError) as raised:
        await call
    return " ".join([raised.value.code.name, *dict(raised.value.violations)])


class Services(Switch):
    """HDFC votes yes on whatever a call starts. A ``session`` is a caller, or the name of a user to log in."""

    async def start(self):
        self.consents, merchant = [], {"merchant": {"name": "Shop"}, "accounts": [{"bank": "HDFC"}]}
        await self.enrolling.declare(staff=None)
        await self.gateway.change("alice", **merchant | {"merchant": {"name": "Attic"}})
        await self.gateway.add("bob", **merchant)
        await self.connect()
        return self

    async def fail_over(self):
        await self.enrolling.start()
        await self.connect()

    async def call(self, session, method, credential="", **fields):
        gateway = self.gateway
        services = {
            passkey_pb2: PasskeyService(gateway.engine, gateway.audit, gateway.access),
            activation_pb2: ActivationService(gateway.engine, gateway.audit, gateway.access, gateway.submitter),
            api_key_pb2: ApiKeyService(gateway.engine, gateway.access),
            account_pb2: AccountService(gateway.engine, gateway.submitter),
            file_pb2: FileService(gateway.engine, gateway.audit, gateway.registry, "INR", UTC),
            payout_pb2: PayoutService(gateway.engine, gateway.audit, gateway.access, gateway.submitter),
            payment_group_pb2: PaymentGroupService(gateway.engine, gateway.audit),
            payment_pb2: self.payments,
            checkout_pb2: self.checkout,
            admin_pb2: gateway.admin,
        }
        messages = next(module for module in services if hasattr(module, f"{method}Request"))
        if method in ("CompletePasskeyLogin", "AddPasskey", "Activate"):
            fields["credential"] = credential
        session = await self.log_in(session) if isinstance(session, str) else session
        set_caller(session._replace(passkey_credential=credential))
        request = getattr(messages, f"{method}Request")(**fields)
        task = asyncio.create_task(getattr(services[messages], method)(request, CONTEXT))
        while not task.done():
            await settle(gateway.engine)
            self.consents += [each.prepare.consent for each in gateway.engine.coordinator.in_flight.values()]
            self.vote()
        return task.result()

    async def order(self, session, method, **fields):
        """Start a transaction, by default under a new payment ID, and return it."""
        response = await self.call(session, method, **{"payment_id": str(uuid4())} | fields)
        return getattr(response, "payment", response)


ORIGIN, OTHER_PORT, OTHER_HOST, IP_ADDRESS = ORIGINS


class Passkeys(Services):
    """Also answers the gateway's passkey challenges."""

    async def challenge(self, session, method, **fields) -> str:
        with pytest.raises(PasskeyRequired) as refusal:
            await self.call(session, method, **fields)
        return refusal.value.details[0].options

    async def confirm(self, session, device, method, **fields):
        return await self.call(
            session, method, device.sign(await self.challenge(session, method, **fields)), **fields
        )

    async def add_first(self, user="alice", password=""):
        """Return the user's new session and the device."""
        session, device = await self.log_in(user, CONSOLE), Authenticator(ORIGIN)
        fields = {"origin": ORIGIN, "name": "Phone", "password": password or f"{user}123"}
        begun = await self.call(session, "BeginPasskeyRegistration", **fields)
        added = await self.call(session, "AddPasskey", device.create(begun.options), name="Phone")
        return self.as_token(added.login.token), device

    async def log_in_to_add(self, provider):
        """Return a new session of the provider's user with the subject "subject", and the passkey's options."""
        request = self.enrolling.provider.log_in(provider, await self.enrolling.begin(provider), "subject")
        request.passkey_origin = ORIGIN
        set_caller(CONSOLE)
        done = await self.enrolling.oidc.CompleteLogin(request, CONTEXT)
        return self.as_token(done.login.token), done.passkey_options

    async def add_first_at(self, provider):
        (session, options), device = await self.log_in_to_add(provider), Authenticator(ORIGIN)
        added = await self.call(session, "AddPasskey", device.create(options), name="Phone")
        return self.as_token(added.login.token), device

    async def add_further(self, session, known, origin=ORIGIN):
        device = Authenticator(origin)
        begun = await self.confirm(session, known, "BeginPasskeyRegistration", origin=origin, name="Key")
        added = await self.call(session, "AddPasskey", device.create(begun.options), name="Key")
        return added.passkey.id, device

    async def login_options(self):
        return (await self.call(CONSOLE, "BeginPasskeyLogin", origin=ORIGIN)).challenge.options

    async def log_in_with(self, device, **fields):
        done = await self.call(CONSOLE, "CompletePasskeyLogin", device.sign(await self.login_options()), **fields)
        return self.as_token(done.login.token)

    @property
    def decisions(self):
        return self.gateway.engine.coordinator.last_sequence
