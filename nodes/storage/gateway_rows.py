"""The gateway's rows that are not plain records: open authorizations, running totals and settlement windows."""

from collections.abc import Iterable, Sequence
from zlib import crc32

from msgspec import DecodeError, Struct, json

from nodes.core.models import ENDINGS, Decision, IdempotencyKey, Kind
from nodes.core.settlement import Window
from nodes.core.totals import Totals

_PAYMENT = Kind.PAYMENT

READ_TOTALS = "SELECT sums, checksum, (SELECT coalesce(max(sequence), 0) FROM decision) FROM totals"
READ_WINDOWS = "SELECT entry, number, record FROM settlement_window ORDER BY entry, number"
COUNT_WRONG_AUTHORIZATIONS = """
SELECT count(*) FROM (
    SELECT 1 FROM (
        SELECT payment_id, payer, sequence, expires_at_us, payer_bank, payee_bank FROM decision AS original
        WHERE kind = 3 AND outcome = 2 AND NOT EXISTS (
            SELECT 1 FROM decision WHERE reference_id = original.payment_id AND reference_payer = original.payer
                AND outcome = 2 AND kind IN (4, 5, 6)
        )
        UNION ALL SELECT * FROM open_authorization
    ) AS either GROUP BY payment_id, payer, sequence, expires_at_us, payer_bank, payee_bank HAVING count(*) <> 2
) AS wrong
"""
"""The open authorizations that are in the decisions or in their table, but not in both."""
WRONG_AUTHORIZATIONS = "its table open_authorization does not match the decisions"


class AuthorizationRow(Struct):
    """An open authorization, and the sequence of its decision."""

    payment_id: bytes
    payer: str
    sequence: int
    expires_at_us: int
    payer_bank: str
    payee_bank: str


def authorization_changes(decisions: Sequence[Decision]) -> tuple[list[AuthorizationRow], set[IdempotencyKey]]:
    """Return the authorizations that ``decisions`` open and leave open, and the keys of those that they end."""
    others = [
        (each.sequence, each.transaction)
        for each in decisions
        if each.transaction.kind is not _PAYMENT and each.is_committed
    ]
    ended = {
        transaction.reference for _, transaction in others if transaction.kind in ENDINGS and transaction.reference
    }
    opened = [
        AuthorizationRow(
            *transaction.key, sequence, transaction.expires_at_us, transaction.payer_bank, transaction.payee_bank
        )
        for sequence, transaction in others
        if transaction.kind is Kind.AUTHORIZATION and transaction.key not in ended
    ]
    return opened, ended


def totals_to_row(totals: Totals) -> tuple[str, int]:
    """Return the JSON and its checksum."""
    encoded = json.encode(totals)
    return encoded.decode(), crc32(encoded)


def totals_from_rows(rows: Iterable[tuple[str, int, int]]) -> Totals:
    """Return the totals that `READ_TOTALS` found, or empty ones if they are damaged or ahead of the decisions."""
    for text, checksum, last_sequence in rows:
        try:
            totals = json.decode(text, type=Totals)
        except DecodeError:
            continue
        if crc32(text.encode()) == checksum and totals.sequence <= last_sequence:
            return totals
    return Totals()


class WindowRow(Struct):
    """A window as JSON, because its sums can exceed 64 bits."""

    entry: int
    number: int
    record: str


def windows_to_rows(windows: Iterable[Window]) -> list[WindowRow]:
    """Return a row for each window."""
    return [WindowRow(each.entry, each.number, json.encode(each).decode()) for each in windows]


def windows_from_rows(rows: Iterable[tuple[int, int, str]]) -> tuple[list[Window], list[str]]:
    """Return the windows that `READ_WINDOWS` found, and an error for each damaged row."""
    windows, errors = [], []
    for entry, number, text in rows:
        try:
            windows.append(json.decode(text, type=Window))
        except DecodeError as error:
            errors.append(f"settlement window {number} (chain entry {entry}) cannot be read: {error}")
    return windows, errors
