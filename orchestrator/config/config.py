"""Reads cluster.yaml strictly and reports all mistakes at once, each with its line and key.

YAML has traps that would only show in production: ``NO`` is false, ``12:30`` is 750, and of two equal keys
the last wins. Here scalars keep their written text, duplicate keys are errors, and the model of each key
decides what its value means.
"""

import re
from collections.abc import Callable, Iterator
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, PrivateAttr, ValidationError

from interbank.money import EXPONENTS
from interbank.names import (
    BANK_NAME_RULE,
    CLIENT_NAME_RULE,
    CLUSTER_NAME_RULE,
    is_address,
    is_bank_name,
    is_client_name,
    is_cluster_name,
)
from orchestrator.config.folder import ClusterFolder
from orchestrator.config.yaml_text import Mistake, YamlDocument
from orchestrator.output.errors import CommandError
from orchestrator.output.formats import parse_duration
from orchestrator.proxy.addresses import GATEWAY, Link, make_links

_DURATION_MAX_S = 3600.0
_EVERYWHERE = ("0.0.0.0", "[::]")  # noqa: S104 - looked for, not listened at
_THIS_MACHINE = re.compile(r"localhost|127\..*|0\.0\.0\.0|\[::1?\]")
_OTHERS_NAMES = ("ca", "gateway", "operator", "shell")
"""Names of certificates that every cluster has anyway."""
_GIVE_UP = re.compile(r"(?P<starts>[0-9]{1,4}) starts in (?P<window>\S+)")


class ConfigMistaken(Exception):
    """cluster.yaml cannot be used; ``mistakes`` lists everything that is wrong with it."""

    def __init__(self, path: Path, mistakes: list[Mistake]) -> None:
        self.mistakes = sorted(mistakes, key=lambda mistake: mistake.line)
        super().__init__("\n".join(self._write(path, mistake) for mistake in self.mistakes))

    @staticmethod
    def _write(path: Path, mistake: Mistake) -> str:
        place = f"{path.name}:{mistake.line}: " if mistake.line else f"{path}: "
        return f"{place}{mistake.key}: {mistake.message}" if mistake.key else f"{place}{mistake.message}"


# -- values -------------------------------------------------------------------------


def _check_duration(value: object) -> float:
    seconds = parse_duration(value)
    if not 0 < seconds <= _DURATION_MAX_S:
        raise ValueError("must be more than 0 and at most 1h")
    return seconds


def _parse_give_up(value: object) -> tuple[int, float]:
    match = _GIVE_UP.fullmatch(value) if isinstance(value, str) else None
    if match is None or int(match["starts"]) < 1:
        raise ValueError(f"{value!r} is not of the form '5 starts in 10s'")
    return int(match["starts"]), _check_duration(match["window"])


def _check_address(value: str) -> str:
    if is_address(value):
        return value
    if value.rpartition(":")[2].isdecimal() and is_address(f"{value.rpartition(':')[0]}:1"):
        raise ValueError(f"{value!r} is not host:port: the port must be from 1 to 65535")
    raise ValueError(f"{value!r} is not host:port, such as localhost:50052")


def _refuse_unless(is_right: Callable[[str], bool], complaint: str) -> AfterValidator:
    """Return a check that refuses any other value with itself and ``complaint``."""

    def check(value: str) -> str:
        if not is_right(value):
            raise ValueError(f"{value!r} {complaint}")
        return value

    return AfterValidator(check)


def _check_path(value: object) -> object:
    if value == "":
        raise ValueError("must be the path of a file; remove the key to use the default")
    if isinstance(value, str) and not value.isprintable():
        raise ValueError(f"{value!r} is not the path of a file")
    return value


Duration = Annotated[float, BeforeValidator(_check_duration)]
"""In seconds."""
Address = Annotated[str, AfterValidator(_check_address)]
Currency = Annotated[str, _refuse_unless(EXPONENTS.__contains__, "is not a known ISO 4217 code, such as INR")]
ClusterName = Annotated[
    str, _refuse_unless(is_cluster_name, f"is not a valid name for a cluster: {CLUSTER_NAME_RULE}")
]
BankName = Annotated[str, _refuse_unless(is_bank_name, f"is not a valid name for a bank: {BANK_NAME_RULE}")]
ClientName = Annotated[
    str,
    _refuse_unless(lambda name: name not in _OTHERS_NAMES, "is the name of another certificate"),
    _refuse_unless(is_client_name, f"is not a valid name for a client: {CLIENT_NAME_RULE}"),
]


