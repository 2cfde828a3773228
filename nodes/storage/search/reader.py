"""Answers a query from the search index, in steps that each take a few milliseconds.

The newest decisions are not in the index until there are enough of them to fill a leaf. A search reads these
decisions directly, from the decision log or from the user's history, and computes the same terms for them.
"""

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import cache, partial
from itertools import chain
from typing import NamedTuple, Protocol

from nodes.core.models import Decision, Kind
from nodes.storage.origins import DecisionSource, load_origins
from nodes.storage.search import tree
from nodes.storage.search.terms import SHAPE_BYTES, TIME_MAX_US, TIME_MIN_US, Lookup, Query, list_postings
from nodes.storage.search.tree import IndexState, SearchTables
from nodes.storage.search.writer import list_ended_requests

_SCAN_ROWS = 512
_NODES_PER_READ_MAX = 64
_STEP_COST_MAX = 1024
"""A step ends after about this many decisions that it has scanned, or a quarter as many nodes."""
_NODE_COST = 4
_KEYS_PER_COST = 4
"""Checking the references of this many decisions costs about as much as scanning one decision."""

_ListPositions = Callable[[Lookup], Iterable[list[int]]]
"""Returns the positions of each entry that a lookup selects."""


class Found(NamedTuple):
    """The result of one search step: the matches in search order, and the sequences that remain to be examined."""

    decisions: list[Decision]
    rest: range


class SearchableStore(DecisionSource, Protocol):
    """The part of `nodes.storage.interface.GatewayStore` that a search reads."""

    search_tables: SearchTables

    async def history(self, user: str, before: int, limit: int) -> list[Decision]:
        """Return a page of the user's decisions, newest first."""

    async def history_after(self, user: str, after: int, limit: int) -> list[Decision]:
        """Return a page of the user's decisions, oldest first."""


async def search(store: SearchableStore, query: Query, sequences: range, limit: int) -> Found:
    """Return up to ``limit`` decisions that match ``query``, from the range ``sequences`` with a step of 1 or -1.

    The cost of one call is bounded, so it may return fewer decisions even if more match. The search is complete
    when `Found.rest` is empty.
    """
    found: list[Decision] = []
    state, cost = None, 0
    while sequences and len(found) < limit and cost < _STEP_COST_MAX:
        # One read of the history suffices if the user has few payments, or if nearly all of them match.
        is_first = bool(query.user) and not cost
        if not is_first:
            state = state or await store.search_tables.read_state()
        if state and sequences[0] <= state.last_sequence:
            descent = _Descent(store.search_tables, state, query, sequences)
            more, sequences = await descent.run(limit - len(found), _STEP_COST_MAX - cost)
            cost += descent.cost
        else:
            size = _SCAN_ROWS if cost else min(limit, _SCAN_ROWS)
            if state and sequences.step < 0:
                size = min(size, sequences[0] - state.last_sequence)
            more, sequences = await _scan(store, query, sequences, size)
            cost += size
        found += [
            decision
            for decision in more
            if query.decided_from_us <= decision.decided_at_us < query.decided_before_us
            and (not query.user or decision.is_visible_to(query.user))
        ]
    return Found(found[:limit], _from(sequences, found[limit].sequence) if found[limit:] else sequences)


async def find_candidates(
    tables: SearchTables, query: Query, sequences: range, limit: int
) -> tuple[Sequence[int], range]:
    """Like `search`, but read no decision, and return sequences among which the caller must select the matches."""
    state = await tables.read_state()
    if sequences and sequences[0] <= state.last_sequence:
        return await _Descent(tables, state, query, sequences).find(limit, _STEP_COST_MAX)
    return sequences[:limit], sequences[limit:]


