"""Which banks belong to the cluster: those that may register, and the connections of those that have."""

from collections.abc import Set

from nodes.gateway.banks.connection import BankConnection


class Membership:
    """The banks of one epoch. It enters each in ``connected``, which is `Coordinator.connected`."""

    def __init__(self, connected: dict[str, bool]) -> None:
        self.connections: dict[str, BankConnection] = {}
        self._connected = connected
        self._admitted: Set[str] = frozenset()

    def admit(self, banks: Set[str]) -> None:
        """Replace the banks that may register. Those that are left out must have no connection.

        An admitted bank that has not registered is unavailable rather than unknown, so clients retry.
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
        """Return whether any connected bank is distant."""
        return any(connection.is_distant for connection in self.connections.values())

    def unregistered(self) -> set[str]:
        """Return the admitted banks that have never registered."""
        return self._connected.keys() - self.connections.keys()

    def unattempted(self) -> set[str]:
        """Return the registered banks to which the first attempt to connect has not ended."""
        return {name for name, connection in self.connections.items() if not connection.attempted.is_set()}

    def disconnect_all(self, reason: str) -> None:
        """End the stream to every bank."""
        for connection in self.connections.values():
            connection.disconnect(reason)
