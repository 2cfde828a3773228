"""Finds banks that have made payments but are missing from cluster.yaml; without their books no sums add up.

Usually such a bank was renamed. Under its new name it would open the accounts of users.json a second time,
with money that nobody paid in, while the gateway waits for the old name for ever.
"""

from contextlib import suppress

from interbank.names import is_bank_name
from nodes.storage.sqlite.database import DatabaseError
from nodes.storage.sqlite.reader import has_payments, unknown_banks_with_payments
from orchestrator.config.config import ClusterConfig
from orchestrator.output.errors import CommandError


def require_paid_banks(config: ClusterConfig) -> None:
    """Raise `CommandError` if a bank that has made payments is missing from cluster.yaml."""
    if left_out := find_left_out(config):
        raise CommandError("\n".join(left_out))


def find_left_out(config: ClusterConfig) -> list[str]:
    """Return a line for each bank that has paid but is missing from cluster.yaml; the cluster must be down.

    Unreadable files are skipped: their own node reports the reason when it starts.
    """
    found: set[str] = set()
    with suppress(DatabaseError):
        found.update(unknown_banks_with_payments(config.folder.database("gateway"), config.banks))
    for path in config.folder.state.glob("*.db"):
        with suppress(DatabaseError):
            if is_bank_name(path.stem) and path.stem not in config.banks and has_payments(path):
                found.add(path.stem)
    return [
        f"{name} has taken part in payments, but is not in {config.folder.config}: put it back, since nothing adds"
        " up without its books; under another name it would be a new bank, whose accounts are opened again"
        for name in sorted(found)
    ]


def find_lost(config: ClusterConfig) -> list[str]:
    """Return the nodes of a stopped cluster whose file is lost: banks that had paid, or the gateway."""
    here = [name for name in config.banks if name not in config.elsewhere]
    kept = [name for name in here if config.folder.database(name).exists()]
    if not config.folder.database("gateway").exists():
        return ["gateway"] if kept else []
    with suppress(DatabaseError):
        return [
            name for name in unknown_banks_with_payments(config.folder.database("gateway"), kept) if name in here
        ]
    return []