async def search_requests(
    store: SearchableStore, merchant: str, ended_by: Kind | None, sequences: range, limit: int
) -> Found:
    """Like `search`, but return a merchant's payment requests that have a given status, newest first.

    ``ended_by`` has the same meaning as in `nodes.storage.search.tree.EndedRequest`. Pass None to find the open
    requests. After a recovery, a request can have ended in two ways, and a search for either finds it.
    """
    tables, before = store.search_tables, sequences.start + 1
    found = set(await tables.read_requests(merchant, ended_by, before, limit + 1))
    if ended_by is not None:
        after = (await tables.read_state()).last_sequence
        while recent := await store.history_after(merchant, after, _SCAN_ROWS):
            ended = await list_ended_requests(store, recent)
            found |= {row.sequence for row in ended if (row.merchant, row.ended_by) == (merchant, ended_by)}
            after = recent[-1].sequence
    newest = sorted(filter(sequences.__contains__, found), reverse=True)
    rest = _from(sequences, newest[limit] if newest[limit:] else sequences.stop)
    return Found((await tables.read_decisions(newest[:limit]))[::-1], rest)


def _from(sequences: range, start: int) -> range:
    return range(start, sequences.stop, sequences.step)


def _select(query: Query, list_positions: _ListPositions) -> set[int]:
    """Return the positions that meet every clause."""
    first, *others = (set[int]().union(*chain(*map(list_positions, clause))) for clause in query.clauses)
    return first.intersection(*others)


async def _scan(store: SearchableStore, query: Query, sequences: range, size: int) -> Found:
    """Examine the next ``size`` decisions of the log or of the user's history, without the index."""
    if query.user:
        read_history = store.history_after if sequences.step > 0 else store.history
        read = await read_history(query.user, sequences.start - sequences.step, size)
        rest = _from(sequences, read[-1].sequence + sequences.step if len(read) == size else sequences.stop)
    else:
        read = (await store.search_tables.read_decisions(sequences[:size]))[:: sequences.step]
        rest = sequences[size:]
    kinds = {category.kind for category in query.categories}
    read = [decision for decision in read if decision.transaction.kind in kinds and decision.sequence in sequences]
    read = [decision for decision in read if query.accepts_key(decision.transaction.key)]
    postings = list_postings(read, await load_origins(store, [decision.transaction for decision in read]))

    def list_positions(lookup: Lookup) -> Iterator[list[int]]:
        for shape, terms in postings.items():
            if lookup.term in terms and query.accepts(lookup, shape):
                yield terms[lookup.term]

    selected = _select(query, list_positions)
    return Found([decision for decision in read if decision.sequence in selected], rest)


