"""The cases that make one call at a time. There, no call may fail unless the contract says that it must."""

import secrets
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import permutations
from uuid import uuid4

from interbank.connector import CLEARING, OWN_ACCOUNTS, SETTLEMENT, SUSPENSE, UNAPPLIED, Posting, Refusal, Transfer
from interbank.money import AMOUNT_MAX
from nodes.core.ledger import BALANCE_MAX
from nodes.core.outbox import PAGE
from orchestrator.conform.probe import APPLIED, CannotRun, Case, Failure, Probe, case, describe, expect_unchanged

_REFERENCE_MAX = 255
_NAME_MAX = 64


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
    _expect_available(probe)


@case(
    "the call `accounts`",
    "Each account of a lookup has its own balance, whatever the order of the names and the gaps between them.",
    "The ledger's results are paired with the names by position, although it sorts them or leaves some out.",
)
def lookup_order(probe: Probe) -> None:
    probe.begin(11)
    probe.set_balances({probe.second: 22, SUSPENSE: 33})
    known = list(probe.balances)
    for names in (known[::-1], sorted(known), [name for real in known for name in (_unknown(), real)], known[:1]):
        found = {name: account.balance_minor for name, account in probe.accounts(names).items()}
        if found != (expected := {name: probe.balances[name] for name in names if name in known}):
            raise Failure(f"expected the balances {expected}", [f"accounts({names})"], [str(found)])


@case(
    "rules 6 and 7",
    "A large transfer between any two of the accounts is applied and listed, and only an overdraft is refused.",
    "The list is read from the history of some accounts only, the own accounts have limits, or funds are checked"
    " only for a transfer to suspense.",
)
def all_pairs(probe: Probe) -> None:
    probe.begin()
    start, names = probe.begin_list(), list(probe.balances)
    for debit, credit in permutations(names, 2):
        transfer, back = probe.new(debit, credit, AMOUNT_MAX), probe.new(credit, debit, AMOUNT_MAX)
        if debit in (probe.first, probe.second, SUSPENSE):
            probe.expect((probe.new(debit, credit, 1), "insufficient_funds"))
            probe.apply(
                probe.new(CLEARING, debit, AMOUNT_MAX), transfer, back, probe.new(debit, CLEARING, AMOUNT_MAX)
            )
        else:
            probe.apply(transfer, back)
    probe.check_list(start)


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
    "The funds are checked before the id is looked up, or a duplicate is an error.",
)
def repeat(probe: Probe) -> None:
    probe.begin(300)
    debit, credit = probe.new(probe.first, SUSPENSE, 300), probe.new(CLEARING, probe.second, 40)
    for each in (debit, debit, debit, credit, credit):
        probe.apply(each)
    probe.apply(probe.new(CLEARING, probe.second, 40), credit, probe.new(CLEARING, probe.second, 40), debit)


@case(
    "rule 2",
    "Every digit of an id counts, and nothing but the id makes a transfer a repeat.",
    "The id is shortened, or stored as a number or as a UUID with version bits, or duplicates are recognized by"
    " their reference or their content.",
)
def distinct_ids(probe: Probe) -> None:
    probe.begin()
    start, digits = probe.begin_list(), f"{secrets.randbelow(10**30):032}"
    transfer = probe.new(CLEARING, probe.first, 40, id=digits)
    probe.apply(transfer)
    # These differ from the first id in one bit each. Leading zeros must come back in the list.
    probe.apply(*(replace(transfer, id=f"{int(digits, 16) ^ 1 << bit:032x}") for bit in range(128)))
    probe.check_list(start)


@case(
    "rule 2",
    "A refusal is final: after a deposit, the same id is still refused, for the same reason.",
    "Only applied transfers are stored, or the refusal is rolled back, or some refusals return before the insert,"
    " or the reason is not stored.",
)
def refusal_is_final(probe: Probe) -> None:
    probe.begin()
    probe.expect((short := probe.new(probe.first, SUSPENSE, 100), "insufficient_funds"))
    probe.set_balances({probe.first: 100})
    for _ in range(2):
        probe.expect((short, "insufficient_funds"))
    # An id that was stored keeps its reason, and cannot be used for another transfer.
    for changes in ({"credit": _unknown()}, {"debit": _unknown()}, {"currency": _other_currency(probe)}):
        valid = probe.new(CLEARING, probe.first, 5)
        probe.send([refused := replace(valid, **changes)])  # type: ignore[arg-type]
        probe.attempt([valid])
        probe.send([short, refused])
    probe.check_balances(["refused transfers, and then valid ones under the same ids"])


