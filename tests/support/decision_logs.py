"""Random decision logs for the tests of searches. They have the references of real logs, but no balances."""

from collections.abc import Iterator
from itertools import islice
from random import Random

from msgspec.structs import replace

from nodes.core import mandates, payment_requests
from nodes.core.models import (
    BY_OPERATOR,
    THE_BANK,
    Decision,
    Kind,
    MandateTerms,
    Outcome,
    Period,
    Reason,
    RequestTerms,
    Transaction,
)

SHOP = "shop"
"""The merchant who is a party to most decisions."""
BANKS = ("HDFC", "ICICI", "SBI")
START_US = 1_700_000_000_000_000
_TERMS = MandateTerms(60, 100, Period.DAY, "UTC")


def random_log(seed: int, count: int, customers: int = 6) -> list[Decision]:
    """Return ``count`` decisions, about a second apart. The clock sometimes jumps, and one time is in 2100."""
    random, at_us, decisions = Random(seed), START_US, []
    for sequence, (transaction, is_committed) in enumerate(islice(_Story(random, customers), count), 1):
        at_us += 1_000_000 * (random.randrange(-200, 100) if sequence % 397 == 0 else 1)
        outcome, reason = (Outcome.COMMITTED, Reason.NONE) if is_committed else (Outcome.DECLINED, Reason(1))
        decided_at_us = 4_102_444_800_000_000 if sequence == 150 else at_us
        decisions.append(Decision(sequence, 1, transaction, outcome, reason, at_us, decided_at_us))
    return decisions


class _Story:
    def __init__(self, random: Random, customers: int) -> None:
        self._random = random
        self._users = [f"user{number}" for number in range(customers)]
        self._waiting: dict[str, list[Transaction]] = {"requests": [], "reserved": [], "paid": [], "grants": []}

    def __iter__(self) -> Iterator[tuple[Transaction, bool]]:
        random = self._random
        while True:
            transaction = replace(self._draw(), payment_id=random.randbytes(16))
            kind = transaction.kind
            is_committed = not transaction.banks or random.random() < 0.9
            yield transaction, is_committed
            if is_committed:
                for name, is_waiting in (
                    ("requests", kind is Kind.REQUEST),
                    ("reserved", kind is Kind.AUTHORIZATION),
                    ("paid", kind in (Kind.PAYMENT, Kind.CAPTURE, Kind.CHARGE)),
                    ("grants", transaction.request_key and transaction.mandate_terms),
                ):
                    self._waiting[name] += [transaction] if is_waiting else []

    def _take(self, name: str) -> Transaction:
        waiting = self._waiting[name]
        return waiting.pop(self._random.randrange(len(waiting)) if self._random.random() < 0.2 else -1)

    def _account(self, shop_share: float) -> tuple[str, str]:
        random = self._random
        return SHOP if random.random() < shop_share else random.choice(self._users), random.choice(BANKS)

    def _draw(self) -> Transaction:
        random = self._random
        payer, payee = self._account(0.05), self._account(0.8)
        plain = Transaction(b"", *payer, *payee, random.choice([100, random.randrange(1, 5000)]), "INR", "")
        plain = replace(plain, end_to_end_id=random.choice(["", "", "SAME", f"INV-{random.randrange(10**6)}"]))
        [action] = random.choices(
            ["pay", "reserve", "ask", "requests", "reserved", "paid", "grants", "operate"],
            [30, 3, 25, 23, 5, 6, 6, 2],
        )
        if action == "ask":
            request = replace(plain, payer=plain.payee, payer_bank=plain.payee_bank, kind=Kind.REQUEST)
            terms = RequestTerms(bytes(16), is_manual_capture=random.random() < 0.2)
            request = replace(request, request_terms=terms, expires_at_us=2**60)
            if random.random() < 0.1:
                return replace(request, mandate_terms=_TERMS, amount_minor=random.choice([0, 100]))
            return request
        if action == "operate":
            kind = random.choice([Kind.DEPOSIT, Kind.OPEN])
            return Transaction(b"", THE_BANK, payee[1], *payee, 7, "INR", "", kind, other_initiator=BY_OPERATOR)
        if self._waiting.get(action):
            return self._follow(action, payer)
        return replace(plain, kind=Kind.AUTHORIZATION, expires_at_us=2**60) if action == "reserve" else plain

    def _follow(self, action: str, payer: tuple[str, str]) -> Transaction:
        random = self._random
        if action == "grants" and random.random() < 0.9:
            return mandates.charge_of(random.choice(self._waiting[action]), b"", 5, START_US)
        original = self._take(action)
        accounts = original.payer, original.payer_bank, original.payee, original.payee_bank
        if action == "grants":
            revocation = mandates.revocation_of(original, original.payer, START_US)
            return random.choice([revocation, mandates.termination_of(revocation, START_US)])
        if action == "paid":
            return Transaction(b"", *accounts[2:], *accounts[:2], 1, "INR", "", Kind.REFUND, original.key)
        if action == "reserved":
            kind = random.choice([Kind.CAPTURE, Kind.CAPTURE, Kind.VOID])
            initiator = "" if original.payer == original.payee else original.payee
            return Transaction(b"", *accounts, 1, "INR", "", kind, original.key, initiator)
        if random.random() < 0.8:
            return payment_requests.approval_of(original, b"", payer, START_US)
        return random.choice([payment_requests.cancellation_of, payment_requests.request_expiry_of])(original, 0)
