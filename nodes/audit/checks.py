"""The audit: the gateway's decisions, every bank's books and what clients were told must all agree.

It reads only records and trusts none of them. Each node's records are checked against
themselves (hash chain, double entry, holds), then against the other nodes'. The checks, by
their names in the literature:

    file          a node's file is sound below its records: indexes, rules, counters (of stopped nodes)
    chain         no record was changed, removed or added after it was written
    heads         no chain was truncated or recomputed: it contains the heads that other nodes heard
    double entry  each balance is the sum of its journal entries, and all balances sum to zero
    holds         every hold belongs to a transaction that may still end
    atomicity     a committed payment is posted, or held, at each of its banks; any other nowhere
    exactly once  no payment is decided twice, or posted twice at a bank
    money         what customers own plus what is on its way equals what was once paid in
    told          what a client was told is what is on record

The records must be of one moment: files of stopped nodes, or a consistent cut of running ones. A
payment in flight is no finding: a bank that has not received the decision still holds the money. A
contradiction that a bank once reported is no finding either: if it is real, the books show it, and
otherwise one faulty bank could make every later audit fail.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import NamedTuple

from nodes.audit.matching import Matching, find_repeated_decisions
from nodes.audit.reconcile import Finding, Reconciliation
from nodes.audit.verify_chain import ChainCheck
from nodes.core.hash_chain import ChainHead, PeerCheckpoint, check_checkpoint, genesis_head
from nodes.core.heuristic import Resolution
from nodes.core.ledger import Entry, check_accounts, paid_in_account
from nodes.core.models import Outcome, PaymentKey
from nodes.core.records import (
    BankRecords,
    Chain,
    ClientReceipt,
    GatewayRecords,
    Page,
    Pages,
    Recovery,
    entry_from_row,
    last_gateway_recovery,
)

_IDS_AT_ONCE = 1_000_000
"""How many hashes of payment ids are compared at once to find payments that were decided twice."""
_SUSPECTS_AT_ONCE = 500_000
"""How many payments are examined at once; if there are more, the streams are read again for each part."""
_DECIDED_AT, _POSTED_AT = 13, 10
"""The columns with the timestamps."""


class MoneyTotals(NamedTuple):
    """One currency's totals over all banks, in minor units; ``in_transit`` is debited and not yet credited."""

    paid_in: int
    customers: int
    in_transit: int

    @property
    def is_conserved(self) -> bool:
        """Whether no money was created or lost."""
        return self.customers + self.in_transit == self.paid_in


class AuditReport(NamedTuple):
    """The result of an audit; without ``findings`` all records agree."""

    findings: list[Finding]
    money: dict[str, MoneyTotals]
    decisions: int
    entries: int
    in_doubt: int
    resolutions: Sequence[Resolution]
    """What operators settled by hand: no finding, but always reported."""
    recoveries: Sequence[Recovery] = ()
    """When a node's records were rebuilt from those of others: no finding, but always reported."""
    alarms: Sequence[Finding] = ()
    """Likewise: contradictions of the gateway's records that nodes ever reported and no operator has settled, and
    what clients were told before an operator decided otherwise."""

    @property
    def findings_and_alarms(self) -> list[Finding]:
        """Everything that must not occur in a cluster whose nodes are all known to be sound."""
        return [*self.findings, *self.alarms]