@case(
    "rule 3",
    "An id that comes again with any field changed is an error, and changes nothing.",
    "The stored answer is returned without comparing all five fields, or the mismatch is answered as a refusal, or"
    " the error leaves a transaction open or half done, or the new content overwrites the stored content.",
)
def other_content(probe: Probe) -> None:
    probe.begin(1000)
    probe.set_balances({probe.second: 1000})
    start = probe.begin_list()
    for amount_minor in (10, 5000):
        original = probe.new(probe.first, SUSPENSE, amount_minor)
        original = replace(original, reference=original.reference.ljust(_REFERENCE_MAX - 1, "x"))
        probe.send([original])
        for changed in (
            replace(original, debit=probe.second),
            replace(original, credit=CLEARING),
            replace(original, debit=SUSPENSE, credit=probe.first),
            replace(original, debit=_unknown()),
            replace(original, credit=_unknown()),
            replace(original, amount_minor=11),
            replace(original, amount_minor=amount_minor - 1),
            replace(original, amount_minor=amount_minor + 2**32),
            replace(original, currency=_other_currency(probe)),
            replace(original, reference=f"{original.reference}."),
            replace(original, reference=f"{original.reference} "),
            replace(original, reference=original.reference.upper()),
        ):
            probe.attempt([changed])
            probe.check_balances(describe([changed]))
        # Whether the failed call has applied its other transfer is open, but it must take effect once.
        probe.attempt([other := probe.new(CLEARING, probe.second, 7), changed])
        probe.apply(other)
        probe.check_list(start)
        probe.send([original])


@case(
    "the errors",
    "A malformed transfer fails the call, and no answer is stored for its id.",
    "The amount is not checked to be positive, or the accounts to differ, or the ledger's rejection is answered"
    " as a refusal.",
)
def malformed(probe: Probe) -> None:
    probe.begin(100)
    for changes in ({"amount_minor": 0}, {"amount_minor": -5}, {"credit": probe.first}):
        valid = probe.new(probe.first, SUSPENSE, 5)
        probe.attempt([invalid := replace(valid, **changes)])
        if valid.id in probe.answered:
            raise Failure("expected an error", describe([invalid]), [probe.answered[valid.id][1] or "applied"])
        probe.apply(valid)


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
    "rules 1 and 2",
    "A long list keeps its order, its refusals and its repeats, from the first transfer to the last.",
    "The list is split into parts, which run in parallel, or whose refusals are numbered from the start of the"
    " part.",
)
def long_mixed_list(probe: Probe) -> None:
    probe.begin(50)
    start, route = probe.begin_list(), [probe.first, SUSPENSE, probe.second, SUSPENSE]
    steps = list[tuple[Transfer, Refusal | None]]()
    while len(steps) < PAGE - 6:
        steps.append((probe.new(route[0], route[1], 50), APPLIED))
        if len(steps) % 7 == 0:
            steps.append((probe.new(route[0], CLEARING, 1), "insufficient_funds"))
        if len(steps) % 97 == 0:
            steps.append((probe.new(CLEARING, _unknown(), 1), "account_not_found"))
        route = [*route[1:], route[0]]
    for _ in range(2):
        probe.expect(*steps, steps[0], steps[7])
    probe.check_list(start)


@case(
    "the refusals",
    "A transfer in another currency is refused as `currency_mismatch`.",
    "The currency is not compared with that of the accounts, or one that the ledger does not know is an error.",
)
def currency(probe: Probe) -> None:
    probe.begin(100)
    for debit, credit in ((probe.first, SUSPENSE), (CLEARING, probe.first), (CLEARING, SETTLEMENT)):
        probe.expect((probe.new(debit, credit, 10, currency=_other_currency(probe)), "currency_mismatch"))
    rare = "ISK" if probe.target.currency == "KWD" else "KWD"
    probe.expect((probe.new(CLEARING, probe.first, 10, currency=rare), "currency_mismatch"))


@case(
    "the refusals",
    "An account in another currency is shown with that currency, and refuses every transfer with an own account.",
    "The currency is compared with a setting, or with that of only one of the two accounts.",
)
def foreign_account(probe: Probe) -> None:
    name = probe.test_account("foreign")
    probe.begin()
    account = probe.accounts([name]).get(name)
    if account is None or account.currency == probe.target.currency:
        problem = f"expected an account that is not in {probe.target.currency}"
        raise Failure(problem, [f"accounts([{name!r}])"], [str(account or "no account")])
    for code in (probe.target.currency, account.currency):
        probe.expect((probe.new(CLEARING, name, 10, currency=code), "currency_mismatch"))
        probe.expect((probe.new(name, SUSPENSE, 1, currency=code), "currency_mismatch", "insufficient_funds"))


