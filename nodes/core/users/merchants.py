"""Validation of a merchant's display name and web origins.

Payers rely on both, so an invalid value is always rejected and never silently corrected.

Sources: WHATWG URL Standard (host parsing, the serialization of an origin); W3C Secure Contexts (loopback hosts);
Unicode's property Default_Ignorable_Code_Point; RFC 5892, appendix A, and The Unicode Standard, chapters 12 and 13
(where a joiner changes the shape of letters).
"""

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address

from idna import valid_contextj
from msgspec.structs import replace

from interbank.sanitize import describe_character
from nodes.core.users.registry import Merchant, RegistryError

NAME_MAX = 64
"""The maximum length of a merchant's name, in Unicode code points."""
ORIGINS_MAX = 16

_INVISIBLE = re.compile(
    r"[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\ufffc\U0001d159"
    r"\U000e0100-\U000e01ef]"
)
"""Matches the characters that are invisible even though `str.isprintable` accepts them."""
_ZWNJ, _ZWJ = "\u200c", "\u200d"
_VIRAMA_CLASS = 9
_JOINER_BEFORE_VIRAMA = re.compile(r"[\u09b0\u09f0]\u200d\u09cd|\u0cb0\u200d\u0ccd|[\u0d9a-\u0dc6]\u200d\u0dca")
"""Matches valid uses of a joiner that IDNA does not allow.

These are the full form of the letter ra in Bengali and Kannada, and touching letters in Sinhala.
"""
_KANA_VOICING_MARKS = "\u3099\u309a"
_LOOKALIKES = str.maketrans(
    "авсԁенһіјкӏморԛѕтԝхуαβεηικμνορτχυζıɑɡ01ǀłø",
    "abcdehhijklmopqstwxyabehikmnoptxyziagolllo",
)
"""Maps Cyrillic, Greek and other characters to the Latin letters that they resemble in lower or upper case."""
_LATIN_IMITATORS = frozenset({"GREEK", "CYRILLIC", "ARMENIAN", "CHEROKEE", "COPTIC", "LISU"})
"""The scripts that have too many look-alikes of Latin letters to list. Source: UTS #39, mixed-script detection."""
_CAPITAL_I = re.compile("[I\u0399\u0406\u04c0]")
_URL = re.compile(
    r"(?P<scheme>https?)://(?P<host>[a-z0-9.-]{1,253}|\[[0-9a-f:]{2,39}\])(:(?P<port>[0-9]{1,5}))?([/?#].*)?",
    re.ASCII | re.IGNORECASE,
)
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_NUMBER = re.compile(r"[0-9]+|0x[0-9a-f]*")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_ORIGIN_RULE = (
    "must be written like https://shop.example or https://shop.example:8443: in lower case, with the host in ASCII"
    " (punycode), and without a default port, path, trailing slash, user name or wildcard"
)


def parse_merchant(
    name: str, origins: Sequence[str], *, is_cashier: bool = False, float_minor: int = 0, is_sandbox: bool = False
) -> Merchant:
    """Validate a merchant's name and origins, and return the `Merchant`.

    Raises `ValueError` with a message that identifies the invalid part.
    """
    part = "the merchant's name"
    try:
        validate_merchant_name(name)
        for number, origin in enumerate(origins, 1):
            part = f"origin {number}"
            validate_origin(origin, is_sandbox=is_sandbox)
    except ValueError as error:
        raise ValueError(f"{part} {error}") from None
    if len(origins) > ORIGINS_MAX or len(set(origins)) < len(origins):
        raise ValueError(f"a merchant can have up to {ORIGINS_MAX} origins, each listed once")
    if float_minor and not is_cashier:
        raise ValueError("only a cashier can have a float")
    return Merchant(name, tuple(origins), is_cashier, float_minor)


def keep_float(old: Merchant | None, new: Merchant | None) -> Merchant | None:
    """Return ``new``, with the stored size of the float if ``new`` is a cashier and states no size."""
    if old and new and new.is_cashier and not new.float_minor:
        return replace(new, float_minor=old.float_minor)
    return new


def validate_merchant_name(name: str) -> str:
    """Return ``name`` if it is safe to show to payers, and otherwise raise `ValueError`."""
    if len(name) > NAME_MAX or not any(map(str.isalnum, name)):
        raise ValueError(f"must be at most {NAME_MAX} characters long, and contain at least one letter or digit")
    for character in name:
        if character not in (_ZWNJ, _ZWJ) and (not character.isprintable() or _INVISIBLE.match(character)):
            raise ValueError(f"must be one line of visible characters: remove {describe_character(character)}")
    for index, character in enumerate(name):
        if character in (_ZWNJ, _ZWJ) and not _shapes_letters(name, index):
            raise ValueError(
                "must contain a zero-width joiner or non-joiner only where it changes the shape of the letters:"
                f" remove {describe_character(character)} at position {index + 1}"
            )
    if name != " ".join(name.split()):
        raise ValueError("must use single spaces between words, and must not start or end with a space")
    return name


