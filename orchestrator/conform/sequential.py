"""The cases that make one call at a time. There, no call may fail unless the contract says that it must."""

import secrets
from collections import Counter
from contextlib import suppress
from dataclasses import replace

from interbank.connector import CLEARING, OWN_ACCOUNTS, SETTLEMENT, SUSPENSE, UNAPPLIED, Transfer
from interbank.money import AMOUNT_MAX
from nodes.core.ledger import BALANCE_MAX
from nodes.core.outbox import PAGE
from orchestrator.conform.probe import APPLIED, CannotRun, Case, Failure, Probe, case, describe

_REFERENCE_MAX = 255


@case(
    "rules 5 and 6",
    "The test accounts and the four own accounts are found, also among 1,000 names, and others are left out.",
    "An own account has not been created or linked, or an unknown name is an error, or gets an empty account.",
)
def accounts(probe: Probe) -> None:
    known = list(probe.read_balances())
    found = probe.accounts([*(_unknown() for _ in range(PAGE - len(known))), *known])
    if sorted(found) != sorted(known):
        got = [f"{len(found)} accounts: {sorted(found)[:10]}"]
        raise Failure(f"expected exactly {known}", [f"{PAGE} names, with those last"], got)
    for name, account in found.items():
        if (account.currency, account.status) != (probe.target.currency, "active"):
            problem = f"expected an active account in {probe.target.currency}"
            raise Failure(problem, [f"accounts([{name!r}])"], [str(account)])
    if found := probe.accounts([name := _unknown()]):
        raise Failure("expected no account", [f"accounts([{name!r}])"], [str(found[name])])


@case(
    "rule 1",
    "A transfer lowers `debit` and raises `credit` at once, between any accounts that the node uses together.",
    "The sides or the sign of a balance are reversed, as for an asset account, or balances come from a cache.",
)
def transfer(probe: Probe) -> None:
    probe.begin()
    first, second = probe.first, probe.second
    route = [CLEARING, first, SUSPENSE, second, SUSPENSE, CLEARING, SETTLEMENT, CLEARING, UNAPPLIED, SUSPENSE]
    route += [UNAPPLIED, CLEARING, SUSPENSE, SETTLEMENT, SUSPENSE, first]
    for step in range(len(route) - 1):
        probe.apply(probe.new(route[step], route[step + 1], 10_000 - 100 * step))
    if (account := probe.accounts([first])[first]).available_minor != account.balance_minor:
        problem = "expected all of the balance to be available"
        raise Failure(problem, [f"accounts([{first!r}])"], [str(account)])


@case(
    "rule 6",
    "Suspense and clearing start at 0, so each has the sum of its listed transfers.",
    "One was given an opening balance, or something else posts to it. If an earlier run has found a mistake, this"
    " may be its trace: start again with an empty test ledger.",
)
def totals(probe: Probe) -> None:
    sums_minor, balances, position = Counter[str](), probe.read_balances(), 0
    while page := probe.page(position):
        for each in page:
            sums_minor[each.transfer.debit] -= each.transfer.amount_minor
            sums_minor[each.transfer.credit] += each.transfer.amount_minor
        position = page[-1].position
    for name in (SUSPENSE, CLEARING):
        if balances[name] != sums_minor[name]:
            got = [f"{name} has {balances[name]}, but its transfers add up to {sums_minor[name]}"]
            raise Failure("the list does not explain a balance", ["transfers(), from 0 to the end"], got)


@case(
    "rule 4",
    "A customer can spend the whole balance, and not one minor unit more.",
    "The ledger allows overdrafts, the comparison is off by one, or a refusal is raised as an error.",
)
def funds(probe: Probe) -> None:
    probe.begin(500)
    probe.expect((probe.new(probe.first, SUSPENSE, 501), "insufficient_funds"))
    probe.apply(probe.new(probe.first, SUSPENSE, 500))
    probe.expect((probe.new(probe.first, SUSPENSE, 1), "insufficient_funds"))


