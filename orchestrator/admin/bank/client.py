"""A bank's connection to the gateway, and the certificate with which it is made."""

from collections.abc import Callable
from functools import partial
from typing import Any

from tenacity import Retrying

from interbank import retry
from interbank.names import PeerKind, is_bank_name
from interbank.tls import Tls, TlsFiles
from nodes.common.errors import CommandError
from nodes.security.certificate_store import RENEWED_NAME, CertificateStore
from orchestrator.admin.connection import NodeConnection
from orchestrator.config.paths import ClusterFolder

_RETRY_FOR_S = 15.0
"""Longer than a takeover of the gateway, and than the wait for its rate limit."""


class BankClient(NodeConnection):
    """A bank's blocking connection to the gateway. Every method retries, and can raise `interbank.ClientError`."""

    def __init__(self, address: str, tls: Tls, retry_for_s: float = _RETRY_FOR_S) -> None:
        super().__init__(address, tls)
        self._retry_for_s = retry_for_s

    def _call[Response](
        self, get_method: Callable[[], Callable[..., Response]], request: Any, **options: Any
    ) -> Response:
        attempt = partial(super()._call, get_method, request, **options)
        return Retrying(**retry.policy(self._retry_for_s))(attempt)


def load_bank_tls(folder: ClusterFolder, bank: str | None) -> Tls:
    """Load the certificate of ``bank`` from ``folder``.

    ``bank`` may be None if the directory contains the certificate of only one bank. Raises `CommandError` if the
    certificate cannot be found, or `ConfigError` if it is unusable.
    """
    certificates = folder.certificate("BANK").parent
    banks = sorted(path.stem for path in certificates.glob("*.crt") if is_bank_name(path.stem))
    if not banks:
        raise CommandError(
            f"{certificates} contains no bank certificate: run this command in the bank's directory, or pass"
            " --folder"
        )
    if bank not in banks and (bank or len(banks) > 1):
        raise CommandError(
            f"pass --bank with one of the banks that have a certificate in {certificates}: {', '.join(banks)}"
        )
    bank = bank or banks[0]
    # A certificate that was renewed over the network is in the store of the bank's process, or of its replica.
    stores = [folder.certificate_store(bank), *sorted(folder.state.glob(f"{bank}-[0-9].certs"))]
    store = next((each for each in stores if (each / RENEWED_NAME).exists()), None)
    files = TlsFiles(folder.ca_certificate, folder.certificate(bank), folder.key(bank), folder.revoked)
    return CertificateStore(files, store, PeerKind.BANK, bank).load()
