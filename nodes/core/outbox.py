"""The outbox of a bank with its own ledger: the transfers that the node has ordered and has not yet seen listed.

    (none)       add                        -> UNANSWERED, in the same commit as its cause, and only then sent
    UNANSWERED   an error or a timeout      it is sent again, under the same id
    UNANSWERED   applied                    -> APPLIED
    UNANSWERED   refused                    -> (none), in the same commit as whatever follows from that
    either       listed by the ledger       -> (none); the cursor moves past it

The node keeps following the ledger's list of transfers. Each must be in the outbox, and each applied one must
appear. That is a reconciliation of every id, and it notices a restore of either side. If it fails, the node
*stops*: it votes no and orders nothing until an operator has reconciled. After a start and after every failed
call, the node reads the list to its end before it orders anything, because reversing a debit that a restored
ledger has forgotten would pay out other people's money.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct, json
from msgspec.structs import replace

from interbank.connector import Posting, Transfer
from nodes.core.ledger import Hold
from nodes.core.models import Record
from nodes.core.transfers import refills_suspense

PAGE = 1000
"""The most items in a call, or in its answer."""

_LINK = ""
"""The key under which the `Link` is stored, beside the rows under the ids of their transfers."""
_FOLLOW_INTERVAL_US = 200_000
_BACKOFF_US = 10_000, 1_000_000
_ERROR_KEPT_US = 60_000_000
"""An idle bank may not repeat the call that has failed, and must not report it for ever."""
_NO_LINK = "the node's database was restored or recovered, so the ledger may have other transfers than it knows"


class Link(Record, frozen=True):
    """How far the node has followed the ledger: the position and the id of the last transfer that it has seen."""

    generation: str
    position: int = 0
    last_id: str = ""
    stopped: str = ""
    """Why an operator must reconcile. Empty if the node works."""
    redirected: int = 0
    """How many transfers a customer's account has refused, and `interbank.connector.UNAPPLIED` has taken."""


class Row(Struct, omit_defaults=True, gc=False):
    """A transfer in the outbox. Rows are sent in order of ``number``. A debit has the ``hold`` that it is for."""

    number: int
    transfer: Transfer
    at_us: int
    hold: Hold | None = None
    is_applied: bool = False


class Follow(Record, frozen=True):
    """A call for the transfers above ``after``. Pass it back with its result."""

    after: int
    generation: str
    failures: int
    applied: int


_encode = json.Encoder().encode
_decode_row = json.Decoder(Row).decode


def detach(stored: Iterable[str] = ()) -> dict[str, str | None]:
    """Return the changes that empty an outbox with the keys ``stored``, and stop it until it is reconciled."""
    return {**dict.fromkeys(stored), _LINK: _encode(Link("", stopped=_NO_LINK)).decode()}


