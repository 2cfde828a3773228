"""Checks each committed follow-on against its original transaction and against earlier follow-ons.

    refund       The refunds of a payment, a capture or a charge add up to no more than its amount. Each is
                 ordered by the account holder who returns the money, or by an operator.
    capture      An authorization is completed by at most one capture, void or expiry, which accounts for exactly
                 the authorized amount. A capture must come before the deadline, and an expiry must not.
    approval     A payment request is completed by at most one approval, cancellation or expiry. An approval comes
                 before the deadline, and matches the request exactly. An anchored mandate starts on the day of
                 its approval.
    charge       The merchant orders the charge before the mandate expires or is revoked. The charge is within the
                 limit for a single charge, and all charges in a period, measured in the mandate's time zone, are
                 within the limit for that period.
    settlement   A debt is settled at most once. `nodes.audit.windows` checks the amount.

Some decisions were inferred from the banks' records by a recovery or by an operator. Their original time is lost,
and so is their order relative to the records that only the gateway kept. The rules that depend on time or on that
order are not applied to these decisions.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import date, datetime, timedelta
from functools import partial
from hashlib import sha256
from operator import itemgetter
from typing import assert_never

from msgspec import ValidationError, msgpack
from msgspec.structs import replace

from interbank.money import format_money
from interbank.names import parse_time_zone
from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.effects import AUTHORIZATION_ENDINGS, GATEWAY_ONLY
from nodes.audit.reconcile import Finding
from nodes.common.progress import Progress
from nodes.core.history.records import GatewayRecords
from nodes.core.models import (
    BY_GATEWAY,
    BY_OPERATOR,
    LOST_MEMO,
    Decision,
    IdempotencyKey,
    Kind,
    MandateTerms,
    Outcome,
    Period,
    Transaction,
)
from nodes.core.process_names import GATEWAY
from nodes.storage import Grouping
from nodes.storage.copy import pages

_APPROVALS = frozenset({Kind.PAYMENT, Kind.AUTHORIZATION, Kind.MANDATE})
_REQUEST_ENDINGS = _APPROVALS | {Kind.CANCELLATION, Kind.REQUEST_EXPIRY}
_MANDATE_USES = frozenset({Kind.CHARGE, Kind.REVOCATION, Kind.TERMINATION})
_FOLLOW_ONS = _REQUEST_ENDINGS | _MANDATE_USES | AUTHORIZATION_ENDINGS | {Kind.REFUND, Kind.SETTLEMENT}
NEED_REFERENCE = _FOLLOW_ONS - {Kind.PAYMENT, Kind.AUTHORIZATION}
_REFUNDABLE = frozenset({Kind.PAYMENT, Kind.CAPTURE, Kind.CHARGE})
_ANCHORED = frozenset({Period.ANCHORED_WEEK, Period.ANCHORED_MONTH, Period.ANCHORED_QUARTER, Period.ANCHORED_YEAR})

_ENDED_AS = {
    Kind.CAPTURE: "captured",
    Kind.VOID: "voided",
    Kind.EXPIRY: "expired",
    Kind.CANCELLATION: "cancelled",
    Kind.REQUEST_EXPIRY: "expired",
    Kind.SETTLEMENT: "settled",
}

_BOUNDARY_TOLERANCE_US = 300 * 1_000_000
"""The gateway chooses a charge's period when the call arrives, but records the time of the batch that follows."""
_DAY = timedelta(days=1)

_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(Decision).decode
_decode_key = msgpack.Decoder(IdempotencyKey).decode