class _Model(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class GatewayConfig(_Model):
    """Where the gateway listens, and how long banks may take to vote."""

    address: Address = "localhost:50052"
    payment_timeout: Duration = 2.0


class BankConfig(_Model):
    """Where a bank listens, and whether it is started here or by somebody on another host."""

    address: Address
    runs: Literal["here", "elsewhere"] = "here"

    @property
    def is_elsewhere(self) -> bool:
        """Whether its process, books and logs are on another host."""
        return self.runs == "elsewhere"


class RestartConfig(_Model):
    """How nodes that exit are restarted: the first delay, the longest, and when to give up."""

    backoff: Duration = 0.1
    max_backoff: Duration = 5.0
    give_up_after: Annotated[tuple[int, float], BeforeValidator(_parse_give_up)] = (5, 10.0)
    """Give up after this many starts within this many seconds."""


class LivenessConfig(_Model):
    """How often each node is asked for its status, and how long it may be silent before it is restarted."""

    interval: Duration = 0.5
    hung_after: Duration = 5.0


class ClusterConfig(_Model):
    """The whole of cluster.yaml, with the folder that contains it."""

    name: ClusterName = "payments.local"
    profile: Literal["standard", "test"] = "standard"
    currency: Currency = "INR"
    gateway: GatewayConfig = GatewayConfig()
    banks: dict[BankName, BankConfig]
    clients: tuple[ClientName, ...] = ()
    users: Annotated[Path, BeforeValidator(_check_path)] = Path("users.json")
    restart: RestartConfig = RestartConfig()
    liveness: LivenessConfig = LivenessConfig()
    _folder: ClusterFolder = PrivateAttr()

    def model_post_init(self, folder: ClusterFolder) -> None:
        """Take the folder from the validation context, since it is not written in the file."""
        self._folder = folder

    @property
    def folder(self) -> ClusterFolder:
        """The folder of everything that the cluster creates."""
        return self._folder

    @property
    def is_test(self) -> bool:
        """Whether faults may be injected into this cluster; only this key permits it, never the environment."""
        return self.profile == "test"

    @property
    def elsewhere(self) -> dict[str, str]:
        """The addresses of the banks that run on other hosts."""
        return {name: bank.address for name, bank in self.banks.items() if bank.is_elsewhere}

    @property
    def addresses(self) -> dict[str, str]:
        """The address of each node, the gateway first."""
        return {GATEWAY: self.gateway.address, **{name: bank.address for name, bank in self.banks.items()}}

    @property
    def links(self) -> tuple[Link, ...]:
        """The links between the nodes of a test cluster; none in any other."""
        return make_links(self.addresses) if self.is_test else ()

    def address_for(self, caller: str, server: str) -> str:
        """Return where ``caller`` reaches ``server``: through their link, if there is one."""
        links = {(link.caller, link.server): link.address for link in self.links}
        return links.get((caller, server), self.addresses[server])


def advise_export(bank: str) -> str:
    """Return how to get new files to a bank that runs on another host."""
    return f"{bank} runs elsewhere: run `cluster export {bank}` and copy the result to its host"


def require_test_profile(config: ClusterConfig, what: str) -> None:
    """Raise `CommandError` unless cluster.yaml has the profile test."""
    if not config.is_test:
        raise CommandError(
            f"{what} need a test cluster: if this one has no real money, write `profile: test` into "
            f"{config.folder.config}, then run `cluster down` and `cluster up`"
        )


# -- reading ------------------------------------------------------------------------


_BLOCKS: dict[tuple[str, ...], type[_Model]] = {
    (): ClusterConfig,
    ("gateway",): GatewayConfig,
    ("restart",): RestartConfig,
    ("liveness",): LivenessConfig,
}
"""The model of each block; that of a single bank is not included."""


def load(path: Path) -> ClusterConfig:
    """Read cluster.yaml; raises `ConfigMistaken`. The path ``users`` is returned absolute."""
    path = path.absolute()
    try:
        document = YamlDocument(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise ConfigMistaken(path, [Mistake(0, "", f"cannot be read: {error.strerror}")]) from error
    except UnicodeDecodeError as error:
        raise ConfigMistaken(path, [Mistake(0, "", "is not UTF-8 text")]) from error
    if not document.is_yaml:
        raise ConfigMistaken(path, document.mistakes)
    mistakes = [*document.mistakes, *_find_clashes(document)]
    try:
        config = ClusterConfig.model_validate(document.content, context=ClusterFolder(path.parent, path.name))
    except ValidationError as error:
        raise ConfigMistaken(
            path, [*mistakes, *(_explain(found, document) for found in error.errors())]
        ) from error
    if mistakes:
        raise ConfigMistaken(path, mistakes)
    return config.model_copy(update={"users": path.parent / config.users})


def _explain(found: Any, document: YamlDocument) -> Mistake:
    """Translate an error of pydantic into the terms of cluster.yaml."""
    key = tuple(str(part) for part in found["loc"] if part != "[key]")
    message = found["msg"].removeprefix("Value error, ")
    match found["type"]:
        case "extra_forbidden":
            near = get_close_matches(key[-1], _BLOCKS.get(key[:-1], BankConfig).model_fields, n=1)
            advice = (
                f"did you mean {near[0]}?"
                if near
                else "`cluster init` writes a cluster.yaml that explains all keys"
            )
            message = f"there is no such key; {advice}"
        case "missing":
            message = "is missing"
        case "model_type" | "model_attributes_type" | "dict_type":
            message = f"must be a block of keys, not {str(found['input'])[:40]!r}"
        case "tuple_type":
            message = f"must be a list, such as [till], not {str(found['input'])[:40]!r}"
        case "literal_error":
            message = f"must be {found['ctx']['expected']}, not {str(found['input'])[:40]!r}"
        case "string_type" | "path_type":
            message = "must be plain text"
    return document.blame(key, message)


def _find_clashes(document: YamlDocument) -> Iterator[Mistake]:
    """Find conflicts between values, even if other values are invalid."""
    banks = document.block("banks")
    if document.block().get("banks") == {}:
        yield document.blame(("banks",), "needs at least one bank")
    keys = [("gateway", "address"), *(("banks", name, "address") for name in banks)]
    taken: dict[str, str] = {}
    for key in keys:
        name = ".".join(key)
        written = document.block(*key[:-1]).get("address", GatewayConfig().address if len(key) == 2 else "")
        address = written if isinstance(written, str) else ""
        port = address.rpartition(":")[2] if is_address(address) else ""
        is_far = _runs_elsewhere(document, key[1]) and not _is_this_machine(address)
        place = address if is_far else port.lstrip("0")
        if port and (other := taken.setdefault(place, name)) != name:
            yield document.blame(key, f"port {port} is also the port of {other}")
        if document.block().get("profile") == "test" and address.rpartition(":")[0] in _EVERYWHERE:
            yield document.blame(key, "in a test cluster, nodes listen only on this machine: write localhost")
    yield from _find_unreachable(document)
    yield from _find_reversals(document)


def _find_unreachable(document: YamlDocument) -> Iterator[Mistake]:
    """Find settings that a bank on another host cannot work with."""
    elsewhere = [name for name in document.block("banks") if _runs_elsewhere(document, name)]
    if document.block().get("profile") == "test":
        for name in elsewhere:
            yield document.blame(("banks", name, "runs"), "in a test cluster, every bank runs here: remove this")
        return
    address = document.block("gateway").get("address", GatewayConfig().address)
    far = [name for name in elsewhere if not _is_this_machine(document.block("banks", name).get("address"))]
    if far and _is_this_machine(address):
        message = f"{far[0]} runs elsewhere and must be able to reach it: write this host's name or address"
        yield document.blame(("gateway", "address"), message)


def _runs_elsewhere(document: YamlDocument, bank: str) -> bool:
    return document.block("banks", bank).get("runs") == "elsewhere"


def _is_this_machine(address: object) -> bool:
    return isinstance(address, str) and _THIS_MACHINE.fullmatch(address.rpartition(":")[0]) is not None


def _find_reversals(document: YamlDocument) -> Iterator[Mistake]:
    restart, liveness = RestartConfig(), LivenessConfig()
    try:
        restart = RestartConfig.model_validate(document.block("restart"))
        liveness = LivenessConfig.model_validate(document.block("liveness"))
    except ValidationError:
        pass  # reported already, by the validation of the whole file
    if restart.max_backoff < restart.backoff:
        yield document.blame(("restart", "max_backoff"), "must not be less than backoff")
    if liveness.hung_after < 2 * liveness.interval:
        yield document.blame(("liveness", "hung_after"), "must be at least twice the interval")