@case(
    "rule 6",
    "Clearing, settlement and unapplied may be negative, and suspense may not.",
    "All names with @ are exempt from the check of funds, or only clearing is.",
)
def own_accounts(probe: Probe) -> None:
    probe.begin()
    for credit in (probe.first, CLEARING):
        probe.expect((probe.new(SUSPENSE, credit, 1), "insufficient_funds"))
    for name in (CLEARING, SETTLEMENT, UNAPPLIED):
        amount_minor = max(0, probe.balances[name]) + 700
        probe.apply(probe.new(name, SUSPENSE, amount_minor))
        probe.apply(probe.new(SUSPENSE, name, amount_minor))


@case(
    "rule 1",
    "Every amount up to 10**15 minor units is booked and listed exactly.",
    "Amounts pass through a floating-point number or a 32-bit integer, or a decimal column has too few digits.",
)
def amounts(probe: Probe) -> None:
    probe.begin()
    for amount_minor in (1, 29, 57, 115, 1005, 2**24 + 1, 2**31 + 1, 2**32 + 1, AMOUNT_MAX - 1, AMOUNT_MAX):
        probe.apply(probe.new(CLEARING, probe.first, amount_minor))
        probe.apply(probe.new(probe.first, SUSPENSE, amount_minor), probe.new(SUSPENSE, CLEARING, amount_minor))
    # As text, "9" is more than "10", and "100" is less than "20".
    probe.set_balances({probe.first: 20})
    probe.expect((probe.new(probe.first, SUSPENSE, 100), "insufficient_funds"))
    probe.apply(probe.new(probe.first, SUSPENSE, 9))


@case(
    "rule 2",
    "A transfer that is repeated gets its first answer, and moves nothing.",
    "The funds are checked before the id is looked up, a duplicate is an error, or only part of the id is kept.",
)
def repeat(probe: Probe) -> None:
    probe.begin(300)
    debit, credit = probe.new(probe.first, SUSPENSE, 300), probe.new(CLEARING, probe.second, 40)
    for each in (debit, debit, debit, credit, credit):
        probe.apply(each)
    probe.apply(probe.new(CLEARING, probe.second, 40), credit, probe.new(CLEARING, probe.second, 40), debit)
    digits = f"{secrets.randbelow(10**30):030}"
    for key in (f"0{digits}0", f"0{digits}1", f"1{digits}1"):
        probe.apply(probe.new(CLEARING, probe.second, 40, id=key))


@case(
    "rule 2",
    "A refusal is final: after a deposit, the same id is still refused.",
    "Only applied transfers are stored, or the refusal is rolled back, or some refusals return before the insert.",
)
def refusal_is_final(probe: Probe) -> None:
    probe.begin()
    probe.expect((short := probe.new(probe.first, SUSPENSE, 100), "insufficient_funds"))
    probe.set_balances({probe.first: 100})
    for _ in range(2):
        probe.expect((short, "insufficient_funds"))
    # The kit cannot link an account, but an id that was stored cannot be used for another transfer.
    for changes in ({"credit": _unknown()}, {"debit": _unknown()}, {"currency": _other_currency(probe)}):
        valid = probe.new(CLEARING, probe.first, 5)
        probe.send([replace(valid, **changes)])  # type: ignore[arg-type]
        probe.attempt([valid])
    probe.check_balances(["refused transfers, and then valid ones under the same ids"])


@case(
    "rule 3",
    "An id that comes again with any field changed is an error, and changes nothing.",
    "The stored answer is returned without comparing all five fields, or the mismatch is answered as a refusal, or"
    " the error leaves a transaction open or half done.",
)
def other_content(probe: Probe) -> None:
    probe.begin(1000)
    probe.set_balances({probe.second: 1000})
    for original in (probe.new(probe.first, SUSPENSE, 10), probe.new(probe.first, SUSPENSE, 5000)):
        probe.send([original])
        for changed in (
            replace(original, debit=probe.second),
            replace(original, credit=CLEARING),
            replace(original, amount_minor=11),
            replace(original, currency=_other_currency(probe)),
            replace(original, reference=f"{original.reference}."),
            replace(original, reference=original.reference.upper()),
        ):
            probe.attempt([changed])
            probe.check_balances(describe([changed]))
        # Whether the failed call has applied its other transfer is open, but it must take effect once.
        probe.attempt([other := probe.new(CLEARING, probe.second, 7), changed])
        probe.apply(other)
        probe.send([original])


