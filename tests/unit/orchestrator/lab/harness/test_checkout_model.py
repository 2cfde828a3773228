"""The checks of requests and mandates accept a correct history, and each fails on a forged one."""

from dataclasses import replace
from uuid import UUID, uuid4

import pytest
from msgspec import structs

from nodes.core.mandates import charge_of, revocation_of, termination_of
from nodes.core.models import Decision, Kind, MandateTerms, Outcome, Period, Reason, RequestTerms, Transaction
from nodes.core.payment_requests import approval_of, cancellation_of, request_expiry_of
from orchestrator.lab.harness import checker
from orchestrator.lab.harness.checkout import CANCELLED, EXPIRED, MERCHANT, OPEN, PAID, REVOKED
from orchestrator.lab.harness.checkout_model import CheckoutModel
from orchestrator.lab.harness.workload import COMMITTED, DECLINED, CheckoutCall

DAY_US = 86_400_000_000
NOON_US = 20_000 * DAY_US + DAY_US // 2
DEADLINE_US = NOON_US + 1_000_000
TERMS = MandateTerms(100, 150, Period.DAY, "UTC")
PAYER = "customer-0"


class Run:
    """A correct run, to which a test adds what a faulty gateway might record or say."""

    def __init__(self):
        self.calls, self.decisions = [], []
        self.paid, self.cancelled, self.expired, self.open = (self.create() for _ in range(4))
        self.tell("read", self.paid, OPEN)
        self.payment = self.approve(self.paid)
        self.approve(self.paid, Reason.REQUEST_ALREADY_PAID)
        self.tell("cancel", self.paid, PAID, **self.by(self.payment))
        self.record(cancellation_of(self.cancelled, 1))
        self.tell("cancel", self.cancelled, CANCELLED)
        self.approve(self.cancelled, Reason.REQUEST_CANCELLED)
        self.record(request_expiry_of(self.expired, 1), at_us=DEADLINE_US)
        self.approve(self.expired, Reason.REQUEST_EXPIRED, at_us=DEADLINE_US)
        self.tell("read", self.expired, EXPIRED)
        self.approve(self.open, Reason.BANK_UNAVAILABLE)

        self.active, self.revoked = (self.approve(self.create(TERMS)) for _ in range(2))
        self.charge(self.active, 100)
        self.charge(self.active, 101, Reason.MANDATE_CHARGE_LIMIT_EXCEEDED)
        self.charge(self.active, 51, Reason.MANDATE_PERIOD_LIMIT_EXCEEDED)
        self.charge(self.revoked, 100)
        self.charge(self.revoked, 100, at_us=NOON_US + DAY_US)
        revocation = self.record(revocation_of(self.revoked, PAYER, 1))
        self.tell("revoke", self.request_of(self.revoked), REVOKED, user=PAYER)
        self.charge(self.revoked, 1, Reason.MANDATE_REVOKED)
        self.record(termination_of(revocation, 2))

    def record(self, transaction, reason=Reason.NONE, at_us=NOON_US):
        outcome = Outcome.DECLINED if reason else Outcome.COMMITTED
        self.decisions.append(Decision(len(self.decisions) + 1, 1, transaction, outcome, reason, at_us, at_us))
        return transaction

    def tell(self, action, request, outcome, **fields):
        limits_minor = (100, 150) if request.mandate_terms else (0, 0)
        call = CheckoutCall(
            action, MERCHANT, str(UUID(bytes=request.payment_id)), "merchant@SBI", 50, limits_minor
        )
        times = {"sent_s": len(self.calls), "ended_s": len(self.calls) + 0.5}
        self.calls.append(replace(call, outcome=outcome, **times | fields))

    def by(self, payment):
        return {"payer_account": f"{PAYER}@HDFC", "payment_id": str(UUID(bytes=payment.payment_id))}

    def request_of(self, grant):
        return next(each.transaction for each in self.decisions if each.transaction.key == grant.reference)

    def create(self, terms=None):
        request = Transaction(uuid4().bytes, MERCHANT, "SBI", MERCHANT, "SBI", 50, "INR", "", Kind.REQUEST)
        more = {"expires_at_us": DEADLINE_US, "request_terms": RequestTerms(b""), "mandate_terms": terms}
        self.tell("create", request := self.record(structs.replace(request, **more)), OPEN)
        return request

    def order(self, action, request, transaction, reason, at_us, **fields):
        told = (DECLINED, reason.name.lower()) if reason else (COMMITTED, "")
        self.tell(action, request, told[0], reason=told[1], **self.by(transaction), **fields)
        return self.record(transaction, reason, at_us)

    def approve(self, request, reason=Reason.NONE, at_us=NOON_US, **forged):
        approval = structs.replace(approval_of(request, uuid4().bytes, (PAYER, "HDFC"), at_us), **forged)
        return self.order("approve", request, approval, reason, at_us, user=PAYER)

    def charge(self, grant, amount_minor, reason=Reason.NONE, at_us=NOON_US, **fields):
        charge = charge_of(grant, uuid4().bytes, amount_minor, at_us)
        self.order("charge", self.request_of(grant), charge, reason, at_us, amount_minor=amount_minor, **fields)

    def model(self):
        return CheckoutModel(self.calls, self.decisions)


