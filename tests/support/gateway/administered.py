"""A gateway without a network or banks, whose engine, registry, sessions and admin service are real."""

import asyncio
from collections.abc import Iterable
from unittest.mock import AsyncMock, Mock

from cryptography.hazmat.primitives.asymmetric import ec

from interbank.names import Identity, PeerKind
from interbank.v1 import admin_pb2 as pb
from nodes.common.clock import clock as wall_clock
from nodes.common.tasks import cancel_all
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.core.users.changes import DeclaredUser
from nodes.gateway.access import Access
from nodes.gateway.auth.devices import DeviceTokens
from nodes.gateway.auth.passkeys import PasskeySettings
from nodes.gateway.batch import begin_epoch
from nodes.gateway.registry.live import LiveRegistry
from nodes.gateway.services.mail import outbox
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.users.service import AdminService
from nodes.rpc.context import Caller, set_caller
from nodes.security.passwords import hash_password
from nodes.security.signing_keys import TokenKeys
from nodes.security.tokens import TokenIssuer
from tests.support.gateway.engine import OPERATOR, make_engine, settle
from tests.support.registry import ACTOR, banks_request, users_request
from tests.support.timing import Clock

KEY = ec.generate_private_key(ec.SECP256R1())
SHELL = "thumbprint-of-shell"
ORIGINS = "https://pay.example", "https://pay.example:8443", "https://staff.example", "https://10.0.0.1"
BANKS = {name: Bank(name) for name in ("HDFC", "ICICI")}


def hash_cheaply(password: str, like: str = "") -> str:
    """Hash too cheaply for any users file, so that a login takes no time."""
    return hash_password(password, like or "$argon2id$v=19$m=8,t=1,p=1$")


def entry(name: str, role: Role = Role.CUSTOMER, **fields) -> DeclaredUser:
    """Return an entry of users.json whose password is the name followed by 123."""
    return DeclaredUser(name, role, hash_cheaply(f"{name}123"), **fields)


def caller(thumbprint: str = SHELL) -> Caller:
    name = thumbprint.rpartition("-")[2]
    return Caller(Identity("payments.local", PeerKind.CLIENT, name), thumbprint, None)


class Administered:
    """The clock, the key and the store outlast a `start`. The other attributes are those of the newest."""

    mail_secret = b""
    """Set it before a `start` to give the cluster a mail server."""

    def __init__(self, store) -> None:
        self.store, self.clock, self.audit = store, Clock(), Mock()
        self.audit.find_served_marker.return_value = None
        self.passkeys = PasskeySettings("payments.local", "the cluster's id", ORIGINS)
        self._started = []

    async def start(self, start_id: str = "", monotonic: Clock | None = None) -> Access:
        """Start again. The sessions of earlier starts stay usable."""
        if self._started:
            await settle(self.engine)
        self.state = await begin_epoch(self.store, timeout_ms=600_000)
        self.engine = await make_engine(self.state)
        self.registry = LiveRegistry(self.audit, start_id, mail_secret=self.mail_secret)
        banks = Mock(admit=AsyncMock(side_effect=lambda _, banks: self.engine.banks.admit(banks.keys())))
        issuer = TokenIssuer(TokenKeys(KEY), "payments.local")
        clocks = {"clock": self.clock, "monotonic": monotonic or self.clock}
        self.access = Access(
            self.engine,
            self.registry,
            banks,
            issuer,
            "INR",
            self.passkeys,
            devices=DeviceTokens(b"secret"),
            **clocks,
        )
        self.submitter = Submitter(self.engine, self.audit, issuer, self.access.step_up)
        self.admin = AdminService(self.engine, self.audit, self.access, self.submitter)
        self._started.append((self.access, asyncio.create_task(self.engine.run())))
        await self.engine.query(self.access.put_into_force)
        return self.access

    async def close(self) -> None:
        for access, running in self._started:
            access.close()
            await cancel_all(running)

    async def call(self, method: str, request):
        """Call the admin service as the operator."""
        set_caller(OPERATOR)
        return await getattr(self.admin, method)(request, None)

    async def apply(
        self, users: Iterable[DeclaredUser], banks=BANKS, start_id: str = "", **fields
    ) -> dict[str, str]:
        """Apply a file of one page, and return the description of each change of a user."""
        response = await self.apply_page(users, **fields)
        await self.call("ApplyBanks", banks_request(banks, start_id=start_id))
        return {each.name: each.description for each in response.changes}

    async def apply_page(self, users: Iterable[DeclaredUser], **fields) -> pb.ApplyUsersResponse:
        """Send one page as `cluster apply` does: plan the overwrite, and confirm every change of the plan."""
        request = users_request(users, **{"mode": pb.APPLY_MODE_OVERWRITE} | fields)
        if request.mode == pb.APPLY_MODE_OVERWRITE and not request.dry_run:
            request.dry_run = True
            request.confirmed.extend(change.id for change in (await self.call("ApplyUsers", request)).changes)
            request.dry_run = False
        return await self.call("ApplyUsers", request)

    async def add(self, name: str, **fields) -> pb.User:
        fields = {"role": Role.CUSTOMER, "password_hash": hash_cheaply(f"{name}123")} | fields
        return (await self.call("AddUser", pb.AddUserRequest(name=name, actor=ACTOR, reason="why", **fields))).user

    async def change(self, name: str, **fields) -> pb.User:
        request = pb.ChangeUserRequest(name=name, actor=ACTOR, reason="why", **fields)
        return (await self.call("ChangeUser", request)).user

    async def users(self, **fields) -> dict[str, pb.User]:
        return {each.name: each for each in (await self.call("ListUsers", pb.ListUsersRequest(**fields))).users}

    async def log_in(self, name: str, password: str = "", new_password: str = "") -> str:
        return (await self.access.passwords.log_in(name, password or f"{name}123", caller(), new_password)).token


async def deliver(gateway: Administered, mark=outbox.mark_sent) -> list[outbox.Letter]:
    """Return the letters for the queued mails, and ``mark`` each as the sender would."""

    async def send(state):
        letters, now_us = [], wall_clock.now_us()
        for mail in await state.store.tables.mail.due(2**62, 1000):
            if letter := await outbox.prepare(gateway.registry, mail, now_us, state):
                await mark(mail, now_us, state)
                letters.append(letter)
        return letters

    return await gateway.engine.query(send)
