"""The users and the transactions of a synthetic closed loop, in the layout of docs/how-to/closed-loop.md.

One bank has 2 cashiers and a `Population`, usually of 5,000 members and 30 stalls. Each stall has 2 tills. The
stalls' popularity follows Zipf's law, so the busiest of 30 has a quarter of all sales. Every 100 payments consist
of about:

    64   a member approves a till's payment request
    28   a member pays a stall's printed code
     4   a cashier tops up a member
     4   an operator credits a member's bank transfer

In addition, 2% of the tills' requests are cancelled, 0.5% of the sales are refunded, the cashiers' floats are
restored, and the stalls are paid out every month. The transfers, the cash and the payouts also appear on the real
account (`orchestrator.lab.bench.statements`). Payments are seconds apart, so each transaction has its own chain
entry. The first sale is the *needle*, whose payer buys nothing else.

This module reads no clock and performs no I/O. `orchestrator.lab.bench.preload` stores the history.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from hashlib import sha256
from itertools import accumulate, cycle, product
from typing import NamedTuple
from uuid import UUID
from zlib import crc32

from msgspec.structs import replace

from interbank.api_key_format import API_KEY_PREFIX, api_key_id, digest_api_key
from interbank.names import payment_id_from_key
from nodes.core.follow_ons import refund_of
from nodes.core.limits import UserLimits
from nodes.core.models import BY_OPERATOR, THE_BANK, Kind, Reason, RequestTerms, Transaction
from nodes.core.payment_requests import SECRET_BYTES, approval_of, cancellation_of
from nodes.core.roles import Role, Scope
from nodes.core.users.api_keys import ApiKey
from nodes.core.users.changes import DeclaredUser, new_user
from nodes.core.users.registry import Merchant, User
from orchestrator.lab.bench.history import DAY_US, NEEDLE_KEY, Batch
from orchestrator.lab.bench.statements import Statements

BANK = "UNION"
BUSIEST_STALL = "shop"
NEEDLE_PAYER, NEEDLE_NAME = "needle", "Zora Nadel"

_CASHIERS = "desk1", "desk2"
_TILLS = "Counter", "Window"
_OPERATOR = "preload"
_PAYMENTS_PER_YEAR = 4_000_000
_FLOAT_MINOR = 500_000
_CODE_LIFETIME_S = 600
_GIVEN_NAMES = "Anna", "Jonas", "Mia", "Emre", "Léa", "Paul", "Priya", "Jürgen", "Sofia", "Chen", "Ida", "Omar"
_SURNAME_STARTS = "Alt", "Berg", "Eich", "Grün", "Hof", "Kirch", "Lind", "Neu", "Rosen", "Stein", "Wald"
_SURNAME_ENDS = "bach", "bauer", "berger", "dorf", "feld", "hauser", "mann", "meier", "müller", "ner", "thal"


class Population(NamedTuple):
    """The numbers of a campus's members and stalls."""

    members: int = 5000
    stalls: int = 30

    def list_members(self) -> list[str]:
        """Return the user names of all members but the needle's payer."""
        return [f"m{number:04}" for number in range(1, self.members)]

    def list_stalls(self) -> list[str]:
        """Return the user names of the stalls, busiest first."""
        return [BUSIEST_STALL, *(f"stall-{rank}" for rank in range(2, self.stalls + 1))]


