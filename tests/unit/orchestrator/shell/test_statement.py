"""A statement adds up: the opening balance plus every movement is the closing balance."""

from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from interbank import Balance, PaymentView
from orchestrator.shell.statement import Period, make_statements

MIDNIGHT = datetime(2026, 12, 1, tzinfo=UTC)
DAY = timedelta(days=1)
ACCOUNTS = ("alice@HDFC", "alice@SBI", "bob@HDFC")


def pay(payer, payee, amount_minor, at, outcome="committed"):
    return PaymentView("", payer, payee, amount_minor, "INR", "", outcome, "", "", at, at)


def balances(**minor):
    return [Balance(f"alice@{bank}", each, 7, each - 7, "INR") for bank, each in minor.items()]


def test_a_day_has_the_payments_committed_from_midnight_to_midnight():
    newest_first = [
        pay("alice@HDFC", "bob@HDFC", 1, MIDNIGHT + DAY),
        pay("alice@HDFC", "alice@SBI", 20, MIDNIGHT + DAY - timedelta(microseconds=1)),
        pay("alice@HDFC", "bob@HDFC", 999, MIDNIGHT + DAY / 2, "declined"),
        pay("bob@HDFC", "alice@HDFC", 300, MIDNIGHT),
        pay("bob@HDFC", "alice@HDFC", 4000, MIDNIGHT - timedelta(microseconds=1)),
    ]
    hdfc, sbi = make_statements(balances(HDFC=5000, SBI=50), newest_first, Period(MIDNIGHT, MIDNIGHT + DAY))
    assert (hdfc.opening_minor, hdfc.closing_minor) == (4721, 5001)
    assert [movement[1:] for movement in hdfc.movements] == [(300, 5021), (-20, 5001)]
    assert (sbi.opening_minor, sbi.closing_minor) == (30, 50)
    assert [movement[1:] for movement in sbi.movements] == [(20, 50)]


def test_a_period_without_payments_has_the_balance_of_its_time():
    newest_first = [
        pay("bob@HDFC", "alice@HDFC", 300, MIDNIGHT + 2 * DAY),
        pay("a@SBI", "b@SBI", 1, MIDNIGHT - DAY),
    ]
    [hdfc] = make_statements(balances(HDFC=5000), newest_first, Period(MIDNIGHT, MIDNIGHT + DAY))
    assert hdfc[2:] == (4700, 4700, [])


@given(
    st.lists(
        st.tuples(st.permutations(ACCOUNTS), st.integers(1, 100), st.integers(-30, 90), st.booleans()), max_size=30
    )
)
def test_each_day_opens_with_the_previous_closing_balance(drawn):
    """This holds even if the clock was set back."""
    newest_first = [
        pay(payer, payee, amount_minor, MIDNIGHT + timedelta(hours=hours), "committed" if is_paid else "declined")
        for (payer, payee, _), amount_minor, hours, is_paid in drawn
    ]
    days = [Period(MIDNIGHT + number * DAY, MIDNIGHT + (number + 1) * DAY) for number in range(-3, 5)]
    by_day = [make_statements(balances(HDFC=5000, SBI=50), newest_first, day) for day in days]
    for number, statements in enumerate(by_day):
        for account, statement in enumerate(statements):
            balance_minor = statement.opening_minor
            for _, change_minor, after_minor in statement.movements:
                balance_minor += change_minor
                assert balance_minor == after_minor
            assert balance_minor == statement.closing_minor
            if number:
                assert statement.opening_minor == by_day[number - 1][account].closing_minor