class FollowOnChecker:
    """Checks follow-ons, and detects transactions that were decided twice.

    Pass the pages of the gateway's decisions to `feed`, and then call `finish`, which also fills ``duplicates``.

    Every rule applies within one *family*: an original transaction with its follow-ons, or a mandate with the
    transactions that use it. The decisions are therefore grouped by family in ``families``, and only one family is
    in memory at a time.
    """

    def __init__(self, gateway: GatewayRecords, since: AuditCheckpoint, families: Grouping) -> None:
        self.duplicates: set[IdempotencyKey] = set()
        """The idempotency keys of the transactions that were decided twice."""
        self.misfiled = set(since.misfiled)
        """See `AuditCheckpoint.misfiled`."""
        self._gateway = gateway
        self._families = families
        self._follow_ons = 0
        self._add_earlier(self.misfiled)

    def feed(self, page: Sequence[Decision]) -> None:
        """Add the next page. An incremental audit also adds the earlier decisions that the page depends on."""
        self._add(page)
        if not self._gateway.chain.start:
            return
        related = {payment_id for decision in page for payment_id in _related_ids(decision)}
        terms_of = self._add_earlier(related)
        # The gateway may have chosen the wrong period for a charge, so also look up the one that it is in.
        allowances = set()
        for decision in page:
            reference, mandate = decision.transaction.reference, decision.transaction.mandate
            if reference and mandate and (terms := terms_of.get(mandate)):
                with suppress(ValueError, OverflowError, OSError):  # `_History` reports these.
                    allowances.add(_allowance_of(decision, reference, mandate, terms)[0])
        self._add_earlier(allowances - related)

    def _add_earlier(self, payment_ids: Iterable[bytes]) -> dict[IdempotencyKey, MandateTerms]:
        """Add the decisions before the checkpoint that concern the IDs, and return the terms of their mandates."""
        terms_of: dict[IdempotencyKey, MandateTerms] = {}
        for some_ids in pages(payment_ids):
            for earlier in pages(self._gateway.find_earlier(some_ids)):
                self._add(earlier)
                transactions = (decision.transaction for decision in earlier)
                terms_of |= {grant.key: grant.mandate_terms for grant in transactions if grant.mandate_terms}
        return terms_of

    def _add(self, decisions: Sequence[Decision]) -> None:
        rows = []
        for decision in decisions:
            sequence, encoded = decision.sequence, _encode(decision)
            rows.append((_encode(decision.transaction.key), sequence, encoded))
            if family := _family_of(decision):
                # Twice, so that a follow-on is checked even if its family has no other decision.
                rows += [(_encode(family), sequence, encoded)] * 2
                self._follow_ons += 1
        self._families.add(rows)

    def finish(self) -> list[Finding]:
        """Check each family, and return the findings in the order of their decisions."""
        start, found = self._gateway.chain.start, list[tuple[int, Finding]]()
        with Progress("auditing the follow-ons", self._follow_ons) as progress:
            for family, members in self._families.groups(at_least=2):
                try:
                    found += self._check_family(_decode_key(family), map(_decode, members), progress)
                except ValidationError as error:  # A tampered record can hold any value.
                    found.append((0, Finding("follow-up", GATEWAY, f"a decision cannot be checked: {error}")))
        # The earlier decisions were checked with their whole families, of which only a part was looked up now.
        return [
            finding
            for sequence, finding in sorted(found, key=itemgetter(0))
            if not (start and 0 < sequence <= start.last_sequence)
        ]

    def _check_family(
        self, family: IdempotencyKey, members: Iterable[Decision], progress: Progress
    ) -> Iterator[tuple[int, Finding]]:
        history, is_decided = _History(), False
        for decision in members:
            transaction, key = decision.transaction, decision.transaction.key
            if transaction.reference and _family_of(decision) == family:
                progress.advance(1)
                if error := history.add(decision, transaction.reference):
                    yield decision.sequence, Finding("follow-up", GATEWAY, f"committed, although {error}", key)
            if key != family:
                continue
            if is_decided:
                self.duplicates.add(key)
            is_decided = True
            if decision.outcome == Outcome.COMMITTED:
                if transaction.kind is Kind.AUTHORIZATION and key in history.ended:
                    message = "this authorization was committed after a transaction that refers to it"
                    yield decision.sequence, Finding("follow-up", GATEWAY, message, key)
                history.originals[key] = transaction
        self.misfiled |= history.misfiled


def _family_of(decision: Decision) -> IdempotencyKey | None:
    """Return the key of the original or the mandate of a committed follow-on, and None for any other decision."""
    transaction = decision.transaction
    if not transaction.reference or decision.outcome != Outcome.COMMITTED:
        return None
    return (
        transaction.mandate if transaction.mandate and transaction.kind in _MANDATE_USES else transaction.reference
    )


