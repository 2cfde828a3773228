"""Checks what a bank reports about itself: it may speak only for its own accounts, in existing currencies.

Beside payments, banks report figures that are shown to customers and operators and added up with those of other
banks. A bank that speaks for another one, or sends nonsense, is refused before that. Its payments are checked
elsewhere (`nodes.core.soundness`).
"""

from collections.abc import Iterable, Sequence
from itertools import islice

from interbank.money import EXPONENTS
from interbank.names import is_bank_name, is_user_name
from interbank.v1 import bank_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.core.ledger import Entry, Hold, clearing_account, find_other_bank
from nodes.core.models import Outcome
from nodes.core.soundness import Unsound, require_sound_keys
from nodes.rpc.codec import read_head, read_keys

_COUNTERPARTIES_MAX = 1000
"""How many other banks one bank may owe."""
_YEAR_9999_US = 253_370_764_800_000_000
"""Not 10000, the first that Python cannot show: rounding or a time zone would reach it."""


def require_own_cut(bank: str, cut: pb.BankSnapshot) -> None:
    """Raise `Unsound` unless ``bank`` can have sent this reply to a cut."""
    _require_own("cut", bank, cut.bank)
    _require_currencies("cut", (totals.currency for totals in cut.totals))
    for totals in cut.totals:
        if len(totals.due_to_minor) > _COUNTERPARTIES_MAX or not all(map(is_bank_name, totals.due_to_minor)):
            raise Unsound(f"cut: due_to_minor must name at most {_COUNTERPARTIES_MAX} banks")
    read_head(cut.head)


def require_own_balances(bank: str, user: str, response: pb.GetBalancesResponse) -> None:
    """Raise `Unsound` unless this is at most one account, that of ``user`` at ``bank``."""
    if any(balance.account != f"{user}@{bank}" for balance in response.balances) or len(response.balances) > 1:
        raise Unsound(f"balances: must be only that of {user} at {bank}")
    _require_currencies("balances", (balance.currency for balance in response.balances))


def require_own_transactions(response: pb.GetTransactionsResponse) -> None:
    """Raise `Unsound` unless a bank can have held or posted each of these for one of its customers."""
    read_keys(known.key for known in response.transactions)
    for known in response.transactions:
        _require_time(known.at_us)
        _require_reason(known.reason)
        if known.state == pb.TRANSACTION_STATE_ABORTED:
            continue
        if known.state not in (pb.TRANSACTION_STATE_PREPARED, pb.TRANSACTION_STATE_COMMITTED):
            raise Unsound("transactions: must each be prepared, committed or aborted")
        _require_moved(known)


def require_own_holds(response: pb.ListInDoubtResponse) -> None:
    """Raise `Unsound` unless a bank can hold all of these in doubt."""
    read_keys(hold.key for hold in response.holds)
    for hold in response.holds:
        _require_time(hold.at_us)
        _require_moved(hold)


def require_own_records(records: Sequence[Entry | Hold]) -> None:
    """Raise `Unsound` unless a bank's program can have written these records of payments into its file."""
    require_sound_keys([record[:3] for record in records])
    for record in records:
        _require_time(record.at_us)
        if isinstance(record, Hold) or record.outcome == Outcome.COMMITTED:
            _require_moved(record)
        else:
            _require_reason(record.reason)


def _require_reason(reason: int) -> None:
    if reason not in payment_pb2.DeclineReason.values():
        raise Unsound("transactions: must have a known reason")


def _require_time(at_us: int) -> None:
    if not 0 <= at_us < _YEAR_9999_US:
        raise Unsound("transactions: must have a time before the year 9999")


def _require_moved(known: pb.BankTransaction | pb.HoldRecord | Entry | Hold) -> None:
    _require_currencies("transactions", [known.currency])
    accounts = known.debit_account, known.credit_account
    if not any(map(is_user_name, accounts)) or not all(_is_account(name, known.currency) for name in accounts):
        raise Unsound("transactions: must debit and credit accounts, one of them a customer's")
    if known.amount_minor <= 0:
        raise Unsound("transactions: must have an amount")


def _is_account(name: str, currency: str) -> bool:
    bank = find_other_bank(name)
    return is_user_name(name) or (is_bank_name(bank) and name == clearing_account(bank, currency))


def require_own_totals(bank: str, response: pb.GetTotalsResponse) -> None:
    """Raise `Unsound` unless these can be the totals of ``bank``."""
    _require_own("totals", bank, response.bank)
    _require_currencies("totals", (totals.currency for totals in response.totals))


def _require_own(what: str, bank: str, said: str) -> None:
    if said != bank:
        raise Unsound(f"{what}: {bank} answers as {said[:40]!r}")


def _require_currencies(what: str, currencies: Iterable[str]) -> None:
    # Stop at one more than exist: a bank may list a hundred thousand.
    found = list(islice(currencies, len(EXPONENTS) + 1))
    if not EXPONENTS.keys() >= set(found) or len(set(found)) < len(found):
        raise Unsound(f"{what}: currencies must be ISO 4217 codes, each once")