def audit(
    gateway: GatewayRecords, banks: Sequence[BankRecords], told: Iterable[ClientReceipt] = ()
) -> AuditReport:
    """Compare all records of one moment, each node's with themselves and with the others'."""
    resolved = {each.transaction for each in gateway.resolutions}
    settled = {transaction[:2] for transaction in resolved}
    alarms = [
        Finding("alarm", "gateway", f"{found.received}; on record: {found.recorded}", found[:2])
        for found in gateway.contradictions
        if found[:3] not in resolved
    ]
    findings = [Finding("file", "gateway", said) for said in gateway.file_errors]
    decided = ChainCheck("gateway", gateway.chain)
    journals = {bank.name: _Journal(bank) for bank in banks}
    matching = Matching(journals)
    for _, node, page in _side_by_side(gateway, banks):
        if node is None:
            findings += (Finding("chain", "gateway", said) for said in decided.take(page))
            matching.take_decisions(page)
        else:
            findings += journals[node].take(page)
            matching.take_entries(node, page)
    findings += (Finding("chain", "gateway", said) for said in decided.end())
    for journal in journals.values():
        findings += journal.end()
    findings += _check_heads(gateway, banks)
    suspects = matching.suspects()
    suspects |= find_repeated_decisions(gateway.decisions, 1 + decided.count // _IDS_AT_ONCE)
    found, in_transit = _look_closer(suspects, gateway, banks, {each.key: each for each in told})
    for each in found:
        # Nobody can take back what an operator has decided, and every later backup would be refused.
        (alarms if each.check == "told" and each.key in settled else findings).append(each)
    money = _add_up(banks, in_transit)
    findings += _check_money(money)
    in_doubt = sum(len(bank.holds) for bank in banks)
    entries = sum(journal.count for journal in journals.values())
    by_hand = gateway.resolutions, gateway.recoveries
    return AuditReport(findings, money, decided.count, entries, in_doubt, *by_hand, alarms)


def _look_closer(
    suspects: set[PaymentKey],
    gateway: GatewayRecords,
    banks: Sequence[BankRecords],
    told: Mapping[PaymentKey, ClientReceipt],
) -> tuple[list[Finding], dict[str, int]]:
    """Examine the suspects and all payments that are held or were told; return also the money on its way."""
    suspects.update(hold.key for bank in banks for hold in bank.holds)
    suspects.update(told)
    findings: list[Finding] = []
    in_transit: dict[str, int] = {}
    left = iter(suspects)
    while keys := set(islice(left, _SUSPECTS_AT_ONCE)):
        reconciliation = Reconciliation(gateway, keys)
        for bank in banks:
            reconciliation.look_at(bank)
        reconciliation.look_at_clients(told)
        findings += reconciliation.findings
        for currency, amount_minor in reconciliation.in_transit.items():
            in_transit[currency] = in_transit.get(currency, 0) + amount_minor
    return findings, in_transit


def _side_by_side(
    gateway: GatewayRecords, banks: Sequence[BankRecords]
) -> Iterator[tuple[tuple[int, int], str | None, Page]]:
    """Yield (time and node number, bank or None for the gateway, page) for all nodes, in time order.

    Matching records thus meet soon. The order affects only how much is kept in memory.
    """
    streams = [_in_time(0, None, gateway.decisions, _DECIDED_AT)]
    streams += [_in_time(number, bank.name, bank.entries, _POSTED_AT) for number, bank in enumerate(banks, 1)]
    return merge(*streams)


def _in_time(
    number: int, node: str | None, pages: Pages, at: int
) -> Iterator[tuple[tuple[int, int], str | None, Page]]:
    return (((page[at][0], number), node, page) for page in pages())


# -- each node against itself, and against what others heard of it ---------------


def check_journal(bank: BankRecords) -> Iterator[Finding]:
    """Check a bank's books on their own."""
    journal = _Journal(bank)
    for page in bank.entries():
        yield from journal.take(page)
    yield from journal.end()


class _Journal:
    """Checks a bank's journal page by page: its chain, and the balances that it adds up to."""

    def __init__(self, bank: BankRecords) -> None:
        self._bank = bank
        self._chain = ChainCheck(bank.name, bank.chain, skips=1)
        self._folded: dict[str, int] = defaultdict(int)
        self._opened: set[str] = set()

    @property
    def count(self) -> int:
        """How many entries were read."""
        return self._chain.count

    def take(self, page: Page) -> Iterator[Finding]:
        """Check a page."""
        yield from (Finding("chain", self._bank.name, said) for said in self._chain.take(page))
        _, payment_ids, _, _, outcomes, _, debits, credits_, amounts_minor, *_ = page
        folded = self._folded
        moved = zip(outcomes, debits, credits_, amounts_minor, strict=True)
        for outcome, debit_account, credit_account, amount_minor in moved:
            if outcome == Outcome.COMMITTED:
                folded[debit_account] -= amount_minor
                folded[credit_account] += amount_minor
        if None in payment_ids:
            for row in zip(*page, strict=True):
                if row[1] is None:
                    said = self._open(entry_from_row(row))
                    if said:
                        yield Finding("double entry", self._bank.name, f"entry {row[0]} {said}")

    def _open(self, entry: Entry) -> str:
        """Read an entry without a payment; describe what is wrong with it, empty if it opens an account."""
        user = entry.payer
        if (entry.debit_account, entry.credit_account) != (paid_in_account(entry.currency), user):
            return "belongs to no payment and opens no account"
        if user in self._opened:
            return f"opens the account of {user} again"
        self._opened.add(user)
        return ""

    def end(self) -> Iterator[Finding]:
        """Compare the balances that the journal adds up to with the accounts."""
        name, accounts, holds, *_ = self._bank
        yield from (Finding("file", name, said) for said in self._bank.file_errors)
        yield from (Finding("chain", name, said) for said in self._chain.end())
        for said in check_accounts(accounts, holds, self._folded):
            yield Finding("double entry", name, said)
        for account in accounts:
            if account.is_customer and account.available < 0:
                yield Finding("double entry", name, f"account {account.name} is overdrawn: {account.available}")


def _check_heads(gateway: GatewayRecords, banks: Sequence[BankRecords]) -> Iterator[Finding]:
    """Compare the heads that nodes heard of each other with the chains; report each listener's oldest difference.

    Heads given up at a recovery are left out: those that banks had heard of the gateway's chain until then, and
    those that the gateway had heard of a recovered bank's.
    """
    recovery = last_gateway_recovery(gateway.recoveries)
    given_up = recovery.superseded() if recovery else {}
    unseen = _find_unseen(gateway, banks)
    chains = {"gateway": gateway.chain, **{bank.name: bank.chain for bank in banks}} if unseen else {}
    for node, chain in chains.items():
        heard = {
            listener: sorted(told for told in all_told if told.node == node)
            for listener, all_told in unseen.items()
        }
        if node == "gateway":
            for listener, last in given_up.items():
                heard[listener] = [told for told in heard.get(listener, ()) if told.number > last.number]
        wanted = {told.number for all_told in heard.values() for told in all_told}
        links = {link.number: link for link in (genesis_head(node), *chain.links()) if link.number in wanted}
        for listener, all_told in heard.items():
            differences = (check_checkpoint(told, links.get(told.number), listener) for told in all_told)
            said = next(filter(None, differences), "")
            if said:
                yield Finding("heads", node, said)


def _find_unseen(gateway: GatewayRecords, banks: Sequence[BankRecords]) -> dict[str, list[PeerCheckpoint]]:
    """Return, by listener, the heads it heard that one pass over all chains did not match.

    In a sound cluster these are few: heads that arrived late while a connection was renewed.
    """
    unseen: dict[str, list[PeerCheckpoint]] = {}
    since = {each.node: each.link for each in gateway.recoveries}
    walks = {bank.name: _Walk(bank.name, bank.chain) for bank in banks}
    for link, told in gateway.chain.checkpoints():
        if link >= since.get(told.node, 0) and not (told.node in walks and walks[told.node].meets(told)):
            unseen.setdefault("gateway", []).append(told)
    walk = _Walk("gateway", gateway.chain)
    for _, listener, told in merge(*map(_told_by, banks), key=itemgetter(0)):
        # Banks hear of no other bank: only a compromised one would say so, to have that one blamed.
        if told.node == "gateway" and not walk.meets(told):
            unseen.setdefault(listener, []).append(told)
    return unseen


def _told_by(bank: BankRecords) -> Iterator[tuple[int, str, PeerCheckpoint]]:
    return ((told.number, bank.name, told) for _, told in bank.chain.checkpoints())


class _Walk:
    """One forward pass over a chain, as far as needed."""

    def __init__(self, node: str, chain: Chain) -> None:
        self._links = chain.links()
        self._link: ChainHead | None = genesis_head(node)

    def meets(self, told: PeerCheckpoint) -> bool:
        """Advance to the link that was heard of; tell whether it exists and has the same hash."""
        while self._link is not None and self._link.number < told.number:
            self._link = next(self._links, None)
        return self._link is not None and (self._link.number, self._link.hash) == (told.number, told.hash)


# -- money ----------------------------------------------------------------------


def _add_up(banks: Sequence[BankRecords], in_transit: Mapping[str, int]) -> dict[str, MoneyTotals]:
    paid_in: dict[str, int] = {}
    customers: dict[str, int] = {}
    for bank in banks:
        for account in bank.accounts:
            currency = account.currency
            if account.is_customer:
                customers[currency] = customers.get(currency, 0) + account.posted
            elif account.name == paid_in_account(currency):
                paid_in[currency] = paid_in.get(currency, 0) - account.posted
    return {
        currency: MoneyTotals(paid_in.get(currency, 0), customers.get(currency, 0), in_transit.get(currency, 0))
        for currency in sorted({*paid_in, *customers, *in_transit})
    }


def _check_money(money: Mapping[str, MoneyTotals]) -> Iterator[Finding]:
    for currency, sums in money.items():
        if not sums.is_conserved:
            gap = sums.customers + sums.in_transit - sums.paid_in
            said = (
                f"customers own {sums.customers}, {sums.in_transit} is in transit, and {sums.paid_in} was paid in:"
                f" {abs(gap)} {'too much' if gap > 0 else 'is missing'}"
            )
            yield Finding("money", currency, said)
