"""The state of a cut, without a clock: which banks were sent a marker, which have answered, what waits until then.

The gateway's loop calls `Markers.mark` after each turn, and passes on banks' inquiries and answers.
`nodes.gateway.snapshots` starts cuts, and gives up those that take too long. The simulator does the same
(`tests/simulation/simulator`).
"""

from collections.abc import Callable, Mapping

from interbank.v1 import bank_pb2 as pb
from nodes.core.coordinator import Coordinator
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.banks.stream import Barrier, Batch
from nodes.storage.sqlite.chain_table import ChainTable
from nodes.wire.validation import validate_bank_snapshot

Ended = Callable[[list[pb.BankSnapshot], str], None]
"""Is called with the banks' answers, ordered by name; or with none, and the reason why there is no cut."""


class Markers:
    """The markers of one cut after another. ``head`` is the gateway's chain at the time the newest were sent."""

    def __init__(self, coordinator: Coordinator, chain: ChainTable, links: Mapping[str, BankConnection]) -> None:
        self.number = 0
        self.head = chain.head
        self._coordinator = coordinator
        self._chain = chain
        self._links = links
        self._ended: Ended | None = None
        self._keeps_books = self._freezes_files = False
        self._answers: dict[str, pb.BankSnapshot | None] = {}
        self._held_back: list[Callable[[], None]] = []

    @property
    def silent(self) -> list[str]:
        """The banks that were sent the newest marker and have not answered."""
        return sorted(bank for bank, answer in self._answers.items() if answer is None)

    def begin(self, ended: Ended, *, keeps_books: bool, freezes_files: bool = False) -> None:
        """Make the next `mark` send markers; ``ended`` is called when the cut ends, whether it succeeds or not."""
        assert self._ended is None, "one cut at a time"
        self.number += 1
        self._ended, self._answers = ended, {}
        self._keeps_books, self._freezes_files = keeps_books, freezes_files

    def give_up(self) -> None:
        """End the cut, if one is in progress."""
        self._end([], "it was given up")

    def mark(self) -> bool:
        """Send the markers if a cut has begun; call it between turns. Tell whether to freeze our own file now."""
        if self._ended is None or self._answers:
            return False
        # Those that have yet to register included: without one bank's books, those of the others do not add up.
        away = sorted(bank for bank, is_there in self._coordinator.connected.items() if not is_there)
        if away or not self._links:
            said = f"{', '.join(away)} {'is' if len(away) == 1 else 'are'} away" if away else "there is no bank"
            self._end([], said)
            return False
        self.head = self._chain.head
        self._answers = dict.fromkeys(self._links)
        marker = Barrier(self.number, self._keeps_books, self._freezes_files)
        for link in self._links.values():
            link.send(Batch([], [], self.head, marker))
        return self._freezes_files

    def answer_inquiry(self, answer: Callable[[], None]) -> None:
        """Answer a bank's inquiry, but not between a marker and the bank's answer to it.

        The answer may contain decisions made after the marker, and would reach the bank before it.
        """
        if self._ended is None:
            answer()
        else:
            self._held_back.append(answer)

    def lose(self, bank: str) -> None:
        """Note that the stream of ``bank`` is gone, and its marker with it."""
        if bank in self.silent:
            self._end([], f"{bank} went away")

    def take_answer(self, bank: str, cut: pb.BankSnapshot) -> None:
        """Accept the state of a bank's books at the marker; raises `nodes.core.soundness.Unsound`."""
        validate_bank_snapshot(bank, cut)
        if cut.number != self.number or bank not in self._answers:
            return
        self._answers[bank] = cut
        if all(answer is not None for answer in self._answers.values()):
            self._end([answer for _, answer in sorted(self._answers.items()) if answer is not None], "")

    def _end(self, banks: list[pb.BankSnapshot], why: str) -> None:
        ended, self._ended = self._ended, None
        held_back, self._held_back = self._held_back, []
        if ended is not None:
            ended(banks, why)
        for answer in held_back:
            answer()