def _related_ids(decision: Decision) -> list[bytes]:
    """Return the payment IDs under which the earlier decisions that limit a follow-on are found."""
    transaction = decision.transaction
    if not (transaction.reference and (family := _family_of(decision))):
        return []
    keys = [transaction.reference, family]
    if transaction.kind in _MANDATE_USES:
        keys.append(_derive_key(family, "end"))  # A revocation has this reference.
    return [payment_id for payment_id, _ in keys if isinstance(payment_id, bytes)]


class _History:
    """The state of one family so far. Each method records a follow-on, and describes any rule that it breaks."""

    def __init__(self) -> None:
        self.originals: dict[IdempotencyKey, Transaction] = {}
        self.ended: dict[IdempotencyKey, Kind] = {}
        """What has ended each authorization, payment request and debt."""
        self.misfiled: set[bytes] = set()
        self._revoked: set[IdempotencyKey] = set()
        self._spent_minor = Counter[IdempotencyKey]()
        """The sum of the refunds of each original, and of the charges under each `_allowance_key`."""

    def add(self, decision: Decision, reference: IdempotencyKey) -> str | None:
        transaction, kind = decision.transaction, decision.transaction.kind
        if kind is Kind.REFUND:
            return self._refund(transaction, reference)
        if kind in AUTHORIZATION_ENDINGS:
            return self._end_authorization(decision, reference)
        if kind in _REQUEST_ENDINGS:
            return self._end_request(decision, reference)
        if kind in _MANDATE_USES:
            return self._use_mandate(decision, reference)
        if kind is Kind.SETTLEMENT:
            return self._end_once("debt", reference, kind)
        return "this kind of transaction cannot refer to another transaction"

    def _end_once(self, noun: str, reference: IdempotencyKey, kind: Kind) -> str | None:
        if earlier := self.ended.get(reference):
            return f"its {noun} was already {_ENDED_AS.get(earlier, 'paid')}"
        self.ended[reference] = kind
        return None

    def _refund(self, refund: Transaction, reference: IdempotencyKey) -> str | None:
        original = self.originals.get(reference)
        if original is None or original.kind not in _REFUNDABLE:
            return "its original transaction is not refundable"
        self._spent_minor[reference] += refund.amount_minor
        if refund.amount_minor <= 0:
            return "its amount is not positive"
        if self._spent_minor[reference] > original.amount_minor:
            return _excess("the refunds add up to", self._spent_minor[reference], original.amount_minor, original)
        if refund.initiator not in (refund.payer, BY_OPERATOR):
            return "it was ordered by neither the payee nor an operator"
        return _compare_accounts(refund, original)

    def _end_authorization(self, decision: Decision, reference: IdempotencyKey) -> str | None:
        ending, authorization = decision.transaction, self.originals.get(reference)
        if authorization is None or authorization.kind is not Kind.AUTHORIZATION:
            return "its original transaction is not an authorization"
        if error := self._end_once("authorization", reference, ending.kind):
            return error
        if ending.amount_minor > authorization.amount_minor:
            return _excess("its amount is", ending.amount_minor, authorization.amount_minor, authorization)
        if ending.amount_minor <= 0 or ending.amount_minor + ending.released_minor != authorization.amount_minor:
            return "its amount and the released remainder do not add up to the authorized amount"
        is_late = ending.kind is Kind.CAPTURE and _is_after(decision, authorization.expires_at_us)
        is_early = ending.kind is Kind.EXPIRY and _is_before(decision, authorization.expires_at_us)
        if is_late or is_early:
            return f"its authorization had {'expired' if is_late else 'not expired'}"
        return _compare_accounts(ending, authorization)

    def _end_request(self, decision: Decision, reference: IdempotencyKey) -> str | None:
        ending, request = decision.transaction, self.originals.get(reference)
        is_inferred_approval = ending.memo == LOST_MEMO and ending.kind in _APPROVALS
        if is_inferred_approval and self.ended.get(reference) in GATEWAY_ONLY:
            del self.ended[reference]
        if error := self._end_once("payment request", reference, ending.kind):
            return error
        if ending.kind not in _APPROVALS:
            return _compare_accounts(ending, request) if request else None
        if ending.mandate_terms and not _starts_on_approval(decision, ending.mandate_terms):
            return "its mandate does not start on the day of the approval"
        _, merchant = reference
        if request is None and is_inferred_approval and ending.payee == merchant:
            return None  # The request was lost with the gateway's database.
        if request is None or not _is_requested(ending, request):
            return "it does not match its payment request"
        # A request that a recovery has restored has neither terms nor its deadline.
        is_late = request.request_terms and _is_after(decision, request.expires_at_us)
        return "its payment request had expired" if is_late else None

    def _use_mandate(self, decision: Decision, reference: IdempotencyKey) -> str | None:
        transaction = decision.transaction
        grant = self.originals.get(transaction.mandate) if transaction.mandate else None
        if grant is None or grant.mandate_terms is None or grant.reference is None:
            return "no payer has granted its mandate"
        is_revoked = grant.key in self._revoked
        if transaction.kind is not Kind.CHARGE:
            self._revoked.add(grant.key)
            if reference != _derive_key(grant.key, "end"):
                self.misfiled.add(transaction.payment_id)
            is_repeated = is_revoked and transaction.kind is Kind.REVOCATION
            return "its mandate was already revoked" if is_repeated else _compare_accounts(transaction, grant)
        _, merchant = grant.reference
        if transaction.initiator != merchant:
            return "it was not ordered by the merchant of its mandate"
        if is_revoked and transaction.memo != LOST_MEMO:
            return "its mandate had been revoked"
        return self._charge(decision, reference, grant, grant.mandate_terms)

    def _charge(
        self, decision: Decision, reference: IdempotencyKey, grant: Transaction, terms: MandateTerms
    ) -> str | None:
        charge = decision.transaction
        try:
            allowance = _allowance_of(decision, reference, grant.key, terms)
        except (ValueError, OverflowError, OSError) as error:  # A tampered record can hold any value.
            return f"its period cannot be determined: {error}"
        if reference != allowance:
            self.misfiled.add(charge.payment_id)
        self._spent_minor[allowance] += charge.amount_minor
        if terms.ends_at_us and _is_after(decision, terms.ends_at_us):
            return "its mandate had expired"
        if charge.amount_minor <= 0:
            return "its amount is not positive"
        if charge.amount_minor > terms.per_charge_minor:
            return _excess("the charge is", charge.amount_minor, terms.per_charge_minor, grant)
        if (charged_minor := self._spent_minor[allowance]) > terms.per_period_minor:
            return _excess("the charges of its period add up to", charged_minor, terms.per_period_minor, grant)
        return _compare_accounts(charge, grant)


