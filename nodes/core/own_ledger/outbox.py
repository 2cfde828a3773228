"""The outbox of a bank with its own ledger, which tracks each transfer until that ledger lists it as applied.

    ==========  ==========================  ==================================================================
    state       event                       result
    ==========  ==========================  ==================================================================
    (none)      the transfer is added       -> UNANSWERED; it is committed with its cause, and only then sent
    UNANSWERED  an error or a timeout       the transfer is sent again with the same ID
    UNANSWERED  the ledger applies it       -> APPLIED
    UNANSWERED  the ledger refuses it       -> (none), in the same commit as the consequences of the refusal
    either      the ledger lists it         -> (none); the cursor moves past the transfer
    ==========  ==========================  ==================================================================

The node continuously polls, or *follows*, the ledger's list of applied transfers. Every listed transfer must be in
the outbox, and every transfer that the ledger reported as applied must appear in the list. This reconciles every
transfer ID, and detects when either side has been restored from a backup. If the check fails, the node *stops*: it
votes no and orders no transfers until an operator has reconciled it with the ledger.

After startup and after every failed call, the node reads the list to its end before it orders any transfer. The
ledger may have been restored in the meantime, and reversing a debit that the ledger has forgotten would pay out
other customers' money.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct, json
from msgspec.structs import replace

from interbank.connector import Posting, Transfer
from nodes.core.ledger import Hold
from nodes.core.models import Record
from nodes.core.own_ledger.transfers import refills_suspense

PAGE = 1000
"""The maximum number of items in one call to the ledger, or in its response."""

_LINK = ""
"""The storage key of the `Link`. The rows are stored next to it, each under the ID of its transfer."""
_FOLLOW_INTERVAL_US = 200_000
_BACKOFF_US = 10_000, 1_000_000
_ERROR_KEPT_US = 60_000_000
"""How long the error of a failed call is reported.

