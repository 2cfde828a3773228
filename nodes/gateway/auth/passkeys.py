"""Issues the challenges that passkeys sign, and verifies the signed responses.

A challenge consists of 16 random bytes, a deadline, a digest of the action to be confirmed, and a message
authentication code (MAC). The MAC also covers the session. Its key lasts for one term, so a restart or a failover
invalidates every challenge. An unanswered challenge therefore uses no memory, and an attacker cannot evict other
users' challenges. The gateway stores a challenge only after it has been answered correctly, in order to reject a
replay.

The signed response is sent together with the request that it confirms. The gateway never stores a confirmation for
later use, because an attacker who has stolen the session could use it first.

A login can also sign one payment. Its response must then be sent again with that payment, by the session that the
login has started.
"""

import hmac
import math
import secrets
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256

from cachetools import TTLCache
from google.protobuf.message import Message

from interbank.v1 import passkey_pb2 as pb
from interbank.v1.checkout_pb2 import ApproveRequest
from nodes.common.scheduling.rate_limits import source_of
from nodes.core.users.passkeys import Passkey, passkey_host
from nodes.core.users.registry import User
from nodes.gateway.auth.login_limiter import LoginLimiter
from nodes.rpc.context import Caller
from nodes.rpc.errors import PASSKEY_FIELD, FailedPrecondition, PermissionDenied
from nodes.security import webauthn
from nodes.security.webauthn import CEREMONY_S, Credential, CredentialError

_BODY = struct.Struct("!16sd32s")
"""The random bytes, the deadline in seconds since the start of the term, and the digest."""
_LOGIN, _REGISTRATION = (sha256(purpose).digest() for purpose in (b"login", b"registration"))
_PAYING_LOGIN_S = 60
"""How long after a login its signature can confirm the payment that it covers."""
_NOT_ACCEPTED = (
    "this passkey was not accepted: use another passkey, or ask an operator to look up the reason in the log"
)
"""It gives no reason, because the reason could tell a stranger whether a user exists or is disabled."""
_NOT_ADDED = (
    "this passkey was not added, because the device's response is invalid or unsupported: use another device or"
    " password manager"
)


@dataclass(frozen=True, slots=True)
class PasskeySettings:
    """The passkey settings from cluster.yaml.

    ``origins`` lists the console's origins, in the form in which browsers send them. Those that are also in
    ``customer_origins`` are accepted only from the customers' console, and the others never from there. A captured
    customers' console can therefore not use what a staff member has signed on its pages to log in elsewhere.
    """

    cluster_name: str = ""
    cluster_id: str = ""
    origins: tuple[str, ...] = ()
    is_required_for_staff: bool = False
    customer_origins: tuple[str, ...] = ()


class PasskeyRequired(FailedPrecondition):
    """The call requires confirmation with a passkey, and has changed nothing.

    The caller must repeat the call with the signed response to ``challenge``.
    """

    def __init__(self, challenge: pb.PasskeyChallenge) -> None:
        super().__init__("confirm this with your passkey in the console, or use an API key")
        self.details = [challenge]


def digest_request(request: Message) -> bytes:
    """Return the SHA-256 digest of a request and its type. A passkey signs it to confirm the request.

    Transactions are confirmed with a different digest.
    """
    kind = f"request {request.DESCRIPTOR.full_name} "
    return sha256(kind.encode() + request.SerializeToString(deterministic=True)).digest()


def digest_purchase(approval: ApproveRequest) -> bytes:
    """Return the digest that a login signs in order to confirm ``approval``, or nothing if that is empty.

    The link or the transfer determines the payee and the amount. The payer is not known before the login.
    """
    purchase = ApproveRequest(link=approval.link, transfer=approval.transfer)
    return digest_request(purchase) if approval.ByteSize() else b""


