"""Validation of names, IDs and addresses, and the identities that certificates contain.

Names appear in paths, logs and certificates, so an invalid name is rejected and never sanitized. An account is
written as a user and a bank, such as ``bob@HDFC``. This pair identifies the account, because a user has at most
one account at each bank.

Names are case-insensitive. The canonical form is lower case for a user and upper case for a bank. The
``normalize_*`` functions convert input to the canonical form, and the ``is_*`` functions accept only that form.
Only ASCII letters are converted, so that a character such as the Kelvin sign or a dotless i cannot turn into part
of someone else's name.

A certificate contains exactly one URI, ``spiffe://<cluster>/<path>`` (SPIFFE X.509-SVID, section 2). The path
alone determines the kind of principal:

==================  ========  ==========================
path                kind      name for TLS (DNS)
==================  ========  ==========================
``gateway``         GATEWAY   ``gateway.<cluster>``
``bank/HDFC``       BANK      ``hdfc.bank.<cluster>``
``client/shell``    CLIENT    ``shell.client.<cluster>``
``operator``        OPERATOR  ``operator.<cluster>``
==================  ========  ==========================

gRPC for Python tells a client only whether the DNS name in the server's certificate matched. Every certificate
therefore repeats its identity as a DNS name, and every client requires the name that it expects. As a result, a
bank that listens at another bank's address fails the handshake.
"""

import re
from base64 import urlsafe_b64decode
from binascii import b2a_base64, crc32
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from ipaddress import IPv6Address
from uuid import UUID, uuid5
from zoneinfo import ZoneInfo

from interbank.sanitize import describe_character, is_one_line, quote

_RESERVED_BANK_NAMES = "API|AUDIT|CLIENT|CONSOLE|GATEWAY|HEALTH-CHECKER|OPERATOR|OUTBOX|PROXY|SHELL|SUPERVISOR"
"""In lower case these name other files, certificates and targets of commands, and some disks ignore case."""
_BANK_NAME = re.compile(rf"(?=.{{1,32}}$)(?!({_RESERVED_BANK_NAMES})$)[A-Z0-9]+(-[A-Z0-9]+)*")
_USER_NAME = re.compile(r"(?!.*\.\.)[a-z0-9][a-z0-9._-]{0,63}(?<!\.)")
_ACCOUNT_MAX = 64 + 1 + 32
_CLIENT_NAME = re.compile(r"[a-z][a-z0-9-]{0,31}")
_CLUSTER_NAME = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*")
_CLUSTER_NAME_MAX = 100
_ADDRESS = re.compile(
    r"((?=[^:]{1,253}\.?:)[\w-]{1,63}(\.[\w-]{1,63})*\.?|\[(?P<ipv6>[0-9A-Fa-f:.]{2,45}(%[\w.-]{1,32})?)\])"
    r":(?P<port>[0-9]{1,5})",
    re.ASCII,
)
_HOST_MAX = 254
_PORT_MAX = 65535
_TIME_ZONE_MAX = 64
_UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
_IBAN = re.compile(r"[A-Z]{2}[0-9]{2}[A-Z0-9]{1,30}")
_IBAN_LABEL = re.compile(r"^IBAN(NUMBER|NUMMER|NR|NO)?(?=[A-Z]{2}[0-9]{2})")
_BIC = re.compile(r"[A-Z]{6}[A-Z2-9][A-NP-Z0-9]([A-Z0-9]{3})?")
_NIL_UUID = "00000000-0000-0000-0000-000000000000"
_KEY_NAMESPACE = UUID("6f0c1f6e-5b0a-4c57-9d3e-1b7a2c8e4f90")

_URL_SAFE = bytes.maketrans(b"+/", b"-_")

TRANSACTION_ID_PREFIX = "txn_"
_TRANSACTION_ID = re.compile(rf"{TRANSACTION_ID_PREFIX}([A-Za-z0-9_-]{{27,111}})")
_UUID_BYTES, _CHECKSUM_BYTES = 16, 3

BANK_NAME_RULE = "1 to 32 characters from A-Z and 0-9, with single hyphens between them"
USER_NAME_RULE = "1 to 64 characters from a-z, 0-9, _, - and single inner dots, starting with a letter or digit"
CLIENT_NAME_RULE = "1 to 32 characters from a-z, 0-9 and -, starting with a letter"
CLUSTER_NAME_RULE = "a lower-case DNS name of at most 100 characters, such as payments.local"
_KEY_TEXT_MAX = 255
KEY_TEXT_RULE = f"must be up to {_KEY_TEXT_MAX} characters on one line, not blank, and not a transaction ID"
PAYMENT_ID_RULE = "must be a UUID in lower case with hyphens, and not all zeros"
TRANSACTION_ID_RULE = f"must be a complete and unchanged transaction ID, which begins with {TRANSACTION_ID_PREFIX}"


