"""Stores the certificate and the revocation lists of one process, both configured and received.

The files that are given on the command line may be read-only. Anything that the process receives over the network
is therefore stored in a separate directory:

    ===============  ====================================================================================
    pending.key      the private key of a signing request, until its certificate is installed
    renewed.pem      that key and its certificate, in one file so that they are replaced together
    revoked.crl      the newest signed revocation list, and any older list with entries that it lacks
    ===============  ====================================================================================

The process presents the certificate that its peers accept. If they would accept both the configured and the
renewed certificate, it presents the one that expires later, so that a new export takes effect and an old export
does not. The process enforces all of its revocation lists.
"""

import os
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from interbank.names import PeerKind
from interbank.tls import (
    NO_REVOCATIONS,
    CertificateError,
    Tls,
    TlsFiles,
    expected_server_name,
    load_revocations,
    load_tls,
)
from nodes.common.errors import ConfigError, TransientError
from nodes.common.files import atomic_write
from nodes.security.private_keys import generate_key, key_pem, signing_request
from nodes.security.proofs import verify_certificate
from nodes.security.revocation_list import SignedList, covers, load_lists, merge, verify_list
from nodes.security.tls import load_server_tls

RENEWED_NAME = "renewed.pem"
SIGNED_LIST_NAME = "revoked.crl"
_PENDING_NAME = "pending.key"


class StoreConflict(Exception):
    """The input is valid, but the process cannot accept it in its current state."""