class PasskeyVerifier:
    """Issues and verifies the passkey challenges of one term. ``monotonic`` returns monotonic seconds.

    Every method that takes a credential raises `PermissionDenied` if verification fails, with a message that tells
    the user what to do. Failures count towards the login rate limit of their source. Once that limit is reached,
    a failure raises `ResourceExhausted` instead. A valid credential is accepted regardless of the limit.
    """

    def __init__(self, settings: PasskeySettings, limiter: LoginLimiter, monotonic: Callable[[], float]) -> None:
        self._settings = settings
        self._limiter = limiter
        self._key = secrets.token_bytes(32)
        started_s = monotonic()
        self._elapsed_s: Callable[[], float] = lambda: monotonic() - started_s
        # Unbounded, because a challenge that was evicted could be used again. Each entry has cost a signature.
        self._spent = TTLCache[bytes, None](math.inf, CEREMONY_S, monotonic)
        self._paying_logins = TTLCache[tuple[str, bytes, bytes], bytes](math.inf, _PAYING_LOGIN_S, monotonic)
        """The passkey of each login whose payment has not arrived, by session, purchase and response digest."""

    def require_origin(self, caller: Caller, origin: str) -> None:
        """Raise `FailedPrecondition`, with the reason, unless passkeys work on a page at ``origin``."""
        if origin not in self._origins_of(caller):
            raise FailedPrecondition(self._explain_origin(caller), reason="PASSKEY_WRONG_ORIGIN")

    def begin_login(self, caller: Caller, origin: str, purchase: bytes = b"") -> pb.PasskeyChallenge:
        """Return a login challenge that any user's passkey can sign. Raises the same error as `require_origin`.

        ``purchase`` is the result of `digest_purchase`, if the login also confirms a payment.
        """
        self.require_origin(caller, origin)
        return pb.PasskeyChallenge(options=webauthn.request_options(self._issue("", purchase or _LOGIN)))

    def read_login(self, caller: Caller, text: str) -> Credential:
        """Parse the response to a login challenge. Pass the result to `verify_login`."""
        return self._parse(caller, text)

    def verify_login(
        self, caller: Caller, credential: Credential, passkeys: Sequence[Passkey], purchase: bytes = b""
    ) -> Passkey:
        """Return the passkey that signed the credential. ``passkeys`` belong to the user that it identifies."""
        with self._spending(caller, credential, "", purchase or _LOGIN):
            return webauthn.verify_signature(credential, passkeys)

    def expect_purchase(self, session: str, purchase: bytes, text: str, signer: Passkey) -> None:
        """Let the session of a verified login present that login's response ``text`` once, for ``purchase``."""
        self._paying_logins[session, purchase, sha256(text.encode()).digest()] = signer.credential

    def begin_registration(self, caller: Caller, user: User, origin: str, *, link: str = "") -> str:
        """Return the WebAuthn options for creating a passkey.

        The challenge in the options later serves as proof that ``user`` has authenticated. It is bound to the
        caller's session or, if ``link`` is given, to the activation link with that token.
        """
        challenge = self._issue(link or _session_of(caller), _REGISTRATION)
        cluster = self._settings.cluster_name, self._settings.cluster_id
        return webauthn.creation_options(origin, challenge, cluster, user.name, user.passkeys)

    def verify_registration(self, caller: Caller, text: str, name: str, now_us: int, *, link: str = "") -> Passkey:
        """Return the passkey that the browser has created with the options from `begin_registration`."""
        credential = self._parse(caller, text)
        with self._spending(caller, credential, link or _session_of(caller), _REGISTRATION):
            return Passkey(webauthn.verify_creation(credential), passkey_host(credential.origin), name, now_us)

    def confirm(self, caller: Caller, user: User, digest: bytes, purchase: bytes = b"") -> Passkey:
        """Return the passkey with which ``user`` has confirmed ``digest``, or ``purchase``, in this call.

        Raises `PasskeyRequired`, with a new challenge, if the call contains no passkey credential.
        """
        if not caller.passkey_credential:
            options = webauthn.request_options(self._issue(_session_of(caller), digest), user.passkeys)
            raise PasskeyRequired(pb.PasskeyChallenge(options=options))
        # The login has verified this exact response, so only the passkey's removal can have invalidated it.
        response = sha256(caller.passkey_credential.encode()).digest()
        signer = self._paying_logins.pop((_session_of(caller), purchase, response), None)
        if passkey := next((each for each in user.passkeys if each.credential == signer), None):
            return passkey
        credential = self._parse(caller, caller.passkey_credential)
        with self._spending(caller, credential, _session_of(caller), digest):
            return webauthn.verify_signature(credential, user.passkeys)

    def _issue(self, session: str, digest: bytes) -> bytes:
        body = _BODY.pack(secrets.token_bytes(16), self._elapsed_s() + CEREMONY_S, digest)
        return body + self._authentication_code(body, session)

    def _authentication_code(self, body: bytes, session: str) -> bytes:
        return hmac.digest(self._key, body + session.encode(), "sha256")

    def _parse(self, caller: Caller, text: str) -> Credential:
        try:
            return webauthn.parse_credential(text)
        except CredentialError as error:
            raise self._count_failure(
                caller,
                "the browser's passkey response cannot be read: try again, or use another browser",
                str(error),
            ) from None

    @contextmanager
    def _spending(self, caller: Caller, credential: Credential, session: str, digest: bytes) -> Iterator[None]:
        """Check the challenge and the origin, and spend the challenge if the block verifies the credential."""
        body, code = credential.challenge[: _BODY.size], credential.challenge[_BODY.size :]
        if not hmac.compare_digest(code, self._authentication_code(body, session)):
            raise self._count_failure(
                caller, "this passkey prompt belongs to another session, or was issued before a restart: try again"
            )
        _, deadline_s, signed_digest = _BODY.unpack(body)
        if deadline_s <= self._elapsed_s():
            raise self._count_failure(
                caller, f"this passkey prompt has expired after {CEREMONY_S // 60} minutes: try again"
            )
        if body in self._spent:
            raise self._count_failure(caller, "the answer to this passkey prompt has already been used: try again")
        if signed_digest != digest:
            raise self._count_failure(caller, "the passkey confirmed something other than this request: try again")
        if credential.origin not in self._origins_of(caller):
            raise self._count_failure(caller, self._explain_origin(caller))
        try:
            yield
        except CredentialError as error:
            raise self._count_failure(
                caller, _NOT_ADDED if digest == _REGISTRATION else _NOT_ACCEPTED, str(error)
            ) from None
        self._spent[body] = None

    def _origins_of(self, caller: Caller) -> list[str]:
        return [
            origin
            for origin in filter(passkey_host, self._settings.origins)
            if (origin in self._settings.customer_origins) == caller.identity.is_customer_console
        ]

    def _explain_origin(self, caller: Caller) -> str:
        if not (origins := self._origins_of(caller)):
            return (
                "passkeys need a console with a host name, such as localhost, and do not work at an IP address:"
                " ask the cluster's operator to set console.address or console.public_url in cluster.yaml"
            )
        return f"passkeys do not work at this address: open this page at {origins[0]}"

    def _count_failure(self, caller: Caller, message: str, cause: str = "") -> PermissionDenied:
        """Return the error for an invalid credential. Raises `ResourceExhausted` after too many of them."""
        self._limiter.charge(*_limit_keys(caller))
        return PermissionDenied(message, [(PASSKEY_FIELD, message)], cause=cause)


def _session_of(caller: Caller) -> str:
    assert caller.principal is not None
    return caller.principal.token_id


def _limit_keys(caller: Caller) -> tuple[str, str]:
    """Return the user and the source for the login limit.

    A signature cannot be guessed, so the limit only tells a failing client to back off. It counts no real user,
    whom strangers could otherwise keep out. A session is its own source.
    """
    source = caller.principal.token_id if caller.principal else f"{caller.identity.uri} {source_of(caller.host)}"
    return f"passkeys at {source}", source
