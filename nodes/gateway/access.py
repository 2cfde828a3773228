"""Applies the registry of users and banks to the sessions, limits, bank connections and accounts of one term."""

import asyncio
import time
from collections.abc import Callable

from interbank.v1 import operator_pb2 as pb
from nodes.common.clock import clock
from nodes.core.limits import UserLimits
from nodes.core.users.registry import NO_LIMITS
from nodes.gateway.auth.api_keys import ApiKeyVerifier
from nodes.gateway.auth.authenticator import Authenticator
from nodes.gateway.auth.devices import DeviceTokens
from nodes.gateway.auth.login_limiter import LoginLimiter
from nodes.gateway.auth.oidc import OidcLogins
from nodes.gateway.auth.passkeys import PasskeySettings, PasskeyVerifier
from nodes.gateway.auth.passwords import PasswordVerifier
from nodes.gateway.auth.sessions import SessionStore
from nodes.gateway.auth.step_up import StepUp
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.registry.bank_dialer import BankDialer
from nodes.gateway.registry.limits import ConfiguredLimits
from nodes.gateway.registry.live import NOT_APPLIED, LiveRegistry
from nodes.gateway.registry.opening import AccountOpener
from nodes.gateway.registry.payees import PayeeDirectory
from nodes.security.outgoing_proxy import Proxy
from nodes.security.tokens import TokenIssuer
from nodes.telemetry.warning_codes import WarningCode, add_warning


class Access:
    """The components that determine which users and banks the gateway serves.

    Call `put_into_force` at start-up and after each `cluster apply`. Keep ``opener`` running, and call `close` at
    the end of the term. ``clock`` returns Unix time, and ``monotonic`` returns seconds on a monotonic clock.
    """

    def __init__(  # noqa: PLR0913
        self,
        engine: PaymentEngine,
        registry: LiveRegistry,
        banks: BankDialer,
        issuer: TokenIssuer,
        currency: str,
        passkeys: PasskeySettings,
        *,
        devices: DeviceTokens,
        default_limits: UserLimits = NO_LIMITS,
        proxy: Proxy | None = None,
        clock: Callable[[], float] = clock.now_s,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self.registry = registry
        self.currency = currency
        self.default_limits = default_limits
        # Authenticating a read can write, which must neither wait in the reader's queue nor be refused.
        query = engine.query_at_once
        self.sessions = SessionStore(
            registry,
            issuer,
            query,
            clock,
            monotonic,
            devices=devices,
            requires_staff_passkeys=passkeys.is_required_for_staff,
        )
        self.api_keys = ApiKeyVerifier(registry, issuer, query, clock, monotonic)
        self.authenticator = Authenticator(self.sessions, self.api_keys, issuer, clock, monotonic)
        limiter = LoginLimiter(monotonic)
        self.passwords = PasswordVerifier(registry, self.sessions, query, limiter, devices)
        self.passkeys = PasskeyVerifier(passkeys, limiter, monotonic)
        self.requires_staff_passkeys = passkeys.is_required_for_staff
        self.code_limiter = LoginLimiter(monotonic)
        """Limits guesses of activation codes. It is separate, so that invented links evict no login's bucket."""
        self.step_up = StepUp(
            registry, self.sessions, self.authenticator, self.passwords, self.passkeys, tokens=issuer, clock=clock
        )
        self.oidc = OidcLogins(registry, engine.query, proxy, monotonic=monotonic)
        self.payees = PayeeDirectory(clock)
        self.opener = AccountOpener(engine, registry, issuer)
        self.in_force = asyncio.Event()
        self._coordinator = engine.coordinator
        self._coordinator.listed = set()
        self._membership = engine.banks
        self._banks = banks
        self._loss = ""
        self._limits = ConfiguredLimits(engine.coordinator.limiter, currency, default_limits)
        self.sessions.on_user = self.api_keys.on_user = self._limits.use_user
        registry.on_changed.append(self._limits.use_merchants)

    def close(self) -> None:
        """Stop the threads that logins use."""
        self.passwords.close()
        self.oidc.close()

    async def put_into_force(self, state: GatewayState) -> None:
        """Load the registry and, if it is open, start serving its users and banks.

        Call this in an engine query.
        """
        await self.registry.load(state.store.registry)
        self._coordinator.retired.update(self.registry.retired)
        self._loss = await self.registry.explain_loss(state)
        if self.registry.is_open:
            self._limits.use_banks(self.registry.banks)
            self._limits.use_merchants(await state.store.registry.read_merchants())
            await self.opener.count(state)
            await self._banks.admit(state.store, self.registry.banks)
            await self.passwords.load(state.store)
            await self.sessions.load(state.store)
            self.api_keys.recheck()
            self.in_force.set()
        else:  # Unavailable rather than unknown, so that an operator's command is retried.
            self._membership.admit(self.registry.banks.keys())

    def is_starting(self) -> bool:
        """Return whether the registry has yet to take effect, or a connected bank is still opening accounts."""
        return not self.in_force.is_set() or bool(self.opener.remaining)

    def describe(self, status: pb.GetStatusResponse) -> None:
        """Add to ``status`` how much of each limit is used, and what the gateway is waiting for."""
        self._limits.describe(status)
        status.gateway.opening_banks.extend(sorted(self._coordinator.opening))
        for warning in self.opener.warnings():
            add_warning(status, warning.code, warning.text, warning.subject)
        if not self.in_force.is_set():
            if status.is_ready:
                add_warning(
                    status,
                    WarningCode.DATABASE_DIVERGED if self._loss else WarningCode.NOT_APPLIED,
                    self._loss or f"the gateway is not serving any users: it is {NOT_APPLIED}",
                )
            else:
                status.not_ready_reason = NOT_APPLIED