# -- time -----------------------------------------------------------------------


def _is_after(decision: Decision, deadline_us: int) -> bool:
    """Return whether the deadline had passed at both recorded times, between which the clock may be set back."""
    is_dated = decision.transaction.memo != LOST_MEMO
    return is_dated and min(decision.created_at_us, decision.decided_at_us) >= deadline_us


def _is_before(decision: Decision, deadline_us: int) -> bool:
    is_dated = decision.transaction.memo != LOST_MEMO
    return is_dated and max(decision.created_at_us, decision.decided_at_us) < deadline_us


def _allowance_of(
    charge: Decision, reference: IdempotencyKey, mandate: IdempotencyKey, terms: MandateTerms
) -> IdempotencyKey:
    """Return the allowance that a charge counts towards, which is that of the period of its recorded time.

    The charge's ``reference`` names the period that the gateway chose. It is believed only if the time is lost, or
    is close to the boundary of that period.
    """
    if charge.transaction.memo == LOST_MEMO:
        return reference
    allowance = _allowance_key(mandate, terms, charge.created_at_us)
    nearby = (
        _allowance_key(mandate, terms, charge.created_at_us + offset_us)
        for offset_us in (-_BOUNDARY_TOLERANCE_US, _BOUNDARY_TOLERANCE_US)
    )
    return reference if reference == allowance or reference in nearby else allowance


def _allowance_key(mandate: IdempotencyKey, terms: MandateTerms, at_us: int) -> IdempotencyKey:
    """Return the stored form of the period that contains ``at_us``: a hash of the mandate and the first day."""
    return _derive_key(mandate, str(_first_day(terms, _local_date(terms, at_us))))