@case(
    "rule 4",
    "With a hold or an overdraft, exactly `available_minor` can be debited.",
    "The lookup or the check of funds uses the balance, and ignores the ledger's own holds or overdrafts.",
)
def held_funds(probe: Probe) -> None:
    name = probe.test_account("held")
    probe.begin()
    probe.apply(probe.new(CLEARING, name, 100))
    account = probe.accounts([name]).get(name)
    if account is None or account.available_minor in (account.balance_minor, 0) or account.available_minor < 0:
        problem = "expected a positive available amount that is not the balance"
        raise Failure(problem, [f"a credit of 100, and then accounts([{name!r}])"], [str(account or "no account")])
    probe.expect((probe.new(name, SUSPENSE, account.available_minor + 1), "insufficient_funds"))
    probe.apply(
        probe.new(name, SUSPENSE, account.available_minor), probe.new(SUSPENSE, name, account.available_minor)
    )
    probe.apply(probe.new(name, CLEARING, 100))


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
    "The lookup uses LIKE, a pattern or a collation that ignores case, puts the name into its SQL or a URL, drops"
    " the @, or looks in a JavaScript object instead of a Map.",
)
def similar_names(probe: Probe) -> None:
    probe.begin(100)
    name = probe.first
    similar = [name.upper(), f"{name[:-1]}_", f"{name[:-1]}.", f"{name[:-1]}%", name[:-1], f"{name[:63]} "]
    similar += [SUSPENSE.upper(), *(each[1:] for each in OWN_ACCOUNTS), "constructor", "x' OR ''='", 'x"\\']
    similar += [
        f"{name[:63]}x",
        f" {name[:63]}",
        f"{name[:60]}@OWN",
        f"{name[:62]}?x",
        f"./{name[:62]}",
        "*",
        "..",
    ]
    similar += [f"%{ord(name[0]):02x}{name[1:62]}", f"{name[:63]}\N{COMBINING ACUTE ACCENT}", "__proto__"]
    for each in similar:
        if each and each not in probe.target.accounts.names:
            _expect_unknown(probe, each)


@case(
    "rule 5",
    "An account that the institution has not linked does not exist for the connector.",
    "Accounts are found by the ledger's own name or number, so a new user could spend the account of that name.",
)
def unlinked_account(probe: Probe) -> None:
    name = probe.test_account("unlinked")
    probe.begin(100)
    _expect_unknown(probe, name)


@case(
    "the refusals",
    "A closed account is shown as closed, and refuses credits and debits.",
    "Only the status of the debited account is checked, or closed accounts are left out of the lookup.",
)
def closed_account(probe: Probe) -> None:
    name = probe.test_account("closed")
    probe.begin()
    _expect_status(probe, name, "closed")
    probe.expect((probe.new(CLEARING, name, 10), "account_closed"))
    probe.expect((probe.new(name, SUSPENSE, 1), "account_closed", "insufficient_funds"))


@case(
    "rules 2 and 5",
    "A newly linked account works at once, under exactly its name, and its earlier refusals remain final.",
    "Links are cached, `account_not_found` is not stored, or a name is shortened or loses its punctuation.",
)
def new_account(probe: Probe) -> None:
    probe.require("open")
    probe.begin()
    name = f"kit.{secrets.token_hex(8)}_0-".ljust(_NAME_MAX, "z")
    _expect_unknown(probe, name)
    earlier = [transfer for transfer, refusal in probe.answered.values() if refusal]
    _open(probe, name)
    probe.apply(probe.new(CLEARING, name, 10))
    probe.send(earlier)
    probe.apply(probe.new(name, CLEARING, 10))
    for similar in (
        name[:-1],
        f"{name[:-1]}y",
        name.replace(".", "_"),
        name.replace("-", "_"),
        name.replace(".", ""),
    ):
        _expect_unknown(probe, similar)