def is_payment_id(text: str) -> bool:
    """Return whether ``text`` is a valid payment ID (see `PAYMENT_ID_RULE`)."""
    return _UUID.fullmatch(text) is not None and text != _NIL_UUID


def payment_id_from_key(key: UUID | str) -> str:
    """Return the payment ID for an idempotency key, following the rule in payment.proto.

    A UUID, or a string that contains a UUID with hyphens in upper or lower case, is used as the ID itself. Any
    other string is converted to the version 5 UUID of its exact UTF-8 bytes. Raises ValueError if the key is
    blank, is the nil UUID, is a transaction ID, or is neither a string nor a UUID.
    """
    text = str(key) if isinstance(key, UUID) else key
    if not isinstance(text, str):
        raise ValueError(f"{key!r} is not an idempotency key: write a UUID, or text like 'order-1042'")
    if not text.strip() or text == _NIL_UUID:
        raise ValueError(f"{text!r} is an empty idempotency key: write one such as 'order-1042'")
    if parse_transaction_id(text):  # A caller who means to repeat that transaction would make a second one.
        raise ValueError(
            "a transaction ID is not an idempotency key: to repeat a transaction, use the key that it was ordered"
            " with; for a new transaction, choose a new key"
        )
    return lower if _UUID.fullmatch(lower := text.lower()) else str(uuid5(_KEY_NAMESPACE, text))


def format_transaction_id(payment_id: bytes, initiator: str) -> str:
    """Return the transaction ID for a 16-byte payment ID and the ``initiator`` who ordered the transaction.

    The ID encodes both values, so it is unique in the cluster and can be looked up without an index. It ends with
    a checksum, so that a mistyped or truncated ID does not identify another transaction.
    """
    key = payment_id + initiator.encode()
    encoded = b2a_base64(key + (crc32(key) >> 8).to_bytes(_CHECKSUM_BYTES), newline=False)
    return TRANSACTION_ID_PREFIX + encoded.translate(_URL_SAFE, b"=").decode()


def parse_transaction_id(text: str) -> tuple[bytes, str] | None:
    """Return the payment ID and the initiator that a transaction ID encodes, or None if ``text`` is not valid."""
    if match := _TRANSACTION_ID.fullmatch(text):
        with suppress(ValueError):
            decoded = urlsafe_b64decode(match[1] + "==")
            payment_id, initiator = decoded[:_UUID_BYTES], decoded[_UUID_BYTES:-_CHECKSUM_BYTES].decode()
            if is_user_name(initiator.removeprefix("@")) and format_transaction_id(payment_id, initiator) == text:
                return payment_id, initiator
    return None


def split_transaction_id(text: str) -> tuple[str, str]:
    """Return the payment ID, as a UUID string, and the initiator that a transaction ID encodes.

    If ``text`` is not a transaction ID, the result is ``(text, "")``.
    """
    if (key := parse_transaction_id(text)) is None:
        return text, ""
    payment_id, initiator = key
    return str(UUID(bytes=payment_id)), initiator


def transaction_id_from_key(key: UUID | str, user: str) -> str:
    """Return the ID of the transaction that ``user`` orders with this idempotency key. Raises ValueError."""
    return format_transaction_id(UUID(payment_id_from_key(key)).bytes, fold_user(user))


def id_from_name(name: UUID | str) -> str:
    """Return a transaction ID unchanged, or convert an idempotency key to its payment ID. Raises ValueError."""
    return name if isinstance(name, str) and parse_transaction_id(name) else payment_id_from_key(name)


def split_name(name: UUID | str) -> tuple[str, str]:
    """Return ``(id, "")`` for a transaction ID or a UUID, and ``("", key)`` for any other idempotency key.

    The gateway receives IDs and keys in separate fields, because a key must find only the caller's own
    transactions. Raises ValueError for an invalid key.
    """
    found = id_from_name(name)
    return (found, "") if found in (name, str(name).lower()) else ("", str(name))


def is_key_text(text: str) -> bool:
    """Return whether the gateway can store an idempotency key as it was written (`KEY_TEXT_RULE`)."""
    is_reserved = text == _NIL_UUID or parse_transaction_id(text) is not None
    return len(text) <= _KEY_TEXT_MAX and is_one_line(text) and bool(text.strip()) and not is_reserved