def duration_us(payments: int) -> int:
    """Return the time span of a new history. A small history is stretched, so that it has a whole month."""
    return max(63 * DAY_US, 365 * DAY_US * payments // _PAYMENTS_PER_YEAR)


def till_key(stall: str, till: str = _TILLS[0]) -> str:
    """Return a till's API key. It is predictable, so that a benchmark can use a till that was paired long ago."""
    body = f"{API_KEY_PREFIX}{stall}_{sha256(till.encode()).hexdigest()[:48]}"
    return f"{body}{crc32(body.encode()):08x}"


def display_names(population: Population) -> dict[str, str]:
    """Return the name of each member. Only the needle's payer has no namesake."""
    parts = product(_SURNAME_STARTS, _SURNAME_ENDS, _GIVEN_NAMES)
    names = [f"{given} {start}{end}" for start, end, given in parts]
    return dict(zip(population.list_members(), cycle(names))) | {NEEDLE_PAYER: NEEDLE_NAME}


def users(population: Population, password_hash: str, at_us: int) -> Iterator[User]:
    """Yield the account holders, who all have the same password. The tills were paired at ``at_us``."""

    def holder(name: str, merchant: Merchant | None = None, limits: UserLimits | None = None) -> User:
        declared = DeclaredUser(name, Role.CUSTOMER, password_hash, {BANK: 0}, limits=limits, merchant=merchant)
        return replace(new_user(declared, password_hash, _OPERATOR), changed_at_us=at_us, changed_by=_OPERATOR)

    yield from map(holder, (*population.list_members(), NEEDLE_PAYER))
    for number, name in enumerate(_CASHIERS, 1):
        yield holder(
            name,
            Merchant(f"Cash Desk {number}", is_cashier=True, float_minor=_FLOAT_MINOR),
            UserLimits(10_000, 10_000_000),
        )
    for rank, name in enumerate(population.list_stalls(), 1):
        stall = holder(name, Merchant(f"Stall {rank}"))
        tills = (
            ApiKey(digest_api_key(till_key(name, till)), till, (Scope.TILL,), stall.credential_digest, at_us)
            for till in _TILLS
        )
        yield replace(stall, api_keys=tuple(tills))


class Campus:
    """Generates the transactions in constant memory. To continue a history, pass its balances and a new seed."""

    def __init__(
        self,
        population: Population,
        currency: str,
        balances_minor: Mapping[str, int],
        seed: int,
        statements: Statements,
    ) -> None:
        self._members, self._stalls = population.list_members(), population.list_stalls()
        self._cumulative_popularity = [*accumulate(1 / rank for rank in range(1, population.stalls + 1))]
        self._statements = statements
        self._currency, self._balances_minor = currency, Counter(balances_minor)
        self._random = random.Random(seed)
        self._till_ids = {stall: [api_key_id(till_key(stall, till)) for till in _TILLS] for stall in self._stalls}

    def needle(self, at_us: int) -> Iterator[Batch]:
        """Yield the cashiers' floats, the needle, and the top-up that pays for the needle."""
        for cashier in _CASHIERS:
            yield self._commit(self._funding(THE_BANK, cashier, _FLOAT_MINOR, "float"), at_us)
        yield self._commit(self._transfer(NEEDLE_PAYER, 2000, at_us), at_us)
        sale = self._payment(NEEDLE_PAYER, BUSIEST_STALL, 350, at_us)
        yield self._commit(replace(sale, payment_id=UUID(payment_id_from_key(NEEDLE_KEY)).bytes), at_us)

    def batches(
        self, payments: int, start_us: int, end_us: int, next_month_us: Callable[[int], int]
    ) -> Iterator[Batch]:
        """Yield ``payments`` payments and their related transactions, spread evenly and ordered by time."""
        payout_us = next_month_us(start_us)
        for number in range(1, payments + 1):
            at_us = start_us + (end_us - start_us) * number // payments
            if at_us >= payout_us:
                payout_us = next_month_us(at_us)
                for stall in filter(self._balances_minor.get, self._stalls):
                    payout = self._funding(stall, THE_BANK, self._balances_minor[stall], "takings of the month")
                    self._statements.pay_out(payout, at_us)
                    yield self._commit(payout, at_us)
            # The members join gradually, so that a small history does not consist of first top-ups.
            member = self._members[self._random.randrange(min(len(self._members), 1 + number // 20))]
            price_minor = self._random.randrange(100, 900, 10)
            can_pay = self._balances_minor[member] >= price_minor
            for transaction in self._sale(member, price_minor, at_us) if can_pay else self._top_up(member, at_us):
                yield self._commit(transaction, at_us)

    def _commit(self, transaction: Transaction, at_us: int) -> Batch:
        self._balances_minor[transaction.payer] -= transaction.amount_minor
        self._balances_minor[transaction.payee] += transaction.amount_minor
        return Batch(at_us, [(transaction, Reason.NONE)])

    def _sale(self, member: str, price_minor: int, at_us: int) -> Iterator[Transaction]:
        choices = self._random
        [stall] = choices.choices(self._stalls, cum_weights=self._cumulative_popularity)
        if choices.random() < 0.7:
            if choices.random() < 0.02:
                yield (abandoned := self._request(stall, price_minor, at_us))
                yield cancellation_of(abandoned, at_us)
            yield (request := self._request(stall, price_minor, at_us))
            yield (sale := approval_of(request, self._timed_id(at_us), (member, BANK), at_us))
        else:
            yield (sale := self._payment(member, stall, price_minor, at_us))
        if choices.random() < 0.005:
            yield refund_of(sale, self._timed_id(at_us), price_minor)

    def _top_up(self, member: str, at_us: int) -> Iterator[Transaction]:
        amount_minor = self._random.choice((2000, 5000, 10_000))
        if self._random.random() < 0.5 and self._statements.covers(at_us):
            yield self._transfer(member, amount_minor, at_us)
            return
        cashier = self._random.choice(_CASHIERS)
        if (left_minor := self._balances_minor[cashier]) < amount_minor:
            hand_in = self._funding(THE_BANK, cashier, _FLOAT_MINOR - left_minor, "cash handed in")
            self._statements.pay_in(hand_in, at_us)
            yield hand_in
        yield self._payment(cashier, member, amount_minor, at_us)

    def _transfer(self, member: str, amount_minor: int, at_us: int) -> Transaction:
        return self._statements.credit(self._funding(THE_BANK, member, amount_minor, ""), at_us)

    def _payment(self, payer: str, payee: str, amount_minor: int, at_us: int) -> Transaction:
        return Transaction(self._timed_id(at_us), payer, BANK, payee, BANK, amount_minor, self._currency, "")

    def _request(self, stall: str, price_minor: int, at_us: int) -> Transaction:
        return replace(
            Transaction(self._hashed_id(), stall, BANK, stall, BANK, price_minor, self._currency, ""),
            kind=Kind.REQUEST,
            expires_at_us=at_us + _CODE_LIFETIME_S * 1_000_000,
            duration_s=_CODE_LIFETIME_S,
            request_terms=RequestTerms(self._random.randbytes(SECRET_BYTES)),
            till_id=self._random.choice(self._till_ids[stall]),
        )

    def _funding(self, payer: str, payee: str, amount_minor: int, memo: str) -> Transaction:
        return replace(
            Transaction(self._hashed_id(), payer, BANK, payee, BANK, amount_minor, self._currency, memo),
            kind=Kind.DEPOSIT if payer == THE_BANK else Kind.WITHDRAWAL,
            other_initiator=BY_OPERATOR,
            actor=_OPERATOR,
        )

    def _timed_id(self, at_us: int) -> bytes:
        """Return a version 7 UUID, as the wallet does."""
        bits = self._random.getrandbits
        return (at_us // 1000 << 80 | 7 << 76 | bits(12) << 64 | 2 << 62 | bits(62)).to_bytes(16)

    def _hashed_id(self) -> bytes:
        """Return an unordered ID, like the hashes that identify a till's request and a row of a funding file."""
        return UUID(int=self._random.getrandbits(128), version=4).bytes
