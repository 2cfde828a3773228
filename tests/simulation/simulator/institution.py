"""An institution's own ledger, and the calls of its bank's node that are under way.

A call takes effect item by item, at any time and in any order with other calls, also after the node has given up
on it or has crashed. Its answer arrives later, or never.
"""

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any

from interbank.connector import Answer, Posting, Refusal, Transfer
from nodes.core.own_ledger import outbox
from nodes.core.own_ledger.outbox import Follow
from nodes.core.own_ledger.participant import Call, Completion, Lookup
from tests.simulation.simulator.network import USERS
from tests.simulation.simulator.own_ledger_checks import LedgerChecks
from tests.support.memory_ledger import MemoryLedger
lazy from tests.simulation.simulator.own_ledger_bank import OwnLedgerBank, Reconciliation
lazy from tests.simulation.simulator.world import World


class SimulatedLedger(MemoryLedger):
    """All that a backup of the ledger contains. Positions have gaps if ``stride`` is above 1."""

    def __init__(self, opening_minor: int, stride: int) -> None:
        super().__init__("INR", **dict.fromkeys(USERS, opening_minor))
        self.cash_minor = Counter(dict.fromkeys(USERS, opening_minor))
        """What the other business has paid into each account, net."""
        self.declining: set[str] = set()
        """The accounts whose transfers are refused for a reason of the institution's own."""
        self._stride = stride

    def copy(self) -> SimulatedLedger:
        """Return a backup."""
        return deepcopy(self, {id(self.lock): self.lock, **{id(each): each for each in self.applied}})

    def move(self, transfer: Transfer, amount_minor: int) -> None:
        """Change the balances of a transfer's accounts, without any check."""
        self.balances[transfer.debit] -= amount_minor
        self.balances[transfer.credit] += amount_minor

    def transfers(self, after: int, limit: int) -> list[Posting]:
        """List the applied transfers."""
        page = super().transfers(after // self._stride, limit)
        return [Posting(each.position * self._stride, each.transfer) for each in page]

    def _check(self, transfer: Transfer) -> Refusal | None:
        return "declined" if self.declining & {transfer.debit, transfer.credit} else super()._check(transfer)


@dataclass(eq=False)
class OpenCall:
    """A call that may still take effect, or whose answer has not arrived."""

    caller: OwnLedgerBank | None
    """None once the node has given up on it."""
    call: Call
    result: list[Any] = field(default_factory=list)
    is_done: bool = False


class Institution:
    """The ledger of ``bank``."""

    def __init__(self, bank: str, opening_minor: int, world: World) -> None:
        self.bank = bank
        self.ledger = SimulatedLedger(opening_minor, world.rngs["ledger stride"].choice((1, 3)))
        self.checks = LedgerChecks(bank, world)
        self.calls: list[OpenCall] = []
        self.reconciliations: list[Reconciliation] = []
        self.promptness = world.rngs["ledger promptness"].choice((0.3, 0.7, 0.9, 1))
        """The probability that a call is answered before anything else happens."""
        self.failing: set[type] = set()
        """The kinds of call that fail at once."""
        self.miscounts = False
        """Whether the connector breaks the contract by applying the next transfer with another amount."""
        self.node_backup = b""
        """An earlier copy of the node's disk."""
        self._new: list[OpenCall] = []
        self._world = world

    def begin(self, caller: OwnLedgerBank, call: Call) -> None:
        """Receive a call."""
        self._world.trace("call", self.bank, call)
        self.calls.append(OpenCall(caller, call))
        self._new.append(self.calls[-1])

    def serve(self) -> None:
        """End some of the calls that have just begun, and let the node process their ends."""
        new, self._new = self._new, []
        for each in new:
            if type(each.call) in self.failing:
                self.fail(each, is_lost=True)
            elif not self._world.happens(f"slow calls of {self.bank}", 1 - self.promptness):
                self.answer(each)
        if new:
            self._world.process_batch(self.bank)

    def heal(self) -> None:
        """Stop failing, and end all calls."""
        self.failing, self.miscounts = set(), False
        self.ledger.declining = {each for each in self.ledger.declining if each in USERS}
        while self.calls:
            self.answer(self.calls[0])

    def work_on(self, each: OpenCall) -> None:
        """Execute a call that reads, or the next item of one that transfers."""
        call = each.call
        if isinstance(call, Follow):
            each.result = self.ledger.transfers(call.after, outbox.PAGE)
        elif isinstance(call, Lookup):
            each.result = self.ledger.accounts(call.names)
            self.checks.looked_up(call, each.result)
        else:
            is_late = each.caller is None or each.caller.is_deposed
            each.result.append(self._transfer(call[len(each.result)], is_late=is_late))
        each.is_done = not isinstance(call, list) or len(each.result) == len(call)

    def answer(self, each: OpenCall) -> None:
        """Execute the rest of a call, and queue its result at the node if that still waits."""
        while not each.is_done:
            self.work_on(each)
        self._world.trace("answer", self.bank, each.result, bool(each.caller))
        self.calls.remove(each)
        if each.caller:
            each.caller.inbox.append(Completion(each.call, each.result))

    def fail(self, each: OpenCall, *, is_lost: bool) -> None:
        """Let a call time out. Unless it ``is_lost``, the rest of it takes effect later."""
        self._world.trace("fail", self.bank, each.call, "lost" if is_lost else "late")
        if each.caller:
            each.caller.inbox.append(Completion(each.call, error="no answer"))
        each.caller = None
        if is_lost:
            self.calls.remove(each)

    def _transfer(self, transfer: Transfer, *, is_late: bool) -> Answer:
        ledger = self.ledger
        is_new = transfer.id not in ledger.answered
        self.checks.check_content(transfer, ledger)
        [answer] = ledger.transfer([transfer])
        if is_new:
            self._world.trace("transfer", self.bank, transfer, answer.refusal or "applied")
            self.checks.answered(transfer, answer.refusal, ledger, is_late=is_late)
        if is_new and self.miscounts and not answer.refusal:
            self.miscounts = False
            self.checks.disturb()
            ledger.move(transfer, 1)
            ledger.applied[-1] = replace(transfer, amount_minor=transfer.amount_minor + 1)
        return answer
