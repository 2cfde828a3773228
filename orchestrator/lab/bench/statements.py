"""The real bank account of the synthetic closed loop, as if staff had imported its statement every day.

The statements cover at least a year, and have one fee a day. They end `LAG_DAYS` before the history does, so that
a benchmark can import those days itself.
"""

from collections.abc import Iterable
from datetime import date, datetime, timedelta, tzinfo
from hashlib import sha256

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import BankTransfer, Disposition
from nodes.core.closed_loop.real_account import RealAccount
from nodes.core.funding import top_up
from nodes.core.models import Decision, Transaction
from nodes.gateway.services.payments.attempts import Series
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import save_bank_transfers

IBAN = "DE89370400440532013000"
LAG_DAYS = 6

_DAY = timedelta(days=1)
_OPENING_MINOR, _FEE_MINOR = 100_000, 90


class Statements:
    """Collects the entries of a history from ``first_us`` to ``end_us``. Pass the stored ``account``, if any."""

    def __init__(
        self, account: RealAccount | None, bank: str, currency: str, zone: tzinfo, *, first_us: int, end_us: int
    ) -> None:
        self._currency, self._zone = currency, zone
        self._last_day = self._day_of(end_us) - LAG_DAYS * _DAY
        first_day = min(self._day_of(first_us), self._last_day - 364 * _DAY)
        self._account = account or RealAccount(
            IBAN, bank, str(first_day), _OPENING_MINOR, str(first_day - _DAY), _OPENING_MINOR
        )
        self._entries: list[tuple[BankTransfer, bytes]] = []
        """The entries that are not stored yet, each with the payment ID of its deposit, if it has one."""
        imported_day = date.fromisoformat(self._account.imported_through)
        for days in range(1, (self._last_day - imported_day).days + 1):
            day = imported_day + days * _DAY
            self._add(self._entry(str(day).encode(), day, -_FEE_MINOR))
            self._account = replace(self._account, imported_through=str(day))

    def covers(self, at_us: int) -> bool:
        """Return whether the statements include the day of a Unix time."""
        return self._day_of(at_us) <= self._last_day

    def credit(self, deposit: Transaction, at_us: int) -> Transaction:
        """Book a member's transfer, and return ``deposit`` as an import would have ordered it."""
        account, day = f"{deposit.payee}@{deposit.payee_bank}", self._day_of(at_us)
        entry = self._entry(deposit.payment_id, day, deposit.amount_minor)
        payment_id = Series.of_row_id(entry.row_id).first_id
        self._add(replace(entry, reference=top_up.reference_of(account), account=account), payment_id)
        return replace(deposit, payment_id=payment_id, memo=top_up.MEMO.format(day))

    def pay_in(self, hand_in: Transaction, at_us: int) -> None:
        """Book the cash that a cashier has handed in, unless it is too recent."""
        if self.covers(at_us):
            entry = self._entry(hand_in.payment_id, self._day_of(at_us), hand_in.amount_minor)
            self._add(replace(entry, is_dismissed=True, disposition=Disposition.CASH_PAID_IN))

    def pay_out(self, withdrawal: Transaction, at_us: int) -> None:
        """Book the transfer of a stall's takings, unless it is too recent."""
        if self.covers(at_us):
            self._add(self._entry(withdrawal.payment_id, self._day_of(at_us), -withdrawal.amount_minor))

    def take_changes(self, decisions: Iterable[Decision]) -> GatewayChanges:
        """Return the commit that stores the new entries, whose deposits must be among ``decisions``."""
        sequences = {decision.transaction.payment_id: decision.sequence for decision in decisions} | {b"": 0}
        entries = [replace(entry, credited_sequence=sequences[payment_id]) for entry, payment_id in self._entries]
        self._entries = []
        return save_bank_transfers(entries, [self._account])

    def _day_of(self, at_us: int) -> date:
        return datetime.fromtimestamp(at_us // 1_000_000, self._zone).date()

    def _entry(self, seed: bytes, day: date, amount_minor: int) -> BankTransfer:
        return BankTransfer(
            id=(digest := sha256(seed).hexdigest())[:32],
            iban=IBAN,
            bank=self._account.bank,
            booking_date=str(day),
            amount_minor=abs(amount_minor),
            currency=self._currency,
            is_credit=amount_minor > 0,
            is_reversal=False,
            bank_reference=digest[-16:],
            text_digest="",
            reference="",
            is_open=False,
            is_counted=True,
        )

    def _add(self, entry: BankTransfer, payment_id: bytes = b"") -> None:
        self._entries.append((entry, payment_id))
        self._account = replace(self._account, balance_minor=self._account.balance_minor + entry.signed_minor)
