"""The certificate store of a process, without the process."""

from pathlib import Path

from interbank.names import PeerKind
from nodes.rpc.certificate_service import CertificateService
from nodes.security.certificate_store import CertificateStore
from tests.support.credentials import Authority


class StoredCertificates:
    """Stands in for the server of the bank HDFC, whose CA and store are in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.authority = Authority(folder / "given")
        self.identity = self.authority.identity(PeerKind.BANK, "HDFC")
        self.files = self.authority.leaf(self.identity)._replace(revoked=folder / "given/revoked.json")
        (folder / "given/revoked.json").write_text('{"revoked": []}')
        self.store = CertificateStore(self.files, folder / "store", PeerKind.BANK, "HDFC")
        self.tls = self.store.load()
        self.service = CertificateService(self)

    def reload_tls(self) -> None:
        self.tls = self.store.load()
