"""Creates whatever the nodes lack before they can start, and returns the plan to start them."""

import json
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

from nodes.storage.sqlite.database import DatabaseError, SchemaVersionError
from nodes.storage.sqlite.reader import check_databases
from orchestrator.config.accounts import ensure_accounts
from orchestrator.config.config import ClusterConfig, advise_export
from orchestrator.config.files import atomic_write
from orchestrator.pki.authority import diagnose_authority, explain_unusable_authority
from orchestrator.pki.certificates import ensure_certificates, ensure_token_key, renew_leaves
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor.left_out import require_paid_banks
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.planning import make_plan


def prepare(config: ClusterConfig, say: Callable[[str], None] = lambda _: None) -> Plan:
    """Create missing folders, accounts and certificates, reporting each; return the plan.

    Folders that others could write to are closed to them. Raises `CommandError` and
    `nodes.storage.sqlite.database.SchemaVersionError` before anything is created.
    """
    folder = config.folder
    _require_known_versions(config)
    require_paid_banks(config)
    for path in (folder.root, folder.config):
        _close_to_all(path, stat.S_IWOTH, "changed", say)
    if config.users.exists():
        _close_to_all(config.users.parent, stat.S_IWOTH, "changed", say)
        # Others could copy its password hashes and guess at them offline, at any speed.
        _close_to_all(config.users, stat.S_IROTH | stat.S_IWOTH, "read", say)
    folder.logs.mkdir(mode=0o700, exist_ok=True)
    for path in (folder.logs, folder.state):
        if path.is_dir() and path.stat().st_mode & 0o022:
            path.chmod(0o700)
            say(f"{path.name}: could be changed by others; access removed")
    for bank in ensure_accounts(config):
        if bank in config.elsewhere and folder.certificate(bank).exists():
            say(f"accounts: updated the list for {bank}; {advise_export(bank)}")
    name_banks(config)
    is_first = not folder.certs.exists()
    for change in ensure_certificates(config):
        if not is_first:
            say(f"certificates: {change}")
    if is_first:
        say(f"certificates: created in {folder.certs.name}, with their own authority")
    return make_plan(config)


def _require_known_versions(config: ClusterConfig) -> None:
    """Let no node start if one would refuse its file's version.

    The others would upgrade their files, and the previous version could no longer use them. A damaged file is
    reported by its own node when it starts.
    """
    for error in find_unusable_books(config):
        if isinstance(error, SchemaVersionError):
            raise error


def find_unusable_books(config: ClusterConfig) -> Iterator[DatabaseError]:
    """Yield why local nodes would refuse their existing files."""
    here = [config.folder.database(name) for name in config.banks if name not in config.elsewhere]
    return check_databases(config.folder.database(GATEWAY), here)


def _close_to_all(path: Path, taken: int, what: str, say: Callable[[str], None]) -> None:
    """Clear the permission bits ``taken`` of our file, or of our folder, where others could replace files.

    A sticky folder such as /tmp is left alone, since others cannot replace our files there. So is a path that
    belongs to another user, such as a volume.
    """
    found = path.stat()
    if found.st_mode & taken and not found.st_mode & stat.S_ISVTX and found.st_uid == os.getuid():
        path.chmod(stat.S_IMODE(found.st_mode) & ~taken)
        say(f"{path}: could be {what} by everybody; access removed")


def name_banks(config: ClusterConfig) -> None:
    """Write which banks the gateway admits and where it reaches them; a running gateway takes the change.

    A bank on another host has no address here, because it registers itself: only that bank knows whether it
    belongs to this cluster or to the one that this was copied from.
    """
    banks = {
        name: None if name in config.elsewhere else config.address_for(GATEWAY, name) for name in config.banks
    }
    atomic_write(config.folder.bank_list, json.dumps(banks).encode())


def refresh(config: ClusterConfig) -> Iterator[tuple[str, str]]:
    """Recreate the files that nodes reload while they run; yield (node, what was done).

    These are accounts that are new in users.json, the list of banks and the token key if they are lost, and
    certificates that are invalid or soon will be. A broken authority needs every node stopped, so it is only
    reported and left to `prepare`.
    """
    folder = config.folder
    for bank in ensure_accounts(config):
        then = advise_export(bank) if bank in config.elsewhere else "new accounts will be opened"
        yield bank, f"accounts: updated the list for {bank}; {then}"
    if not _is_json(folder.bank_list):
        name_banks(config)
        yield GATEWAY, f"{folder.bank_list.name}: the list of banks was missing or damaged; replaced"
    for change in ensure_token_key(folder):
        yield GATEWAY, f"certificates: {change}"
    if fault := diagnose_authority(config):
        yield "ca", f"certificates: {explain_unusable_authority(folder, fault)}"
        return
    for change in renew_leaves(config):
        yield change.path.stem, f"certificates: {change}"


def _is_json(path: Path) -> bool:
    try:
        json.loads(path.read_bytes())
    except (OSError, ValueError):
        return False
    return True