def is_bank_name(text: str) -> bool:
    """Return whether ``text`` is a valid bank name in its canonical form (see `BANK_NAME_RULE`)."""
    return _BANK_NAME.fullmatch(text) is not None


def is_user_name(text: str) -> bool:
    """Return whether ``text`` is a valid user name in its canonical form (see `USER_NAME_RULE`)."""
    return _USER_NAME.fullmatch(text) is not None


def is_client_name(text: str) -> bool:
    """Return whether ``text`` is a valid name for a client program (see `CLIENT_NAME_RULE`)."""
    return _CLIENT_NAME.fullmatch(text) is not None


def is_cluster_name(text: str) -> bool:
    """Return whether ``text`` is a valid name for a cluster (see `CLUSTER_NAME_RULE`)."""
    return len(text) <= _CLUSTER_NAME_MAX and _CLUSTER_NAME.fullmatch(text) is not None


def fold_user(text: str) -> str:
    """Convert a user name to lower case, without validating it. Text that is not ASCII is left unchanged."""
    return text.lower() if text.isascii() else text


def fold_bank(text: str) -> str:
    """Convert a bank name to upper case, without validating it. Text that is not ASCII is left unchanged."""
    return text.upper() if text.isascii() else text


def fold_node(text: str) -> str:
    """Convert a bank name to upper case, and the name of a component such as ``gateway`` to lower case."""
    return text.lower() if fold_bank(text) in _RESERVED_BANK_NAMES.split("|") else fold_bank(text)


def match_name(text: str, known: Iterable[str]) -> str:
    """Return the one name in ``known`` that equals ``text`` when case is ignored, or else ``text`` itself."""
    matches = [name for name in known if fold_user(name) == fold_user(text)]
    return matches[0] if len(matches) == 1 else text


def normalize_user(text: str) -> str:
    """Return the canonical name of a user: ``Bob`` is ``bob``. Raises ValueError."""
    if not is_user_name(user := fold_user(text)):
        raise _invalid_name(text, "user", USER_NAME_RULE)
    return user


def normalize_bank(text: str) -> str:
    """Return the canonical name of a bank: ``hdfc`` is ``HDFC``. Raises ValueError."""
    if (bank := fold_bank(text)) in _RESERVED_BANK_NAMES.split("|"):
        raise ValueError(f"{text!r} is reserved, and not a valid name for a bank: choose one such as {bank}-BANK")
    if not is_bank_name(bank):
        raise _invalid_name(text, "bank", BANK_NAME_RULE)
    return bank


def normalize_account(text: str) -> str:
    """Return the canonical form of an account: ``Bob@hdfc`` is ``bob@HDFC``. Raises ValueError."""
    if account := split_account(text):
        return "@".join(account)
    raise _invalid_name(text, "account", "write user@BANK, such as bob@HDFC")


def fold_iban(text: str) -> str:
    """Return a pasted IBAN in upper case, without its label and the marks between its groups, unvalidated."""
    return _IBAN_LABEL.sub("", fold_bank(re.sub(r"[\W_]", "", text)))


def normalize_iban(text: str) -> str:
    """Return an IBAN (ISO 13616) as `fold_iban` does. Raises ValueError."""
    if not _IBAN.fullmatch(iban := fold_iban(text)):
        raise ValueError(f"{quote(text)} is not an IBAN, such as DE89370400440532013000")
    if int("".join(str(int(each, 36)) for each in iban[4:] + iban[:4])) % 97 != 1:
        raise ValueError(f"the IBAN {iban} has wrong check digits: look for a typing error")
    return iban


def normalize_bic(text: str) -> str:
    """Return a BIC (ISO 9362) in upper case and without the default branch, XXX. Raises ValueError."""
    if not _BIC.fullmatch(bic := fold_bank(text)):
        raise ValueError(f"{quote(text)} is not a BIC of 8 or 11 characters, such as HDFCINBB")
    return bic[:8] + bic[8:].removesuffix("XXX")


def _invalid_name(text: str, kind: str, rule: str) -> ValueError:
    stray = re.search(r"[^A-Za-z0-9@._-]", text)
    found = f" (it contains {describe_character(stray[0])})" if stray else ""
    what = "an account" if kind == "account" else f"a valid name for a {kind}"
    return ValueError(f"{quote(text)} is not {what}{found}: {rule}")


