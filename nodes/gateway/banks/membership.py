"""Tracks which banks may register with the gateway, and the connections of the banks that have registered."""

from collections.abc import Set

from nodes.gateway.banks.connection import BankConnection


class Membership:
    """The banks of one epoch. Each bank is also added to ``connected``, which is `Coordinator.connected`."""

    def __init__(self, connected: dict[str, bool]) -> None:
        self.connections: dict[str, BankConnection] = {}
        self._connected = connected
        self._admitted: Set[str] = frozenset()

    def admit(self, banks: Set[str]) -> None:
        """Replace the set of banks that may register. A removed bank must be disconnected or retired.

        An admitted bank that has not registered yet is reported as unavailable rather than unknown, so clients
        retry.
        """
        for bank in self._admitted - banks:
            self._connected.pop(bank, None)
            self.connections.pop(bank, None)
        self._admitted = frozenset(banks)
        for bank in banks:
            self._connected.setdefault(bank, False)

    def is_allowed(self, bank: str) -> bool:
        """Return whether a bank may register."""
        return bank in self._admitted

    def add(self, connection: BankConnection) -> None:
        """Add a registered bank. Its payments are accepted once it connects."""
        self.connections[connection.name] = connection
        self._connected.setdefault(connection.name, False)

    def sorted_connections(self) -> list[BankConnection]:
        """Return the connections of all registered banks, ordered by name."""
        return [connection for _, connection in sorted(self.connections.items())]

    def has_distant(self) -> bool:
        """Return whether any connected bank is distant, meaning that the network dominates its latency."""
        return any(connection.is_distant for connection in self.connections.values())

    def unregistered(self) -> set[str]:
        """Return the admitted banks that have never registered."""
        return self._connected.keys() - self.connections.keys()

    def unattempted(self) -> set[str]:
        """Return the registered banks for which the first connection attempt has not finished yet."""
        return {name for name, connection in self.connections.items() if not connection.attempted.is_set()}

    def disconnect_all(self, reason: str) -> None:
        """Abort the stream to every bank."""
        for connection in self.connections.values():
            connection.disconnect(reason)
