"""Keeps two versions of a payment file from paying the same row at once.

A row that has passed `nodes.gateway.services.payments.repeated_rows` leaves no trace until its payment is in
flight, and it may wait for a bank. Each registration therefore takes a *lease* on the rows of its request. A file
waits while an older lease covers an unpaid row with the payee and the amount of one of its own unpaid rows.

A client renews its leases by registering the file again (`interbank.file_payer`). Leases are not stored, because a
client also does that after the error that a restart causes.
"""

from collections.abc import Container, Iterator
from dataclasses import dataclass

from interbank.file_registration import FILE_LEASE_S
from interbank.v1 import file_pb2 as pb
from nodes.common.clock import clock
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.file_rows import has_unpaid, ids_of


@dataclass
class Lease:
    """The rows of one request, and how far their check has come."""

    request: pb.RegisterFileRequest
    renewed_at_s: float
    checking: int | None = None
    """The newest decision when the latest check began."""
    checked: int = 0
    """No row repeats a decision up to this one, so a renewal examines only the later ones."""
    has_others: bool = False
    """Whether the latest check has met a payment that does not belong to the file."""


class FileLeases:
    """The leases of all users, oldest first."""

    def __init__(self, engine: PaymentEngine) -> None:
        self._engine = engine
        self._by_user: dict[str, list[Lease]] = {}

    def take(self, user: str, request: pb.RegisterFileRequest) -> Lease:
        """Renew the leases of a file, and return the one for this request. A dry run's lease is not kept."""
        now_s = clock.now_s()
        self._by_user = {
            owner: live
            for owner, leases in self._by_user.items()
            if (live := [it for it in leases if 0 <= now_s - it.renewed_at_s < FILE_LEASE_S])
        }
        lease = Lease(request, now_s)
        if request.dry_run:
            return lease
        leases = self._by_user.setdefault(user, [])
        for held in leases:
            if _is_same_file(held.request, request):
                held.renewed_at_s = now_s
                if _has_same_rows(held.request, request):
                    lease = held
        if not any(held is lease for held in leases):
            leases.append(lease)
        return lease

    def release(self, user: str, request: pb.RegisterFileRequest) -> None:
        """End the leases of a file that is refused or has to wait, so that two files never wait for each other."""
        self._by_user[user] = [it for it in self._by_user.get(user, ()) if not _is_same_file(it.request, request)]

    def finish_check(self, user: str, lease: Lease) -> None:
        """Note that no row repeats a payment. If the check has met none, that holds for all parts of the file."""
        start, lease.checked = lease.checked, lease.checking or 0
        for held in self._by_user.get(user, ()) if start and not lease.has_others else ():
            if _is_same_file(held.request, lease.request) and held.checked >= start:
                held.checked = max(held.checked, lease.checked)

    async def find_rival(self, user: str, lease: Lease) -> str:
        """Return the name of a file for which this lease has to wait, or an empty string.

        Call it before you look at the payments, so that one of the two steps sees each of the rival's rows.
        """
        own = lease.request
        for held in list(self._by_user.get(user, ())):
            if held is lease:
                break
            if (other := held.request).name != own.name:
                shared = {digest for _, digest in _list_hashes(own)} & {
                    digest for _, digest in _list_hashes(other)
                }
                if await self._has_unpaid(user, other, shared) and await self._has_unpaid(user, own, shared):
                    return other.name
        return ""

    async def _has_unpaid(self, user: str, request: pb.RegisterFileRequest, hashes: Container[int]) -> bool:
        positions = {position for position, digest in _list_hashes(request) if digest in hashes}
        return await has_unpaid(self._engine, ids_of(user, request), positions)


def _is_same_file(one: pb.RegisterFileRequest, other: pb.RegisterFileRequest) -> bool:
    return (one.name, one.sha256, one.all_or_nothing) == (other.name, other.sha256, other.all_or_nothing)


def _has_same_rows(one: pb.RegisterFileRequest, other: pb.RegisterFileRequest) -> bool:
    fields = "first_position", "payment_hashes", "rows"
    return all(getattr(one, field) == getattr(other, field) for field in fields)


def _list_hashes(request: pb.RegisterFileRequest) -> Iterator[tuple[int, int]]:
    """Yield the position of each row with each of the hashes that contain its payee and its amount."""
    for hashes in request.payment_hashes, (row.transfer_hash for row in request.rows):
        yield from ((position, digest) for position, digest in enumerate(hashes, request.first_position) if digest)