@case(
    "rule 1",
    "The transfers of one list take effect in order, and each sees the ones before it.",
    "Balances are read once for the whole list, or the list is sorted, netted or run in parallel.",
)
def list_order(probe: Probe) -> None:
    probe.begin(100)
    first, second = probe.first, probe.second
    probe.expect((probe.new(first, SUSPENSE, 60), APPLIED), (probe.new(first, SUSPENSE, 60), "insufficient_funds"))
    probe.expect((probe.new(second, SUSPENSE, 9), "insufficient_funds"), (probe.new(CLEARING, second, 9), APPLIED))
    probe.set_balances({first: 50, second: 0, SUSPENSE: 0})
    route = [first, SUSPENSE, second, SUSPENSE] * 10
    probe.apply(*(probe.new(route[step], route[step + 1], 50) for step in range(len(route) - 1)))


@case(
    "rule 1",
    "A refusal changes nothing, and does not affect the rest of its list.",
    "The first refusal ends the list or rolls it back, or the debit is booked before the credit has been checked.",
)
def mixed_list(probe: Probe) -> None:
    probe.begin(100)
    probe.expect(
        (probe.new(probe.first, SUSPENSE, 10), APPLIED),
        (probe.new(probe.first, SUSPENSE, 1000), "insufficient_funds"),
        (probe.new(probe.first, SUSPENSE, 20), APPLIED),
        (probe.new(SUSPENSE, _unknown(), 30), "account_not_found"),
        (probe.new(SUSPENSE, probe.second, 30), APPLIED),
    )


@case(
    "rules 2 and 3",
    "An id that is twice in one list is answered twice, and takes effect once.",
    "The ids are looked up once before the loop, and the loop does not add to them.",
)
def twice_in_a_list(probe: Probe) -> None:
    probe.begin()
    credit, short = probe.new(CLEARING, probe.first, 50), probe.new(probe.second, SUSPENSE, 50)
    probe.apply(credit, credit)
    refused = short, "insufficient_funds"
    probe.expect(refused, (probe.new(CLEARING, probe.second, 50), APPLIED), refused)  # type: ignore[arg-type]
    probe.attempt([credit := probe.new(CLEARING, probe.first, 5), replace(credit, amount_minor=6)])
    probe.apply(credit)