An idle bank may never repeat the call, and should not report the error indefinitely.
"""
_NO_LINK = "the node's database was restored or recovered, so its transfers may no longer match the ledger"


class Link(Record, frozen=True):
    """The node's cursor in the ledger's list of transfers.

    ``position`` and ``last_id`` identify the last transfer that the node has seen in the list.
    """

    generation: str
    position: int = 0
    last_id: str = ""
    stopped: str = ""
    """The reason why the node has stopped and an operator must reconcile it. Empty during normal operation."""
    redirected: int = 0
    """The number of transfers that a customer's account refused.

    They were redirected to `interbank.connector.UNAPPLIED`.
    """


class Row(Struct, omit_defaults=True, gc=False):
    """A transfer in the outbox.

    Rows are sent in order of ``number``. If the transfer is a debit that precedes a vote, ``hold`` is the hold
    that the debit pays for.
    """

    number: int
    transfer: Transfer
    at_us: int
    hold: Hold | None = None
    is_applied: bool = False


class Follow(Record, frozen=True):
    """A call that lists the ledger's transfers after the position ``after``.

    Pass it to `Outbox.follow` together with its result.
    """

    after: int
    generation: str
    failures: int
    applied: int


_encode = json.Encoder().encode
_decode_row = json.Decoder(Row).decode


def detach(stored: Iterable[str] = ()) -> dict[str, str | None]:
    """Return the changes that empty an outbox and stop the node until it is reconciled.

    ``stored`` lists the keys that the outbox currently contains.
    """
    return {**dict.fromkeys(stored), _LINK: _encode(Link("", stopped=_NO_LINK)).decode()}


class Outbox:
    """The in-memory outbox, initialized from the ``stored`` keys and values.

    Commit the result of `take_changes` before making any call to the ledger.

    ``generation`` is a random string, which is used only if no `Link` is stored yet. That is normal for a new
    bank. If ``has_journal`` is true, however, the bank is not new, so the node stops until it is reconciled.
    Raises `msgspec.DecodeError` if a stored row is damaged.
    """

    def __init__(self, stored: Mapping[str, str], generation: str, *, has_journal: bool) -> None:
        rows = sorted(
            (_decode_row(text) for key, text in stored.items() if key != _LINK), key=lambda row: row.number
        )
        self.unanswered = {row.transfer.id: row for row in rows if not row.is_applied}
        """The rows that the ledger has not yet answered, by transfer ID, oldest first."""
        self.is_verified = False
        """Whether the ledger's list has been read to its end since startup and since the last failed call."""
        self.error = ""
        """The error of the most recent failed call.

        It is cleared after a minute, or when a call of the same kind succeeds.
        """
        self._applied = {row.transfer.id: (0, row) for row in rows if row.is_applied}
        """The rows that are applied but not yet listed, oldest first.

        Each row is paired with the value that ``_applied_count`` had when its answer arrived.
        """
        self._applied_count = 0
        self._credits: dict[str, dict[str, Row]] = {}
        """The unanswered rows, by the account that they credit."""
        for row in self.unanswered.values():
            self._credits.setdefault(row.transfer.credit, {})[row.transfer.id] = row
        self.last_number = rows[-1].number if rows else 0
        self._in_flight: set[str] = set()
        self._changes: dict[str, Row | Link | None] = {}
        self._errors: dict[str, tuple[str, int]] = {}
        self._failures = self._failures_in_a_row = self._followed_at_us = self._follow_after_us = 0
        self._is_following = False
        if _LINK in stored:
            self.link = json.decode(stored[_LINK], type=Link)
        else:
            self._set_link(Link(generation, stopped=_NO_LINK if has_journal else ""))

    @property
    def may_call(self) -> bool:
        """Whether the node may currently order transfers and look up accounts."""
        return self.is_verified and not self.link.stopped

    @property
    def is_refilling(self) -> bool:
        """Whether a correction that pays money into the suspense account is still unanswered.

        Such corrections must be applied before any other row is sent.
        """
        first = next(iter(self.unanswered.values()), None)
        return first is not None and refills_suspense(first.transfer)

    def transfers(self) -> list[Transfer]:
        """Return the transfers after the cursor that are already reflected in the node's accounts.

        Unanswered debits are left out, because they have no hold yet.
        """
        rows = *self.unanswered.values(), *(row for _, row in self._applied.values())
        return [row.transfer for row in rows if row.hold is None]

    def take_changes(self) -> dict[str, str | None]:
        """End the batch, and return the values to store, by key. A value of None deletes the key."""
        changes, self._changes = self._changes, {}
        return {key: None if value is None else _encode(value).decode() for key, value in changes.items()}

    # -- transfers --------------------------------------------------------------

    def add(self, transfer: Transfer, now_us: int, hold: Hold | None = None) -> Row:
        """Add a transfer to the end of the outbox, and return its row."""
        self.last_number += 1
        return self._put(Row(self.last_number, transfer, now_us, hold))

    def replace_refused(self, refused: Row, transfer: Transfer) -> None:
        """Put ``transfer`` in the place of a refused row that `answer` has just removed."""
        self._put(replace(refused, transfer=transfer))
        self._sort()
        self._set_link(replace(self.link, redirected=self.link.redirected + 1))

    def unsent(self) -> list[Row]:
        """Return the rows to send next, up to a maximum of `PAGE`."""
        rows, is_refilling = list[Row](), self.is_refilling
        for row in self.unanswered.values():
            if len(rows) == PAGE or (is_refilling and not refills_suspense(row.transfer)):
                break
            if row.transfer.id not in self._in_flight:
                rows.append(row)
        return rows

    def mark_sent(self, transfers: Iterable[Transfer], is_sent: bool) -> None:
        """Record that the call which sends ``transfers`` has begun, or has ended (successfully or not)."""
        (self._in_flight.update if is_sent else self._in_flight.difference_update)(
            transfer.id for transfer in transfers
        )

    def has_credit(self, account: str, up_to: int, *, in_flight: bool = False) -> bool:
        """Return whether a credit to ``account`` is unanswered, among the rows numbered ``up_to`` or lower.

        If ``in_flight`` is true, only the credits that are currently being sent count.
        """
        rows = self._credits.get(account, {}).items()
        return any(row.number <= up_to and (not in_flight or key in self._in_flight) for key, row in rows)

    def answer(self, transfer_id: str, *, is_applied: bool) -> Row | None:
        """Record the ledger's answer to a transfer, and return the transfer's row.

        Return None if the transfer was already answered.
        """
        if (row := self.unanswered.pop(transfer_id, None)) is None:
            return None
        del self._credits[row.transfer.credit][transfer_id]
        if not self._credits[row.transfer.credit]:
            del self._credits[row.transfer.credit]
        applied = replace(row, hold=None, is_applied=True) if is_applied else None
        self._changes[transfer_id] = applied
        if applied:
            self._applied_count += 1
            self._applied[transfer_id] = self._applied_count, applied
        return row

    def _put(self, row: Row) -> Row:
        key = row.transfer.id
        assert key not in self.unanswered, "a transfer is ordered once"
        self.unanswered[key] = self._changes[key] = self._credits.setdefault(row.transfer.credit, {})[key] = row
        return row

    def _sort(self) -> None:
        self.unanswered = dict(sorted(self.unanswered.items(), key=lambda id_and_row: id_and_row[1].number))

    # -- following the ledger ---------------------------------------------------

    def note_result(self, call: str, error: str, now_us: int) -> None:
        """Record the result of a call with the name ``call``. An empty ``error`` means that the call succeeded."""
        self._errors = {
            name: failure
            for name, failure in self._errors.items()
            if name != call and now_us - failure[1] < _ERROR_KEPT_US
        }
        if error:
            self._errors[call] = error, now_us
            self._failures, self._failures_in_a_row = self._failures + 1, self._failures_in_a_row + 1
            self.is_verified, (shortest_us, longest_us) = False, _BACKOFF_US
            self._followed_at_us = now_us
            self._follow_after_us = min(shortest_us << min(self._failures_in_a_row - 1, 10), longest_us)
        elif not self._errors:
            self._failures_in_a_row = 0
        self.error, _ = next(reversed(self._errors.values()), ("", 0))

    def take_follow(self, now_us: int) -> Follow | None:
        """Return the next call that polls the ledger's list, or None if no poll is due."""
        is_early = 0 <= now_us - self._followed_at_us < self._follow_after_us
        if self._is_following or self.link.stopped or is_early:
            return None
        self._is_following = True
        # Start at the last transfer that was already seen, to check that the ledger still has it.
        return Follow(max(0, self.link.position - 1), self.link.generation, self._failures, self._applied_count)

    def follow(self, call: Follow, page: Sequence[Posting] | None, now_us: int) -> list[Row]:
        """Process a page of the ledger's list.

        ``page`` is None if the call failed. Return the rows that were unanswered until now, and that the page
        shows to be applied.
        """
        self._is_following, link, answered = False, self.link, list[Row]()
        if page is None or call.generation != link.generation or link.stopped:
            return answered
        if link.position and [(first.position, first.transfer.id) for first in page[:1]] != [
            (link.position, link.last_id)
        ]:
            self.stop(
                f"the ledger no longer lists transfer {link.last_id}: the ledger may have been restored from a"
                " backup"
            )
            return answered
        for posting in page[bool(link.position) :]:
            transfer = posting.transfer
            _, row = self._applied.get(transfer.id) or (0, self.unanswered.get(transfer.id))
            if row is None or row.transfer != transfer:
                self.stop(
                    f"the ledger has applied transfer {transfer.id}, which the node did not expect: the node may"
                    " have been restored from a backup, or the connector may have repeated or altered a transfer"
                )
                return answered
            answered += filter(None, [self.answer(transfer.id, is_applied=True)])
            del self._applied[transfer.id]
            self._changes[transfer.id] = None
            self._set_link(replace(self.link, position=posting.position, last_id=transfer.id))
        if call.failures == self._failures:
            self._followed_at_us, self._follow_after_us = now_us, _FOLLOW_INTERVAL_US * (len(page) < PAGE)
        if len(page) < PAGE:
            self._reach_end(call)
        return answered

    def _reach_end(self, call: Follow) -> None:
        count, oldest = next(iter(self._applied.values()), (0, None))
        if oldest is not None and count <= call.applied:
            self.stop(
                f"the ledger has applied transfer {oldest.transfer.id}, but does not list it: the ledger may"
                " have been restored from a backup"
            )
        elif call.failures == self._failures:
            self.is_verified = True

    # -- reconciling ------------------------------------------------------------

    def stop(self, reason: str) -> None:
        """Stop ordering transfers until an operator has reconciled the node with the ledger."""
        self._set_link(replace(self.link, stopped=self.link.stopped or reason))

    def begin_generation(self, generation: str) -> None:
        """Begin a reconciliation by stopping the node and discarding all rows.

        From now on, the node's accounts define what the ledger should have applied.
        """
        self._changes |= dict.fromkeys([*self.unanswered, *self._applied])
        self.unanswered, self._applied, self._credits, self.is_verified = {}, {}, {}, False
        self._set_link(replace(self.link, generation=generation))
        self.stop("a reconciliation has begun, but has not been completed")

    def resume(self, last: Posting | None, corrections: Sequence[Transfer], now_us: int) -> None:
        """Resume after a reconciliation, with ``corrections`` queued ahead of all other rows.

        The cursor moves to ``last``, which is the last transfer in the ledger's list.
        """
        first = min((row.number for row in self.unanswered.values()), default=self.last_number + 1)
        for number, transfer in enumerate(corrections, first - len(corrections)):
            self._put(Row(number, transfer, now_us))
        self._sort()
        position, last_id = (last.position, last.transfer.id) if last else (0, "")
        self._set_link(replace(self.link, position=position, last_id=last_id, stopped=""))
        self._follow_after_us = 0

    def _set_link(self, link: Link) -> None:
        self.link = self._changes[_LINK] = link