def split_account(text: str) -> tuple[str, str] | None:
    """Return the canonical (user, bank) of an account written ``user@BANK`` in any case, or else None."""
    # Accounts recur; a text too long to be one is not cached.
    return _split_account(text) if len(text) <= _ACCOUNT_MAX else None


@lru_cache(maxsize=65_536)
def _split_account(text: str) -> tuple[str, str] | None:
    user, _, bank = text.partition("@")
    user, bank = fold_user(user), fold_bank(bank)
    if is_user_name(user) and is_bank_name(bank):
        return user, bank
    return None


def is_address(text: str) -> bool:
    """Return whether ``text`` is ``host:port``, such as ``localhost:50052`` or ``[::1]:50052``.

    The port must be from 1 to 65535. The host can be any name that a resolver might know, including ``my_bank``,
    ``Pay.Example.org.`` and internationalized names.
    """
    try:
        match = _ADDRESS.fullmatch(encode_address(text))
        if match and match["ipv6"]:
            IPv6Address(match["ipv6"])
    except ValueError:
        return False
    return match is not None and 1 <= int(match["port"]) <= _PORT_MAX


def is_address_list(text: str) -> bool:
    """Return whether ``text`` is one host:port, or several with commas between them."""
    return all(map(is_address, text.split(",")))


def split_address(address: str) -> tuple[str, int]:
    """Return the host and the port of ``host:port``. The brackets around an IPv6 host are removed."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def encode_address(address: str) -> str:
    """Return host:port with the host in ASCII (IDNA), which gRPC and certificates need. Raises ValueError."""
    host, colon, port = address.rpartition(":")
    if len(host) > _HOST_MAX:  # the codec takes quadratic time
        raise ValueError(f"the host {quote(host)} has more than {_HOST_MAX} characters")
    return f"{host.encode('idna').decode()}{colon}{port}"


class PeerKind(Enum):
    """The kind of principal that a certificate identifies. The values match ``interbank.v1.PeerKind``."""

    CLIENT = 1
    OPERATOR = 2
    BANK = 3
    GATEWAY = 4
    PROXY = 5
    API = 6


@dataclass(frozen=True, slots=True)
class Identity:
    """The principal of a certificate. ``name`` is empty except for banks and clients."""

    cluster: str
    kind: PeerKind
    name: str = ""

    @property
    def is_console(self) -> bool:
        """Whether this is the web console, which is a client with a reserved name that many people use at once."""
        return self.name in ("console", "customer-console") and self.kind is PeerKind.CLIENT

    @property
    def is_customer_console(self) -> bool:
        """Whether this is the console that faces the internet, which the gateway accepts only for customers."""
        return self.name == "customer-console" and self.kind is PeerKind.CLIENT

    @property
    def path(self) -> str:
        """The path of the SPIFFE URI, without the leading slash."""
        kind = self.kind.name.lower()
        return f"{kind}/{self.name}" if self.name else kind

    @property
    def uri(self) -> str:
        """The certificate's only URI."""
        return f"spiffe://{self.cluster}/{self.path}"

    @property
    def tls_name(self) -> str:
        """The DNS name that clients require when they connect to this identity."""
        return ".".join([*reversed(self.path.lower().split("/")), self.cluster])


def parse_identity(uri: str) -> Identity:
    """Return the identity in a SPIFFE URI; raises ValueError for any other URI."""
    scheme, _, rest = uri.partition("://")
    cluster, _, path = rest.partition("/")
    kind, _, name = path.partition("/")
    named = {"bank": (PeerKind.BANK, _BANK_NAME), "client": (PeerKind.CLIENT, _CLIENT_NAME)}
    single = {each.name.lower(): each for each in PeerKind if each.name.lower() not in named}
    if scheme == "spiffe" and is_cluster_name(cluster):
        if path in single:
            return Identity(cluster, single[path])
        if kind in named and named[kind][1].fullmatch(name):
            return Identity(cluster, named[kind][0], name)
    raise ValueError(f"not a SPIFFE ID of a payment cluster: {uri[:200]!r}")


def parse_time_zone(name: str) -> ZoneInfo:
    """Return the time zone with this IANA name. Raises ValueError."""
    # ZoneInfo imports the name's folder from tzdata, which for a deep one takes seconds on Python 3.15.
    if len(name) <= _TIME_ZONE_MAX:
        with suppress(KeyError, ValueError, OSError, TypeError):
            return ZoneInfo(name)
    raise ValueError(f"{name!r} is not an IANA time zone, such as Asia/Kolkata or UTC")
