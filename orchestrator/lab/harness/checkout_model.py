"""Checks the rules for payment requests and mandates against the decisions and the clients' responses."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import date
from math import inf
from uuid import UUID

from nodes.core.mandates import period_of
from nodes.core.models import Decision, IdempotencyKey, Kind, Transaction
from orchestrator.lab.harness.checkout import CANCELLED, EXPIRED, MERCHANT, OPEN, PAID, PENNILESS, REVOKED
from orchestrator.lab.harness.workload import COMMITTED, DECLINED, CheckoutCall

_STATUS_AFTER = {Kind.CANCELLATION: CANCELLED, Kind.REQUEST_EXPIRY: EXPIRED}
_FAULTS = {"bank_unavailable", "aborted_by_bank"}
_QUEUED_MAX_US = 60_000_000
"""How long before its record a charge may have been accepted, which is what sets its period."""


class CheckoutModel:
    """Compares the completed calls of `CheckoutWorker` with the decisions. Each check yields its violations."""

    def __init__(self, calls: Sequence[CheckoutCall], decisions: Iterable[Decision]) -> None:
        self._calls = calls
        self._created = {_request_key(each): each for each in calls if each.action == "create"}
        self._decisions: dict[IdempotencyKey, Decision] = {}
        # These have only what has committed, by the key of the request.
        self._endings = defaultdict[IdempotencyKey, list[Decision]](list)
        self._mandate_uses = defaultdict[IdempotencyKey, list[Decision]](list)
        for decision in (each for each in decisions if each.transaction.payee == MERCHANT):
            transaction = decision.transaction
            self._decisions[transaction.key] = decision
            if decision.is_committed and (request := self._request_of(transaction)):
                (self._mandate_uses if transaction.mandate else self._endings)[request].append(decision)

    def calls(self, *actions: str) -> list[CheckoutCall]:
        """Return the calls with one of these actions."""
        return [each for each in self._calls if each.action in actions]

    def check_requests(self) -> Iterator[str]:
        """Check that each request ends at most once, respects its deadline, and is paid on its original terms."""
        for key, endings in self._endings.items():
            created, request = self._created.get(key), self._decisions.get(key)
            if len(endings) > 1:
                yield f"decisions {[each.sequence for each in endings]} all end one request"
            if created is None or request is None:
                yield f"decision {endings[0].sequence} ends a request that was not created"
                continue
            deadline_us = request.transaction.expires_at_us
            for each in endings:
                if each.transaction.kind is Kind.REQUEST_EXPIRY:
                    if each.decided_at_us < deadline_us:
                        yield f"decision {each.sequence} expires a request before its deadline"
                elif each.created_at_us >= deadline_us:
                    yield f"decision {each.sequence} began after the deadline of its request"
                if each.transaction.request_key and _terms(each.transaction) != _asked(created):
                    yield f"decision {each.sequence} gives {_terms(each.transaction)} for {created}"

    def check_responses(self) -> Iterator[str]:
        """Compare the responses that the merchant and the payers received with the gateway's records."""
        for call in self.calls("create"):
            request = self._decisions.get(_request_key(call))
            if (recorded := request and _terms(request.transaction)) != _asked(call):
                yield f"{call}, but the gateway recorded {recorded}"
        for call in self.calls("approve", "charge"):
            told = _request_key(call), call.payer_account, call.payee_account, call.amount_minor
            outcome = self._outcome_of(call)
            if outcome != (*told, call.outcome, call.reason):
                yield f"{call}, but the gateway recorded {outcome}"
        ended_s = self._first_responses(PAID, CANCELLED, EXPIRED, COMMITTED)
        for call in self.calls("create", "read"):
            if call.outcome != OPEN:
                yield from self._check_ending(call)
            elif call.sent_s > ended_s.get(call.request_id, inf):
                yield f"{call}, although an earlier response had reported that the request had ended"

    def check_cancellations(self) -> Iterator[str]:
        """Check that the response to each cancellation reports how the request actually ended."""
        for call in self.calls("cancel"):
            yield from self._check_ending(call)

    def check_limits(self) -> Iterator[str]:
        """Check the charges that have committed against the terms that their payer approved."""
        for key in self._mandate_uses:
            charged = Counter[date]()
            for each in self._uses(key, Kind.CHARGE):
                charge = each.transaction
                assert charge.mandate is not None
                granted = self._decisions[charge.mandate]
                terms = granted.transaction.mandate_terms
                if (
                    terms is None
                    or not granted.is_committed
                    or _accounts(charge) != _accounts(granted.transaction)
                ):
                    yield f"decision {each.sequence} charges without a mandate for its accounts"
                    continue
                if charge.amount_minor > terms.per_charge_minor:
                    yield f"decision {each.sequence} charges {charge.amount_minor}, which is over the limit"
                first_day, _ = period = period_of(terms, each.created_at_us)
                if period == period_of(terms, each.created_at_us - _QUEUED_MAX_US):
                    charged[first_day] += charge.amount_minor
                    if charged[first_day] > terms.per_period_minor:
                        yield f"decision {each.sequence} brings the charges of its period to {charged[first_day]}"

    def check_revocations(self) -> Iterator[str]:
        """Check that a revocation is recorded once, reaches the banks once, and is followed by no charge."""
        for call in self.calls("revoke"):
            if call.outcome != REVOKED or not self._uses(_request_key(call), Kind.REVOCATION):
                yield f"{call}, but the mandate must be revoked, and the gateway must have a record of it"
        revoked_s = self._first_responses(REVOKED)
        for call in self.calls("charge"):
            if call.outcome == COMMITTED and call.sent_s > revoked_s.get(call.request_id, inf):
                yield f"{call}, although it was sent after an acknowledged revocation"
        for uses in self._mandate_uses.values():
            kinds = [each.transaction.kind for each in uses]
            while kinds and kinds[0] is Kind.CHARGE:
                del kinds[0]
            if kinds not in ([], [Kind.REVOCATION, Kind.TERMINATION]):
                names = ", ".join(kind.name.lower() for kind in kinds)
                yield f"the mandate of decision {uses[0].sequence} ends with {names}"

    def check_declines(self) -> Iterator[str]:
        """Check that the reason of each declined approval or charge is true."""
        for call in (each for each in self._calls if each.outcome == DECLINED and each.reason not in _FAULTS):
            key, (per_charge_minor, per_period_minor) = _request_key(call), call.limits_minor
            status, *_ = self._ending_of(key)
            request, decline = self._decisions.get(key), self._decisions.get(_payment_key(call))
            is_late = request and decline and decline.decided_at_us >= request.transaction.expires_at_us
            charged_minor = sum(each.transaction.amount_minor for each in self._uses(key, Kind.CHARGE))
            is_true = {
                ("approve", "request_already_paid"): status == PAID,
                ("approve", "request_cancelled"): status == CANCELLED,
                ("approve", "request_expired"): is_late,
                ("approve", "insufficient_funds"): call.user == PENNILESS,
                ("charge", "mandate_charge_limit_exceeded"): call.amount_minor > per_charge_minor,
                ("charge", "mandate_period_limit_exceeded"): charged_minor + call.amount_minor > per_period_minor,
                ("charge", "mandate_revoked"): self._uses(key, Kind.REVOCATION),
            }.get((call.action, call.reason))
            if not is_true:
                yield str(call)

    def requested_keys(self) -> set[IdempotencyKey]:
        """Return the keys of the decisions that some call asked for."""
        keys = {*self._created, *map(_payment_key, self.calls("approve", "charge"))}
        for call in self.calls("cancel", "revoke"):  # The gateway chooses their ids.
            key, kind = _request_key(call), Kind.CANCELLATION if call.action == "cancel" else Kind.REVOCATION
            recorded = (each.transaction for each in (*self._endings.get(key, ()), *self._uses(key, kind)))
            keys |= {each.key for each in recorded if (each.kind, each.initiator) == (kind, call.user)}
        return keys

    def _request_of(self, transaction: Transaction) -> IdempotencyKey | None:
        """Return the request that a transaction would end, or whose mandate it uses."""
        if transaction.mandate:
            granted = self._decisions.get(transaction.mandate)
            return granted.transaction.request_key if granted else None
        return transaction.reference if transaction.kind in _STATUS_AFTER else transaction.request_key

    def _uses(self, request: IdempotencyKey, kind: Kind) -> list[Decision]:
        return [each for each in self._mandate_uses.get(request, ()) if each.transaction.kind is kind]

    def _outcome_of(self, call: CheckoutCall) -> tuple[object, ...] | None:
        if (decision := self._decisions.get(_payment_key(call))) is None:
            return None
        transaction = decision.transaction
        outcome = decision.outcome.name.lower(), decision.reason.name.lower() if decision.reason else ""
        return self._request_of(transaction), *_accounts(transaction), transaction.amount_minor, *outcome

    def _ending_of(self, request: IdempotencyKey) -> tuple[str, str, str]:
        """Return the final status of a request, with the account that has paid it and the id of the payment."""
        if request not in self._endings:
            return OPEN, "", ""
        ending = self._endings[request][0].transaction
        if ending.kind in _STATUS_AFTER:
            return _STATUS_AFTER[ending.kind], "", ""
        payer_account, _ = _accounts(ending)
        return PAID, payer_account, str(UUID(bytes=ending.payment_id)) if ending.amount_minor else ""

    def _check_ending(self, call: CheckoutCall) -> Iterator[str]:
        recorded = self._ending_of(_request_key(call))
        if call.outcome == OPEN or recorded != (call.outcome, call.payer_account, call.payment_id):
            yield f"{call}, but the gateway recorded {recorded}"

    def _first_responses(self, *outcomes: str) -> dict[str, float]:
        """Return, by the id of the request, when a call about it first had one of these outcomes."""
        found = sorted((each for each in self._calls if each.outcome in outcomes), key=lambda each: -each.ended_s)
        return {each.request_id: each.ended_s for each in found}


def _request_key(call: CheckoutCall) -> IdempotencyKey:
    return UUID(call.request_id).bytes, MERCHANT


def _payment_key(call: CheckoutCall) -> IdempotencyKey:
    return UUID(call.payment_id).bytes, call.user


def _accounts(transaction: Transaction) -> tuple[str, str]:
    return f"{transaction.payer}@{transaction.payer_bank}", f"{transaction.payee}@{transaction.payee_bank}"


def _asked(created: CheckoutCall) -> tuple[str, int, tuple[int, int]]:
    return created.payee_account, created.amount_minor, created.limits_minor


def _terms(transaction: Transaction) -> tuple[str, int, tuple[int, int]]:
    """Return those fields of a request or an approval that `_asked` returns of a call."""
    (_, payee_account), terms = _accounts(transaction), transaction.mandate_terms
    limits_minor = (terms.per_charge_minor, terms.per_period_minor) if terms else (0, 0)
    return payee_account, transaction.amount_minor, limits_minor
