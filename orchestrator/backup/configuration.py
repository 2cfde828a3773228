"""Selects the configuration files for a backup, and installs them on a new machine with the saved keys."""

import re
import shutil
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.recovery.manifest import Backup
from nodes.security.revocation_list import encode_revocations
from nodes.security.trust_record import TrustRecord, read_trust_records
from orchestrator.backup.keys import Keys, install_hmac_keys, learn_logged_revocations, update_certificates
from orchestrator.backup.newest_settings import choose_settings
from orchestrator.config.alert_urls import read_alert_urls
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder, has_content, is_unedited_template
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.pki.certificates import list_leaves
from orchestrator.pki.key_file import RELATIVE, Files, is_saved, list_credential_files
from orchestrator.pki.revocation import known_revocations
from orchestrator.pki.x509 import certificate_pem, load_certificates

_WITH_CONFIGURATION = b"with the configuration\n"
"""Written to `ClusterFolder.restoring`, to tell a repeated command that the configuration came from a backup."""


class Filled(NamedTuple):
    """The result of `fill_directory`."""

    config: ClusterConfig
    notes: list[str]
    """Sentences to show to the operator."""
    is_from_backup: bool
    """Whether the configuration came from the backup or the commit log, so that it may lack later changes."""


def copy_configuration(config: ClusterConfig, target: ClusterFolder) -> None:
    """Write the files that a backup contains besides the databases into ``target``.

    Only files that are known to be public are taken from certs/, because operators keep other secrets there too.
    """
    folder, leaves = config.folder, list_leaves(config)
    paths = [
        folder.config,
        config.users,
        folder.cluster_id,
        folder.issued_keys,
        *(leaf.request for leaf in leaves),
    ]
    files = {path: path.read_bytes() for path in paths if path.exists()}
    for path in (folder.ca_certificate, *(leaf.certificate for leaf in leaves)):
        if certificates := load_certificates(path):  # Encoding them again drops a key in the same file.
            files[path] = certificate_pem(*certificates)
    files[folder.revoked] = encode_revocations(known_revocations(folder))
    _write(target, {name: content for path, content in files.items() if (name := folder.relative(path))})


def fill_directory(
    folder: ClusterFolder,
    backup: Backup | None,
    keys: Keys,
    *,
    unauthenticated: bool = False,
    into: ClusterFolder | None = None,
) -> Filled:
    """Give ``folder`` the configuration and the keys that it lacks. The caller holds the cluster's lock.

    A directory that has its CA receives only lost HMAC keys and later revocations. Any other receives certs/ and,
    unless it contains databases, the newest users file and cluster.yaml. A cluster.yaml that the operator has
    provided is kept. The marker ``folder.restoring`` then blocks `cluster up` until the caller deletes it.

    - ``unauthenticated`` allows new keys in place of lost ones.
    - ``into`` receives the files instead of ``folder``, which then does not change.

    Raises `CommandError` or `ConfigError` before anything is replaced. An interrupted call can be repeated.
    """
    target = into or folder
    if folder.ca_certificate.exists():
        config = load_config(folder.config)
        notes = list(install_hmac_keys(folder, target, keys, unauthenticated=unauthenticated))
        if into is None:
            learn_logged_revocations(config, keys)
        is_repeated = folder.restoring.exists() and folder.restoring.read_bytes() == _WITH_CONFIGURATION
        return Filled(config, notes, is_repeated)
    is_new = not (folder.config.exists() and [*folder.state.glob("*.db"), *folder.state.glob("*.url")])
    scratch = target.state / "configuration.part"
    source, staged = (ClusterFolder(scratch / name, folder.config_name) for name in ("backup", "staged"))
    shutil.rmtree(scratch, ignore_errors=True)
    notes = []
    try:
        target.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        if backup:
            if is_new:
                notes += _copy_settings(folder, backup, keys, source)
            _copy_certificates(backup, source)
        notes += _stage_settings(folder, source, staged, is_new=is_new)
        config = load_config(staged.config)
        notes += _stage_keys(folder, source, config, keys, unauthenticated=unauthenticated)
        atomic_write(target.restoring, _WITH_CONFIGURATION if is_new and backup else b"")
        notes += _install(_read(staged, staged.root), target)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return Filled(load_config(target.config), notes, is_new and backup is not None)


def _copy_settings(folder: ClusterFolder, backup: Backup, keys: Keys, copy: ClusterFolder) -> list[str]:
    """Write the newest cluster.yaml and users file into ``copy``, and return notes for the operator."""
    settings, source, notes = choose_settings(folder, backup, keys.backup)
    atomic_write(copy.config, settings.config)
    config = load_config(copy.config)
    logs = [log.folder for log in config.commit_logs(folder)]
    if source and source.parent != folder.state and not (folder.config.exists() or any(map(has_content, logs))):
        raise CommandError(
            f"the commit log was moved after the backup: copy {source.parent.parent} to"
            f" {folder.root / config.gateway.commit_log}, and repeat this command"
        )
    if name := copy.relative(config.users):
        if settings.users is not None:
            atomic_write(config.users, settings.users)
        elif backup.has(str(name)):
            atomic_write(config.users, backup.read(str(name)))
    return notes


