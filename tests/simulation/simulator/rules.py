"""The rules of refunds, authorizations, accounts, limits and windows, stated again without the product's code.

Each function reads a whole list of committed records, oldest first, and keeps no running state. A record is a
`Transaction` of the gateway's log, or an `Entry` or a `Hold` of a bank.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from nodes.core.ledger import AccountStatus, Entry, Hold
from nodes.core.models import BY_OPERATOR, Decision, Kind, Reason, Transaction
from tests.simulation.simulator import checkout_rules
from tests.simulation.simulator.checkout_rules import Records

BETWEEN_CUSTOMERS = Kind.PAYMENT, Kind.REFUND, Kind.CAPTURE, Kind.CHARGE
MOVE_MONEY = *BETWEEN_CUSTOMERS, Kind.DEPOSIT, Kind.WITHDRAWAL, Kind.SETTLEMENT, Kind.OPEN
SPENDING = Kind.PAYMENT, Kind.AUTHORIZATION
CAPPED = *SPENDING, Kind.REFUND, Kind.CHARGE
ORDERED_BY_PAYER = *SPENDING, Kind.REFUND, Kind.MANDATE
WITHDRAW_PERMISSION = Kind.VOID, Kind.EXPIRY, Kind.TERMINATION
"""The kinds that no status of an account stops."""
ENDED = {
    Kind.CAPTURE: Reason.ALREADY_CAPTURED,
    Kind.VOID: Reason.ALREADY_VOIDED,
    Kind.EXPIRY: Reason.AUTHORIZATION_EXPIRED,
}
_STATUSES = {
    Kind.FREEZE: AccountStatus.FROZEN,
    Kind.UNFREEZE: AccountStatus.ACTIVE,
    Kind.CLOSE: AccountStatus.CLOSED,
}


def as_requested(transaction: Transaction) -> Transaction:
    """Return a payment without what the gateway has determined: a deadline, a remainder, a period or a secret."""
    if transaction.mandate_terms:
        transaction = replace(transaction, mandate_terms=replace(transaction.mandate_terms, starts_at_us=0))
    if transaction.kind is Kind.CHARGE:
        return replace(transaction, reference=None)
    if transaction.request_terms:
        transaction = replace(transaction, request_terms=replace(transaction.request_terms, secret=b""))
    if transaction.is_remainder or transaction.expires_at_us:
        return replace(
            transaction, amount_minor=transaction.amount_minor * (not transaction.is_remainder), expires_at_us=0
        )
    return transaction


def list_authorities(transaction: Transaction) -> tuple[str, ...]:
    """Return who may order a transaction at a bank."""
    if transaction.kind in checkout_rules.GATEWAY_ONLY:
        return ()
    if transaction.kind in ORDERED_BY_PAYER:
        return (transaction.payer, "@operator") if transaction.kind is Kind.REFUND else (transaction.payer,)
    others = {
        Kind.CAPTURE: (transaction.payee,),
        Kind.VOID: (transaction.payee, "@operator"),
        Kind.EXPIRY: ("@gateway",),
        Kind.CHARGE: (transaction.payee,),
        Kind.TERMINATION: ("@gateway",),
        **dict.fromkeys((Kind.DEPOSIT, Kind.WITHDRAWAL, Kind.SETTLEMENT, Kind.OPEN, *_STATUSES), ("@operator",)),
    }
    assert transaction.kind in others, f"state the rules of {transaction.kind!r} in {__name__}"
    return others[transaction.kind]


# -- follow-ons -----------------------------------------------------------------


def find_objections(follow_on: Transaction | Hold, records: Records, now_us: int | None = None) -> set[Reason]:
    """Return the true reasons why a transaction cannot follow ``records``. ``now_us`` brings in the deadline."""
    if follow_on.reference is None:
        return set()
    if follow_on.kind in checkout_rules.REQUEST_ENDINGS:
        return checkout_rules.find_request_objections(follow_on, records, now_us)
    if follow_on.kind in checkout_rules.MANDATE_USES:
        return checkout_rules.find_mandate_objections(follow_on, records, now_us)
    return _find_payment_objections(follow_on, records, now_us)


def _find_payment_objections(follow_on: Transaction | Hold, records: Records, now_us: int | None) -> set[Reason]:
    original = next((each for each in records if each.key == follow_on.reference), None)
    earlier = [each for each in records if each.reference == follow_on.reference]
    if follow_on.kind == Kind.SETTLEMENT:
        return {Reason.ALREADY_SETTLED for _ in earlier}
    if follow_on.kind == Kind.REFUND:
        if original is None or original.kind not in (Kind.PAYMENT, Kind.CAPTURE, Kind.CHARGE):
            return {Reason.NOT_REFUNDABLE}
        # A remainder that is still undetermined needs at least one unit.
        total_minor = max(follow_on.amount_minor, 1) + sum(each.amount_minor for each in earlier)
        return {Reason.EXCEEDS_REFUNDABLE} if total_minor > original.amount_minor else set()
    if original is None or original.kind != Kind.AUTHORIZATION:
        return {Reason.NOT_AN_AUTHORIZATION}
    found = {ENDED[each.kind] for each in earlier if each.kind in ENDED}
    if follow_on.amount_minor > original.amount_minor:
        found.add(Reason.EXCEEDS_AUTHORIZED)
    if now_us is not None and (now_us >= original.expires_at_us) != (follow_on.kind == Kind.EXPIRY):
        found.add(Reason.NOT_AUTHORIZED if follow_on.kind == Kind.EXPIRY else Reason.AUTHORIZATION_EXPIRED)
    return found


def list_open[Record: Transaction | Entry | Hold](records: Sequence[Record]) -> list[Record]:
    """Return the authorizations that nothing has ended."""
    ended = {each.reference for each in records if each.kind in ENDED}
    return [each for each in records if each.kind == Kind.AUTHORIZATION and each.key not in ended]


# -- accounts -------------------------------------------------------------------


def list_opened(posted: Iterable[Entry]) -> list[str]:
    """Return the accounts that the committed entries of a bank open, with or without an OPEN."""
    return [each.credit_account for each in posted if each.kind == Kind.OPEN or not each.payment_id]


def find_existence_objections(
    transaction: Transaction, debit: str, credit: str, posted: Sequence[Entry]
) -> set[Reason]:
    """Return the reasons that the existence of two accounts, or their absence, gives against a transaction."""
    opened = list_opened(posted)
    if transaction.kind != Kind.OPEN:
        sides = (debit, Reason.PAYER_ACCOUNT_NOT_FOUND), (credit, Reason.PAYEE_ACCOUNT_NOT_FOUND)
        return {reason for account, reason in sides if not account.startswith("@") and account not in opened}
    if transaction.currency != "INR":  # that of every bank's first account
        return {Reason.CURRENCY_MISMATCH}
    if credit not in opened:
        return set()
    is_same = transaction.amount_minor == sum(each.amount_minor for each in posted if each.key == (b"", credit))
    return {Reason.ACCOUNT_EXISTS if is_same else Reason.OPENING_BALANCE_DIFFERS}


def find_status(account: str, posted: Iterable[Entry]) -> AccountStatus:
    """Return the status of an account after the committed entries of its bank."""
    changes = [_STATUSES[each.kind] for each in posted if each.kind in _STATUSES and each.debit_account == account]
    return AccountStatus.CLOSED if AccountStatus.CLOSED in changes else [AccountStatus.ACTIVE, *changes][-1]


def find_status_objections(
    transaction: Transaction, debit: str, credit: str, posted: Sequence[Entry]
) -> set[Reason]:
    """Return the reasons that the statuses of two accounts give against a transaction."""
    kind = transaction.kind
    ignores_freeze = kind in (Kind.FREEZE, Kind.UNFREEZE) or (kind, transaction.initiator) == (
        Kind.REFUND,
        BY_OPERATOR,
    )
    if kind in WITHDRAW_PERMISSION:
        return set()
    status = find_status(debit, posted)
    reasons = {
        Reason.ACCOUNT_CLOSED: status == AccountStatus.CLOSED,
        Reason.ACCOUNT_FROZEN: status == AccountStatus.FROZEN and not ignores_freeze,
        Reason.PAYEE_CANNOT_RECEIVE: find_status(credit, posted) != AccountStatus.ACTIVE,
    }
    return {reason for reason, is_true in reasons.items() if is_true}


# -- limits and windows ---------------------------------------------------------


def sum_used(
    committed: Sequence[Transaction], today: Iterable[Transaction], started: Iterable[Transaction]
) -> Counter[str]:
    """Return what counts towards each user's daily limit and each bank's net debit. Their names differ."""
    used = Counter[str]()
    for transaction in today:
        if transaction.kind in (Kind.PAYMENT, Kind.CAPTURE, Kind.CHARGE):
            used[transaction.payer] += transaction.amount_minor
    for transaction in committed:
        if transaction.kind in MOVE_MONEY:
            used[transaction.payer_bank] += transaction.amount_minor
            used[transaction.payee_bank] -= transaction.amount_minor
    for transaction in (*list_open(committed), *started):
        for name in list_limited(transaction):
            used[name] += transaction.amount_minor
    return used


def sum_positions(log: Sequence[Decision], ends: Sequence[int]) -> list[Counter[str]]:
    """Return what each bank still owes in each window, net. ``ends`` are the closed windows' last sequences."""
    positions = [Counter[str]() for _ in range(len(ends) + 1)]
    for decision in log:
        transaction, index = decision.transaction, sum(end < decision.sequence for end in ends)
        if decision.is_committed and transaction.kind in MOVE_MONEY:
            if transaction.kind == Kind.SETTLEMENT and transaction.reference:
                index = int.from_bytes(transaction.original_id[:8]) - 1
            positions[index][transaction.payer_bank] += transaction.amount_minor
            positions[index][transaction.payee_bank] -= transaction.amount_minor
    return positions


