"""The key file that `cluster keys save` writes: a gzipped tar archive of the secrets that backups omit.

The archive contains certs/ and the credential files that cluster.yaml refers to, with paths relative to the
cluster's directory. It omits the token key. A new token key only makes users log in again, whereas a saved one may
have been replaced since because it was stolen. `orchestrator.pki.passphrase` encrypts the archive.
"""

import gzip
import os
import tarfile
import time
import zlib
from contextlib import suppress
from functools import cache
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from urllib.parse import parse_qsl

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.security.hmac_keys import decode_hmac_key
from nodes.security.signing_keys import retired_keys_path
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.field_types import URL_FILE_PARAMETERS
from orchestrator.config.paths import README, ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.authority import load_authority, require_usable_authority
from orchestrator.pki.hmac_keys import require_hmac_key
from orchestrator.pki.offsite_keys import (
    ENVIRONMENT,
    PASSWORD,
    REPOSITORY,
    SSH_KEY,
    ensure_offsite_keys,
    read_address,
)
from orchestrator.pki.passphrase import ask_passphrase, decrypt, encrypt, is_encrypted

Files = dict[Path, bytes]
"""The contents of files, by their paths relative to a cluster's directory."""
RELATIVE = ClusterFolder(Path())
"""The paths that serve as the keys of `Files`."""

_ARCHIVE_BYTES_MAX = 64 * 1024 * 1024


def save_keys(config: ClusterConfig, target: Path, passphrase: bytes | None = None) -> list[Path]:
    """Write the key file atomically, and return the secrets that it lacks, such as the key of an offline CA.

    The file is encrypted if there is a ``passphrase``. The caller holds the cluster's lock. Raises `CommandError`.
    """
    folder = config.folder
    require_usable_authority(config)
    for path in folder.hmac_keys:
        require_hmac_key(folder, path)
    if config.offsite:
        ensure_offsite_keys(config)
    files = {
        name: path.read_bytes()
        for path in (*folder.certs.rglob("*"), *list_credential_files(config))
        if path.is_file() and (name := folder.relative(path)) and is_saved(name)
    }
    # A recovery must not download from a repository that the operator has given up. One whose address is not
    # understood may still be the only copy.
    if not (config.offsite or config.has_unknown_offsite):
        files.pop(RELATIVE.offsite_keys / REPOSITORY, None)
    files[RELATIVE.saved_keys_digest] = _digest(config)
    _require_safe_target(config, target, files, passphrase)
    buffer = BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for path, content in sorted(files.items()):
            member = tarfile.TarInfo(str(path))
            member.size, member.mode, member.mtime = len(content), 0o600, int(time.time())
            archive.addfile(member, BytesIO(content))
    atomic_write(target, encrypt(buffer.getvalue(), passphrase) if passphrase else buffer.getvalue())
    if os.access(folder.saved_keys_digest.parent, os.W_OK):
        atomic_write(folder.saved_keys_digest, files[RELATIVE.saved_keys_digest])
    omitted = [path for path in list_credential_files(config) if folder.relative(path) not in files]
    ssh_key = folder.offsite_keys / SSH_KEY
    if config.offsite and read_address(folder.offsite_keys).startswith("sftp:") and not ssh_key.exists():
        omitted.append(Path("~/.ssh"))
    return omitted if load_authority(folder) else [folder.ca_key, *omitted]


def read_key_file(path: Path) -> Files:
    """Return the files in a key file. See `read_plain_key_file`."""
    return _unpack(read_plain_key_file(path), path)


def read_plain_key_file(path: Path, *, opened: Path | None = None) -> bytes:
    """Return the unencrypted bytes of a valid key file, which may be a pipe. Raises `CommandError` or OSError.

    If the file is encrypted, the process asks for its passphrase, but only the first time. ``opened`` is another
    way to the same file, which is read instead of ``path``.
    """
    content = _read(opened or path)
    plain = _unlock(content, path) if is_encrypted(content) else content
    _unpack(plain, path)
    return plain


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_ARCHIVE_BYTES_MAX)


@cache
def _unlock(content: bytes, path: Path) -> bytes:
    if (plain := decrypt(content, ask_passphrase(path), bytes_max=_ARCHIVE_BYTES_MAX)) is None:
        raise CommandError(f"the passphrase is wrong, or {path} is damaged: try again, or use another copy")
    return plain