def _copy_certificates(backup: Backup, copy: ClusterFolder) -> None:
    names = map(Path, backup.manifest.files)
    _write(copy, {name: backup.read(str(name)) for name in names if RELATIVE.certs in name.parents})


def _stage_settings(
    folder: ClusterFolder, backup: ClusterFolder, staged: ClusterFolder, *, is_new: bool
) -> Iterator[str]:
    """Choose and validate cluster.yaml and the users file."""
    original = load_config(backup.config) if is_new and backup.config.exists() else None
    if original and (not folder.config.exists() or is_unedited_template(folder.config)):
        config = original
    else:
        config = load_config(folder.config)
        if original:
            _require_same_cluster(config, original)
            yield f"{folder.config} is used instead of the backup's {folder.config_name}."
    text = config.folder.config.read_bytes()
    if original and config.second_approver is False:
        # Applying this line would turn off a second approver that has been required since. With `keep`, the
        # database decides, and an exposed cluster still has the explicit choice that it needs in order to start.
        text = re.sub(rb"(?m)^([^#\n]*\bsecond_approver[\"']? *:\s+[\"']?)\w+", rb"\1keep", text)
    atomic_write(staged.config, text)
    users, name = (original or config).users, config.folder.relative(config.users)
    if name and users.exists():
        atomic_write(staged.root / name, users.read_bytes())
        # The backup chooses this path. Unless the file is validated, it could overwrite a program.
        read_users(load_config(staged.config))
    else:
        yield f"{config.users.name} was not restored: put the cluster's own copy in place before `cluster up`."


def _require_same_cluster(config: ClusterConfig, original: ClusterConfig) -> None:
    if (config.name, config.currency) != (
        original.name,
        original.currency,
    ) or original.banks.keys() - {*config.banks, *config.retired_banks}:
        raise CommandError(
            f"{config.folder.config} does not describe the cluster in the backup, which has the name"
            f" {original.name}, the currency {original.currency} and the banks {', '.join(original.banks)}:"
            " correct that file, or delete it to use the backup's copy"
        )


def _stage_keys(
    folder: ClusterFolder, backup: ClusterFolder, config: ClusterConfig, keys: Keys, *, unauthenticated: bool
) -> Iterator[str]:
    """Write certs/ and the credential files into ``config.folder``."""
    staged, saved = config.folder, keys.saved
    cluster_id = backup.read_cluster_id() or keys.cluster_id
    if keys.cluster_id not in ("", cluster_id):
        raise CommandError("the keys and the backup belong to different clusters: specify a matching pair")
    _write(staged, {name: saved[name] for name in saved if name.is_relative_to(RELATIVE.certs) and is_saved(name)})
    if cluster_id:
        atomic_write(staged.cluster_id, f"{cluster_id}\n".encode())
    for name in filter(None, map(staged.relative, list_credential_files(config))):
        provided = folder.root / name
        if content := provided.read_bytes() if provided.is_file() else saved.get(name):
            atomic_write(staged.root / name, content)
        else:
            yield f"{folder.config_name} refers to {name}, which is not among the saved keys: provide that file."
    if config.alerts and (path := config.alert_urls_file) and not read_alert_urls(path).send_to:
        yield f"Nobody will receive alerts: add a URL to {config.alerts.urls_file}, and run `cluster alerts test`."
    # If the saved keys cannot verify the files, they may have been replaced after a theft.
    hmac_keys = Keys(None, None) if unauthenticated else keys
    yield from install_hmac_keys(folder, staged, hmac_keys, unauthenticated=unauthenticated)
    logs = [location.folder for location in config.commit_logs(folder)]
    records = list(read_trust_records(logs, keys.commit_log, unauthenticated=unauthenticated))
    known_until = "the commit log was copied" if records else "the backup was taken"
    yield f"If you revoked a certificate or replaced the CA after {known_until}, repeat that before `cluster up`."
    records.append(TrustRecord([], known_revocations(folder)))
    yield from update_certificates(config, backup, records, unauthenticated=unauthenticated)


def _install(files: Files, target: ClusterFolder) -> Iterator[str]:
    """Write the files, and keep those that they replace. The CA's certificate marks completion, so it is last."""
    target.certs.mkdir(mode=0o700, exist_ok=True)
    target.certs.chmod(0o700)
    for name in sorted(files, key=lambda name: name == RELATIVE.ca_certificate):
        path = target.root / name
        previous = path.read_bytes() if path.exists() else None
        if previous == files[name]:
            continue
        if previous is not None:
            kept = target.state / "replaced" / f"{name.name}.{sha256(previous).hexdigest()[:8]}"
            atomic_write(kept, previous)
            yield f"The previous {name} is kept as {kept}."
        atomic_write(path, files[name])


def _read(folder: ClusterFolder, directory: Path) -> Files:
    return {path.relative_to(folder.root): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def _write(folder: ClusterFolder, files: Files) -> None:
    folder.certs.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, content in files.items():
        atomic_write(folder.root / name, content)
