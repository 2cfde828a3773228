"""The transactions of a synthetic history: one busy merchant, many customers, and two years of sales.

All idempotency keys are text, as a shop writes them, so the payment IDs are random. Every 100 payments
consist of:

    50   a customer pays the merchant directly
    29   a customer approves a payment request of the merchant
     3   a customer approves a payment request as an authorization, which the merchant captures a day later
     1   the merchant charges a mandate
    15   a customer pays another customer
     2   a customer's payment to the merchant is declined

In addition, 3 payment requests expire unpaid, and the merchant refunds 2 recent payments and 1 of any age.

A new history begins with *needles*, for testing searches. Each needle is the only transaction in the merchant's
history that matches a particular search filter. The needles' payer is the last customer, who takes part in no
other transaction.

This module reads no clock and performs no I/O. `orchestrator.lab.bench.preload` stores the transactions.
"""

import random
from collections import deque
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from interbank.names import payment_id_from_key
from nodes.core.follow_ons import capture_of, refund_of, void_of
from nodes.core.mandates import charge_of
from nodes.core.models import Kind, MandateTerms, Period, Reason, RequestTerms, Transaction
from nodes.core.payment_requests import REQUEST_DEFAULT_S, SECRET_BYTES, approval_of, request_expiry_of

DAY_US = 86_400_000_000
DURATION_US = 730 * DAY_US
"""The time span of a new history, in microseconds."""
NEEDLES_US = 3 * DAY_US
"""The period at the start of a new history that contains only the needles, in microseconds."""

NEEDLE_KEY = "needle-payment"
NEEDLE_END_TO_END_ID = "NEEDLE-0001"
NEEDLE_AMOUNT_MINOR = 7_777_777
"""The idempotency key, the reference and the amount of the last customer's only direct payment."""
NEEDLE_REQUEST_KEY = "needle-request"
NEEDLE_VOID_KEY = "needle-void"
"""The merchant's idempotency keys for a payment request, and for the only void in the history."""
NEEDLE_CHARGE_KEY = "needle-charge"
"""The merchant's key for the only charge of the last customer's mandate."""
NEEDLE_DECLINE_KEY = "needle-decline"
"""The merchant's idempotency key for a refund, which is the merchant's only declined transaction."""

OLD_PAYMENTS_MAX = 10_000
"""The size of the sample of earlier payments from which late refunds are drawn."""

_BURST_MAX = 15
"""The payments that arrive together. With their follow-ons, a chain entry has about five transactions."""
_APPROVAL_DELAY_US = 20_000_000
_MANDATES_MAX = 200
_PAYMENTS_PER_MANDATE = 500
_TERMS = MandateTerms(1_000_000, 1_000_000_000_000, Period.MONTH, "UTC")
_GOODS = ("books", "groceries", "train tickets", "running shoes", "a phone case", "coffee beans", "gift card")
_OCCASIONS = ("", "rent", "dinner on Friday", "thanks!", "electricity", "happy birthday")
_DECLINES = (Reason.INSUFFICIENT_FUNDS, Reason.INSUFFICIENT_FUNDS, Reason.BANK_UNAVAILABLE)

Account = tuple[str, str]
"""An account, as a (user, bank) pair."""


class Batch(NamedTuple):
    """The transactions that are decided at one time, each with the reason for its decline or `Reason.NONE`."""

    at_us: int
    transactions: list[tuple[Transaction, Reason]]