class _Descent:
    """One walk through the part of the tree that covers ``sequences``, in their order."""

    def __init__(self, tables: SearchTables, state: IndexState, query: Query, sequences: range) -> None:
        self.cost = 0
        self._tables, self._state, self._query, self._sequences = tables, state, query, sequences
        lookups = list(chain(*query.clauses))
        fingerprints = tree.take_fingerprints([lookup.term for lookup in lookups], state.secret)
        self._fingerprints = dict(zip(lookups, fingerprints, strict=True))
        self._accepts = {lookup: cache(partial(query.accepts, lookup)) for lookup in lookups}
        self._has_period = (query.decided_from_us, query.decided_before_us) != (TIME_MIN_US, TIME_MAX_US)
        self._lowest, self._highest = sorted((sequences[0], sequences[-1]))

    async def run(self, limit: int, cost_max: int) -> Found:
        """Walk until ``limit`` decisions are found, or until the cost is reached."""
        found, rest = await self.find(limit, cost_max)
        return Found((await self._tables.read_decisions(found))[:: self._sequences.step], rest)

    async def find(self, limit: int, cost_max: int) -> tuple[list[int], range]:
        """Like `run`, but return only the sequences of the decisions."""
        found: list[int] = []
        async with aclosing(self._walk_roots()) as walk:
            async for matches, following in walk:
                found += await self._check_references(matches)
                rest = _from(self._sequences, found[limit] if found[limit:] else following)
                if len(found) >= limit or self.cost >= cost_max:
                    break
        return found[:limit], rest

    async def _check_references(self, sequences: list[int]) -> list[int]:
        if not (sequences and self._query.short_reference):
            return sequences
        self.cost += len(sequences) // _KEYS_PER_COST
        keys = await self._tables.read_keys(sequences)
        return [sequence for sequence in sequences if sequence in keys and self._query.accepts_key(keys[sequence])]

    async def _walk_roots(self) -> AsyncGenerator[tuple[list[int], int]]:
        """Yield matching sequences, each time with the first sequence that has not been examined."""
        roots, leaves = list[tuple[int, range]](), self._state.leaves
        while nodes := tree.count_nodes(level := len(roots), leaves):
            roots.append((level, range(tree.count_nodes(level + 1, leaves) * tree.FANOUT, nodes)))
        step = self._sequences.step
        for level, numbers in roots[::-step]:
            async with aclosing(self._walk(level, numbers[::step])) as walk:
                async for progress in walk:
                    yield progress
        yield [], self._state.last_sequence + 1 if step > 0 else 0

    async def _walk(self, level: int, numbers: Sequence[int]) -> AsyncGenerator[tuple[list[int], int]]:
        size, step, batch_size = tree.node_size(level), self._sequences.step, 1
        nodes = [node for node in numbers if node * size < self._highest and (node + 1) * size >= self._lowest]
        while nodes:
            # A common term needs only the first node, and a rare term should not need a round trip for each node.
            batch, nodes = nodes[:batch_size], nodes[batch_size:]
            batch_size = min(4 * batch_size, _NODES_PER_READ_MAX)
            rows = await self._tables.read_rows(chain(*(self._list_row_ids(level, node) for node in batch)))
            for node in batch:
                self.cost += _NODE_COST
                positions = sorted(self._select_children(level, node, rows), reverse=step < 0)
                matches: list[int] = []
                if level:
                    children = [node * tree.FANOUT + position for position in positions]
                    async with aclosing(self._walk(level - 1, children)) as walk:
                        async for progress in walk:
                            yield progress
                else:
                    covered = (node * size + 1 + position for position in positions)
                    matches = [sequence for sequence in covered if sequence in self._sequences]
                yield matches, (node + 1) * size + 1 if step > 0 else node * size

    def _list_row_ids(self, level: int, node: int) -> list[int]:
        buckets = [tree.find_bucket(fingerprint, level) for fingerprint in self._fingerprints.values()]
        return [tree.row_id(level, node, bucket) for bucket in buckets + [0] * self._has_period]

    def _select_children(self, level: int, node: int, rows: dict[int, bytes]) -> set[int]:
        """Return the positions of the children, or of the decisions of a leaf, that can match."""
        query = self._query
        if not self._has_period:
            return _select(query, partial(self._list_positions, level, node, rows))
        bounds = tree.decode_bucket(rows[tree.row_id(level, node, 0)])[tree.TIMES]
        groups = {
            group
            for group, (earliest_us, latest_us) in enumerate(zip(bounds[::2], bounds[1::2], strict=True))
            if earliest_us < query.decided_before_us and latest_us >= query.decided_from_us
        }
        selected = groups and _select(query, partial(self._list_positions, level, node, rows))
        return {position for position in selected if (position if level else position // tree.FANOUT) in groups}

    def _list_positions(self, level: int, node: int, rows: dict[int, bytes], lookup: Lookup) -> list[list[int]]:
        fingerprint = self._fingerprints[lookup]
        encoded = rows.get(tree.row_id(level, node, tree.find_bucket(fingerprint, level)), b"")
        # Most rows have no match, and searching their bytes for keys is much cheaper than decoding them.
        shapes = [following[:SHAPE_BYTES] for following in encoded.split(fingerprint)[1:]]
        if not (shapes := list(filter(self._accepts[lookup], shapes))):
            return []
        bucket = tree.decode_bucket(encoded)
        return [bucket.get(fingerprint + shape, []) for shape in shapes]