class Outbox:
    """The state that `stored` had at the start. Commit `take_changes` before making any call.

    ``generation`` is random, and is used if the bank is new, which it is unless it ``has_journal``. Raises
    `msgspec.DecodeError` if a row is damaged.
    """

    def __init__(self, stored: Mapping[str, str], generation: str, *, has_journal: bool) -> None:
        rows = sorted(
            (_decode_row(text) for key, text in stored.items() if key != _LINK), key=lambda row: row.number
        )
        self.unanswered = {row.transfer.id: row for row in rows if not row.is_applied}
        """Oldest first."""
        self.is_verified = False
        """Whether the ledger's list has been read to its end since the start, and since the last failure."""
        self.error = ""
        """Why the latest call that failed did, for a minute, or until one of its kind succeeds."""
        self._applied = {row.transfer.id: (0, row) for row in rows if row.is_applied}
        """Each with the value of ``_applied_count`` at its answer, oldest first."""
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
        """Whether transfers may be ordered and accounts looked up."""
        return self.is_verified and not self.link.stopped

    @property
    def is_refilling(self) -> bool:
        """Whether a correction has yet to bring money into suspense. Those come before all other rows."""
        first = next(iter(self.unanswered.values()), None)
        return first is not None and refills_suspense(first.transfer)

    def transfers(self) -> list[Transfer]:
        """Return the transfers beyond the cursor that the node's accounts include. An unanswered debit is none."""
        rows = *self.unanswered.values(), *(row for _, row in self._applied.values())
        return [row.transfer for row in rows if row.hold is None]

    def take_changes(self) -> dict[str, str | None]:
        """End the batch, and return what to store under each key. None deletes."""
        changes, self._changes = self._changes, {}
        return {key: None if each is None else _encode(each).decode() for key, each in changes.items()}

    # -- transfers --------------------------------------------------------------

    def add(self, transfer: Transfer, now_us: int, hold: Hold | None = None) -> Row:
        """Order a transfer after all earlier ones."""
        self.last_number += 1
        return self._put(Row(self.last_number, transfer, now_us, hold))

    def replace_refused(self, refused: Row, transfer: Transfer) -> None:
        """Order ``transfer`` in the place of a row that `answer` has just removed."""
        self._put(replace(refused, transfer=transfer))
        self._sort()
        self._set_link(replace(self.link, redirected=self.link.redirected + 1))

    def unsent(self) -> list[Row]:
        """Return up to a `PAGE` of the rows to send next."""
        rows, is_refilling = list[Row](), self.is_refilling
        for row in self.unanswered.values():
            if len(rows) == PAGE or (is_refilling and not refills_suspense(row.transfer)):
                break
            if row.transfer.id not in self._in_flight:
                rows.append(row)
        return rows

    def mark_sent(self, transfers: Iterable[Transfer], is_sent: bool) -> None:
        """Note that a call has begun, or has ended in any way."""
        (self._in_flight.update if is_sent else self._in_flight.difference_update)(each.id for each in transfers)

    def has_credit(self, account: str, up_to: int, *, in_flight: bool = False) -> bool:
        """Return whether a credit to ``account`` with a number ``up_to`` is unanswered, or even in flight."""
        rows = self._credits.get(account, {}).items()
        return any(row.number <= up_to and (not in_flight or key in self._in_flight) for key, row in rows)

    def answer(self, transfer_id: str, *, is_applied: bool) -> Row | None:
        """Record an answer, and return its row. Return None if the transfer has had an answer."""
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
        self.unanswered = dict(sorted(self.unanswered.items(), key=lambda each: each[1].number))

    # -- following the ledger ---------------------------------------------------

    def note_result(self, call: str, error: str, now_us: int) -> None:
        """Note that a call with this name has failed or, if ``error`` is empty, has succeeded."""
        self._errors = {
            name: each for name, each in self._errors.items() if name != call and now_us - each[1] < _ERROR_KEPT_US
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
        """Return the next call for the ledger's list, if one is due."""
        is_early = 0 <= now_us - self._followed_at_us < self._follow_after_us
        if self._is_following or self.link.stopped or is_early:
            return None
        self._is_following = True
        # From the last transfer that was seen, to find out whether it is still there.
        return Follow(max(0, self.link.position - 1), self.link.generation, self._failures, self._applied_count)

    def follow(self, call: Follow, page: Sequence[Posting] | None, now_us: int) -> list[Row]:
        """Take a page of the list, or None after a failure. Return the rows for which it is the answer."""
        self._is_following, link, answered = False, self.link, list[Row]()
        if page is None or call.generation != link.generation or link.stopped:
            return answered
        if link.position and [(each.position, each.transfer.id) for each in page[:1]] != [
            (link.position, link.last_id)
        ]:
            self.stop(f"the ledger no longer has transfer {link.last_id}: it may have been restored from a backup")
            return answered
        for posting in page[bool(link.position) :]:
            transfer = posting.transfer
            _, row = self._applied.get(transfer.id) or (0, self.unanswered.get(transfer.id))
            if row is None or row.transfer != transfer:
                self.stop(
                    f"the ledger has applied transfer {transfer.id}, which the node did not expect: the node may"
                    " have been restored from a backup, or the connector applies a transfer twice or differently"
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
                f"the ledger has applied transfer {oldest.transfer.id}, but does not list it: it may have been"
                " restored from a backup"
            )
        elif call.failures == self._failures:
            self.is_verified = True

    # -- reconciling ------------------------------------------------------------

    def stop(self, reason: str) -> None:
        """Order nothing more until an operator has reconciled."""
        self._set_link(replace(self.link, stopped=self.link.stopped or reason))

    def begin_generation(self, generation: str) -> None:
        """Stop, and forget all rows. From now on the node's accounts say what the ledger must have done."""
        self._changes |= dict.fromkeys([*self.unanswered, *self._applied])
        self.unanswered, self._applied, self._credits, self.is_verified = {}, {}, {}, False
        self._set_link(replace(self.link, generation=generation))
        self.stop("a reconciliation has begun, but has not been completed")

    def resume(self, last: Posting | None, corrections: Sequence[Transfer], now_us: int) -> None:
        """Continue after the ``last`` transfer that the ledger lists, with ``corrections`` before all rows."""
        first = min((row.number for row in self.unanswered.values()), default=self.last_number + 1)
        for number, transfer in enumerate(corrections, first - len(corrections)):
            self._put(Row(number, transfer, now_us))
        self._sort()
        position, last_id = (last.position, last.transfer.id) if last else (0, "")
        self._set_link(replace(self.link, position=position, last_id=last_id, stopped=""))
        self._follow_after_us = 0

    def _set_link(self, link: Link) -> None:
        self.link = self._changes[_LINK] = link