class MerchantNames:
    """Finds merchants by name, ignoring case, spacing, punctuation, accents and common look-alike letters.

    ``merchants`` maps each user name to the user's registration, if any.
    """

    def __init__(self, merchants: Mapping[str, Merchant | None]) -> None:
        self._names = {user: merchant.name for user, merchant in merchants.items() if merchant}
        self._holders: dict[str, set[str]] = {}
        for user, name in self._names.items():
            for skeleton in _skeletons(name):
                self._holders.setdefault(skeleton, set()).add(user)

    def holders(self, name: str) -> set[str]:
        """Return the users whose merchant name a payer could mistake for ``name``."""
        return {user for skeleton in _skeletons(name) for user in self._holders.get(skeleton, ())}

    def require_unique(self, users: Iterable[str]) -> None:
        """Raise `RegistryError` if one of the merchants in ``users`` could be mistaken for another merchant."""
        for user in users:
            if other := min(self.holders(self._names[user]) - {user}, default=""):
                raise RegistryError(
                    f"{user} cannot have the merchant name {self._names[user]!r}, because payers could mistake it"
                    f" for {self._names[other]!r}, the merchant name of {other}: choose another name, or first"
                    f" change or remove the merchant name of {other}"
                )
            for word in re.findall(r"\w+", self._names[user]):
                if "LATIN" in (scripts := set(map(_script, word))) and scripts & _LATIN_IMITATORS:
                    raise RegistryError(
                        f"the merchant name of {user} could imitate another name, because {word!r} mixes"
                        " alphabets: write each word in one alphabet"
                    )


def takes_new_name(old: Merchant | None, new: Merchant | None) -> bool:
    """Return whether a change registers or renames a merchant.

    Only such a change needs a unique name, so merchants who have shared a name since release 2.0.0 keep working.
    """
    return new is not None and (old is None or old.name != new.name)


def _skeletons(name: str) -> set[str]:
    """Return the forms in which a name is compared. A capital I may stand for an i, or imitate a small L."""
    name = unicodedata.normalize("NFKD", name)
    return {_letters(form.casefold()).translate(_LOOKALIKES) for form in {name, _CAPITAL_I.sub("l", name)}}


def _letters(name: str) -> str:
    """Return the letters and digits of a name, and the marks that its script spells with, such as vowel signs."""
    kept = ""
    for character in name:
        is_own_mark = (
            kept and unicodedata.category(character)[0] == "M" and _script(character) == _script(kept[-1])
        )
        if (
            (character.isalnum() and _script(character) != "MODIFIER")
            or is_own_mark
            or character in _KANA_VOICING_MARKS
        ):
            kept += character
    return kept


def _shapes_letters(name: str, index: int) -> bool:
    """Return whether the zero-width joiner or non-joiner at ``index`` affects how the word is written.

    Anywhere else, it could only serve to disguise a name.
    """
    if index == 0 or not unicodedata.name(name[index - 1], ""):
        return False
    if unicodedata.combining(name[index - 1]) == _VIRAMA_CLASS:
        # This is stricter than IDNA, which even accepts a virama that is attached to a letter of another script.
        return index > 1 and _script(name[index - 2]) == _script(name[index - 1])
    return bool(_JOINER_BEFORE_VIRAMA.match(name, index - 1)) or valid_contextj(name, index)


@lru_cache(4096)
def _script(character: str) -> str:
    return unicodedata.name(character, "").partition(" ")[0]


def validate_origin(origin: str, *, is_sandbox: bool = False) -> str:
    """Return ``origin`` if it is valid, and otherwise raise `ValueError`.

    A valid origin is written exactly as a browser serializes it, and uses https unless its host is a loopback
    host. A sandbox accepts http for every host, because a shop under test often runs in another container.
    """
    if not (url := _URL.fullmatch(origin)):
        raise ValueError(_ORIGIN_RULE)
    scheme = url["scheme"].lower()
    port = int(url["port"] or _DEFAULT_PORTS[scheme])
    if not 0 < port < 2**16:
        raise ValueError("must have a port from 1 to 65535")
    try:
        host, is_loopback = _parse_host(url["host"].lower())
    except ValueError:
        raise ValueError("must have a host like shop.example, 192.0.2.1 or [2001:db8::1]") from None
    if scheme == "http" and not (is_loopback or is_sandbox):
        raise ValueError("must start with https://, unless its host is localhost, 127.0.0.1 or [::1]")
    serialized = f"{scheme}://{host}" if port == _DEFAULT_PORTS[scheme] else f"{scheme}://{host}:{port}"
    if origin != serialized:
        raise ValueError(f"must be written as a browser writes an origin: {serialized}")
    return origin


def _parse_host(host: str) -> tuple[str, bool]:
    """Return the host as a browser serializes it, and whether it is a loopback host.

    Raises `ValueError` if the host is invalid.
    """
    if host.startswith("["):
        address = IPv6Address(host[1:-1])
        # Python versions disagree on how to write an IPv4-mapped address, and on whether it is a loopback address.
        if address.ipv4_mapped:
            raise ValueError(host)
        return f"[{address}]", address.is_loopback
    labels = host.split(".")
    # Browsers also interpret hosts such as 127.1 and 0x7f000001 as IP addresses.
    if _NUMBER.fullmatch(labels[-1]):
        return host, IPv4Address(host).is_loopback
    if not all(map(_LABEL.fullmatch, labels)):
        raise ValueError(host)
    return host, labels[-1] == "localhost"
