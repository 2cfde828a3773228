"""The plan and result of a recovery, which the recovered gateway's database remembers until the gateway starts."""

from contextlib import suppress

from msgspec import DecodeError, Struct, field, json
from msgspec.structs import replace

from nodes.bank.roll_forward import RolledLedger
from nodes.bank_history.dropped import DroppedSummary
from nodes.core.history.records import LogPosition
from nodes.core.history.witness import Choice
from nodes.recovery.gateway import GatewayRecoveryResult
from nodes.recovery.point_in_time.effects import StepBack
from nodes.recovery.survey import Step
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.interface import Database, GatewayStore
from nodes.storage.registry_tables import RegistryWrites

_NOTE = "last recovery"


class RecoveryResult(Struct, kw_only=True):
    """The plan of a recovery, and afterwards what it has done. `cluster recover -o json` prints these fields."""

    databases: dict[str, Step]
    backup: str | None = None
    """The directory of the newest backup that is part of the recovered history."""
    gateway: GatewayRecoveryResult | None = None
    step_back: StepBack | None = None
    choice: Choice | None = None
    """The history that is kept, if the cluster had gone back in time without a recovery."""
    banks: dict[str, RolledLedger] = {}
    remote_rebuilds: list[str] = []
    """The banks that must rebuild their ledgers on their own hosts."""
    losses: list[str] = []
    """Sentences that say why better files may exist. The operator must accept them explicitly."""
    dropped: DroppedSummary = field(default_factory=DroppedSummary)
    dropped_file: str | None = None
    decisions: int = 0
    is_full_audit: bool = False
    operators: list[str] = []
    """The enabled operators, if the history may lack a dismissal, or its files may be forged."""
    resumed: list[str] = []
    """The databases of an earlier run whose report this one repeats, because the gateway has not started since."""
    notes: list[str] = []
    duration_s: float = 0.0

    @property
    def recovered(self) -> list[str]:
        """The names of the databases that were replaced, or that would be replaced after a dry run."""
        return [name for name, step in self.databases.items() if step.source]

    @property
    def ends_at_us(self) -> int | None:
        """The Unix time up to which the new history is complete, or None if the gateway's history is unchanged."""
        history = self.step_back or self.gateway
        return history.ends_at_us if history else None


class Unstarted(Struct):
    """A recovery of the gateway on whose result no gateway has started."""

    result: RecoveryResult
    reach: LogPosition
    """How far its copy and its commit log reached together."""
    logged_entry: int
    """The newest chain entry that the head files of the commit log recorded at the time."""
    position: LogPosition
    """The position of the recovered database. A start of the gateway raises the epoch."""

    def merge(self, later: RecoveryResult) -> RecoveryResult:
        """Return the report of a ``later`` run that has left the gateway's database as it was."""
        earlier = self.result
        return replace(
            later,
            gateway=earlier.gateway,
            banks=earlier.banks | later.banks,
            dropped=earlier.dropped,
            dropped_file=earlier.dropped_file,
            operators=earlier.operators,
            resumed=earlier.recovered,
        )


async def remember(gateway: GatewayStore, result: RecoveryResult, reach: LogPosition, logged_entry: int) -> None:
    """Store a recovery's result in the database that it has built."""
    note = json.encode(Unstarted(result, reach, logged_entry, await gateway.tables.position())).decode()
    await gateway.commit(GatewayChanges(registry=RegistryWrites(notes={_NOTE: note})))


async def find_unstarted(gateway: Database) -> Unstarted | None:
    """Return the recovery that has built a readable database, unless a gateway has started on that database."""
    async with await gateway.open_gateway() as store:
        with suppress(DecodeError):
            found = json.decode(await store.registry.note(_NOTE), type=Unstarted)
            position = await store.tables.position()
            return replace(found, position=position) if found.position.epoch == position.epoch else None
    return None
