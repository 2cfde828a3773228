"""The types of the values in cluster.yaml, such as durations, addresses and names, and their parsers.

Every scalar arrives as text (see `strict_yaml`). A parser raises ValueError with a message that can follow the
name of the key.
"""

import re
from collections.abc import Callable
from ipaddress import ip_network
from typing import Annotated

from pydantic import AfterValidator, BeforeValidator, ValidationInfo

from interbank.money import normalize_currency
from interbank.names import (
    CLIENT_NAME_RULE,
    CLUSTER_NAME_RULE,
    encode_address,
    fold_user,
    is_address,
    is_client_name,
    is_cluster_name,
    normalize_bank,
    split_address,
)
from interbank.sanitize import describe_character
from nodes.common.durations import parse_duration
from nodes.common.location import parse_postgres_url
from nodes.core.funding.sepa import PAIN_VERSIONS
from nodes.core.process_names import API, CONSOLE, CUSTOMER_CONSOLE
from nodes.core.users.providers import DISCOVERY_RULE, is_endpoint
lazy from nodes.presentation.mails import list_languages

URL_FILE_PARAMETERS = ("sslrootcert", "sslcert", "sslkey", "sslcrl")
"""The parameters of a PostgreSQL URL whose values are paths."""
SUPERVISED = "supervised"
"""The value of ``database`` that selects the PostgreSQL server that the supervisor runs."""
_DURATION_MAX_S = 3600.0
_TIME_OF_DAY = re.compile("([01]?[0-9]|2[0-3]):[0-5][0-9]")
LOOPBACK_HOST = re.compile(r"localhost|127(\.[0-9]+){3}|::1", re.IGNORECASE)
_RESERVED_NAMES = (API, CONSOLE, CUSTOMER_CONSOLE, "ca", "gateway", "operator", "proxy", "shell")
_START_LIMIT = re.compile(r"(?P<starts>[0-9]{1,4}) starts in (?P<window>\S+)")


def _parse_duration(value: object) -> float:
    seconds = parse_duration(value)
    if not 0 < seconds <= _DURATION_MAX_S:
        raise ValueError("must be more than 0 and at most 1h")
    return seconds


def parse_long_duration(value: object) -> float:
    """Return a duration from 1s to 1h in seconds."""
    if (seconds := _parse_duration(value)) < 1:
        raise ValueError("must be at least 1s")
    return seconds


def parse_idle_timeout(value: object) -> float:
    """Return a duration from 10s to 1h in seconds."""
    # A page reports its user's activity at most every five seconds, and a session lasts an hour in any case.
    if not 10 <= (seconds := parse_duration(value)) <= _DURATION_MAX_S:
        raise ValueError("must be from 10s to 1h, such as 15m")
    return seconds


def parse_start_limit(value: object) -> tuple[int, float]:
    """Return the number of starts and the period in seconds, for text such as ``5 starts in 10s``."""
    match = _START_LIMIT.fullmatch(value) if isinstance(value, str) else None
    if match is None or int(match["starts"]) < 1:
        raise ValueError(f"{value!r} is not of the form '5 starts in 10s'")
    return int(match["starts"]), _parse_duration(match["window"])


def parse_count(value: object) -> int:
    """Return a whole number from 1 to 999999999."""
    if not (isinstance(value, str) and re.fullmatch("[1-9][0-9]{0,8}", value)):
        raise ValueError(f"{value!r} is not a whole number above 0")
    return int(value)


def parse_rate_limit(value: object) -> int | None:
    """Return a number of requests per second, or None for ``off``."""
    return None if value == "off" else parse_count(value)


def parse_retention(value: object) -> int | None:
    """Return a number of days, or None for ``forever``."""
    if value == "forever":
        return None
    if not (isinstance(value, str) and re.fullmatch("[1-9][0-9]{0,4}d", value)):
        raise ValueError(f"{value!r} is not a number of days; write a value such as 400d, or `forever`")
    return int(value[:-1])


def parse_time_of_day(value: object) -> str:
    """Return one time of day on the 24-hour clock."""
    if not (isinstance(value, str) and _TIME_OF_DAY.fullmatch(value)):
        raise ValueError(f"{value!r} is not a time of day; write one time on the 24-hour clock, such as 03:00")
    return value


def parse_times(value: object) -> str:
    """Return one time of day, or a list of them, as comma-separated text."""
    times: list[object] = value if isinstance(value, list) and value else [value]
    for each in times:
        if not (isinstance(each, str) and _TIME_OF_DAY.fullmatch(each)):
            raise ValueError(f"{each!r} is not a time of day; write 17:00, or a list such as ['09:00', '17:00']")
    return ",".join(map(str, times))


def parse_closing_interval(value: object, info: ValidationInfo) -> int | str:
    """Return the value of ``close_every`` in seconds, or ``month``."""
    if info.data.get("close_at"):
        raise ValueError("cannot be combined with close_at")
    if value == "month":
        return "month"
    advice = "write a value such as 15m, 1h or 24h, or `month`"
    try:
        seconds = parse_duration(value)
    except ValueError:
        raise ValueError(f"{value!r} is not an interval; {advice}") from None
    if not (seconds and seconds.is_integer()) or 86_400 % seconds:
        raise ValueError(f"must divide a day into equal parts of whole seconds; {advice}")
    return int(seconds)


def validate_path(value: object) -> object:
    """Accept one line of text that is not empty."""
    if not (isinstance(value, str) and value and value.isprintable()):
        raise ValueError(f"{value!r} is not the path of a file")
    return value


