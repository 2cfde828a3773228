"""The errors that a database of any kind can raise."""

from collections.abc import Sequence

from nodes.common.errors import ConfigError, RecoveryNeeded, TransientError
from nodes.core.history.hash_chain import ChainHead

DAMAGE_REMEDY = (
    "run `cluster recover BANK` for a bank, or else `cluster recover` (in a deployment,"
    " begin with the node's recovery job instead)"
)


class DatabaseError(ConfigError):
    """A database cannot be used. The message identifies the database, the cause and the remedy."""

    is_refusal = False
    """Whether a running server rejected a statement. If so, reconnecting is unlikely to help."""


class DatabaseInUse(DatabaseError, TransientError):
    """Another process has the database open, possibly only briefly."""


class SchemaVersionError(DatabaseError):
    """The database was written by a version of this program whose schema cannot be migrated to this one's."""


class CorruptDatabase(DatabaseError, RecoveryNeeded):
    """The database exists, but its contents cannot be trusted. ``problem`` is the message without the remedy."""

    def __init__(self, problem: str, remedy: str = "") -> None:
        super().__init__(f"{problem}; {remedy}" if remedy else problem)
        self.problem, self.remedy = problem, remedy


class DamagedPage(CorruptDatabase):
    """The bytes on the disk are not those that were written."""

    def __init__(self, database: object, damage: object) -> None:
        super().__init__(f"{database} is corrupt: {damage}", DAMAGE_REMEDY)
        self.database, self.damage = database, damage


class TamperDetected(CorruptDatabase):
    """Something other than the node has modified the database."""

    def __init__(self, database: object, errors: Sequence[str]) -> None:
        more = f" (and {len(errors) - 1} more; `cluster audit --files` lists them all)" if len(errors) > 1 else ""
        problem = f"{database} was changed by something other than its node, so the node refuses to use it"
        super().__init__(f"{problem}: {errors[0]}{more}", DAMAGE_REMEDY)


class NotInChain(DatabaseError):
    """The caller asked for the records after a chain entry that is not in the node's hash chain."""

    def __init__(self, node: str, after: ChainHead) -> None:
        super().__init__(
            f"the hash chain of {node} does not contain entry {after.number:,}, which was verified earlier"
        )


class DatabaseUnavailable(DatabaseError, TransientError):
    """A database server cannot be reached, or does not accept writes at present."""


class LeaseLost(DatabaseUnavailable):
    """The store may no longer hold the lease.

    Either another replica has taken the lease, or the connection has failed or received a warning. It is unknown
    whether the last write took effect. The epoch is over, so the node must send nothing more and discard all of
    its state.
    """