@case(
    "rules 2 and 7",
    "Closing an account takes effect at once, and changes neither an earlier answer nor the list.",
    "The status is checked before the id is looked up, or is cached, or `account_closed` is not stored. Or the"
    " list omits closed accounts, or shows the closure.",
)
def closing_account(probe: Probe) -> None:
    probe.require("open", "close")
    probe.begin()
    start = probe.begin_list()
    _open(probe, name := f"kit-{secrets.token_hex(8)}")
    earlier = [probe.new(CLEARING, name, 10), probe.new(name, SUSPENSE, 11), probe.new(name, SUSPENSE, 10)]
    probe.expect((earlier[0], APPLIED), (earlier[1], "insufficient_funds"), (earlier[2], APPLIED))
    listed = probe.check_list(start)
    probe.run_command("close", ACCOUNT=name)
    _expect_status(probe, name, "closed")
    for transfer in earlier:
        probe.send([transfer])
        probe.attempt([replace(transfer, amount_minor=12)])
    probe.expect((refused := probe.new(SUSPENSE, name, 10), "account_closed"))
    probe.attempt([replace(refused, credit=probe.first)])
    probe.expect((refused, "account_closed"), (probe.new(SUSPENSE, UNAPPLIED, 10), APPLIED))
    expect_unchanged(listed, probe.check_list(start), "the command `close`")


@case(
    "rule 2 and the refusals",
    "An account is frozen and unfrozen at once, and neither changes an earlier answer.",
    "The status is cached or not checked, or it is checked before the id is looked up.",
)
def frozen_account(probe: Probe) -> None:
    probe.require("freeze", "unfreeze")
    probe.begin(100)
    start, first = probe.begin_list(), probe.first
    earlier = [probe.new(first, SUSPENSE, 10), probe.new(first, SUSPENSE, 91), probe.new(CLEARING, first, 5)]
    probe.expect((earlier[0], APPLIED), (earlier[1], "insufficient_funds"), (earlier[2], APPLIED))
    try:
        probe.run_command("freeze", ACCOUNT=probe.first)
        _expect_status(probe, probe.first, "frozen")
        probe.expect((debit := probe.new(probe.first, SUSPENSE, 10), "account_frozen"))
        probe.expect((probe.new(CLEARING, probe.first, 10), APPLIED, "account_frozen"))
        probe.expect((probe.new(first, CLEARING, 10), "account_frozen"))
        probe.send(earlier)
        probe.check_list(start)
    finally:
        probe.run_command("unfreeze", ACCOUNT=probe.first)
    probe.expect((debit, "account_frozen"), (probe.new(probe.first, SUSPENSE, 10), APPLIED))
    _expect_status(probe, first, "active")
    probe.check_list(start)


@case(
    "rules 4 and 7",
    "A cash withdrawal shows in the balance and in the check of funds at once, and is not listed.",
    "The connector keeps balances of its own, lists the ledger's whole journal, or removes the other business"
    " from a page after the limit has been applied.",
)
def other_business(probe: Probe) -> None:
    withdraw = probe.command("withdraw")
    probe.begin(100)
    start = probe.begin_list()
    probe.run_command("withdraw", ACCOUNT=probe.first, AMOUNT_MINOR=30)
    probe.balances[probe.first] -= 30
    probe.check_balances([f"the command `withdraw`, for 30 from {probe.first}"])
    probe.expect((probe.new(probe.first, SUSPENSE, 71), "insufficient_funds"))
    _expect_available(probe)
    probe.apply(probe.new(CLEARING, probe.second, 1))
    _expect_first_page(probe, start, "a withdrawal")
    if withdraw(ACCOUNT=probe.first, AMOUNT_MINOR=71):
        raise CannotRun("`commands.withdraw` has exited with 0 for more than the balance")


@case(
    "rule 7",
    "An applied transfer is listed once, from the moment of its answer, and a refused one is not listed.",
    "The list includes refusals, has a row for each side or each repeat, or comes from a replica or a queue.",
)
def listing(probe: Probe) -> None:
    probe.begin()
    start, listed = probe.begin_list(), list[Posting]()
    for amount_minor in (1, 29, 57, 2**31 + 1, AMOUNT_MAX - 1):
        credit, back = (
            probe.new(CLEARING, probe.first, amount_minor),
            probe.new(probe.first, CLEARING, amount_minor),
        )
        for transfers in ([credit], [probe.new(probe.second, SUSPENSE, 1), back], [credit]):
            probe.send(transfers)
            earlier, listed = listed, probe.check_list(start)
            expect_unchanged(earlier, listed, "further transfers and repeats")