def validate_secret_path(value: object) -> object:
    """Accept the path of a file with secret URLs, but not such a URL itself, which messages would then show."""
    if "://" in str(value):
        raise ValueError("must be the path of a file; put the URLs into that file")
    return validate_path(value)


def parse_language(text: str) -> str:
    """Accept the tag of a language in which the gateway can write mail."""
    if text.lower() not in list_languages():
        raise ValueError(f"must be one of {', '.join(list_languages())}")
    return text.lower()


def parse_pain_version(value: object) -> str:
    """Return a version of pain.001 with two digits, even if YAML has read it as a number."""
    if (version := str(value).zfill(2)) not in PAIN_VERSIONS:
        raise ValueError(f"must be {' or '.join(PAIN_VERSIONS)}")
    return version


def parse_repository(value: object) -> object:
    """Accept the address of a restic repository that contains no password, or ``env:NAME``."""
    if not (isinstance(value, str) and value and value.isprintable()):
        raise ValueError("must be a restic repository, such as sftp:vault.example.com:payments")
    if re.search(r"://[^/@]*:[^/]*@", value):
        raise ValueError("must not contain a password: write env:NAME, and put the address into that variable")
    if value.startswith("env:") and not re.fullmatch(r"env:[A-Za-z_]\w*", value):
        raise ValueError("must name an environment variable after `env:`, as in env:OFFSITE_REPOSITORY")
    return value


def _parse_address(text: str) -> str:
    if not is_address(text):
        raise ValueError(
            f"{text!r} is not host:port with a port from 1 to 65535, such as localhost:50052 or '[::1]:50052'"
        )
    return encode_address(text)


def parse_listen(text: str, info: ValidationInfo) -> str:
    """Complete a host without a port, such as 0.0.0.0 or ::, with the port of ``address``."""
    if text.isdigit():  # a resolver would interpret it as an IPv4 address
        raise ValueError(f"{text!r} is not host:port; write 0.0.0.0:{text} to listen on all interfaces")
    port = split_address(info.data.get("address", ":1"))[1]
    return _parse_address(next(filter(is_address, (f"{text}:{port}", f"[{text}]:{port}")), text))


def parse_database(text: str) -> str:
    """Accept `SUPERVISED` or a PostgreSQL URL."""
    return text if text == SUPERVISED else parse_postgres_url(text)


def parse_network(text: str) -> str:
    """Return a network in its canonical CIDR notation."""
    try:
        return str(ip_network(text.replace("%", "?")))  # an IPv6 zone may contain any text, and matches nothing
    except ValueError:
        raise ValueError(f"{text!r} is not a network, such as 10.1.0.0/16 or 10.1.2.3/32") from None


def parse_public_url(text: str) -> str:
    """Return the URL as browsers write it in the header Origin."""
    scheme, _, authority = text.lower().removesuffix("/").partition("://")
    default_port = ":443" if scheme == "https" else ":80"
    address = next(filter(is_address, (authority, authority + default_port)), None)
    if scheme not in ("http", "https") or address is None:
        raise ValueError(f"{text!r} must be a scheme and a host without a path, such as https://pay.example.org")
    if scheme == "http" and not LOOPBACK_HOST.fullmatch(split_address(address)[0]):
        raise ValueError(f"{text!r} must begin with https://, because callers send credentials to it")
    return f"{scheme}://{encode_address(address).removesuffix(default_port)}"


def expand_replica(value: object) -> object:
    """Expand a replica that is written as an address alone into a block of keys."""
    return {"address": value} if isinstance(value, str) else value


def check_discovery_url(url: str, info: ValidationInfo) -> str:
    """Accept a URL that is a valid endpoint for the ``issuer`` of the same section."""
    if not is_endpoint(url, info.data.get("issuer", url)):
        raise ValueError(DISCOVERY_RULE)
    return url


def require(is_valid: Callable[[str], bool], message: str) -> AfterValidator:
    """Return a validator whose error consists of the rejected value followed by ``message``."""

    def validate(value: str) -> str:
        if is_valid(value):
            return value
        # A pasted no-break space looks like a space, so the rule alone would seem to be satisfied.
        if invisible := next((character for character in value if not character.isprintable()), ""):
            raise ValueError(f"{value!r} contains {describe_character(invisible)}, and {message}")
        raise ValueError(f"{value!r} {message}")

    return AfterValidator(validate)


Seconds = Annotated[float, BeforeValidator(_parse_duration)]
Address = Annotated[str, AfterValidator(_parse_address)]
Currency = Annotated[str, AfterValidator(normalize_currency)]
ClusterName = Annotated[str, require(is_cluster_name, f"is not a valid name for a cluster: {CLUSTER_NAME_RULE}")]
BankName = Annotated[str, AfterValidator(normalize_bank)]
PageLink = Annotated[
    str,
    require(
        lambda url: bool(re.fullmatch(r"https?://[^\s/]\S*|mailto:\S+@\S+", url)),
        "is not a valid link: write a URL such as https://example.org/help or mailto:help@example.org",
    ),
]
OperatorName = Annotated[
    str,
    require(
        lambda name: name.isprintable() and 0 < len(name.strip()) <= 60, "must be one line of 1 to 60 characters"
    ),
]
ClientName = Annotated[
    str,
    AfterValidator(fold_user),
    require(
        lambda name: name not in _RESERVED_NAMES,
        "is reserved for one of the cluster's own certificates; choose another name",
    ),
    require(is_client_name, f"is not a valid name for a client: {CLIENT_NAME_RULE}"),
]