def lose(kind):
    def forge(run):
        run.decisions.remove(next(each for each in run.decisions if each.transaction.kind is kind))

    return forge


def retell(action, **forged):
    return lambda run: run.calls.append(replace(run.model().calls(action)[0], **forged))


def resend_a_charge_after_the_revocation(run):
    run.calls.append(replace(run.model().calls("charge")[3], sent_s=1000, ended_s=1001))


FORGERIES = {
    "paid twice": (lambda run: run.approve(run.paid), "requests", "all end one request"),
    "paid and cancelled": (lambda run: run.approve(run.cancelled), "requests", "all end one request"),
    "paid too late": (lambda run: run.approve(run.open, at_us=DEADLINE_US), "requests", "after the deadline"),
    "expired early": (lambda run: run.record(request_expiry_of(run.open, 1)), "requests", "before its deadline"),
    "paid too little": (lambda run: run.approve(run.open, amount_minor=1), "requests", "gives"),
    "an unasked mandate": (lambda run: run.approve(run.open, mandate_terms=TERMS), "requests", "gives"),
    "a paid request is lost": (lose(Kind.REQUEST), "requests", "was not created"),
    "a request is lost": (lose(Kind.REQUEST), "checkout", "the gateway recorded None"),
    "a payment is lost": (lose(Kind.PAYMENT), "checkout", "the gateway recorded None"),
    "a payer was told declined": (retell("approve", outcome=DECLINED), "checkout", "the gateway recorded"),
    "another amount was charged": (retell("charge", amount_minor=99), "checkout", "the gateway recorded"),
    "told paid while open": (lambda run: run.tell("read", run.open, PAID), "checkout", "the gateway recorded"),
    "told open after paid": (lambda run: run.tell("read", run.paid, OPEN), "checkout", "request had ended"),
    "told cancelled, but paid": (lambda run: run.tell("cancel", run.paid, CANCELLED), "cancellations", "'paid'"),
    "told of another payment": (retell("cancel", payment_id=str(uuid4())), "cancellations", "'paid'"),
    "a cancellation left it open": (lambda run: run.tell("cancel", run.open, OPEN), "cancellations", "'open'"),
    "a charge is too large": (
        lambda run: run.charge(run.active, 101, at_us=NOON_US + DAY_US), "mandates", "over the limit"
    ),
    "a period is overdrawn": (lambda run: run.charge(run.active, 51), "mandates", "period to 151"),
    "another account is charged": (
        lambda run: run.charge(structs.replace(run.active, payer_bank="SBI"), 1), "mandates", "without a mandate"
    ),
    "a charge is recorded after the revocation": (
        lambda run: run.charge(run.revoked, 1, sent_s=0), "revocations", "termination, charge"
    ),
    "a charge was sent after it": (resend_a_charge_after_the_revocation, "revocations", "acknowledged revocation"),
    "a revocation is lost": (lose(Kind.REVOCATION), "revocations", "must have a record"),
    "told active after revoking": (retell("revoke", outcome="active"), "revocations", "must be revoked"),
    "the banks were never told": (lose(Kind.TERMINATION), "revocations", "ends with revocation"),
}  # fmt: skip


def findings(run):
    return {each.name: each.findings for each in checker.check_checkout(run.model()) if each.findings}


def test_a_correct_run_passes_and_every_check_examines_some_of_it():
    assert findings(Run()) == {}
    assert all(each.examined for each in checker.check_checkout(Run().model()))


@pytest.mark.parametrize(("forge", "check", "finding"), FORGERIES.values(), ids=FORGERIES)
def test_a_forged_run_fails_the_check_of_its_rule(forge, check, finding):
    forge(run := Run())
    assert finding in " ".join(findings(run)[check])


@pytest.mark.parametrize(
    "reason",
    [Reason.REQUEST_ALREADY_PAID, Reason.REQUEST_CANCELLED, Reason.REQUEST_EXPIRED, Reason.INSUFFICIENT_FUNDS],
)
def test_an_approval_that_is_declined_for_a_false_reason_is_found(reason):
    run = Run()
    run.approve(run.open, reason)
    assert list(findings(run)) == ["checkout reasons"]


@pytest.mark.parametrize(
    "reason",
    [
        Reason.MANDATE_CHARGE_LIMIT_EXCEEDED,
        Reason.MANDATE_PERIOD_LIMIT_EXCEEDED,
        Reason.MANDATE_REVOKED,
        Reason.NOT_AUTHORIZED,
    ],
)
def test_a_charge_that_is_declined_for_a_false_reason_is_found(reason):
    run = Run()
    run.charge(run.active, 50, reason)
    assert list(findings(run)) == ["checkout reasons"]


def test_only_expiries_terminations_and_what_nobody_asked_for_count_as_not_requested():
    run = Run()
    run.record(cancellation_of(run.open, 1))
    run.record(revocation_of(run.active, MERCHANT, 1))
    requested = run.model().requested_keys()
    others = [each.transaction.kind for each in run.decisions if each.transaction.key not in requested]
    assert others == [Kind.REQUEST_EXPIRY, Kind.TERMINATION, Kind.CANCELLATION, Kind.REVOCATION]
