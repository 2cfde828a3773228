"""Converts the gateway's rows that are not plain records: due follow-ons, totals and settlement windows."""

from collections.abc import Iterable, Sequence
from zlib import crc32

from msgspec import DecodeError, Struct, json

from nodes.core.kinds import ENDINGS, GATEWAY_ONLY, MANDATE_ENDINGS, REQUEST_ENDINGS
from nodes.core.models import Decision, IdempotencyKey, Kind
from nodes.core.settlement import Window
from nodes.core.totals import Totals
from nodes.storage.kind_conditions import sql_list

_PAYMENT = Kind.PAYMENT
_ENDS_A_ROW = REQUEST_ENDINGS | ENDINGS | (MANDATE_ENDINGS - GATEWAY_ONLY)

READ_TOTALS = "SELECT sums, checksum, (SELECT coalesce(max(sequence), 0) FROM decision) FROM totals"
READ_WINDOWS = "SELECT entry, number, record FROM settlement_window ORDER BY entry, number"
COUNT_WRONG_DUE_ROWS = f"""
WITH chosen AS NOT MATERIALIZED (SELECT * FROM decision WHERE sequence > $1 AND sequence <= $2)
SELECT count(*) FROM (
    SELECT 1 FROM (
        SELECT * FROM (
            SELECT payment_id, payer, sequence, expires_at_us, payer_bank, payee_bank FROM chosen
            WHERE kind = {Kind.AUTHORIZATION} AND outcome = 2
            UNION ALL SELECT payment_id, payer, sequence, expires_at_us, '', '' FROM chosen
            WHERE kind = {Kind.REQUEST} AND outcome = 2 AND expires_at_us > 0
            UNION ALL SELECT reference_id, reference_payer, sequence, 0, payer_bank, payee_bank FROM chosen
            WHERE kind = {Kind.REVOCATION} AND outcome = 2
        ) AS original WHERE NOT EXISTS (
            SELECT 1 FROM decision WHERE reference_id = original.payment_id AND reference_payer = original.payer
                AND outcome = 2 AND sequence > original.sequence AND kind IN {sql_list(_ENDS_A_ROW)}
        )
        UNION ALL SELECT * FROM open_authorization WHERE sequence > $1 AND sequence <= $2
    ) AS either GROUP BY payment_id, payer, sequence, expires_at_us, payer_bank, payee_bank HAVING count(*) <> 2
) AS wrong
"""  # noqa: S608
"""Counts the `DueRow` values with sequences in ($1, $2] that are implied but not stored, and vice versa."""
ALL_SEQUENCES = -(2**63), 2**63 - 1
WRONG_COUNTERS = "its table counters does not match the decisions"
WRONG_DUE_ROWS = "its table open_authorization does not match the decisions"


class DueRow(Struct):
    """A decision that the gateway must follow up at ``expires_at_us``, unless another transaction does so first.

    The decision is an open authorization, an open payment request, or a revocation that the banks have not been
    told about. A payment request involves no bank, so its bank fields are empty. The rows are stored in the table
    ``open_authorization``.
    """

    payment_id: bytes
    payer: str
    sequence: int
    expires_at_us: int
    payer_bank: str
    payee_bank: str


def due_changes(decisions: Sequence[Decision]) -> tuple[list[DueRow], set[IdempotencyKey]]:
    """Return the `DueRow` values to insert for ``decisions``, and the keys of the stored rows to delete."""
    added: dict[IdempotencyKey, DueRow] = {}
    ended: set[IdempotencyKey] = set()
    for decision in [
        each for each in decisions if each.transaction.kind is not _PAYMENT or each.transaction.reference
    ]:
        if not decision.is_committed:
            continue
        transaction, sequence = decision.transaction, decision.sequence
        kind, key, reference = transaction.kind, transaction.key, transaction.reference
        banks = transaction.payer_bank, transaction.payee_bank
        if reference and kind in _ENDS_A_ROW and added.pop(reference, None) is None:
            ended.add(reference)
        if kind is Kind.AUTHORIZATION:
            added[key] = DueRow(*key, sequence, transaction.expires_at_us, *banks)
        elif kind is Kind.REQUEST and transaction.expires_at_us:
            added[key] = DueRow(*key, sequence, transaction.expires_at_us, "", "")
        elif kind is Kind.REVOCATION and reference:
            added[reference] = DueRow(*reference, sequence, 0, *banks)
    return list(added.values()), ended


def totals_to_row(totals: Totals) -> tuple[str, int]:
    """Return the totals as JSON, together with the checksum of that JSON."""
    encoded = json.encode(totals)
    return encoded.decode(), crc32(encoded)


class _RequiredTotals(Struct):
    """The field that older totals lack. `Totals` would default it to empty, although it must be recounted."""

    paid_in: dict[str, int]


def totals_from_rows(rows: Iterable[tuple[str, int, int]]) -> Totals:
    """Return the totals that the query `READ_TOTALS` found.

    Returns empty totals if the stored totals are damaged or incomplete, or cover more decisions than exist.
    """
    for text, checksum, last_sequence in rows:
        try:
            json.decode(text, type=_RequiredTotals)
            totals = json.decode(text, type=Totals)
        except DecodeError:
            continue
        if crc32(text.encode()) == checksum and totals.sequence <= last_sequence:
            return totals
    return Totals()


class WindowRow(Struct):
    """A settlement window, stored as JSON because its sums can exceed 64 bits."""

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
