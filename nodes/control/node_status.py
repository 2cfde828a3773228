"""The status of one process, as the supervisor reports it and `cluster status` prints it.

`Health` is what a health check learns from the process, and `NodeStatus` adds what the supervisor knows. Both are
sent between processes as JSON objects with the same field names. The nested parts contain only the keys that the
process reported, and operator.proto describes their values.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, NotRequired, Self, TypedDict

from nodes.control.codes import ReasonCode
from nodes.telemetry.warning_codes import NodeWarning, WarningCode


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """How to start one node, and where to check its health."""

    name: str
    role: str
    """``gateway``, ``bank``, ``postgres``, ``ledger``, ``api`` or ``console``."""
    address: str
    """The ``host:port`` at which this host reaches the node."""
    command: list[str]
    """The command line that starts the node. Empty for a node on another host."""
    certificate_ends_at: str = ""
    """When the node's certificate expires, in RFC 3339 format. Empty if that is unknown."""
    listen: str = ""
    """The ``host:port`` on which the node listens. Empty for a node on another host."""
    replica_of: str = ""
    """For a replica such as ``HDFC-2``, the name of its node."""
    url: str = ""
    """The URL at which users reach the API or the console. Empty for other nodes."""
    data: str = ""
    """The data directory of a PostgreSQL server. Empty for other nodes."""
    copies: dict[str, str] = field(default_factory=dict)
    """For a confined process, the path of each credential, by the path of the copy that it reads."""
    variables: list[str] | None = None
    """For a confined process, the patterns for the names of the environment variables that it inherits."""
    reads_status: bool = False
    """Whether the process is a confined console for staff, which receives the cluster's status through a pipe."""

    @property
    def node(self) -> str:
        """The name of the gateway or bank that this process belongs to."""
        return self.replica_of or self.name


class CertificateReport(TypedDict, total=False):
    """The fields of ``CertificateStatus``. Dates are in RFC 3339 format, or None if they were not reported."""

    serial: str
    ends_at: str | None
    authority_ends_at: str | None
    caller_expiries: dict[str, int]
    authorities: list[str]
    revoked: dict[str, int]
    token_key: str
    has_stale_streams: bool


class _Replica(TypedDict):
    is_leader: bool
    leader_address: str
    leases_taken: int


class _BankConnection(TypedDict):
    name: str
    is_connected: bool
    clock_error_s: NotRequired[float]


class _LimitUse(TypedDict):
    name: str
    limit_minor: int
    used_minor: int


class _Rejections(TypedDict):
    identity: str
    limit: str
    count: int


class OwnLedgerCounters(TypedDict):
    """The fields of ``OwnLedgerStatus``."""

    outbox: int
    oldest_ms: int
    error: str
    stopped: str
    redirected: int


class Counters(TypedDict, total=False):
    """The fields of ``GatewayStatus`` or ``BankStatus`` that the orchestrator reads. A follower reports none."""

    currency: str
    # The gateway.
    epoch: int
    committed: int
    declined: int
    durations: list[int]
    banks: list[_BankConnection]
    diverged_banks: list[str]
    opening_banks: list[str]
    balance_check: str
    balance_check_details: str
    balance_check_failed: bool
    balance_check_age_ms: int
    balance_check_error: str
    unchecked_banks: list[str]
    unchecked_for_ms: int
    net_debit_caps: list[_LimitUse]
    daily_limits: list[_LimitUse]
    rejections: list[_Rejections]
    second_approver: bool
    waiting_proposals: int
    newest_proposal_us: int
    # A bank.
    in_doubt: int
    oldest_in_doubt_ms: int
    net_due_minor: int
    ceiling_room_minor: int
    own_ledger: OwnLedgerCounters