def find_worst_debit(bank: str, log: Sequence[Decision], ends: Sequence[int], paid: int) -> int:
    """Return the most that a bank can come to owe without a new payment, by playing out every future.

    The open window closes, ``paid`` or more windows are settled, and then every open authorization is captured.
    """
    positions = [each[bank] for each in sum_positions(log, ends)]
    authorized = list_open([each.transaction for each in log if each.is_committed])
    captured_minor = sum(each.amount_minor for each in authorized if bank in list_limited(each))
    return max(sum(positions[settled:]) + captured_minor for settled in range(paid, len(positions) + 1))


def list_limited(transaction: Transaction) -> list[str]:
    """Return the user and the bank, if any, whose limits apply to a transaction."""
    is_outgoing = transaction.kind in CAPPED and transaction.payer_bank != transaction.payee_bank
    is_spending = transaction.kind in (*SPENDING, Kind.CHARGE)
    return [transaction.payer] * is_spending + [transaction.payer_bank] * is_outgoing


def sum_flows(committed: Iterable[Transaction]) -> dict[tuple[str, str], tuple[int, int]]:
    """Return the number and the sum of the customers' transfers, by (payer's bank, payee's bank)."""
    amounts: dict[tuple[str, str], list[int]] = {}
    for transaction in committed:
        if transaction.kind in BETWEEN_CUSTOMERS:
            amounts.setdefault((transaction.payer_bank, transaction.payee_bank), []).append(
                transaction.amount_minor
            )
    return {pair: (len(each), sum(each)) for pair, each in amounts.items()}


def sum_debts(committed: Iterable[Transaction]) -> dict[tuple[str, str], int]:
    """Return the net debts that the customers' transfers leave, by (debtor, creditor)."""
    net = Counter[tuple[str, str]]()
    for pair, (_, gross_minor) in sum_flows(committed).items():
        net[pair] += gross_minor
        net[pair[1], pair[0]] -= gross_minor
    return dict(+net)
