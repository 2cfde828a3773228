"""The gateway's audit log: besides the lines that every node writes, one for each payment requested, and by whom.

A payment's line is handed to the operating system before the payment can be decided: lines are
buffered during one round of the event loop and written together before the next. How and why a payment
ended is in the database, under the same payment id.
"""

from collections.abc import Iterable

from nodes.common.failpoints import failpoint
from nodes.core.models import Payment
from nodes.core.validation import format_payment_id
from nodes.rpc.context import Caller
from nodes.telemetry.audit_log import AuditLog, Denial, encode_actor
from nodes.telemetry.logs import peer_name, truncate


class PaymentAudit(AuditLog):
    """The gateway's audit log."""

    def pay(self, caller: Caller, payments: Iterable[Payment]) -> None:
        """Log that payments were requested; call it before they begin."""
        start = f'{{"at":"{self.now()}",{encode_actor(caller)},"action":"pay"'
        # Every text here consists of allowed characters, so nothing needs escaping.
        self.put(
            f'{start},"payment_id":"{format_payment_id(payment_id)}","payer":"{payer}@{payer_bank}",'
            f'"payee":"{payee}@{payee_bank}","amount_minor":{amount_minor},"currency":"{currency}"}}\n'
            for payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, _ in payments
        )

    def deny_payment(self, caller: Caller, payment_id: str, details: str) -> None:
        """Log that one payment of a batch was denied."""
        assert caller.principal is not None
        about = {"payment_id": truncate(payment_id), "user": caller.principal.user}
        peer = peer_name(caller.identity)
        self.deny(Denial("PayMany", peer, caller.thumbprint, "PERMISSION_DENIED", truncate(details), about))

    def flush(self) -> None:
        """Hand the buffered lines to the operating system."""
        if self.has_lines:
            failpoint("gateway.audit-log.before-write")
        super().flush()