@dataclass(frozen=True, kw_only=True)
class Health:
    """The result of a process's last health check. A value that the process did not report is None."""

    is_responding: bool = False
    is_ready: bool = False
    reason_code: ReasonCode = ReasonCode.NONE
    reason: str = ""
    """Why the process is not ready, as text for people."""
    version: str = ""
    counters: Counters = field(default_factory=Counters)
    certificate: CertificateReport = field(default_factory=CertificateReport)
    warnings: Sequence[NodeWarning] = ()
    replica: _Replica | None = None
    """None unless the node's database is PostgreSQL."""
    disk_free_bytes: int | None = None
    disk_size_bytes: int | None = None
    clock_error_s: float | None = None
    commit_log_lag_ms: int | None = None
    last_backup_at: str | None = None
    is_confined: bool | None = None
    """For the API or the console, whether the kernel enforces its confinement."""
    checked_at: float = 0.0
    """When the process reported this, as Unix time, or 0 if it has not responded."""
    connected_at: float = 0.0
    """For a bank, the Unix time since which it has always reported a connected gateway, or 0 if unknown."""

    @classmethod
    def from_json(cls, message: Mapping[str, Any]) -> Self:
        """Reverse `to_json`."""
        values = {name: message[name] for name in cls.__dataclass_fields__.keys() & message.keys()}
        values["reason_code"] = ReasonCode(message.get("reason_code", ""))
        values["warnings"] = [
            NodeWarning(WarningCode(warning["code"]), warning["text"], warning["subject"])
            for warning in message.get("warnings", ())
        ]
        return cls(**values)

    @classmethod
    def from_check(cls, result: Mapping[str, Any]) -> Self:
        """Convert a result of the health checker, which has either the key ``health`` or the key ``error``."""
        if "error" in result:
            return cls(reason_code=ReasonCode.NO_RESPONSE, reason=f"no response: {result['error']}")
        code = ReasonCode.NONE if result["health"]["is_ready"] else ReasonCode.NOT_READY
        return cls.from_json({**result["health"], "is_responding": True, "reason_code": code})

    def to_json(self) -> dict[str, Any]:
        """Return the fields as a JSON object."""
        return vars(self) | {"warnings": [asdict(warning) for warning in self.warnings]}

    def has_warning(self, code: WarningCode) -> bool:
        """Return whether one of the warnings has this code."""
        return any(warning.code is code for warning in self.warnings)

    def describe(self, spec: NodeSpec, state: str) -> NodeStatus:
        """Return the status of the node ``spec``, without the details of a local process."""
        return NodeStatus(
            **vars(self),
            name=spec.name,
            node=spec.node,
            role=spec.role,
            state=state,
            address=spec.address,
            listen=spec.listen,
            url=spec.url,
            is_public=bool(spec.copies) and not spec.reads_status,
            certificate_ends_at=self.certificate.get("ends_at") or spec.certificate_ends_at,
            restarts=0 if spec.command else None,
        )


@dataclass(frozen=True, kw_only=True)
class NodeStatus(Health):
    """The status of one process. `NodeSpec` describes the fields that identify the process."""

    name: str
    node: str
    role: str
    state: str
    """A `ProcessState`, or ``REMOTE`` or ``DEPLOYED`` for a process that no supervisor on this host runs."""
    address: str
    listen: str = ""
    url: str = ""
    certificate_ends_at: str = ""
    is_public: bool = False
    """Whether the process is the API or a console for customers."""
    is_progressing: bool = False
    """Whether the process is starting, and is using the CPU to do so."""
    pid: int | None = None
    instance_digest: str = ""
    """The value by which a local process identifies itself at its public URL."""
    started_at: str | None = None
    starts: int = 0
    restarts: int | None = None
    next_start_in_s: float | None = None
    cpu_percent: float | None = None
    rss_bytes: int | None = None
    last_lines: Sequence[str] = ()
    """The last output of a process that has failed."""
    faults: Sequence[Mapping[str, Any]] = ()
    """The injected faults that affect the process, as `FaultLeases.describe` returns them."""
    backup_age_s: float | None = None
    """For the gateway's first process, the age of the newest backup in the directory of the scheduled backups."""
    shipment_age_s: float | None = None
    """For the gateway's first process, how long ago the off-site copy of the commit log was last complete."""

    @property
    def is_paused(self) -> bool:
        """Whether a chaos command has paused the process."""
        return self.reason_code is ReasonCode.PAUSED
