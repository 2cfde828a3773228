"""The gateway's audit log, which also records who requested each payment.

A payment's line is written before the payment can be decided, because buffered lines are flushed in the next
iteration of the event loop. The audit log does not contain the outcome, which is stored in the database under the
same payment ID.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from cachetools import TTLCache
from msgspec import json, to_builtins
from msgspec.structs import replace

from interbank.v1.operator_pb2 import SearchAuditLogRequest, SearchAuditLogResponse
from nodes.common.clock import clock
from nodes.common.failpoints import failpoint
from nodes.core.history.records import RegisteredFile
from nodes.core.mandates import format_mandate_id
from nodes.core.models import Transaction
from nodes.core.settlement import Window, accounts_as_paid
from nodes.core.users.registry import User
from nodes.core.validation import format_payment_id
from nodes.gateway.logs.audit_search import AuditSearch
from nodes.rpc.context import Caller
from nodes.rpc.interceptors.base import Call, require_decoded
from nodes.telemetry.audit_log import Actor, AuditLog, Denial, encode_actor
from nodes.telemetry.logs import describe, peer_name, truncate

_REPEATED_READ_S = 60
_READS_TRACKED = 10_000


class PaymentAuditLog(AuditLog):
    """An audit log that also records payments.

    Two marker files in the same directory record the time of the last backup, and whether the gateway has ever had
    users.
    """

    def __init__(
        self, path: Path, retention_days: int | None = None, *, clock: Callable[[], float] = clock.now_s
    ) -> None:
        super().__init__(path, retention_days, clock=clock)
        self._search = AuditSearch(path)
        self._recent_reads: TTLCache[tuple[str, str, str, str], None] = TTLCache(_READS_TRACKED, _REPEATED_READ_S)
        self.last_backup_s = 0
        """The Unix time of the last backup, or 0 if no backup is known."""
        self._served_marker = path.with_name("has-served")
        self._last_backup_file = path.with_name("last-backup")
        with suppress(OSError, ValueError):
            self.last_backup_s = int(datetime.fromisoformat(self._last_backup_file.read_text()).timestamp())

    async def search(self, request: SearchAuditLogRequest) -> SearchAuditLogResponse:
        """Return one page of records, newest first. Raises `RpcError`."""
        return await self._search.search(request)

    def mark_served(self) -> None:
        """Create the marker file that records that the gateway has had users."""
        with suppress(OSError):
            self._served_marker.touch(mode=0o600)

    def find_served_marker(self) -> Path | None:
        """Return the path of the marker file that `mark_served` creates, or None if it does not exist."""
        return self._served_marker if self._served_marker.exists() else None

    def record_backup(self, caller: Actor) -> None:
        """Record that a backup has been completed."""
        self.record(caller, "backup")
        self.last_backup_s = int(self._clock())
        with suppress(OSError):  # at worst, an alert asks for another backup
            self._last_backup_file.touch(mode=0o600)
            self._last_backup_file.write_text(self._now())

    def record_payments(self, caller: Caller, payments: Iterable[Transaction]) -> None:
        """Record that ``caller`` requested payments. Call this before they are queued in the engine."""
        prefix = f'{{"at":"{self._now()}",{encode_actor(caller)},"action":"pay"'
        # Faster than json.dumps. Validated names and currencies need no escaping.
        self._put(
            f'{prefix},"payment_id":"{format_payment_id(payment.payment_id)}",'
            f'"payer":"{payment.payer}@{payment.payer_bank}","payee":"{payment.payee}@{payment.payee_bank}",'
            f'"amount_minor":{payment.amount_minor},"currency":"{payment.currency}"}}\n'
            for payment in payments
        )

    def record_request(self, caller: Caller, transaction: Transaction) -> None:
        """Like `record_payments`, for one transaction of any other kind."""
        about = {"original_id": format_payment_id(transaction.original_id)} if transaction.reference else {}
        about = {"mandate_id": format_mandate_id(transaction.mandate)} if transaction.mandate else about
        about |= {"actor": transaction.actor, "reason": transaction.memo} if transaction.actor else {}
        payer, payee = accounts_as_paid(transaction)
        self.record(
            caller,
            transaction.kind.name.lower(),
            payment_id=format_payment_id(transaction.payment_id),
            payer=payer,
            payee=payee,
            amount_minor=transaction.amount_minor,
            currency=transaction.currency,
            **about,
        )

    def record_console_call(self, call: Call, *, is_read: bool) -> None:
        """Record that a user called an operator method through the console.

        An open console page repeats its reads every second. Identical reads from the same session and address are
        therefore recorded only once a minute.
        """
        caller, request = call.authenticated_caller, describe(require_decoded(call.request))
        if is_read:
            read = caller.audit_fields["session"], caller.host, call.method, str(request)
            if read in self._recent_reads:
                return
            self._recent_reads[read] = None
        rpc = call.method.rpartition("/")[2]
        self.record(caller, "read" if is_read else "request", rpc=rpc, request=request)

    def record_closing(self, caller: Actor, window: Window) -> None:
        """Record that a settlement window is being closed, together with its report."""
        self.record(
            caller, "close_window", window=window.number, actor=window.closed_by, report=to_builtins(window)
        )

    def record_file(self, caller: Actor, file: RegisteredFile) -> None:
        """Record that a payment file is being registered, with its hashes."""
        self.record(caller, "register_file", file=to_builtins(file))

    def record_user(self, caller: Caller, user: User, description: str, reason: str) -> None:
        """Queue a line that records a change to a user, including the user's new record."""
        fields = {"about_user": user.name, "change": description, "actor": user.changed_by, "reason": reason}
        if user.activation:  # With the hash, an operator who has the link could search for its code offline.
            user = replace(user, activation=replace(user.activation, digest=""))
        members = json.encode({**fields, "record": user}).decode()[1:]
        self._put([f'{{"at":"{self._now()}",{encode_actor(caller)},"action":"change_user",{members}\n'])

    def deny_payment(self, caller: Caller, payment_id: str, details: str) -> None:
        """Record that one payment on a PayMany stream was denied."""
        assert caller.principal is not None
        about = {"payment_id": truncate(payment_id), "user": caller.principal.user, "host": caller.host}
        if caller.principal.api_key_id:
            about["api_key"] = caller.principal.api_key_id
        peer = peer_name(caller.identity)
        self.deny(Denial("PayMany", peer, caller.thumbprint, "PERMISSION_DENIED", truncate(details), about))

    def flush(self) -> None:
        """Write the buffered lines."""
        if self._pending:
            failpoint("gateway.audit-log.before-write")
        super().flush()