@case(
    "the limits of a call",
    "A list of 1,000 transfers with the longest references is answered in time, and so is its repetition.",
    "The server limits a body to 100 kB or reads only its first chunk, a statement has too many parameters, or"
    " each transfer has a commit of its own.",
)
def long_list(probe: Probe) -> None:
    probe.begin()
    transfers = probe.round_trips(CLEARING, probe.first, PAGE // 2)
    transfers = [replace(each, reference=each.reference.ljust(_REFERENCE_MAX, "x")) for each in transfers]
    for _ in range(2):
        probe.apply(*transfers)


@case(
    "the refusals",
    "A transfer in another currency is refused as `currency_mismatch`.",
    "The currency is not compared with that of both accounts.",
)
def currency(probe: Probe) -> None:
    probe.begin(100)
    for debit, credit in ((probe.first, SUSPENSE), (CLEARING, probe.first), (CLEARING, SETTLEMENT)):
        probe.expect((probe.new(debit, credit, 10, currency=_other_currency(probe)), "currency_mismatch"))


@case(
    "rule 5",
    "A transfer from or to an unknown name is refused as `account_not_found`, and creates no account.",
    "Accounts are created on first use, or an update that finds no row counts as done.",
)
def unknown_account(probe: Probe) -> None:
    probe.begin(100)
    _expect_unknown(probe, _unknown())
    _expect_unknown(probe, f"@{_unknown()}")


@case(
    "rule 5",
    "Names are compared exactly.",
    "The lookup uses LIKE, a pattern or a collation that ignores case, puts the name into its SQL, drops the @, or"
    " looks in a JavaScript object instead of a Map.",
)
def similar_names(probe: Probe) -> None:
    probe.begin(100)
    name = probe.first
    similar = [name.upper(), f"{name[:-1]}_", f"{name[:-1]}.", f"{name[:-1]}%", name[:-1], f"{name[:63]} "]
    similar += [SUSPENSE.upper(), *(each[1:] for each in OWN_ACCOUNTS), "constructor", "x' OR ''='", 'x"\\']
    for each in similar:
        if each and each not in probe.target.accounts.names:
            _expect_unknown(probe, each)


@case(
    "rule 5",
    "An account that the institution has not linked does not exist for the connector.",
    "Accounts are found by the ledger's own name or number, so a new user could spend the account of that name.",
)
def unlinked_account(probe: Probe) -> None:
    if not (name := probe.target.accounts.unlinked):
        raise CannotRun("it needs `accounts.unlinked` in the settings")
    probe.begin(100)
    _expect_unknown(probe, name)


@case(
    "the refusals",
    "A closed account is shown as closed, and refuses credits and debits.",
    "Only the status of the debited account is checked, or closed accounts are left out of the lookup.",
)
def closed_account(probe: Probe) -> None:
    if not (name := probe.target.accounts.closed):
        raise CannotRun("it needs `accounts.closed` in the settings")
    probe.begin()
    _expect_status(probe, name, "closed")
    probe.expect((probe.new(CLEARING, name, 10), "account_closed"))
    probe.expect((probe.new(name, SUSPENSE, 1), "account_closed", "insufficient_funds"))


@case(
    "rule 2 and the refusals",
    "An account is frozen and unfrozen at once, and neither changes an earlier answer.",
    "The status is cached or not checked, or it is checked before the id is looked up.",
)
def frozen_account(probe: Probe) -> None:
    probe.command("freeze")
    probe.command("unfreeze")
    probe.begin(100)
    probe.apply(earlier := probe.new(probe.first, SUSPENSE, 10))
    try:
        probe.run_command("freeze", ACCOUNT=probe.first)
        _expect_status(probe, probe.first, "frozen")
        probe.expect((debit := probe.new(probe.first, SUSPENSE, 10), "account_frozen"))
        probe.expect((probe.new(CLEARING, probe.first, 10), APPLIED, "account_frozen"))
        probe.apply(earlier)
    finally:
        probe.run_command("unfreeze", ACCOUNT=probe.first)
    probe.expect((debit, "account_frozen"), (probe.new(probe.first, SUSPENSE, 10), APPLIED))


@case(
    "rules 4 and 7",
    "A cash withdrawal shows in the balance and in the check of funds at once, and is not listed.",
    "The connector keeps balances of its own, or lists the ledger's whole journal.",
)
def other_business(probe: Probe) -> None:
    withdraw = probe.command("withdraw")
    probe.begin(100)
    start = probe.begin_list()
    probe.run_command("withdraw", ACCOUNT=probe.first, AMOUNT_MINOR=30)
    probe.balances[probe.first] -= 30
    probe.check_balances([f"the command `withdraw`, for 30 from {probe.first}"])
    probe.expect((probe.new(probe.first, SUSPENSE, 71), "insufficient_funds"))
    probe.check_list(start)
    if withdraw(ACCOUNT=probe.first, AMOUNT_MINOR=71):
        raise CannotRun("`commands.withdraw` has exited with 0 for more than the balance")


@case(
    "rule 7",
    "An applied transfer is listed once, from the moment of its answer, and a refused one is not listed.",
    "The list includes refusals, has a row for each side or each repeat, or comes from a replica or a queue.",
)
def listing(probe: Probe) -> None:
    probe.begin()
    start = probe.begin_list()
    for amount_minor in (1, 29, 57, 2**31 + 1, AMOUNT_MAX - 1):
        credit, back = (
            probe.new(CLEARING, probe.first, amount_minor),
            probe.new(probe.first, CLEARING, amount_minor),
        )
        for transfers in ([credit], [probe.new(probe.second, SUSPENSE, 1), back], [credit]):
            probe.send(transfers)
            probe.check_list(start)


@case(
    "rule 7",
    "A reference of up to 255 characters comes back unchanged.",
    "The column is too short, or the text is trimmed, escaped, split at a separator, or changed in case.",
)
def references(probe: Probe) -> None:
    probe.begin()
    start, printable = probe.begin_list(), "".join(map(chr, range(32, 127)))
    for template in ("{}" + (printable * 3)[: _REFERENCE_MAX - 32], " {}  a ", "{} %s $1 ? \\n &amp; %20 NULL"):
        probe.apply(
            probe.new(CLEARING, probe.first, 1, reference=template.replace("{}", secrets.token_hex(16), 1))
        )
        probe.check_list(start)


@case(
    "rule 7",
    "A page begins above `after`, and is short only at the end of the list.",
    "`after` is used as an offset or compared with >=, refusals are removed after the limit has been applied, the"
    " limit is capped below 1,000, or positions are sorted as text.",
)
def paging(probe: Probe) -> None:
    probe.begin()
    start = probe.begin_list()
    for count in (10, PAGE // 2 - 5):
        transfers = probe.round_trips(CLEARING, probe.first, count)
        probe.send([probe.new(probe.second, SUSPENSE, 1), *transfers[:4], probe.new(probe.second, SUSPENSE, 1)])
        probe.send(transfers[4:])
    postings = probe.check_list(start)
    positions = [each.position for each in postings]
    # The node asks from one below the last position that it has seen, which may be in a gap.
    for after in (start, *(each - gap for each in (*positions[:8], *positions[-2:]) for gap in (0, 1))):
        for limit in (1, 7):
            expected = [each for each in postings if each.position > after][:limit]
            if (page := probe.page(after, limit)) != expected:
                problem = f"expected the transfers at {[each.position for each in expected]}, as listed before"
                got = [f"{each.position}: {each.transfer.id}" for each in page] or ["an empty page"]
                raise Failure(problem, [f"transfers(after={after}, limit={limit})"], got)


@case(
    "rule 1",
    "An amount or a balance beyond 2**53 is exact, or else the transfer is refused as `declined`.",
    "A JavaScript number or a floating-point column rounds it, or an overflow is an error, which the node would"
    " repeat for ever.",
)
def huge_amounts(probe: Probe) -> None:
    probe.begin()
    start = probe.begin_list()
    for amounts_minor in ([2**53 + 1], [AMOUNT_MAX - 1] * 11, [2**62 + 1] * 2, [BALANCE_MAX]):
        sent = [probe.new(SETTLEMENT, probe.first, each) for each in amounts_minor]
        try:
            probe.expect(*((each, APPLIED, "declined") for each in sent))
        finally:
            _reverse(probe, sent)
    probe.check_balances(["these transfers, and their reversals"])
    probe.check_list(start)


def _reverse(probe: Probe, transfers: list[Transfer]) -> None:
    """Leave no huge balance behind, which would disturb every later case and run."""
    for each in transfers:
        if probe.answered.get(each.id) == (each, APPLIED):
            with suppress(Failure):
                probe.send([probe.new(each.credit, each.debit, each.amount_minor)])


def _expect_unknown(probe: Probe, name: str) -> None:
    probe.expect((probe.new(name, SUSPENSE, 1), "account_not_found"))
    probe.expect((probe.new(CLEARING, name, 1), "account_not_found"))
    if found := probe.accounts([name]):
        raise Failure("expected no account", [f"accounts([{name!r}])"], [str(found[name])])


def _expect_status(probe: Probe, name: str, status: str) -> None:
    if (account := probe.accounts([name]).get(name)) is None or account.status != status:
        raise Failure(f"expected a {status} account", [f"accounts([{name!r}])"], [str(account or "no account")])


def _unknown() -> str:
    return f"nobody-{secrets.token_hex(8)}"


def _other_currency(probe: Probe) -> str:
    return "USD" if probe.target.currency == "EUR" else "EUR"


CASES = [each for each in globals().values() if isinstance(each, Case)]
