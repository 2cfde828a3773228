"""Recovers the webhook endpoints that release 2.0 kept in the HTTP API's database, which no commit log covers."""

from nodes.core.process_names import API
from nodes.recovery.copies import extracted
from nodes.recovery.manifest import Backup
from nodes.storage.interface import GatewayStore
from nodes.storage.webhooks import import_endpoints


async def recover_unimported_endpoints(gateway: GatewayStore, backup: Backup | None) -> None:
    """Add the webhook endpoints of a backup that release 2.0 took, unless the gateway has imported them since.

    Call this on the staged database, after the commit log has been replayed. The HTTP API's own database needs no
    recovery. Raises `BackupError` and `DatabaseError`.
    """
    if backup and backup.has_database(API):
        with extracted(backup, API) as saved:
            await import_endpoints(saved.path, gateway)
