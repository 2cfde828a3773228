"""A cluster that a command starts, stops and calls: a scratch one (`lifecycle.scratch`) or an existing one."""

from collections.abc import Callable

from interbank import Client
from interbank.names import PeerKind
from interbank.tls import Tls, TlsFiles, load_tls
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.proxy.addresses import CLIENT, GATEWAY
from orchestrator.supervisor.control import all_ready, require_nodes
from orchestrator.supervisor.down import stop_cluster
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.up import join_or_start, prepare

_UP_WITHIN_S = 120.0


class DrivenCluster:
    """The cluster in ``folder``, with its payers' password; it ends when the pipe ``lifeline_fd`` does."""

    def __init__(self, folder: ClusterFolder, password: str, lifeline_fd: int | None = None) -> None:
        self.folder = folder
        self.password = password
        self.lifeline_fd = lifeline_fd
        self.config = load_config(folder.config)

    def up(self, fill: Callable[[], None] = lambda: None) -> None:
        """Start or join the cluster and wait until all nodes serve; raises `CommandError`.

        ``fill`` is called once everything that the nodes need exists, before they start.
        """

        def make_ready() -> Plan:
            plan = prepare(self.config)
            fill()
            return plan

        socket = self.folder.control_socket
        join_or_start(self.folder, make_ready, timeout_s=_UP_WITHIN_S, lifeline_fd=self.lifeline_fd)
        require_nodes(socket, all_ready, timeout_s=_UP_WITHIN_S)

    def down(self) -> None:
        """Stop the cluster if it is running."""
        stop_cluster(self.folder)

    @property
    def address(self) -> str:
        """Where clients call the gateway; in a test cluster, the address of the link that can be broken."""
        return self.config.address_for(CLIENT, GATEWAY)

    @property
    def tls_files(self) -> TlsFiles:
        """The client certificate and key for the gateway, and the trusted authority; `up` creates them."""
        folder = self.folder
        return TlsFiles(folder.ca_certificate, folder.certificate("shell"), folder.key("shell"))

    def load_tls(self) -> Tls:
        """Load those files, for callers that create their own clients."""
        return load_tls(self.tls_files, kind=PeerKind.CLIENT, name="shell")

    def connect(self) -> Client:
        """Return a client that is not logged in yet."""
        return Client(self.address, self.load_tls())