def _unpack(plain: bytes, path: Path) -> Files:
    files = {}
    with suppress(gzip.BadGzipFile, EOFError, zlib.error, tarfile.TarError), gzip.open(BytesIO(plain)) as file:
        # The tarfile module would stop reading before the checksum at the end of the gzip stream.
        with tarfile.open(fileobj=BytesIO(file.read(_ARCHIVE_BYTES_MAX)), mode="r:") as archive:
            for member in archive:
                name = Path(member.name)
                if name.is_absolute() or ".." in name.parts or not (member.isfile() or member.isdir()):
                    raise tarfile.TarError
                if content := archive.extractfile(member):
                    files[name] = content.read()
        has_keys = all(decode_hmac_key(files.get(key, b"")) for key in RELATIVE.hmac_keys)
        if has_keys and {RELATIVE.ca_certificate, RELATIVE.cluster_id} <= files.keys() and not file.read(1):
            return files
    raise CommandError(
        f"{path} is damaged, or is not a file from `cluster keys save`: use another copy, or decrypt the file if"
        " you have encrypted it with anything but `gpg --symmetric`"
    )


def unsaved_keys_warning(folder: ClusterFolder) -> str | None:
    """Return a warning unless the current CA, HMAC keys and credential files have been saved.

    Returns None in an operator's directory, which cannot know. Raises `ConfigError` if cluster.yaml is invalid.
    """
    return explain_unsaved_keys(load_config(folder.config))


def explain_unsaved_keys(config: ClusterConfig) -> str | None:
    """Like `unsaved_keys_warning`, for a configuration that has been loaded."""
    saved = config.folder.saved_keys_digest
    if config.is_operator_copy or (saved.exists() and saved.read_bytes() == _digest(config)):
        return None
    problem = "have changed since they were saved" if saved.exists() else "have never been saved"
    return (
        f"the keys {problem}, and backups do not contain them: run `cluster keys save FILE.gpg`, and keep that"
        " file on another machine"
    )


def is_saved(name: Path) -> bool:
    """Return whether the file with this relative path is worth carrying to a new machine."""
    omitted = RELATIVE.token_key, retired_keys_path(RELATIVE.token_key), RELATIVE.certs / README
    return name not in omitted and name.suffix != ".part"


def list_credential_files(config: ClusterConfig) -> list[Path]:
    """Return the absolute paths of the passwords, secrets and TLS files that cluster.yaml refers to."""
    paths = [config.proxy_credentials, config.alert_urls_file, *config.mail_files.values()]
    for store in config.stores.values():
        parameters = parse_qsl(store.database.partition("?")[2])
        paths += [Path(value) for name, value in parameters if name in URL_FILE_PARAMETERS and value != "system"]
        paths.append(store.password_file)
    for provider in filter(None, (config.staff_oidc, *(bank.oidc for bank in config.banks.values()))):
        paths += [provider.client_secret_file, provider.ca]
    for bank in config.banks.values():
        if bank.ledger and not bank.has_example_ledger:
            paths += bank.ledger.files.values()
    return sorted({config.folder.root / path for path in paths if path})


def _digest(config: ClusterConfig) -> bytes:
    """Hash the files that cannot be recreated. Leaf certificates are reissued, so their renewal does not count."""
    folder = config.folder
    # The secret key keeps the hash from confirming guesses at a password.
    keys = folder.ca_certificate, folder.commit_log_key, folder.fingerprint(folder.backup_key)
    paths = *keys, *filter(folder.relative, list_credential_files(config))
    if config.offsite:
        paths += tuple(folder.offsite_keys / name for name in (REPOSITORY, PASSWORD, ENVIRONMENT, SSH_KEY))
    digests = b"".join(sha256(path.read_bytes()).digest() for path in paths if path.is_file())
    digests += config.offsite.encode()
    return f"{sha256(digests).hexdigest()}\n".encode()


def _require_safe_target(config: ClusterConfig, target: Path, files: Files, passphrase: bytes | None) -> None:
    folder = config.folder
    for directory in (folder.certs, folder.root / "backups", folder.root / config.gateway.commit_log):
        if target.resolve().is_relative_to(directory.resolve()):
            raise CommandError(f"the key file must be kept apart from {directory}: choose another directory")
    if target.exists():
        earlier = _read(target) if target.is_file() else b""
        if passphrase and is_encrypted(earlier):
            if (plain := decrypt(earlier, passphrase, bytes_max=_ARCHIVE_BYTES_MAX)) is None:
                raise CommandError(
                    f"{target} already exists, and this passphrase does not open it: use its passphrase, or choose"
                    " another name"
                )
            earlier = plain
        with suppress(CommandError):
            if _unpack(earlier, target)[RELATIVE.backup_key] == files[RELATIVE.backup_key]:
                return
        raise CommandError(
            f"{target} already exists, and is not an earlier copy of these keys: choose another name, because"
            " older backups may need that file"
        )
