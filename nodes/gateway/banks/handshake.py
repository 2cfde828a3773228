"""Compares what the gateway and a bank know of each other's books before they deal with each other.

A file that was truncated, restored from an old copy or recreated lacks what the other side has on record:
the newest link it heard of that chain, and the newest payment between the two. The gateway refuses such a
bank until its file is repaired. What banks had heard before a recovery of the gateway's records
(`nodes.core.records`) is compared with what that recovery gave up.

When two banks report that the gateway's own file is out of date, the gateway refuses all banks: whatever it
decided from then on would be missing from the newest file once that is restored. A single bank is not
trusted that far, since a compromised one could stop all payments. But as soon as one reports it, and until all
have been asked, no attempt counts as aborted for lack of a decision: banks that hold money for it keep it.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from interbank.v1 import bank_pb2 as pb
from nodes.core.hash_chain import PeerCheckpoint, check_checkpoint
from nodes.core.models import TransactionKey
from nodes.core.records import Recovery, last_gateway_recovery
from nodes.core.validation import format_payment_id
from nodes.storage.sqlite.chain_table import ChainTable
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.wire.codec import head_from_proto, key_to_proto, keys_from_proto

_MENDED_BY = (
    "run `cluster down` and `cluster recover gateway --reason WHY`, or, if nothing was paid since,"
    " replace it with the newest"
)
_WITNESSES = 2
_AWAITED_S = 5.0
"""How long after its start the gateway waits for the report of a bank that is away.

Others may hold money until then, which `cluster status` takes for a fault after ten seconds.
"""


def check_gateway_checkpoint(
    chain: ChainTable, recoveries: Sequence[Recovery], bank: str, told: PeerCheckpoint
) -> str:
    """Describe how what ``bank`` heard of the gateway's chain differs from that chain; empty if it does not."""
    recovery = last_gateway_recovery(recoveries)
    if recovery and told.number < recovery.link:
        return recovery.check_checkpoint(bank, told) or ""
    return check_checkpoint(told, chain.head_at(told.number), bank) or ""


class Challenge(NamedTuple):
    """What a bank is asked about, since it must know both: a link of its chain, and a committed transaction.

    The bank may continue on another stream in the meantime, so its answer is compared with this and nothing newer.
    """

    heard: PeerCheckpoint | None
    committed: TransactionKey | None

    def write(self) -> pb.CompareHeadsRequest:
        """Build the request."""
        number = self.heard.number if self.heard else 0
        return pb.CompareHeadsRequest(
            number=number, committed=key_to_proto(self.committed) if self.committed else None
        )


class DivergenceCheck:
    """Compares banks' answers with the records in the gateway's ``store``.

    ``give_up`` is called with the reason when the gateway's own file turns out to be out of date.
    """

    def __init__(self, store: GatewayStore, give_up: Callable[[str], None] = lambda _: None) -> None:
        self._store = store
        self._recoveries = store.recoveries()
        self._give_up = give_up
        self._witnesses: set[str] = set()
        self._compared: set[str] = set()
        self._awaited_until_s = time.monotonic() + _AWAITED_S
        self.gateway_error = ""
        """Why the gateway refuses all banks, once two have reported it."""

    def challenge(self, bank: str) -> Challenge:
        """Return what to ask a bank about."""
        return Challenge(self._store.chain.last_checkpoint(bank), self._store.newest_committed(bank))

    def may_lack_records(self, banks: Iterable[str]) -> bool:
        """Tell whether the gateway's file may be an old copy, as far as these ``banks`` have been asked."""
        is_awaiting = time.monotonic() < self._awaited_until_s and not self._compared.issuperset(banks)
        return is_awaiting or bool(self._witnesses)

    def check(self, bank: str, asked: Challenge, response: pb.CompareHeadsResponse) -> str:
        """Say what is wrong with a bank's books, or with the gateway's own; empty if nothing is.

        Raises `nodes.core.validation.ProtocolError`.
        """
        if self.gateway_error:
            return self.gateway_error
        self._compared.add(bank)
        said = _explain_bank(asked, response)
        if said:
            return (
                f"{bank}'s file is an old copy, or the wrong one ({said}): replace it with the newest, or, if"
                f" that is lost, run `cluster down` and `cluster recover {bank} --reason WHY`"
            )
        said = self._explain_own(bank, response)
        if said:
            return self._note(bank, f"its file is an old copy, or the wrong one ({said}): {_MENDED_BY}")
        self._witnesses.discard(bank)
        return ""

    def _explain_own(self, bank: str, response: pb.CompareHeadsResponse) -> str:
        """Say what the bank knows and the gateway does not."""
        if response.HasField("peer_checkpoint"):
            number, _, hash_ = head_from_proto(response.peer_checkpoint)
            said = check_gateway_checkpoint(
                self._store.chain, self._recoveries, bank, PeerCheckpoint("gateway", number, hash_)
            )
            if said:
                return said
        if response.HasField("posted"):
            [posted] = keys_from_proto([response.posted])
            if not self._store.has_committed(posted):
                return f"its records lack {_name(posted)}, which {bank} has carried out"
        return ""

    def _note(self, bank: str, fault: str) -> str:
        """Count a bank's report against the gateway's own file."""
        self._witnesses.add(bank)
        if len(self._witnesses) == _WITNESSES:
            self.gateway_error = fault
            self._give_up(fault)
        return self.gateway_error or f"{fault}; but only {bank} says so, and may be at fault itself"


def _explain_bank(asked: Challenge, response: pb.CompareHeadsResponse) -> str:
    """Say what the bank should know and does not."""
    if asked.heard:
        said = check_checkpoint(
            asked.heard, head_from_proto(response.entry) if response.HasField("entry") else None, "the gateway"
        )
        if said:
            return said
    if asked.committed and not response.knows_committed:
        return f"its books lack {_name(asked.committed)}, which was committed"
    return ""


def _name(transaction: TransactionKey) -> str:
    return f"payment {format_payment_id(transaction[0])} of {transaction[1]}"
