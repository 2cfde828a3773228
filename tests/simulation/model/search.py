"""Breadth-first search through the space, up to a number of states or to the first violation."""

from typing import NamedTuple

from interbank.group_ids import is_leg_id, leg_index
from nodes.core.models import AttemptKey, DecisionMessage, Prepare, Transaction, Vote
from tests.simulation.model.invariants import check_state, check_votes, is_at_rest
from tests.simulation.model.nodes import GATEWAY, Event, InquiryMessage, Message, Opening
from tests.simulation.model.space import BANKS, Cluster, Space, StepFailed

_ROUNDS_MAX = 5
_PLAY_OUT_EVERY = 100


class SearchResult(NamedTuple):
    """The result of a search. ``trace`` is the shortest path to a violation, or empty if there is none.

    For a liveness violation it is the path to the state that was played out, and the events that followed.
    """

    states: int
    depth: int
    is_complete: bool
    played_out: int
    violation: str
    trace: list[str]


class Search:
    """One search. From every hundredth state on, everything must finish once nothing fails any more."""

    def __init__(self, cluster: Cluster) -> None:
        self.space = Space(cluster)
        self._parents: dict[int, int] = {}
        self._checked: set[object] = set()
        self._played_out = 0
        self._played: list[str] = []

    def run(self, states_max: int) -> SearchResult:
        """Explore up to ``states_max`` states."""
        first = self.space.first()
        self._parents[first] = first
        frontier, depth = [first], 0
        while frontier:
            following: list[int] = []
            for global_state in frontier:
                try:
                    violation = self._expand(global_state, following)
                except StepFailed as error:
                    trace = [*self._trace_to(global_state), *self._played, describe(error.node, error.event)]
                    return self._report(depth + 1, error.what, trace)
                if violation:
                    return self._report(depth + 1, violation, [*self._trace_to(following[-1]), *self._played])
                if len(self._parents) >= states_max:
                    return self._report(depth + 1, "", [], is_complete=False)
            frontier, depth = following, depth + bool(following)
        return self._report(depth, "", [])

    def _report(self, depth: int, violation: str, trace: list[str], *, is_complete: bool = True) -> SearchResult:
        return SearchResult(
            len(self._parents), depth, is_complete and not violation, self._played_out, violation, trace
        )

    def _expand(self, global_state: int, following: list[int]) -> str:
        parents = self._parents
        for _, _, after in self.space.steps(global_state):
            if after in parents:
                continue
            parents[after] = global_state
            following.append(after)
            violation = self._check(after)
            if not violation and len(parents) % _PLAY_OUT_EVERY == 0:
                violation = self._play_out(after)
            if violation:
                return violation
        return ""

    def _trace_to(self, global_state: int) -> list[str]:
        """Return the events that lead from the first state to this one."""
        trace: list[str] = []
        while (parent := self._parents[global_state]) != global_state:
            step = next(step for step in self.space.steps(parent) if step.after == global_state)
            trace.append(describe(step.node, step.event))
            global_state = parent
        return trace[::-1]

    # -- what must hold ---------------------------------------------------------

    def _check(self, global_state: int) -> str:
        """Check a state, except for combinations of its parts that were checked before."""
        nodes = self.space.nodes_of(global_state)
        if nodes not in self._checked:
            gateway, *banks = self.space.split(global_state)
            violation = check_state(gateway, tuple(banks))
            if violation:
                return violation
            self._checked.add(nodes)
        for bank, number, votes in self.space.votes_of(global_state):
            if (number, votes) not in self._checked:
                violation = check_votes(bank, self.space.messages_of(votes))
                if violation:
                    return violation
                self._checked.add((number, votes))
        return ""

    def _play_out(self, global_state: int) -> str:
        """Continue from a state without any faults. Everything must finish."""
        self._played_out += 1
        self._played = ["from here on nothing fails:"]
        for _ in range(_ROUNDS_MAX):
            for bank in BANKS:
                global_state = self._settle(global_state, bank, Event("open"))
            for request in self.space.cluster.requests:
                global_state = self._settle(global_state, GATEWAY, Event("begin", request))
            global_state = self._settle(global_state, GATEWAY, Event("deadline"))
            gateway, *banks = self.space.split(global_state)
            if is_at_rest(gateway, tuple(banks), self.space.cluster.payments):
                violation = self._check(global_state)
                self._played = self._played if violation else []
                return violation
        return "I10 the payments do not finish, although nothing fails any more"

    def _settle(self, global_state: int, node: str, event: Event) -> int:
        """Apply an event, and deliver all messages that result from it."""
        queue: list[tuple[str, Event | Message]] = [(node, event)]
        while queue:
            self._played.append(describe(*queue[0]))
            global_state, sent = self.space.apply(global_state, *queue.pop(0))
            queue += [(message.to, message) for message in sent]
        return global_state


_DESCRIPTIONS = {
    "open": "opens a stream",
    "ask": "inquires about its in-doubt transactions",
    "restart": "crashes and restarts",
    "deadline": "reaches the deadline of its payments",
}


def describe(node: str, event: Event | Message) -> str:
    """Describe an event at a node, for a trace."""
    match event:
        case Message(sender, _, content):
            happens = f"receives from {sender}: {_quote(content)}"
        case Event("begin", Transaction() as payment):
            happens = f"receives a request for payment {payment.payment_id[0]}"
        case Event("begin"):
            happens = "receives a request for the group"
        case Event("disconnect", bank):
            happens = f"loses its stream to {bank}"
        case Event(what):
            happens = _DESCRIPTIONS[what]
    return f"{node:10} {happens}"


def _quote(content: object) -> str:
    match content:
        case Prepare():
            return f"prepare {_name(AttemptKey(*content.transaction.key, content.epoch))}"
        case DecisionMessage():
            return f"{'commit' if content.commit else 'abort'} {_name(content.attempt)}"
        case Vote():
            return f"{content.kind.name.lower()} to {_name(content.attempt)}"
        case Opening(in_doubt):
            return f"in doubt here: {', '.join(map(_name, in_doubt)) or 'nothing'}"
        case InquiryMessage(attempt):
            return f"inquiry about {_name(attempt)}"
        case _:
            raise AssertionError(content)


def _name(attempt: AttemptKey) -> str:
    payment_id = attempt.payment_id
    name = f"leg {leg_index(payment_id)}" if is_leg_id(payment_id) else f"payment {payment_id[0]}"
    return f"{name} of epoch {attempt.epoch}"
