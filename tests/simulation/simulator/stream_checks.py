"""Checks what the gateway's engine hands to the connections, given the results of its batches."""

from nodes.core.models import AttemptKey, DecisionMessage
from nodes.gateway.banks.stream import Batch
from nodes.gateway.batch import BatchResult, Connected, Event
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import BANKS
from tests.simulation.simulator.oracle import read_head, require
lazy from tests.simulation.simulator.gateway import Gateway


class StreamChecks:
    """The checks of one epoch."""

    def __init__(self, gateway: Gateway, disk: Disk) -> None:
        self._gateway, self._disk = gateway, disk
        self._unsent: dict[str, set[DecisionMessage]] = {bank: set() for bank in BANKS}
        self._unanswered: dict[str, list[AttemptKey]] = {}
        """What each bank listed as in doubt while presumed abort was suspended."""

    def check_result(self, events: list[Event], result: BatchResult, *, may_lack_records: bool) -> None:
        """Check the result of a batch before the engine sends it."""
        for bank, decisions in result.effects.decision_messages.items():
            self._unsent[bank].update(decisions)
        if may_lack_records:
            self._unanswered |= {each.bank: each.in_doubt for each in events if isinstance(each, Connected)}
        elif self._unanswered:
            answered = [(inquiry.bank, inquiry.attempts) for inquiry, _ in result.inquiries]
            omitted = [each for each in self._unanswered.items() if each[1] and each not in answered]
            require(not omitted, "I23 opening messages are answered once presumed abort resumes", omitted)
            for inquiry, decisions in () if self._gateway.is_snapshotting else result.inquiries:
                if inquiry.attempts is self._unanswered.get(inquiry.bank):
                    self._unsent[inquiry.bank].update(decisions)
            self._unanswered = {}

    def check_batch(self, bank: str, batch: Batch) -> None:
        """Check a batch that the engine hands to a connection."""
        is_early = any(isinstance(each, Connected) and each.bank == bank for each in self._gateway.inbox)
        require(not is_early, "I23 a stream starts with the decisions on what its bank has in doubt", batch)
        is_durable = self._gateway.is_deposed or batch.head.number <= read_head(self._disk).number
        require(is_durable, "I9 a bank is sent only a durable chain head", batch.head)
        self._unsent[bank].difference_update(batch.decisions)

    def check_all_sent(self) -> None:
        """Check that the engine has kept nothing back without a reason."""
        for bank, unsent in self._unsent.items():
            is_right = not unsent or bank in self._gateway.list_changed_streams()
            require(is_right, "I23 a decision is withheld only while its bank's stream changes", unsent)