def _first_day(terms: MandateTerms, day: date) -> date:  # noqa: PLR0911 - one for each period
    match period := Period(terms.period):
        case Period.DAY:
            return day
        case Period.WEEK:
            year, week, _ = day.isocalendar()
            return date.fromisocalendar(year, week, 1)
        case Period.MONTH:
            return date(day.year, day.month, 1)
        case Period.QUARTER:
            return date(day.year, max(month for month in (1, 4, 7, 10) if month <= day.month), 1)
        case Period.YEAR:
            return date(day.year, 1, 1)
        case Period.ANCHORED_WEEK:
            return _latest_renewal(terms, day, lambda start, candidate: candidate.weekday() == start.weekday())
        case Period.ANCHORED_MONTH:
            return _latest_renewal(terms, day, partial(_is_monthly_renewal, 1))
        case Period.ANCHORED_QUARTER:
            return _latest_renewal(terms, day, partial(_is_monthly_renewal, 3))
        case Period.ANCHORED_YEAR:
            return _latest_renewal(terms, day, partial(_is_monthly_renewal, 12))
        case _:
            assert_never(period)


def _latest_renewal(terms: MandateTerms, day: date, is_renewal: Callable[[date, date], bool]) -> date:
    """Walk back from ``day`` until a period begins. The nodes instead count forward from the mandate's start."""
    start = _local_date(terms, terms.starts_at_us)
    while day > start and not is_renewal(start, day):
        day -= _DAY
    return max(day, start)


def _is_monthly_renewal(every_months: int, start: date, day: date) -> bool:
    if (day.month - start.month) % every_months:
        return False
    return day.day == start.day or (day.day < start.day and (day + _DAY).day == 1)


def _starts_on_approval(approval: Decision, terms: MandateTerms) -> bool:
    """Return whether an anchored mandate starts on the day of its approval, and any other has no start."""
    if terms.period not in _ANCHORED:
        return not terms.starts_at_us
    if approval.transaction.memo == LOST_MEMO:
        return terms.starts_at_us > 0
    try:
        return _local_date(terms, terms.starts_at_us) in {
            _local_date(terms, approval.created_at_us + offset_us)
            for offset_us in (-_BOUNDARY_TOLERANCE_US, _BOUNDARY_TOLERANCE_US)
        }
    except ValueError, OverflowError, OSError:  # A tampered record can hold any value.
        return False


def _local_date(terms: MandateTerms, at_us: int) -> date:
    return datetime.fromtimestamp(at_us // 1_000_000, parse_time_zone(terms.time_zone)).date()


def _derive_key(mandate: IdempotencyKey, purpose: str) -> IdempotencyKey:
    payment_id, payer = mandate
    return sha256(payment_id + f"{payer} {purpose}".encode()).digest()[:16], BY_GATEWAY


# -- contents -------------------------------------------------------------------


def _is_requested(approval: Transaction, request: Transaction) -> bool:
    """Return whether an approval gives exactly what a payment request asks for, from a payer whom it allows."""
    if terms := request.request_terms:
        kind = Kind.AUTHORIZATION if terms.is_manual_capture else Kind.PAYMENT
        is_right_kind = approval.kind is (kind if request.amount_minor else Kind.MANDATE)
        if not is_right_kind or terms.payer not in ("", approval.payer):
            return False
    if approval.mandate_terms:
        approval = replace(approval, mandate_terms=replace(approval.mandate_terms, starts_at_us=0))
    fields = "payee", "payee_bank", "amount_minor", "currency", "mandate_terms"
    return request.kind is Kind.REQUEST and all(
        getattr(approval, name) == getattr(request, name) for name in fields
    )


def _compare_accounts(follow_on: Transaction, original: Transaction) -> str | None:
    accounts = [(follow_on.payer, follow_on.payer_bank), (follow_on.payee, follow_on.payee_bank)]
    if follow_on.kind is Kind.REFUND:
        accounts.reverse()
    if accounts != [(original.payer, original.payer_bank), (original.payee, original.payee_bank)]:
        return "its accounts do not match the accounts of its original transaction"
    return None


def _excess(subject: str, actual_minor: int, limit_minor: int, original: Transaction) -> str:
    actual, limit = (format_money(minor, original.currency) for minor in (actual_minor, limit_minor))
    return f"{subject} {actual}, which exceeds the limit of {limit}"
