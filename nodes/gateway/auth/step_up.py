"""Step-up authentication: the proof, in addition to a session, that a sensitive action requires.

The proof is a passkey's signature, the password, or a recent login. A stolen session is therefore not enough to
create anything that outlasts the session.
"""

from collections.abc import Callable

from google.protobuf.message import Message

from nodes.core.models import Transaction
from nodes.core.users.passkeys import digest_transaction
from nodes.core.users.providers import FreshLogin
from nodes.core.users.registry import User
from nodes.core.validation import format_payment_id
from nodes.gateway.auth.authenticator import Authenticator
from nodes.gateway.auth.passkeys import PasskeyVerifier, digest_request
from nodes.gateway.auth.passwords import PasswordVerifier
from nodes.gateway.auth.sessions import SessionStore
from nodes.gateway.registry.live import LiveRegistry
from nodes.rpc.context import Caller
from nodes.rpc.errors import PermissionDenied, Unauthenticated
from nodes.security.tokens import TokenError, TokenIssuer

RECENT_LOGIN_S = 300
"""How long a login counts as recent, so that it can replace re-entering the password (`authenticate_afresh`)."""


class StepUp:
    """Authenticates the user of a session again. ``clock`` returns Unix time."""

    def __init__(  # noqa: PLR0913
        self,
        registry: LiveRegistry,
        sessions: SessionStore,
        authenticator: Authenticator,
        passwords: PasswordVerifier,
        passkeys: PasskeyVerifier,
        *,
        tokens: TokenIssuer,
        clock: Callable[[], float],
    ) -> None:
        self._registry = registry
        self._sessions = sessions
        self._authenticator = authenticator
        self._passwords = passwords
        self._passkeys = passkeys
        self._tokens = tokens
        self._clock = clock

    async def authenticate_afresh(
        self, caller: Caller, request: Message, password: str, host: str, purpose: object = None
    ) -> User:
        """Authenticate the caller again before a change that outlasts the session, and return the verified user.

        A user who has a passkey must confirm the ``request`` with it. Any other user must enter their password
        again, subject to the rate limits on logins, unless `is_login_fresh` is true for the ``purpose``.

        Raises `PasskeyRequired` or `PermissionDenied`. A wrong password does not raise `Unauthenticated`, because
        clients take that error to mean that the session has ended.
        """
        assert caller.principal is not None
        name = caller.principal.user
        if self.is_passkey_fresh(caller):
            return self.confirm_request(caller, request)
        if password and not self._sessions.provider_of(name):
            try:
                user, _ = await self._passwords.check(name, password, caller, host)
            except Unauthenticated:
                raise PermissionDenied("the password is wrong", [("password", "is wrong")]) from None
            return user
        if not self.can_log_in_afresh(name):
            raise PermissionDenied(
                "this action requires a fresh login, which your login provider cannot confirm: contact the"
                " provider's administrator",
                reason="FRESH_LOGIN_UNSUPPORTED",
            )
        if not self.is_login_fresh(caller, purpose):
            if self._sessions.provider_of(name):
                minutes = RECENT_LOGIN_S // 60
                raise PermissionDenied(
                    f"this action requires a login within the last {minutes} minutes: log in again, and then"
                    " repeat the action",
                    reason="FRESH_LOGIN_REQUIRED",
                )
            raise PermissionDenied(
                "this action requires you to enter your password again", [("password", "is required")]
            )
        return self._sessions.users[name]

    def confirm_request(self, caller: Caller, request: Message) -> User:
        """Require that the caller's passkey has signed exactly ``request``, and return the user.

        Raises the same errors as `authenticate_afresh`.
        """
        return self._confirm(caller, digest_request(request), rpc=request.DESCRIPTOR.name.removesuffix("Request"))

    def confirm_transaction(self, caller: Caller, transaction: Transaction, purchase: bytes = b"") -> str:
        """Like `confirm_request`, but for a transaction. Return the token that proves consent to the banks.

        The principal of a user who has a passkey does not contain that token. ``purchase`` is the
        `digest_purchase` of the call, if the signature of a login may confirm the transaction.
        """
        self._confirm(
            caller, digest_transaction(transaction), purchase, payment_id=format_payment_id(transaction.payment_id)
        )
        try:
            return self._tokens.bank_token(self._tokens.verify(caller.token, caller.binding, self._clock()))
        except TokenError as error:
            raise Unauthenticated(str(error)) from None

    def _confirm(self, caller: Caller, digest: bytes, purchase: bytes = b"", /, **about: str) -> User:
        user = self._sessions.users[self._authenticator.authenticate(caller.token, caller.binding).user]
        passkey = self._passkeys.confirm(caller, user, digest, purchase)
        self._registry.audit.record(caller, "confirm", passkey=passkey.id, **about)
        return user

    def is_passkey_fresh(self, caller: Caller) -> bool:
        """Return whether the caller has a passkey whose confirmation counts as fresh authentication.

        A passkey proves no more than the login with which it was added, so `can_log_in_afresh` must be true.
        """
        assert caller.principal is not None
        return caller.principal.needs_passkey and self.can_log_in_afresh(caller.principal.user)

    def is_login_fresh(self, caller: Caller, purpose: object = None) -> bool:
        """Return whether the caller's login counts as fresh authentication.

        The login must be recent. A recent login through an OIDC provider counts if `can_log_in_afresh` is true. A
        recent login with a password counts only for a change that has a ``purpose``. In the console, the login
        must also have been made for that same purpose, because the console's cookie works without a client
        certificate.
        """
        assert caller.principal is not None
        name, token_id = caller.principal.user, caller.principal.token_id
        session = self._sessions.by_user.get(name, {}).get(token_id)
        if (
            session is None
            or session.expires_at - session.created_at - self._authenticator.remaining_s(token_id) > RECENT_LOGIN_S
        ):
            return False
        if self._sessions.provider_of(name):
            return self.can_log_in_afresh(name)
        if purpose is None:
            return False
        return not caller.identity.is_console or self._sessions.login_purposes.get(token_id) == purpose

    def can_log_in_afresh(self, name: str) -> bool:
        """Return whether a user who has a session can be made to authenticate again.

        This is false if the user's OIDC provider may complete a login without prompting the user.
        """
        provider = self._registry.providers.get(self._sessions.provider_of(name))
        return provider is None or provider.fresh_login != FreshLogin.NEVER
