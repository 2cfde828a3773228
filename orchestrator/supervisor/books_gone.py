"""Detects a cluster without usable books, which must not start unasked.

Either it has made payments but lost the books of all nodes, or a restore was killed and left those of two moments.
"""

from interbank.names import is_bank_name
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import GATEWAY


def require_books(folder: ClusterFolder) -> None:
    """Raise `CommandError` if books are gone or half restored: accounts would be reopened, or new payments lost.

    Call it before anything is created, so that the missing folder can be put back.
    """
    if gone := explain_gone(folder):
        raise CommandError(gone)


def explain_gone(folder: ClusterFolder) -> str:
    """Explain why there are no usable books and what to do; empty if there are some or nothing was ever paid."""
    if folder.restoring.exists():
        return (
            f"a restore has not ended, so the books in {folder.state} may be of two moments:"
            " run `cluster restore` again"
        )
    has_any = any(path.stem == GATEWAY or is_bank_name(path.stem) for path in folder.state.glob("*.db"))
    paid = folder.logs / "transactions.json"
    if has_any or not paid.exists() or not paid.stat().st_size:
        return ""
    return (
        f"there are no books in {folder.state}, although {paid} has payments: put the folder back,"
        " `cluster restore` a backup, or, if banks run elsewhere, rebuild the gateway's books from theirs with"
        " `cluster recover gateway --reason WHY`; to start again with the balances in users.json, first run"
        " `cluster down --wipe`"
    )
