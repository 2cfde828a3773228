"""Connections from the orchestrator to the nodes, with the operator's certificate."""

from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from interbank import ClientError, OutcomeUnknown, Unavailable
from interbank.names import PeerKind
from interbank.tls import Tls, TlsFiles, load_tls
from nodes.audit.admin_client import BankInspector, OperatorClient
from orchestrator.config.config import ClusterConfig
from orchestrator.config.folder import ClusterFolder, require_certificates

Answer = TypeVar("Answer")
SILENT = "it does not answer"


def call_gateway(config: ClusterConfig) -> OperatorClient:
    """Return a connection to the gateway.

    Raises `interbank.tls.CertificateError`, and `CommandError`.
    """
    return OperatorClient(config.gateway.address, _load(config.folder))


def call_bank(config: ClusterConfig, name: str) -> BankInspector:
    """Return a connection to a bank."""
    return BankInspector(name, config.banks[name].address, _load(config.folder))


def ask_banks(
    config: ClusterConfig, ask: Callable[[BankInspector], Answer], names: Collection[str] = ()
) -> tuple[dict[str, Answer], dict[str, str]]:
    """Return the banks' answers, and the reasons why other banks could not be asked. No names means all banks.

    They are asked concurrently, since giving up on one that hangs takes seconds.
    """
    answers, silent = {}, {}
    names = names or config.banks
    with ThreadPoolExecutor(len(names)) as callers:
        asked = {name: callers.submit(_ask_bank, config, name, ask) for name in names}
    for name, answer in asked.items():
        try:
            answers[name] = answer.result()
        except (Unavailable, OutcomeUnknown):
            silent[name] = SILENT
        except ClientError as error:
            silent[name] = str(error)
    return answers, silent


def _ask_bank(config: ClusterConfig, name: str, ask: Callable[[BankInspector], Answer]) -> Answer:
    with call_bank(config, name) as bank:
        return ask(bank)


def _load(folder: ClusterFolder) -> Tls:
    require_certificates(folder)
    files = TlsFiles(folder.ca_certificate, folder.certificate("operator"), folder.key("operator"), folder.revoked)
    return load_tls(files, kind=PeerKind.OPERATOR)
