"""Checks the rules that span several decisions: follow-ons, payment groups, reservations and windows."""

from collections import Counter
from collections.abc import Iterator, Sequence

from interbank.money import format_money
from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.effects import is_customer, reserved_by
from nodes.audit.follow_ons import NEED_REFERENCE, FollowOnChecker
from nodes.audit.groups import GroupChecker
from nodes.audit.reconcile import Finding, Reconciliation
from nodes.audit.windows import WindowChecker
from nodes.core.history.records import BankRecords, GatewayRecords
from nodes.core.models import Decision, Kind, Outcome
from nodes.core.process_names import GATEWAY
from nodes.storage import Grouping


class DecisionLogChecker:
    """Checks the rules that involve more than one decision.

    Pass the pages of the gateway's decisions to `feed` in order. Then call `finish`, and call `check_reservations`
    for each bank.
    """

    def __init__(self, gateway: GatewayRecords, since: AuditCheckpoint, families: Grouping) -> None:
        self.windows = WindowChecker(gateway.windows, gateway.chain.start, since.windows)
        self.follow_ons = FollowOnChecker(gateway, since, families)
        self._groups = GroupChecker()
        self._reserved = Counter({(bank, user): amount_minor for bank, user, amount_minor in since.authorized})
        """The open authorizations, by (bank, user)."""

    @property
    def authorized(self) -> list[tuple[str, str, int]]:
        """The open authorizations, for `AuditCheckpoint`."""
        return sorted((*account, amount_minor) for account, amount_minor in self._reserved.items() if amount_minor)

    def feed(self, page: Sequence[Decision]) -> Iterator[Finding]:
        """Check the next page, and the windows that end before its last decision."""
        yield from self.windows.feed(page)
        yield from self._groups.feed(page)
        self.follow_ons.feed(page)
        committed, plain = Outcome.COMMITTED, Kind.PAYMENT
        for decision in page:
            transaction = decision.transaction
            if (transaction.kind is not plain or transaction.reference) and decision.outcome == committed:
                self._reserved[transaction.payer_bank, transaction.payer] += reserved_by(transaction)
                if not transaction.reference and transaction.kind in NEED_REFERENCE:
                    yield Finding(
                        "follow-up",
                        GATEWAY,
                        "committed, although it does not refer to an original transaction",
                        transaction.key,
                    )

    def finish(self) -> Iterator[Finding]:
        """Check the remaining windows, the settlements, the last payment group and the follow-ons."""
        yield from self.windows.finish()
        yield from self._groups.finish()
        yield from self.follow_ons.finish()

    def check_reservations(self, bank: BankRecords, reconciliation: Reconciliation) -> Iterator[Finding]:
        """Compare the money that a bank has reserved with the open authorizations at the gateway.

        The comparison allows for decisions that have not reached the bank yet.
        """
        expected = Counter({user: minor for (name, user), minor in self._reserved.items() if name == bank.name})
        for transaction in reconciliation.unposted[bank.name]:
            expected[transaction.payer] -= reserved_by(transaction) * (transaction.payer_bank == bank.name)
        for entry in reconciliation.undecided[bank.name]:
            expected[entry.debit_account] += reserved_by(entry)
        for account in bank.accounts:
            if account.reserved != (open_minor := expected[account.name] * is_customer(account.name)):
                reserved, due = (format_money(each, account.currency) for each in (account.reserved, open_minor))
                message = (
                    f"account {account.name} has {reserved} reserved, but its open authorizations add up to {due}"
                )
                yield Finding("reservation", bank.name, message)
