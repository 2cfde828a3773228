"""Bugs in the rules about money, each with a scenario that exposes it to the audit."""

from collections import defaultdict

from msgspec.structs import replace

from nodes.core import coordinator, follow_ons, ledger, mandates
from nodes.core.coordinator import Coordinator
from nodes.core.follow_ons import capture_of, expiry_of, refund_of, void_of
from nodes.core.models import Kind, Period
from nodes.core.participant import Participant
from nodes.core.settlement import Window, Windows
from nodes.core.totals import Totals
from tests.simulation.simulator.mutants import Mutant
from tests.support.checkout import TERMS, approval, charge, grant, request, time_us
from tests.support.every_kind import authorization, close, new_id, order, payment, settle

HOUR_US = 3600 * 1_000_000
BUGS = defaultdict(list)


def exposes(name, message, *patches):
    """Register a bug for a scenario. Each patch is (owner, function, right text, wrong text)."""

    def register(scenario):
        BUGS[scenario].append((name, message, [Mutant(name, *patch) for patch in patches]))
        return scenario

    return register


def submit(cluster, *transactions):
    for transaction in transactions:
        cluster.submit(transaction)


def charge_at(cluster, terms, *times):
    """Charge 60 of an allowance of 100 at each of the times."""
    granted = grant(cluster, terms)
    for time in times:
        cluster.now_us = time_us(time)
        cluster.submit(charge(cluster, granted, 60))


# -- mandates -------------------------------------------------------------------

OVERDRAWN = "the charges of its period add up to ₹1.20, which exceeds the limit of ₹1.00"


@exposes(
    "one unit too many per charge",
    "the charge is ₹0.61",
    (follow_ons, "check_charge", "per_charge_minor:", "per_charge_minor + 1:"),
)
def charges_above_the_limit(cluster):
    cluster.submit(charge(cluster, grant(cluster), 61))


@exposes(
    "one unit too many per period",
    "add up to ₹1.01",
    (follow_ons, "check_charge", "per_period_minor:", "per_period_minor + 1:"),
)
@exposes(
    "ignores earlier charges",
    "add up to ₹1.01",
    (follow_ons, "check_charge", "charged_minor + amount_minor", "amount_minor"),
)
def charges_above_the_allowance(cluster):
    granted = grant(cluster)
    for amount_minor in (60, 40, 1):
        cluster.submit(charge(cluster, granted, amount_minor))


@exposes("counts days in UTC", OVERDRAWN, (mandates, "_local_day", "terms.time_zone", "'UTC'"))
def charges_twice_in_a_local_day(cluster):
    charge_at(
        cluster, replace(TERMS, time_zone="Asia/Kolkata"), "2027-03-01T05:00+05:30", "2027-03-01T06:00+05:30"
    )


@exposes("ignores the end of summer time", OVERDRAWN, (mandates, "_local_day", "terms.time_zone", "'Etc/GMT-2'"))
def charges_twice_in_a_day_of_25_hours(cluster):
    charge_at(
        cluster, replace(TERMS, time_zone="Europe/Berlin"), "2027-10-31T00:30+02:00", "2027-10-31T23:30+01:00"
    )


@exposes("starts a week on Sunday", OVERDRAWN, (mandates, "period_of", "(day - anchor).days", "day.isoweekday()"))
def charges_twice_in_a_week_across_new_year(cluster):
    charge_at(cluster, replace(TERMS, period=Period.WEEK), "2026-12-28T12:00Z", "2027-01-03T12:00Z")


@exposes(
    "starts a month every day",
    OVERDRAWN,
    (mandates, "period_of", "return _add_months(anchor, months),", "return day,"),
)
def charges_twice_in_a_month(cluster):
    charge_at(cluster, replace(TERMS, period=Period.MONTH), "2028-02-01T12:00Z", "2028-02-29T12:00Z")


@exposes("renews a quarter monthly", OVERDRAWN, (mandates, "period_of", "months % length_months", "0"))
def charges_twice_in_a_quarter(cluster):
    charge_at(cluster, replace(TERMS, period=Period.QUARTER), "2028-01-01T12:00Z", "2028-03-31T12:00Z")


@exposes("ignores the anchor", OVERDRAWN, (mandates, "period_of", "terms.period in _ANCHORED", "False"))
@exposes("drifts to the 28th", OVERDRAWN, (mandates, "_add_months", "anchor.day, last_day", "anchor.day, 28"))
def charges_twice_in_an_anchored_month(cluster):
    cluster.now_us = time_us("2027-01-31T12:00Z")
    charge_at(cluster, replace(TERMS, period=Period.ANCHORED_MONTH), "2027-02-28T12:00Z", "2027-03-30T12:00Z")


@exposes(
    "accepts any start",
    "does not start on the day of the approval",
    (Participant, "_check_mandate", "if hold.mandate_terms and", "if False and"),
)
def backdates_an_anchored_mandate(cluster):
    asked = request(0, replace(TERMS, period=Period.ANCHORED_YEAR), deadline_us=100 * HOUR_US)
    cluster.now_us = 50 * HOUR_US
    submit(cluster, asked, approval(asked, now_us=HOUR_US))


@exposes(
    "lets a mandate last a day longer",
    "mandate had expired",
    (follow_ons, "has_expired", "<= now_us", "<= now_us - 86_400_000_000"),
)
def charges_after_the_end(cluster):
    charge_at(cluster, replace(TERMS, ends_at_us=HOUR_US), "1970-01-01T01:00Z")