class History:
    """Generates the payments between ``merchant`` and at least two ``customers``, in constant memory.

    Keys and references are numbered from ``first_number``, which also seeds the random choices. To continue a
    history, pass a number above all earlier ones, and a sample of its ``refundable`` payments.
    """

    def __init__(
        self,
        merchant: Account,
        customers: Sequence[Account],
        currency: str,
        first_number: int = 0,
        refundable: Sequence[Transaction] = (),
    ) -> None:
        self._merchant, self._currency = merchant, currency
        *self._customers, self._rare_customer = customers
        self._numbers = count(first_number)
        self._random = random.Random(first_number)
        self._old, self._recent = list(refundable), deque[Transaction](maxlen=100)
        self._grants: list[Transaction] = []
        self._scheduled: list[tuple[int, int, Batch]] = []
        self._tiebreakers = count()

    def needles(self, at_us: int) -> Iterator[Batch]:
        """Yield the needles, which start at ``at_us`` and take a few seconds."""
        customer = self._rare_customer
        payment = self._payment(NEEDLE_KEY, customer, self._merchant, NEEDLE_AMOUNT_MINOR, "the needle")
        payment = replace(payment, end_to_end_id=NEEDLE_END_TO_END_ID)
        request = self._request(NEEDLE_REQUEST_KEY, at_us, is_manual_capture=True)
        authorization = _approve(request, "needle-authorization", customer, at_us)
        offer = self._mandate_request("needle-offer", at_us)
        grant = _approve(offer, "needle-grant", customer, at_us)
        void = _keyed(void_of(authorization, b"", authorization.payee), NEEDLE_VOID_KEY)
        charge = _keyed(charge_of(grant, b"", 49_900, at_us), NEEDLE_CHARGE_KEY)
        excess = _keyed(refund_of(payment, b"", 100), NEEDLE_DECLINE_KEY)
        for step, committed in enumerate([(payment, request, offer), (authorization, grant), (void, charge)]):
            yield Batch(at_us + step, [(transaction, Reason.NONE) for transaction in committed])
        yield Batch(at_us + 3, [(excess, Reason.BANK_UNAVAILABLE)])

    def batches(self, payments: int, start_us: int, end_us: int) -> Iterator[Batch]:
        """Yield ``payments`` payments and their related transactions, spread evenly and ordered by time."""
        done = 0
        while done < payments:
            size = min(self._random.randint(1, _BURST_MAX), payments - done)
            at_us = start_us + (end_us - start_us) * done // payments
            done += size
            next_us = start_us + (end_us - start_us) * done // payments
            yield from self._take_due(at_us)
            yield self._burst(size, at_us, min(at_us + _APPROVAL_DELAY_US, next_us), end_us)
        yield from self._take_due(end_us)

    def _take_due(self, until_us: int) -> Iterator[Batch]:
        while self._scheduled and self._scheduled[0][0] <= until_us:
            yield heappop(self._scheduled)[-1]

    def _schedule(self, at_us: int, transactions: Sequence[Transaction]) -> None:
        if transactions:
            batch = Batch(at_us, [(transaction, Reason.NONE) for transaction in transactions])
            heappush(self._scheduled, (at_us, next(self._tiebreakers), batch))

    def _burst(self, size: int, at_us: int, approved_at_us: int, end_us: int) -> Batch:
        """Return the first transactions of ``size`` payments, and schedule their follow-ons."""
        choices, merchant = self._random, self._merchant
        ordered = self._refunds(size)
        declined, approvals, captures, expiries, sales = [], [], [], [], []
        expired_at_us = at_us + REQUEST_DEFAULT_S * 1_000_000
        for _ in range(size):
            number, customer, share = next(self._numbers), choices.choice(self._customers), choices.random()
            if share < 0.50:
                ordered.append(sale := self._direct_payment(number, customer))
                sales.append(sale)
            elif share < 0.82:
                ordered.append(request := self._request(f"order-{number}", at_us, is_manual_capture=share > 0.79))
                approvals.append(sale := _approve(request, f"checkout-{number}", customer, approved_at_us))
                if sale.kind is Kind.AUTHORIZATION:
                    captures.append(_keyed(capture_of(sale, b"", None), f"shipment-{number}"))
                else:
                    sales.append(sale)
            elif share < 0.83 and self._grants:
                charge = charge_of(choices.choice(self._grants), b"", choices.choice((19_900, 49_900)), at_us)
                ordered.append(_keyed(replace(charge, memo="subscription"), f"subscription-{number}"))
            elif share < 0.98:
                payee, memo = choices.choice(self._customers), choices.choice(_OCCASIONS)
                payee = merchant if payee == customer else payee
                ordered.append(self._payment(f"transfer-{number}", customer, payee, self._amount_minor(), memo))
            else:
                declined.append((self._direct_payment(number, customer), choices.choice(_DECLINES)))
            if choices.random() < 0.03:
                ordered.append(abandoned := self._request(f"cart-{number}", at_us))
                expiries.append(request_expiry_of(abandoned, expired_at_us))
            if number % _PAYMENTS_PER_MANDATE == 0 and len(self._grants) < _MANDATES_MAX:
                ordered.append(offer := self._mandate_request(f"plan-{number}", at_us))
                approvals.append(_approve(offer, f"subscribe-{number}", customer, approved_at_us))
        # Only later bursts may refer to these, because a follow-on starts after its original has committed.
        self._grants += [approval for approval in approvals if approval.mandate_terms]
        self._remember(sales)
        self._schedule(approved_at_us, approvals)
        self._schedule(min(at_us + DAY_US, end_us), captures)
        self._schedule(expired_at_us, expiries)
        return Batch(at_us, [(transaction, Reason.NONE) for transaction in ordered] + declined)

    def _remember(self, sales: Sequence[Transaction]) -> None:
        """Make each sale a candidate for one refund, either soon or at any later time."""
        for sale in sales:
            if self._random.random() > 0.02:
                self._recent.append(sale)
            elif len(self._old) < OLD_PAYMENTS_MAX:
                self._old.append(sale)

    def _refunds(self, payments: int) -> list[Transaction]:
        refunds = []
        for _ in range(payments):
            share = self._random.random()
            candidates = self._old if share < 0.01 else self._recent
            if share < 0.03 and candidates:
                original = candidates[index := self._random.randrange(len(candidates))]
                del candidates[index]
                amount_minor = original.amount_minor // self._random.choice((1, 1, 2))
                refund = refund_of(original, b"", amount_minor, "returned goods")
                refunds.append(_keyed(refund, f"refund-{original.key_text}"))
        return refunds

    def _amount_minor(self) -> int:
        """Return from 10.00 to 10,000.00, with as many amounts in each order of magnitude."""
        return int(10 ** (3 + 3 * self._random.random()))

    def _payment(self, key: str, payer: Account, payee: Account, amount_minor: int, memo: str) -> Transaction:
        return Transaction(_payment_id(key), *payer, *payee, amount_minor, self._currency, memo, key_text=key)

    def _direct_payment(self, number: int, customer: Account) -> Transaction:
        memo = f"Invoice {number}: {self._random.choice(_GOODS)}"
        payment = self._payment(f"invoice-{number}", customer, self._merchant, self._amount_minor(), memo)
        return replace(payment, end_to_end_id=f"INVOICE-{number}")

    def _request(self, key: str, at_us: int, *, is_manual_capture: bool = False) -> Transaction:
        memo = f"Your order of {self._random.choice(_GOODS)}"
        return replace(
            self._payment(key, self._merchant, self._merchant, self._amount_minor(), memo),
            kind=Kind.REQUEST,
            end_to_end_id=key.upper(),
            expires_at_us=at_us + REQUEST_DEFAULT_S * 1_000_000,
            duration_s=REQUEST_DEFAULT_S,
            request_terms=RequestTerms(self._random.randbytes(SECRET_BYTES), is_manual_capture=is_manual_capture),
        )

    def _mandate_request(self, key: str, at_us: int) -> Transaction:
        return replace(self._request(key, at_us), amount_minor=0, memo="Monthly plan", mandate_terms=_TERMS)


def _payment_id(key: str) -> bytes:
    return bytes.fromhex(payment_id_from_key(key).replace("-", ""))


def _keyed(transaction: Transaction, key: str) -> Transaction:
    return replace(transaction, payment_id=_payment_id(key), key_text=key)


def _approve(request: Transaction, key: str, customer: Account, at_us: int) -> Transaction:
    return _keyed(approval_of(request, b"", customer, at_us), key)
