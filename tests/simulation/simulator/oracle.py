"""The basis of all checks: `require`, and readers of the disks that do not use the stores under test."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from msgspec import json
from msgspec.structs import replace

from interbank.outbox import OutboxState
from nodes.core.history.hash_chain import ChainHead, genesis_head
from nodes.core.ledger import Account, AccountStatus, Entry, Hold
from nodes.core.models import AttemptKey, Decision, Kind, MandateTerms, Outcome, Reason, RequestTerms, Transaction
from nodes.core.totals import Flows
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import GATEWAY, USERS
from tests.simulation.simulator.rules import MOVE_MONEY


class Violation(AssertionError):
    """An invariant does not hold."""


def require(holds: object, claim: str, evidence: object) -> None:
    """Raise `Violation` unless ``holds`` is true."""
    if not holds:
        raise Violation(f"{claim}: {evidence}")


_ENTRY = (
    "payment_id, payer, epoch, sequence, outcome, reason, at_us, debit_account, credit_account, amount_minor,"
    " currency, held_at_us, kind, reference_id, reference_payer, expires_at_us, released_minor,"
    " mandate_id, mandate_payer, mandate_terms"
)
_DECISION = (
    "sequence, epoch, outcome, reason, created_at_us, decided_at_us, payer_voted_at_us, payee_voted_at_us,"
    " payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, memo, kind, reference_id,"
    " reference_payer, initiator, expires_at_us, released_minor, is_remainder, duration_s, actor,"
    " end_to_end_id, creditor_reference, mandate_id, mandate_payer, mandate_terms, request_terms, api_key_id"
)
_decode_holds = json.Decoder(list[Hold]).decode
_OUTCOMES = {outcome.value: outcome for outcome in Outcome}
_KINDS = {kind.value: kind for kind in Kind}
_REASONS = {reason.value: reason for reason in Reason}

Sums = tuple[int, int]
"""The sums of an account: (posted, held)."""


class LedgerRows(NamedTuple):
    """A bank's records."""

    journal: list[Entry]
    holds: list[Hold]
    accounts: dict[str, Sums]
    terms: dict[str, tuple[int, int]]
    """The reserved amount and the status of each account."""


class SavedPayment(NamedTuple):
    """A payment in an outbox."""

    user: str
    payment_id: str
    state: int
    reason: str
    saved_at: float

    @property
    def is_final(self) -> bool:
        """Whether its state can no longer change."""
        return OutboxState(self.state).is_final


def read_decisions(disk: Disk) -> list[Decision]:
    """Return the gateway's decisions, oldest first."""
    rows = disk.rows(f"SELECT {_DECISION} FROM decision ORDER BY sequence")
    return [_read_decision(*row) for row in rows]


def _read_decision(sequence: int, epoch: int, outcome: int, reason: int, *row: Any) -> Decision:
    transaction = Transaction(*row[4:12], *_read_terms(*row[12:-5]), *_read_mandate(*row[-5:-2]))
    request_terms, api_key_id = row[-2:]
    if request_terms or api_key_id:
        request_terms = request_terms and json.decode(request_terms, type=RequestTerms)
        transaction = replace(transaction, request_terms=request_terms, api_key_id=api_key_id)
    return Decision(sequence, epoch, transaction, _OUTCOMES[outcome], _REASONS[reason], *row[:4])


def _read_terms(
    kind: int, reference_id: bytes | None, reference_payer: str | None, *others: object
) -> tuple[Any, ...]:
    return _KINDS[kind], reference_id and (reference_id, reference_payer), *others


def _read_mandate(payment_id: bytes | None, payer: str | None, terms: str | None) -> tuple[Any, ...]:
    return payment_id and (payment_id, payer), terms and json.decode(terms, type=MandateTerms)


def read_journal(disk: Disk, after: int = 0) -> list[Entry]:
    """Return a bank's journal after a sequence, oldest first. Opening balances have no payment id."""
    rows = disk.rows(f"SELECT {_ENTRY} FROM journal WHERE sequence > ? ORDER BY sequence", after)
    return [Entry(*row[:12], *_read_terms(*row[12:-3]), *_read_mandate(*row[-3:])) for row in rows]


def read_holds(disk: Disk) -> list[Hold]:
    """Return a bank's holds."""
    return [hold for (text,) in disk.rows("SELECT holds FROM hold_batch") for hold in _decode_holds(text)]


def read_accounts(disk: Disk) -> dict[str, Account]:
    """Return a bank's accounts by name."""
    rows = disk.rows("SELECT name, currency, posted, held, reserved, status, is_external FROM account")
    return {row[0]: replace(Account(*row), status=AccountStatus(row[5])) for row in rows}


def is_inflow(hold: Hold) -> bool:
    """Return whether a hold brings money from outside to a customer."""
    sides = hold.debit_account.startswith("@"), hold.credit_account.startswith("@")
    return sides == (True, False) and hold.kind in MOVE_MONEY and hold.amount_minor > 0


