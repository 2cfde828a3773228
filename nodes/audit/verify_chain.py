"""Recomputes a node's chain while its records are read page by page, and reports differences."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar

from nodes.core.hash_chain import ChainHead, LinkContent, PeerCheckpoint, check_link, genesis_head
from nodes.core.records import Chain, Page

Item = TypeVar("Item")


class ChainCheck:
    """Pass one node's pages to `take` in order, then call `end`; both yield what they find wrong.

    The chain does not cover the first ``skips`` columns of a page.
    """

    def __init__(self, node: str, chain: Chain, *, skips: int = 0) -> None:
        self.count = 0
        """How many records were read."""
        self._chained_until = 0
        self._before = genesis_head(node)
        self._links = chain.links()
        self._next = next(self._links, None)
        self._skips = skips
        self._rest: Page = ()
        """Records not covered by a link yet; the next link may need more of them."""
        self._heard = chain.checkpoints()
        self._next_heard = next(self._heard, None)
        self._acts = _group(chain.actions)
        self._jumps = chain.jumps

    def take(self, page: Page) -> Iterator[str]:
        """Check every link whose records have all been read."""
        self.count += len(page[0])
        self._rest = (
            [[*before, *now] for before, now in zip(self._rest, page, strict=True)] if self._rest else page
        )
        yield from self._check_links(until=self._rest[0][-1])

    def end(self) -> Iterator[str]:
        """Check the remaining links; report records that no link covers."""
        yield from self._check_links(until=None)
        if self._rest and self._rest[0]:
            yield f"{len(self._rest[0])} records after {self._chained_until} were never chained"
        if self._next_heard is not None:
            yield f"peer checkpoints after chain entry {self._before.number} were never chained"
        if self._acts:
            yield f"{len(self._acts)} operator actions were never chained"

    def _check_links(self, until: int | None) -> Iterator[str]:
        at = 0
        sequences: Sequence[int] = self._rest[0] if self._rest else ()
        while self._next is not None and (until is None or self._next.last_sequence <= until):
            before, link = self._before, self._next
            self._before, self._next = link, next(self._links, None)
            start = bisect_right(sequences, before.last_sequence, at)
            at = bisect_right(sequences, link.last_sequence, start)
            said = self._check(before, link, start, at)
            if said:
                yield said
        if at:
            self._chained_until = sequences[at - 1]
            self._rest = [column[at:] for column in self._rest]

    def _check(self, before: ChainHead, link: ChainHead, start: int, end: int) -> str:
        columns = (column[start:end] for column in self._rest[self._skips :]) if start < end else ()
        covered = self._take_heard(link.number), self._acts.pop(link.number, ()), self._jumps.get(link.number)
        return check_link(before, link, LinkContent(columns, end - start, *covered)) or ""

    def _take_heard(self, link: int) -> list[PeerCheckpoint]:
        taken = []
        while self._next_heard is not None and self._next_heard[0] <= link:
            covered_by, heard = self._next_heard
            self._next_heard = next(self._heard, None)
            if covered_by == link:
                taken.append(heard)
        return taken


def _group(items: Iterable[tuple[int, Item]]) -> dict[int, list[Item]]:
    grouped: dict[int, list[Item]] = {}
    for number, item in sorted(items):
        grouped.setdefault(number, []).append(item)
    return grouped