@case(
    "rule 7",
    "A reference of 1 to 255 characters comes back unchanged, and is not interpreted.",
    "The column is too short, or the text is trimmed, escaped, split at a separator, changed in case, or parsed.",
)
def references(probe: Probe) -> None:
    probe.begin()
    start, printable = probe.begin_list(), "".join(map(chr, range(32, 127)))
    for template in ("{}" + (printable * 3)[: _REFERENCE_MAX - 32], " {}  a ", "{} %s $1 ? \\n &amp; %20 NULL"):
        probe.apply(
            probe.new(CLEARING, probe.first, 1, reference=template.replace("{}", secrets.token_hex(16), 1))
        )
        probe.check_list(start)
    probe.apply(
        *(probe.new(CLEARING, probe.first, 1, reference=text) for text in ("0", "007", "1e3", "null", "{}"))
    )
    # A node's references look like these, and share their beginning. They must have no effect of their own.
    prefix = f"{uuid4()} {probe.first} 1"
    for text in (
        f"{prefix} hold",
        f"{prefix} end",
        f"{prefix} end in place of {probe.first}",
        f"correction {uuid4()}",
    ):
        probe.expect(
            (probe.new(probe.second, SUSPENSE, 1, reference=text), "insufficient_funds"),
            (probe.new(CLEARING, probe.first, 1, reference=text), APPLIED),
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
    nearby = (position - gap for position in (*positions[:8], *positions[-2:]) for gap in (0, 1))
    beyond = (min(positions[-1] + gap, BALANCE_MAX) for gap in (1, 2**32, BALANCE_MAX))
    for after in (start, *nearby, *beyond):
        for limit in (1, 7):
            expected = [each for each in postings if each.position > after][:limit]
            if (page := probe.page(after, limit)) != expected:
                problem = f"expected the transfers at {[each.position for each in expected]}, as listed before"
                got = [f"{each.position}: {each.transfer.id}" for each in page] or ["an empty page"]
                raise Failure(problem, [f"transfers(after={after}, limit={limit})"], got)
    start = probe.begin_list()
    probe.send([probe.new(probe.second, SUSPENSE, 1) for _ in range(PAGE)])
    probe.apply(probe.new(CLEARING, probe.first, 1))
    _expect_first_page(probe, start, f"{PAGE} refusals")


@case(
    "rule 1",
    "An amount or a balance beyond 2**53 is exact, or else the transfer is refused as `declined`.",
    "A JavaScript number or a floating-point column rounds it, or an overflow is an error, which the node would"
    " repeat for ever.",
)
def huge_amounts(probe: Probe) -> None:
    probe.begin()
    start = probe.begin_list()
    lists = [
        [probe.new(SETTLEMENT, probe.first, minor) for minor in amounts_minor]
        for amounts_minor in ([2**53 + 1], [AMOUNT_MAX - 1] * 11, [2**62 + 1] * 2, [BALANCE_MAX])
    ]
    # In these two lists, only the credited or only the debited account would leave its range.
    lists.append([probe.new(debit, probe.first, 2**62 + 1) for debit in (SETTLEMENT, UNAPPLIED)])
    lists.append([probe.new(SETTLEMENT, credit, 3 * 2**61) for credit in (probe.first, probe.second)])
    for sent in lists:
        try:
            probe.expect(*((each, APPLIED, "declined") for each in sent))
        finally:
            _reverse(probe, sent)
        probe.send(sent)  # A transfer that was declined would fit now.
    probe.expect((probe.new(probe.first, SUSPENSE, BALANCE_MAX), "insufficient_funds", "declined"))
    probe.check_list(start)


def _open(probe: Probe, name: str) -> None:
    probe.run_command("open", ACCOUNT=name)
    _expect_status(probe, name, "active")


def _expect_available(probe: Probe) -> None:
    for name, account in probe.accounts([probe.first, probe.second]).items():
        if account.available_minor != account.balance_minor:
            raise Failure("expected all of the balance to be available", [f"accounts([{name!r}])"], [str(account)])


def _expect_first_page(probe: Probe, start: int, unlisted: str) -> None:
    """Require that a page of one transfer is full, although something that is not listed precedes the transfer."""
    if (page := probe.page(start, 1)) != probe.check_list(start)[:1]:
        sent = [f"{unlisted}, a transfer, and then transfers(after={start}, limit=1)"]
        raise Failure("expected that transfer", sent, [str(page or "an empty page")])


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
        raise Failure(
            f"expected an account that is {status}", [f"accounts([{name!r}])"], [str(account or "no account")]
        )


def _unknown() -> str:
    return f"nobody-{secrets.token_hex(8)}"


def _other_currency(probe: Probe) -> str:
    return "USD" if probe.target.currency == "EUR" else "EUR"


CASES = [each for each in globals().values() if isinstance(each, Case)]
