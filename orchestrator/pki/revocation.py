"""Writes the revocation list, ``ca/revoked.json``. `interbank.tls` defines its format and reads it.

``ca/revoked.crl`` is the latest version of the list that the CA has signed, for the processes that receive the
list over the network.

An entry is never removed. To readmit a bank or client, ``cluster certs rotate NAME`` issues a newer certificate.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path

from interbank.names import Identity, PeerKind, match_name, parse_identity
from interbank.tls import CertificateError, RevocationList, certificate_identity, load_revocations
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.hung_disk import within_timeout
from nodes.core.process_names import API, CONSOLE, CUSTOMER_CONSOLE, WEB
from nodes.security.revocation_list import SignedList, covers, encode_revocations, load_lists, merge, sign_list
from nodes.security.trust_record import TRUST_RECORD_NAME, TrustRecord, encode_trust_record, read_trust_records
from orchestrator.config.paths import PROXY, ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki import authority
from orchestrator.pki.hmac_keys import read_hmac_key
from orchestrator.pki.issued_keys import learn_keys
from orchestrator.pki.x509 import load_certificates, valid_from


def resolve_identity(config: ClusterConfig, name: str) -> Identity:
    """Return the identity for a name such as ``HDFC``, ``client/till`` or ``api``. Raises `CommandError`."""
    clients = ("shell", *config.clients, *([CONSOLE] if config.console else []))
    clients += (CUSTOMER_CONSOLE,) if config.has_customer_console else ()
    name = match_name(name, ["gateway", "operator", PROXY, API, *config.banks, *clients])
    if name in ("gateway", "operator"):
        raise CommandError(
            f"the cluster cannot work without a certificate of the {name}: "
            f"use `cluster certs rotate {name} --revoke`, which issues a new one first"
        )
    kind = "bank" if name in config.banks else "client"
    path = name if "/" in name or name in (PROXY, API) else f"{kind}/{name}"
    try:
        identity = parse_identity(f"spiffe://{config.name}/{path}")
    except ValueError as error:
        raise CommandError(
            f"{name[:40]!r} is not the name of a bank or client, such as HDFC, shell or client/till"
        ) from error
    if identity.kind is PeerKind.CLIENT and "/" not in name and name not in clients:
        known = ", ".join([*config.banks, *clients])
        raise CommandError(
            f"there is no certificate {name!r} in this cluster ({known}); for a client certificate that was"
            f" issued by hand, write client/{name}"
        )
    return identity


def revoke_all(folder: ClusterFolder, identity: Identity) -> int:
    """Revoke every existing certificate of ``identity``, and return the Unix time when new ones may start."""
    # Times are whole seconds, so a certificate that became valid in this second is revoked as of the next.
    after_local_ones = [
        valid_from(certificate) + 1
        for path in folder.certs.glob("*/*.crt")
        for certificate in load_certificates(path)
        if certificate_identity(certificate) == identity
    ]
    before = max([int(time.time()), *after_local_ones])
    revoke_before(folder, identity, before)
    return before


def revoke_before(folder: ClusterFolder, identity: Identity, before: int) -> None:
    """Revoke the certificates of ``identity`` that became valid before the Unix time ``before``.

    An existing revocation is never moved to an earlier time. Raises `CertificateError` if the list is invalid or
    missing, because starting a new list would readmit every other revoked identity.
    """
    revoked = dict(load_revocations(folder.revoked))
    revoked[identity] = max(before, revoked.get(identity, 0))
    write_revocations(folder, revoked)
    learn_keys(folder)  # A certificate may not be on record yet, and its file may be deleted.


def learn_revocations(folder: ClusterFolder, received: Sequence[SignedList] = ()) -> None:
    """Add the entries of the ``received`` lists and of the signed lists on disk. Raises `CertificateError`."""
    if lists := [*received, *_load_signed(folder)]:
        known = load_revocations(folder.revoked)
        if (revoked := merge([known, *(each.revoked for each in lists)])) != known:
            write_revocations(folder, revoked)


def known_revocations(folder: ClusterFolder) -> RevocationList:
    """Return the entries of every list in ``folder``, which need not have any. Raises `CertificateError`."""
    unsigned = [load_revocations(folder.revoked)] if folder.revoked.exists() else []
    return merge([*unsigned, *(signed.revoked for signed in _load_signed(folder))])


def record_trust(config: ClusterConfig) -> None:
    """Update `nodes.security.trust_record` in the commit logs. A running gateway would take seconds to do so."""
    folder, key = config.folder, read_hmac_key(config.folder, config.folder.commit_log_key)
    if key and not config.deployment:
        logged = read_logged_trust([log.folder for log in config.commit_logs()], key)  # certs/ may be an old copy.
        revoked = merge([known_revocations(folder), *(record.revoked for record in logged)])
        content = encode_trust_record(key, folder.ca_certificate.read_bytes(), revoked)
        for log in config.commit_logs():
            with suppress(OSError):  # The gateway writes the file again when it starts.
                if within_timeout(log.folder, log.folder.is_dir):
                    within_timeout(
                        log.folder, partial(atomic_write, log.folder / TRUST_RECORD_NAME, content, mode=None)
                    )


def read_logged_trust(logs: Iterable[Path], key: bytes | None) -> Iterator[TrustRecord]:
    """Yield the readable records in these commit log directories. ``key`` must verify them, unless it is None."""
    for log in logs:
        # A start and a recovery must remain possible without the log's disk.
        with suppress(CommandError, OSError):
            yield from read_trust_records([log], key, unauthenticated=False)


def require_current_trust(config: ClusterConfig) -> None:
    """Raise `CommandError` if certs/ would readmit a certificate or a CA that a commit log records as withdrawn.

    A gateway that started on such an old copy of certs/ would also overwrite that record.
    """
    folder, key = config.folder, read_hmac_key(config.folder, config.folder.commit_log_key)
    logs, trusted = [log.folder for log in config.commit_logs()], authority.load_trusted(folder)
    # After a theft, the log's key is replaced together with the CA, so the old copy cannot verify the record.
    if any(record.has_replaced(ca) for record in read_logged_trust(logs, None) for ca in trusted):
        problem, remedy = "trusts a CA that has been replaced", "cluster certs rotate --ca"
    elif key and not all(
        covers(known_revocations(folder), record.revoked) for record in read_logged_trust(logs, key)
    ):
        problem, remedy = "lacks revocations that the commit log has recorded", "cluster recover"
    else:
        return
    raise CommandError(
        f"{folder.certs} is out of date, because it {problem}: put the current directory back. If it is lost, run"
        f" `{remedy}`, and replace again every key and password that you have replaced since this copy was made"
    )


def sign_revocations(folder: ClusterFolder, received: Sequence[SignedList]) -> SignedList:
    """Return a signed list that contains every local entry and is at least as new as the ``received`` lists.

    Raises `CommandError` if a new list must be signed and the CA's key is missing.
    """
    revoked, lists = load_revocations(folder.revoked), [*received, *_load_signed(folder)]
    number = max((each.number for each in lists), default=0)
    signed, *rivals = {each.pem: each for each in lists if each.number == number}.values() or [None]
    if signed is None or rivals or not covers(signed.revoked, revoked):
        ca = authority.require_signing_key(folder, "signing the revocation list")
        # An unreachable process may have a higher number than a restored directory remembers. The current time in
        # milliseconds exceeds any such number.
        signed = sign_list(ca.certificate, ca.key, max(number + 1, time.time_ns() // 1_000_000), revoked)
    if signed not in load_lists(folder.signed_revocations, authority.load_trusted(folder)):
        atomic_write(folder.signed_revocations, signed.pem)
    return signed


def _load_signed(folder: ClusterFolder) -> list[SignedList]:
    """Return the folder's signed list, and those that an operator elsewhere has sent to the local nodes."""
    name, trusted = folder.signed_revocations.name, authority.load_trusted(folder)
    paths = [folder.signed_revocations, *folder.state.glob(f"{folder.certificate_store('*').name}/{name}")]
    lists = []
    for path in paths:
        # A captured public process must not be able to prevent its revocation by damaging its own copy.
        with suppress(CertificateError) if path.parent.name.startswith(WEB) else nullcontext():
            lists += load_lists(path, trusted)
    return lists


def write_revocations(folder: ClusterFolder, revoked: RevocationList) -> None:
    """Replace the revocation list."""
    atomic_write(folder.revoked, encode_revocations(revoked), mode=0o644)
