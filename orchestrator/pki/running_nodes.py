"""Which certificates and keys the running nodes use, as the supervisor and a TLS handshake report."""

import time
from collections.abc import Callable, Collection, Iterable

from interbank.names import Identity, PeerKind
from orchestrator.config.config import advise_export
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.errors import CommandError
from orchestrator.pki.certificates import Leaf
from orchestrator.pki.handshake import find_shown_serial
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor.control import Node, Nodes, SupervisorNotRunning, ask_nodes

_LOOK_EVERY_S = 0.1
GO_ON = ", then run the same command again"


class RunningNodes:
    """Waits until the nodes use what was replaced; raises `CommandError` if that takes too long.

    A stopped node on this host is not waited for: it will start with the new files. A bank on
    another host is always waited for, even if it does not answer. ``then`` says what else to do once
    it has its files, if anything.
    """

    def __init__(
        self, folder: ClusterFolder, *, within_s: float, elsewhere: Collection[str] = (), then: str = ""
    ) -> None:
        self._folder = folder
        self._within_s = within_s
        self._elsewhere = elsewhere
        self._then = then

    def wait_shown(self, leaf: Leaf, serial: str) -> None:
        """Return when the node of ``leaf`` uses only this certificate on all connections, or is not running."""

        def uses_it(node: Node) -> bool:
            shown = find_shown_serial(self._folder, node["address"], leaf.identity.tls_name)
            used = node["certificate"]
            return shown == used.get("serial") == serial and not used.get("has_stale_streams")

        self._wait([leaf.name], uses_it, "does not use its new certificate")

    def wait_trusted(self, serials: set[str], *, elsewhere: bool = False) -> None:
        """Return when every running node, or only every one on another host, trusts exactly these authorities."""
        self._wait(
            self._elsewhere if elsewhere else self._names(),
            lambda node: set(node["certificate"].get("authorities", ())) == serials,
            f"does not trust the authorities in {self._folder.ca_certificate}",
        )

    def wait_token_key(self, name: str) -> None:
        """Return when the gateway signs tokens with this key, or is not running."""
        self._wait(
            [GATEWAY],
            lambda node: node["certificate"].get("token_key") == name,
            "does not sign with the new token key",
        )

    def wait_revoked(self, identity: Identity, since: int) -> None:
        """Return when no running node admits certificates issued to ``identity`` before ``since``."""
        # Banks admit only the gateway and the operator, so those on other hosts need no other revocations.
        is_let_in = identity.kind in (PeerKind.GATEWAY, PeerKind.OPERATOR)
        self._wait(
            [name for name in self._names() if is_let_in or name not in self._elsewhere],
            lambda node: node["certificate"].get("revoked", {}).get(identity.uri, 0) >= since,
            f"has not loaded {self._folder.revoked}",
        )

    def _names(self) -> Iterable[str]:
        return dict.fromkeys([*(node["name"] for node in self._running()), *self._elsewhere])

    def _running(self) -> Nodes:
        try:
            nodes = ask_nodes(self._folder.control_socket)
        except SupervisorNotRunning:
            return []
        return [node for node in nodes if node["pid"] is not None or node["name"] in self._elsewhere]

    def _wait(self, names: Iterable[str], is_so: Callable[[Node], bool], otherwise: str) -> None:
        for name in names:
            if name in self._elsewhere and not self._find(name):
                raise CommandError(
                    f"{name} runs elsewhere, and only a running cluster that knows this can ask it: `cluster up`"
                    f" (after `cluster down`, if cluster.yaml has changed){self._then}"
                )
            deadline_s = time.monotonic() + self._within_s
            while not all(map(is_so, self._find(name))):
                if time.monotonic() >= deadline_s:
                    raise CommandError(
                        f"{name} {otherwise} after {self._within_s:g} s; everything replaced so far works: "
                        + self._advise(name)
                    )
                time.sleep(_LOOK_EVERY_S)

    def _find(self, name: str) -> Nodes:
        return [node for node in self._running() if node["name"] == name]

    def _advise(self, name: str) -> str:
        if name in self._elsewhere:
            return advise_export(name) + self._then
        return f"see `cluster doctor`{GO_ON}"
