"""The operator's client for the gateway and the banks. It authenticates with the operator's certificate."""

import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from interbank import ClientError, OutcomeUnknown, Unavailable
from interbank.errors import Internal
from interbank.names import Identity, PeerKind
from interbank.retry import is_transient
from interbank.tls import Tls, TlsFiles, load_tls
from interbank.v1 import bank_pb2
from nodes.core.validation import ProtocolError
from nodes.rpc.calls import UnaryRequest
from nodes.wire.validation import validate_attempts, validate_holds, validate_reconciliation
from orchestrator.admin.connection import NodeConnection
from orchestrator.config.paths import ClusterFolder, require_certificates
from orchestrator.config.topology import ClusterConfig, Member

NO_RESPONSE = "it does not respond"
"""The reason that is reported for a node that is down or has timed out."""
_FAILOVER_PAUSES_S = 0.5, 1.0, 1.5
"""Between the attempts of a call to a node with replicas, which is unavailable while its leader changes."""
_VALIDATORS: dict[type, Callable[[Any], None]] = {
    bank_pb2.GetTransactionsResponse: validate_attempts,
    bank_pb2.ListInDoubtResponse: validate_holds,
    bank_pb2.ReconcileResponse: validate_reconciliation,
}
"""The checks of the records that a bank sends, since a bank may be run by somebody else."""


class AdminClient(NodeConnection):
    """A blocking connection to the gateway or, if ``bank`` is given, to that bank.

    Any replica of the node can serve the calls. Records from banks are validated.
    """

    def __init__(self, address: str, tls: Tls, bank: str | None = None) -> None:
        super().__init__(address, tls, peer=Identity(tls.identity.cluster, PeerKind.BANK, bank) if bank else None)

    def _call[Result](
        self, get_method: Callable[[], Callable[..., Result]], request: Any, **options: Any
    ) -> Result:
        for pause_s in _FAILOVER_PAUSES_S if "," in self._address else ():
            try:
                return super()._call(get_method, request, **options)
            except (Unavailable, OutcomeUnknown) as error:
                if not is_transient(error):
                    raise
            time.sleep(pause_s)
        return super()._call(get_method, request, **options)

    def call[Response](self, request: UnaryRequest[Response], timeout_s: float | None = None) -> Response:
        """Call the RPC that takes ``request``. Raises `interbank.errors.Internal` for a bank's invalid records."""
        response = super().call(request, timeout_s)
        if validate := _VALIDATORS.get(type(response)):
            try:
                validate(response)
            except ProtocolError as error:
                raise Internal(f"{self._peer_name} sent an invalid response: {error}") from error
        return response


def connect_gateway(config: ClusterConfig) -> AdminClient:
    """Return a client of the gateway. Raises if the operator's certificate is missing or unusable."""
    return AdminClient(config.addresses["gateway"], load_operator_tls(config.folder))


def connect_bank(config: ClusterConfig, name: str) -> AdminClient:
    """Return a client of a bank. Raises if the operator's certificate is missing or unusable."""
    return AdminClient(config.addresses[name], load_operator_tls(config.folder), name)


def connect_member(config: ClusterConfig, member: Member) -> AdminClient:
    """Return a client of one specific process, for reading its status. Raises as `connect_gateway` does."""
    bank = member.node if member.node in config.banks else None
    return AdminClient(member.address, load_operator_tls(config.folder), bank)


def query_banks[Result](
    config: ClusterConfig, query: Callable[[AdminClient], Result], names: Collection[str] = ()
) -> tuple[dict[str, Result], dict[str, str]]:
    """Run ``query`` against the banks in ``names``, or against all banks if ``names`` is empty.

    Returns the results and the errors, both keyed by bank. The banks are queried concurrently, because a bank that
    hangs takes several seconds to time out.
    """

    def run(name: str) -> Result:
        with connect_bank(config, name) as bank:
            return query(bank)

    names = names or config.banks
    with ThreadPoolExecutor(len(names)) as threads:
        futures = {name: threads.submit(run, name) for name in names}
    results, errors = {}, {}
    for name, future in futures.items():
        try:
            results[name] = future.result()
        except Unavailable, OutcomeUnknown:
            errors[name] = NO_RESPONSE
        except ClientError as error:
            errors[name] = str(error)
    return results, errors


def load_operator_tls(folder: ClusterFolder) -> Tls:
    """Return the operator's certificate. Raises if it is missing or unusable."""
    require_certificates(folder)
    files = TlsFiles(folder.ca_certificate, folder.certificate("operator"), folder.key("operator"), folder.revoked)
    return load_tls(files, kind=PeerKind.OPERATOR)
