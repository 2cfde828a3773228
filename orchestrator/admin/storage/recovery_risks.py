"""The settings and keys because of which a lost machine could not be recovered from another site.

`cluster status` and `cluster doctor` both report these. `orchestrator.supervisor.jobs.shipments` judges the
shipments.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.hung_disk import within_timeout
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin.storage.disks import is_in_memory, is_on_same_disk
from orchestrator.config import offsite_address
from orchestrator.config.paths import SANDBOX_MARKER
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.key_file import explain_unsaved_keys
from orchestrator.pki.offsite_keys import has_restic, resolve_address

_NO_COPY = "there is no off-site copy"


def list_recovery_risks(config: ClusterConfig) -> list[NodeWarning]:
    """Return the warnings for the status. Raises OSError if a key cannot be read."""
    is_real = is_relied_on(config)
    warnings = list(check_copies(config, is_real=is_real))
    if (is_real or config.offsite) and (problem := explain_unsaved_keys(config)):
        warnings.append(NodeWarning(WarningCode.SAVED_KEYS_OUTDATED, problem))
    return warnings


def check_copies(config: ClusterConfig, *, is_real: bool) -> Iterator[NodeWarning]:
    """Yield warnings, as ``problem: remedy``. A setting that is merely absent matters only if ``is_real``."""
    if is_real and not (config.backups or config.is_exported):
        text = (
            "the supervisor neither takes nor watches any backups: add `backups: {directory: /mnt/backups}` to"
            " cluster.yaml, and restart the cluster"
        )
        yield NodeWarning(WarningCode.BACKUPS_UNSCHEDULED, text)
    if config.offsite or config.has_unknown_offsite:
        if problem := explain_unknown_address(config) or explain_unusable_repository(config):
            yield NodeWarning(WarningCode.OFFSITE_MISSING, problem)
    elif is_real and not config.declines_offsite:
        text = (
            f"{_NO_COPY}: set `backups.offsite` in cluster.yaml, as docs/how-to/backup.md describes, or set it to"
            f" `{offsite_address.NONE}` if you keep a copy at another site by other means"
        )
        yield NodeWarning(WarningCode.OFFSITE_MISSING, text)


def explain_unknown_address(config: ClusterConfig) -> str:
    """Return ``problem: remedy`` if ``backups.offsite`` leads to no address that is understood, or else ""."""
    if config.is_operator_copy and config.offsite:  # Only the cluster's own directory has the variables.
        return ""
    try:
        address = resolve_address(config)
    except CommandError as error:
        return f"{_NO_COPY}, because {error}"
    if config.has_unknown_offsite or (address and not offsite_address.is_understood(address)):
        place = f"the variable {config.offsite.removeprefix('env:')}" if address else "`backups.offsite`"
        return f"{_NO_COPY}, because the address in {place} is not understood: write {offsite_address.FORMS}"
    return ""


def explain_unusable_repository(config: ClusterConfig) -> str:
    """Return ``problem: remedy`` if the repository cannot be written or would be lost with this machine."""
    if config.is_operator_copy:
        return ""
    if not has_restic():
        return f"{_NO_COPY}, because restic is not installed: install it, for example with `apt install restic`"
    if not (repository := offsite_address.find_directory(resolve_address(config))):
        return ""
    remedy = "mount the repository's storage, or name a repository at another site in `backups.offsite`"
    with suppress(OSError):  # The shipments report a storage that fails.
        if within_timeout(repository, partial(is_in_memory, repository)):
            return f"{_NO_COPY}, because the repository is in this machine's memory: {remedy}"
    places: dict[str, Path | None] = {
        "the databases": config.folder.state,
        "the commit log": config.commit_log_root,
        "the backups": config.backup_directory,
        "cluster.yaml": config.folder.root,
    }
    for name, path in places.items():
        with suppress(OSError):  # The shipments and the backups report a disk that fails.
            if path and within_timeout(path, partial(is_on_same_disk, repository, path)):
                return f"{_NO_COPY}, because the repository is on the same disk as {name}: {remedy}"
    return ""


def is_relied_on(config: ClusterConfig) -> bool:
    """Return whether the settings show that somebody relies on the cluster, and is not merely trying it out."""
    if config.demo or config.is_test or (config.folder.root / SANDBOX_MARKER).exists():
        return False
    is_in_service = bool(config.exposures or config.is_exported or config.alerts)
    return config.backups is not None or (is_in_service and not config.allow_demo_passwords)