@exposes(
    "ignores a revocation",
    "had been revoked",
    (Coordinator, "_is_revoked_charge", "committed is not None", "committed is False"),
)
@exposes("files a revocation under another key", "had been revoked", (mandates, "end_key", '"end"', '"over"'))
def charges_after_a_revocation(cluster):
    granted = grant(cluster)
    submit(cluster, mandates.revocation_of(granted, "alice", 1), charge(cluster, granted, 1))


@exposes(
    "lets anybody charge",
    "was not ordered by the merchant",
    (follow_ons, "_check_mandate_use", "transaction.initiator != merchant", "False"),
)
def charges_as_a_stranger(cluster):
    cluster.submit(replace(charge(cluster, grant(cluster), 1), other_initiator="eve"))


# -- refunds, captures and requests -----------------------------------------------


@exposes(
    "refunds one unit too many",
    "add up to ₹1.01",
    (follow_ons, "_check_refund", "<= refundable_minor", "<= 1 + refundable_minor"),
)
@exposes(
    "ignores earlier refunds",
    "add up to ₹1.01",
    (follow_ons, "refundable_minor", "if earlier else", "if False else"),
)
def refunds_too_much(cluster):
    submit(cluster, paid := payment(100), *(refund_of(paid, new_id(), minor) for minor in (60, 40, 1)))


@exposes(
    "refunds the authorized amount",
    "limit of ₹0.20",
    (
        follow_ons,
        "refundable_minor",
        "original.amount_minor -",
        "original.amount_minor + original.released_minor -",
    ),
)
def refunds_more_than_was_captured(cluster):
    capture = capture_of(reserved := authorization(50), new_id(), 20)
    submit(cluster, reserved, capture, refund_of(capture, new_id(), 21))


@exposes(
    "refunds an authorization",
    "not refundable",
    (follow_ons, "_check_refund", "REFUNDABLE:", "REFUNDABLE | {Kind.AUTHORIZATION}:"),
)
def refunds_what_was_never_paid(cluster):
    submit(cluster, reserved := authorization(50), refund_of(reserved, new_id(), 5))


@exposes(
    "captures more than was authorized",
    "its amount is ₹0.51",
    (follow_ons, "_check_ending", "== original", ">= original"),
)
def captures_too_much(cluster):
    submit(cluster, authorization(70), reserved := authorization(50), capture_of(reserved, new_id(), 51))


@exposes("captures after a void", "already voided", (follow_ons, "_check_ending", "if earlier:", "if False:"))
def ends_an_authorization_twice(cluster):
    reserved = authorization(50)
    submit(
        cluster, authorization(70), reserved, void_of(reserved, new_id(), "bob"), capture_of(reserved, new_id(), 5)
    )


NO_DEADLINE = coordinator, "check_deadline", "if now_us >= original.expires_at_us:", "if False:"


@exposes("captures after the deadline", "authorization had expired", NO_DEADLINE)
def captures_late(cluster):
    submit(cluster, reserved := authorization(50, expires_at_us=1), capture_of(reserved, new_id(), 5))


@exposes(
    "expires before the deadline",
    "had not expired",
    (coordinator, "check_deadline", "now_us >= original.expires_at_us", "True"),
    (Participant, "_check_reference", "hold.kind is Kind.EXPIRY", "False"),
)
def expires_early(cluster):
    submit(cluster, reserved := authorization(50), expiry_of(reserved, 1))


@exposes("approves after the deadline", "request had expired", NO_DEADLINE)
def approves_late(cluster):
    submit(cluster, asked := request(10, deadline_us=1), approval(asked))


@exposes(
    "pays a request twice",
    "already paid",
    (follow_ons, "closed_reason", "Reason.REQUEST_ALREADY_PAID", "Reason.NONE"),
)
def approves_twice(cluster):
    submit(cluster, asked := request(10), approval(asked), approval(asked))


@exposes(
    "accepts any amount",
    "does not match its payment request",
    (coordinator, "is_approval_of", "(approval.amount_minor,", "(request.amount_minor,"),
)
def approves_another_amount(cluster):
    submit(cluster, asked := request(10), replace(approval(asked), amount_minor=1))


# -- balances and settlement --------------------------------------------------------


@exposes(
    "posts twice the amount",
    "according to the journal and the holds",
    (ledger, "post_to", "record.kind, record.amount_minor", "record.kind, 2 * record.amount_minor"),
)
@exposes(
    "does not post a deposit",
    "according to the journal and the holds",
    (ledger, "post_to", "in TRANSFERS:", "in TRANSFERS - {Kind.DEPOSIT}:"),
)
@exposes(
    "does not post a settlement",
    "according to the journal and the holds",
    (ledger, "post_to", "in TRANSFERS:", "in TRANSFERS - {Kind.SETTLEMENT}:"),
)
@exposes(
    "ignores a freeze",
    "is not frozen",
    (ledger, "post_to", "_STATUS_AFTER.get(kind, debit.status)", "debit.status"),
)
@exposes(
    "omits refunds from their window",
    "has totals that do not match decisions",
    (Totals, "add", "elif kind not in CUSTOMER_TRANSFERS:", "else:"),
)
@exposes(
    "repeats a window in the next one",
    "has totals that do not match decisions",
    (Windows, "current", " - self._gross[pair]", ""),
)
@exposes("settles gross amounts", "was settled", (Window, "debts", " - (back.gross_minor if back else 0)", ""))
def pays_and_settles(cluster):
    submit(cluster, paid := payment(100), refund_of(paid, new_id(), 30))
    submit(cluster, order(Kind.DEPOSIT, "bob", 5), order(Kind.FREEZE, "bob"))
    settle(cluster, close(cluster))
    cluster.pay(7)
    close(cluster)
