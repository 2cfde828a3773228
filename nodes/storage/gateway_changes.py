"""The records that one commit writes to the gateway's database."""

from collections.abc import Collection, Sequence
from typing import Any

from nodes.core.heuristic import Resolution
from nodes.core.history.hash_chain import ChainPage
from nodes.core.history.records import Recovery, RegisteredFile
from nodes.core.models import Contradiction, Decision, Record
from nodes.core.settlement import Window
from nodes.core.totals import Totals
from nodes.storage.registry_tables import RegistryWrites


class Session(Record, frozen=True):
    """A login session that has not been revoked, although it may have expired. Times are Unix times in seconds."""

    token_id: str
    user: str
    credential_digest: str
    """The digest of the `nodes.core.users.registry.User` credentials. The session ends if the digest changes."""
    certificate: str
    """The identity of the client certificate, such as ``client/shell``."""
    thumbprint: str
    """The value to which the session's token is bound (`nodes.rpc.context.Caller.binding`)."""
    created_at: float
    expires_at: float
    is_for_approval: bool = False
    """Whether every token of the session is limited to what the approval page needs."""
    device_name: str = ""
    """The console's name for the browser, such as ``Safari, iPhone``."""


class SessionChanges(Record, frozen=True):
    """Changes to sessions, as a part of `GatewayChanges`."""

    ended: Collection[str] = ()
    """The token IDs of the sessions to delete."""
    created: Collection[Session] = ()


class ProposalRow(Record, frozen=True):
    """An encrypted proposal (`nodes.gateway.services.proposals.store`)."""

    id: str
    sealed: bytes


class RowChange(Record, frozen=True):
    """A change to one of the `nodes.storage.gateway_tables.TABLES`."""

    table: str
    rows: Sequence[Any] = ()
    """The records to insert."""
    updated: Sequence[str] = ()
    """The columns to overwrite if an unchained table already has a row with the same key."""
    deleted: Sequence[Any] = ()
    """The keys of the rows to delete, in a table whose key is one column."""
    is_cleared: bool = False
    """Whether to delete all rows. The same commit must not insert any into the table."""


class GatewayChanges(Record, frozen=True):
    """The records of one batch of the gateway, to be committed in one database transaction."""

    decisions: Sequence[Decision] = ()
    contradictions: Sequence[Contradiction] = ()
    """A contradiction is ignored if a stored one has the same attempt and ``received`` text."""
    resolutions: Sequence[Resolution] = ()
    recoveries: Sequence[Recovery] = ()
    chain: ChainPage = ChainPage()
    windows: Sequence[Window] = ()
    totals: Totals | None = None
    """The totals that replace the stored totals, or None to leave them unchanged."""
    files: Sequence[RegisteredFile] = ()
    """The payment files to register. A file is ignored if its user already has a file with the same name."""
    registry: RegistryWrites | None = None
    sessions: SessionChanges | None = None
    rows: Sequence[RowChange] = ()
    """Row-level changes that were read from another database or from the commit log."""