def read_owed(disk: Disk) -> int:
    """Return the sum of the customers' balances, if all held inflows commit and all other holds abort."""
    posted_minor = sum(account.posted for account in read_accounts(disk).values() if account.is_customer)
    return posted_minor + sum(hold.amount_minor for hold in read_holds(disk) if is_inflow(hold))


def read_ledger(disk: Disk) -> LedgerRows:
    """Return a bank's records."""
    accounts = disk.rows("SELECT name, posted, held, reserved, status FROM account")
    sums, terms = {row[0]: row[1:3] for row in accounts}, {row[0]: row[3:] for row in accounts}
    return LedgerRows(read_journal(disk), read_holds(disk), sums, terms)


def read_head(disk: Disk, node: str = GATEWAY) -> ChainHead:
    """Return the newest entry of a node's hash chain."""
    require(not disk.connection.in_transaction, "I17 a commit leaves no transaction open", "")
    rows = disk.rows("SELECT number, last_sequence, hash FROM chain_entry ORDER BY number DESC LIMIT 1")
    return ChainHead(*rows[0]) if rows else genesis_head(node)


def read_outbox(disk: Disk, users: Iterable[str] = USERS) -> list[SavedPayment]:
    """Return what users have saved, in the order of saving."""
    rows = disk.rows("SELECT user, payment_id, state, reason, saved_at FROM item ORDER BY number")
    return [SavedPayment(*row) for row in rows if row[0] in users]


def read_checkpoints(disk: Disk) -> dict[str, tuple[int, bytes]]:
    """Return the newest stored checkpoint of each peer, as (number, hash)."""
    return {
        node: (number, hash_)
        for node, number, hash_ in disk.rows("SELECT node, number, hash FROM peer_checkpoint ORDER BY entry")
    }


# -- derived from the records ---------------------------------------------------


def posted_transactions(journal: Iterable[Entry]) -> list[AttemptKey]:
    """Return the payments that moved money at a bank, oldest first."""
    return [entry.attempt for entry in journal if entry.outcome == Outcome.COMMITTED and entry.payment_id]


def committed_transactions(decisions: Iterable[Decision], bank: str) -> list[AttemptKey]:
    """Return the payments that must move money at a bank, oldest first."""
    return [
        AttemptKey(*decision.transaction.key, decision.epoch)
        for decision in decisions
        if decision.is_committed and bank in decision.transaction.banks
    ]


def fold(journal: Iterable[Entry], holds: Iterable[Hold]) -> dict[str, Sums]:
    """Return the accounts that follow from double entry, without empty ones."""
    folded: dict[str, list[int]] = defaultdict(lambda: [0, 0])
    for entry in journal:
        if entry.outcome == Outcome.COMMITTED and entry.kind in MOVE_MONEY:
            folded[entry.debit_account][0] -= entry.amount_minor
            folded[entry.credit_account][0] += entry.amount_minor
    for hold in holds:
        is_reserved = hold.kind == Kind.CAPTURE and not hold.debit_account.startswith("@")
        if not is_reserved and hold.kind not in (Kind.VOID, Kind.EXPIRY):
            folded[hold.debit_account][1] += hold.amount_minor
    return without_empty({name: (posted, held) for name, (posted, held) in folded.items()})


def list_accounts(transaction: Transaction, bank: str) -> tuple[str, str]:
    """Return the accounts that a bank debits and credits: a customer's, its paid-in account, or the other bank."""
    sides = (transaction.payer, transaction.payer_bank), (transaction.payee, transaction.payee_bank)
    debit, credit = (
        user or f"@paid-in/{transaction.currency}" if name == bank else f"@{name}/{transaction.currency}"
        for user, name in sides
    )
    return debit, credit


def list_flows(flows: Flows) -> dict[tuple[str, str], tuple[int, int]]:
    """Return flows in the form of `rules.sum_flows`."""
    return {(one, other): (flow.count, flow.gross_minor) for one in flows for other, flow in flows[one].items()}


def sum_incoming(holds: Iterable[Hold]) -> Counter[str]:
    """Return the sum of the holds that credit each account."""
    incoming = Counter[str]()
    for hold in holds:
        incoming[hold.credit_account] += hold.amount_minor
    return incoming


def without_empty(accounts: Mapping[str, Sums]) -> dict[str, Sums]:
    """Return the accounts with any balance or held money."""
    return {name: sums for name, sums in accounts.items() if any(sums)}


def unbalanced_pairs(due_minor: Mapping[str, Mapping[tuple[str, str], int]]) -> dict[tuple[str, ...], int]:
    """Return the pairs of banks that disagree on what they owe each other in a currency.

    ``due_minor`` has what each bank owes, by (other bank, currency).
    """
    sums = Counter[tuple[str, ...]]()
    for bank, others in due_minor.items():
        for (other, currency), amount_minor in others.items():
            sums[currency, *sorted((bank, other))] += amount_minor
    return {pair: amount_minor for pair, amount_minor in sums.items() if amount_minor}
