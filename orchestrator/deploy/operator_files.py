"""The files from which `cluster` commands run inside a deployment, and how exported certificates stay current.

The files are flat and may be read-only, as a Secret's are, so each command unpacks them into a temporary operator
directory. They do not include the CA's key.
"""

import gzip
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import cast

import click

from interbank.tls import is_issued_by
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from orchestrator.config.paths import CONFIG_NAME, ClusterFolder, Deployment
from orchestrator.config.schema import KEEP_DEFAULT
from orchestrator.config.topology import ClusterConfig
from orchestrator.deploy.processes import BACKUPS_PATH, Files
from orchestrator.deploy.remote_host import mark_deployed
from orchestrator.pki.authority import require_signing_ca
from orchestrator.pki.certificates import RENEWAL_WINDOW, list_held_leaves, sign_certificate
from orchestrator.pki.hmac_keys import require_backup_key
from orchestrator.pki.x509 import (
    PublicKey,
    certificate_pem,
    diagnose_validity,
    load_certificate,
    load_certificates,
    valid_from,
)

FIRST_START_ARGUMENTS = ("apply", "--first-start", str(BACKUPS_PATH), "--by", "deployment")
_KEEP_WITHOUT_SETTINGS = 14
"""The exports of release 3.0 kept this many backups, and an upgrade must not delete them."""
_SETTINGS = "settings.json.gz"
_RENEWED = ".operator.crt"
_SECRET_BYTES_MAX = 900_000
"""Kubernetes limits a Secret to 1 MiB."""


def backup_arguments(config: ClusterConfig) -> list[str]:
    """Return the arguments of a deployment's scheduled backup, which goes where its recovery jobs look."""
    keep = (config.backups.keep or KEEP_DEFAULT) if config.backups else _KEEP_WITHOUT_SETTINGS
    return ["backup", "--into", str(BACKUPS_PATH), "--keep", str(keep)]


def operator_files(config: ClusterConfig, addresses: Mapping[str, str]) -> Files:
    """Return the files. ``addresses`` contains the address of each process inside the deployment, by its name."""
    folder = config.folder
    require_backup_key(folder)
    providers = filter(None, [config.staff_oidc, *(bank.oidc for bank in config.banks.values())])
    paths = [config.users, folder.cluster_id, folder.fingerprint(folder.backup_key), folder.issued_keys]
    paths += [folder.root / path for oidc in providers for path in (oidc.client_secret_file, oidc.ca) if path]
    sources = {CONFIG_NAME: folder.config}
    sources |= {str(name): path for path in paths if (name := folder.relative(path)) and path.exists()}
    if len(settings := _pack(sources)) > _SECRET_BYTES_MAX:
        settings = _pack({name: path for name, path in sources.items() if path != config.users})
        click.echo(f"{config.users.name} is too large to export: run `cluster apply` after the start", err=True)
    files = {path.name: path.read_bytes() for path in _credentials(folder)}
    return files | {_SETTINGS: settings, "addresses.json": json.dumps(dict(addresses)).encode()}


def unpack(files: Path, target: Path, backups: Path = Path(BACKUPS_PATH)) -> ClusterFolder:
    """Turn the directory ``files`` into an operator directory in ``target``. Raises OSError.

    If the CA's key has been added to ``files``, the operator's certificate is omitted. `cluster certs renew` then
    issues a temporary one, and so works even if the exported certificate has expired.
    """
    folder = ClusterFolder(target)
    for name, text in json.loads(gzip.decompress((files / _SETTINGS).read_bytes())).items():
        atomic_write(target / name, text.encode("latin-1"))
    for path in _credentials(folder):
        atomic_write(path, (files / path.name).read_bytes())
    folder.certs.chmod(0o700)
    mark_deployed(folder, Deployment("containers", is_operator_copy=True))
    certificate = folder.certificate("operator")
    exported, renewed = load_certificate(certificate), load_certificate(backups / _RENEWED)
    if (ca_key := files / folder.ca_key.name).exists():
        atomic_write(folder.ca_key, ca_key.read_bytes())
        certificate.unlink()
    elif (
        exported
        and renewed
        and renewed.public_key() == exported.public_key()
        and any(is_issued_by(renewed, ca) for ca in load_certificates(folder.ca_certificate))
    ):
        atomic_write(certificate, certificate_pem(renewed))
    return folder


def extend_operator_certificate(config: ClusterConfig, files: Path, backups: Path) -> None:
    """Certify the exported key again if its certificate expires soon, and store the result for `unpack`.

    A job cannot change a Secret, and a certificate is public, so it is kept with the backups. It starts when the
    exported certificate starts, so a revocation always covers both. Raises `CommandError`.
    """
    [leaf] = list_held_leaves(config)
    exported = load_certificate(files / leaf.certificate.name)
    if exported is None or valid_from(exported) < leaf.revoked_before:
        raise CommandError("the exported certificate of the operator was revoked: deliver a new export")
    if diagnose_validity(exported, RENEWAL_WINDOW):
        key = cast("PublicKey", exported.public_key())
        renewed = sign_certificate(leaf, require_signing_ca(config), key, valid_from(exported))
        atomic_write(backups / _RENEWED, certificate_pem(renewed))


def refresh_export(folder: ClusterFolder, export: Path) -> None:
    """Update the certificates, their keys and the revocation list in the directory ``export``.

    Compose mounts these files. A directory that trusts another CA is skipped, because it needs a whole new export.
    """
    pairs = [crt for crt in folder.certs.glob("*/*.crt") if crt != folder.ca_certificate]
    pairs = [crt for crt in pairs if crt.with_suffix(".key").exists()]
    sources = [path for crt in pairs for path in (crt.with_suffix(".key"), crt)] + [folder.revoked]
    for ca in (*export.glob("files/*/ca.crt"), *export.glob("*/files/ca.crt")):
        for source in sources if ca.read_bytes() == folder.ca_certificate.read_bytes() else ():
            if (copy := ca.with_name(source.name)).exists() and copy.read_bytes() != source.read_bytes():
                # A container must never see the file with another owner.
                atomic_write(staged := copy.with_name(f".{copy.name}.new"), source.read_bytes())
                os.chown(staged, copy.stat().st_uid, copy.stat().st_gid, follow_symlinks=False)
                staged.replace(copy)


def _credentials(folder: ClusterFolder) -> list[Path]:
    return [folder.ca_certificate, folder.revoked, folder.backup_key, *folder.credentials("operator")]


def _pack(sources: Mapping[str, Path]) -> bytes:
    texts = {name: path.read_bytes().decode("latin-1") for name, path in sources.items()}  # preserves every byte
    return gzip.compress(json.dumps(texts).encode(), mtime=0)