class CertificateStore:
    """The certificates of the process with this ``kind`` and ``name``.

    ``files`` are the configured TLS files, and ``folder`` is the directory for files that the process receives.
    Methods with a ``tls`` parameter expect the TLS configuration that is currently in use.

    Methods that write raise ValueError for invalid input, and can also raise `StoreConflict` or OSError. Their
    changes take effect at the next `load`.
    """

    def __init__(self, files: TlsFiles, folder: Path | None, kind: PeerKind, name: str | None = None) -> None:
        self.folder = folder
        self._files = files
        self._kind = kind
        self._name = name
        # A node that runs in the cluster's folder finds the signed list there, and passes it on.
        homes = [folder, *([files.revoked.parent] if files.revoked else [])] if folder else []
        self._list_paths = [home / SIGNED_LIST_NAME for home in homes]

    @property
    def paths(self) -> tuple[Path, ...]:
        """The files to watch. Call `load` again when one of them changes."""
        return *self._files.paths, *self._list_paths, *([self.folder / RENEWED_NAME] if self.folder else [])

    def require_writable(self) -> None:
        """Raise `TransientError` if the process could store neither a renewed certificate nor a revocation."""
        if self.folder:
            existing = next(filter(os.path.exists, (self.folder, *self.folder.parents)))
            if not os.access(existing, os.W_OK | os.X_OK):
                raise TransientError(f"cannot write to {existing}: {_volume_advice()}")

    def load(self) -> Tls:
        """Return the certificate to present, with all revocations. Raises the same errors as `load_server_tls`."""
        sources = [self._files]
        try:
            if self.folder and (renewed := self.folder / RENEWED_NAME).exists():
                sources.insert(0, self._files._replace(certificate=renewed, key=renewed))
        except OSError as error:  # The directory may contain revocations, so it cannot be ignored.
            raise ConfigError(f"cannot read {self.folder} ({error.strerror}): {_volume_advice()}") from error
        usable, errors = [], []
        for files in sources:
            try:
                usable.append(self.with_revocations(load_server_tls(files, kind=self._kind, name=self._name)))
            except ConfigError as error:
                errors.append(error)
        if not usable:
            raise errors[0]
        if usable[0].identity != usable[-1].identity:
            # A console that now serves only customers must not keep a renewed key that can act for staff.
            with suppress(OSError):
                sources[0].key.unlink()
            return usable[-1]
        return max(usable, key=_rank)

    def with_revocations(self, tls: Tls) -> Tls:
        """Return ``tls`` with the revocations of all lists. Raises `ConfigError` if one is missing or damaged."""
        try:
            given = load_revocations(self._files.revoked) if self._files.revoked else NO_REVOCATIONS
            revoked = merge([given, *(each.revoked for each in self.signed_lists(tls))])
        except CertificateError as error:
            raise ConfigError(str(error)) from error
        # Without the path, a client that is handed the result does not fall back to the given list alone.
        return replace(tls, revoked=revoked, files=tls.files._replace(revoked=None))

    def signed_lists(self, tls: Tls) -> list[SignedList]:
        """Return the signed lists, the newest first. Raises `CertificateError`."""
        authorities = x509.load_pem_x509_certificates(tls.ca_pem)
        lists = [each for path in self._list_paths for each in load_lists(path, authorities)]
        return sorted(lists, key=lambda each: each.number, reverse=True)

    def accept_list(self, tls: Tls, pem: bytes) -> None:
        """Store a revocation list. It must be signed by a trusted CA, and be newer than all stored lists."""
        offered, held = verify_list(pem, x509.load_pem_x509_certificates(tls.ca_pem)), self.signed_lists(tls)
        if held and offered.number <= held[0].number:
            if offered == held[0]:
                return
            raise StoreConflict(
                f"the offered revocation list has the number {offered.number}, which is not newer than list"
                f" {held[0].number}, the one in force"
            )
        # A newer list lacks entries if it was made in a folder that was restored from a backup.
        kept = [offered, *(each for each in held if not covers(offered.revoked, each.revoked))]
        atomic_write(self._path(SIGNED_LIST_NAME), b"".join(dict.fromkeys(each.pem for each in kept)))

    def create_request(self, tls: Tls) -> bytes:
        """Generate a new key, and return a signing request for it.

        The key of an earlier request is never reused, because it may have been stolen.
        """
        _require_unrevoked(tls)
        atomic_write(pending := self._path(_PENDING_NAME), key_pem(generate_key()))
        return signing_request(pending.read_bytes(), tls.identity.name or tls.identity.path)

    def install(self, tls: Tls, pem: bytes) -> None:
        """Store the certificate that was issued for the pending key."""
        _require_unrevoked(tls)
        certificate = verify_certificate(pem, tls.identity, tls)
        if not (pending := self._path(_PENDING_NAME)).exists():
            raise StoreConflict("this process has made no signing request")
        content = pending.read_bytes() + certificate.public_bytes(serialization.Encoding.PEM)
        new = Path("the new certificate")
        try:
            files = TlsFiles(self._files.ca, new, new)
            offered = load_tls(files, kind=self._kind, name=self._name, contents={new: content})
        except CertificateError as error:
            raise ValueError("the certificate does not match this process's signing request") from error
        if _rank(replace(offered, revoked=tls.revoked)) < _rank(tls):
            raise StoreConflict(
                "the certificate in use is preferred to the new one, because it expires later or was issued"
                " after a more recent revocation"
            )
        atomic_write(self._path(RENEWED_NAME), content)
        pending.unlink()

    def _path(self, name: str) -> Path:
        if self.folder is None:
            raise StoreConflict(
                "this process was started without --certificate-store: export the deployment again, and restart"
                " the process"
            )
        return self.folder / name


def _volume_advice() -> str:
    return f"mount its volume read-write, and give the user with the ID {os.getuid()} access to it"


def _require_unrevoked(tls: Tls) -> None:
    if tls.is_revoked:
        raise StoreConflict(f"the certificate of {tls.identity.path} was revoked")


def _rank(tls: Tls) -> tuple[bool, bool, datetime]:
    """Order certificates by preference. One from a folder that missed a revocation lacks the name after it."""
    extensions = x509.load_pem_x509_certificate(tls.certificate_pem).extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    return not tls.is_revoked, expected_server_name(tls.identity, tls.revoked) in names, tls.not_after
