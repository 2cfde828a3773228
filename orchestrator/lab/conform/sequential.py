"""The cases that make one call at a time. In these cases, a call may fail only if the contract requires it."""

import secrets
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import permutations
from uuid import uuid4

from interbank.connector import CLEARING, OWN_ACCOUNTS, SETTLEMENT, SUSPENSE, UNAPPLIED, Posting, Refusal, Transfer
from interbank.money import AMOUNT_MAX
from nodes.core.ledger import BALANCE_MAX
from nodes.core.own_ledger.outbox import PAGE
from orchestrator.lab.conform.probe import (
    APPLIED,
    CannotRun,
    Case,
    Failure,
    Probe,
    case,
    describe,
    expect_unchanged,
)

_REFERENCE_MAX = 255
_NAME_MAX = 64


@case(
    "rules 5 and 6",
    "A lookup returns the test accounts and the four internal accounts, even among 1,000 names, and omits"
    " unknown names.",
    "One of the internal accounts has not been created or linked. Or an unknown name causes an error, or is"
    " returned as an empty account.",
)
def accounts(probe: Probe) -> None:
    known = list(probe.read_balances())
    found = probe.accounts([*(_unknown() for _ in range(PAGE - len(known))), *known])
    if sorted(found) != sorted(known):
        got = [f"{len(found)} accounts: {sorted(found)[:10]}"]
        raise Failure(f"expected exactly {known}", [f"{PAGE} names, ending with the expected accounts"], got)
    for name, account in found.items():
        if (account.currency, account.status) != (probe.target.currency, "active"):
            problem = f"expected an active account in {probe.target.currency}"
            raise Failure(problem, [f"accounts([{name!r}])"], [str(account)])
    if found := probe.accounts([name := _unknown()]):
        raise Failure("expected no account", [f"accounts([{name!r}])"], [str(found[name])])


@case(
    "rule 1",
    "A transfer immediately lowers the balance of `debit` and raises the balance of `credit`, for every pair of"
    " accounts that the node uses.",
    "Debit and credit are swapped, or the sign of a balance is reversed, as for an asset account. Or balances"
    " are read from a cache.",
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
    "the `accounts` call",
    "A lookup returns the correct balance for each account, regardless of the order of the names and of any"
    " unknown names among them.",
    "The connector matches the ledger's results to the requested names by position, but the ledger sorts the"
    " results or omits some.",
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
    "A large transfer between any two accounts is applied and listed, and is refused only if it would overdraw"
    " an account.",
    "The list of transfers is built from the history of only some accounts, the internal accounts have limits,"
    " or funds are checked only for transfers to the suspense account.",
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
    "The suspense and clearing accounts start at 0, so each balance equals the sum of the account's listed"
    " transfers.",
    "One of these accounts has an opening balance, or another system posts to it. A bug found by an earlier run"
    " may also have left the difference behind, so try again with an empty test ledger.",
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
            raise Failure(
                "a balance does not equal the sum of the listed transfers", ["transfers(), from 0 to the end"], got
            )


@case(
    "rule 4",
    "A customer can spend their entire balance, but not one minor unit more.",
    "The ledger allows overdrafts, the comparison is off by one, or the connector raises an error instead of"
    " returning a refusal.",
)
def funds(probe: Probe) -> None:
    probe.begin(500)
    probe.expect((probe.new(probe.first, SUSPENSE, 501), "insufficient_funds"))
    probe.apply(probe.new(probe.first, SUSPENSE, 500))
    probe.expect((probe.new(probe.first, SUSPENSE, 1), "insufficient_funds"))


@case(
    "rule 6",
    "The clearing, settlement and unapplied accounts may have a negative balance, but the suspense account may"
    " not.",
    "The funds check is skipped for every account whose name starts with @, or only for the clearing account.",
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
    "Amounts are converted to floating-point numbers or 32-bit integers, or a decimal column has too few digits.",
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
    "A repeated transfer receives the same answer as the first time, and moves no money.",
    "The connector checks the funds before it looks up the transfer ID, or treats a duplicate as an error.",
)
def repeat(probe: Probe) -> None:
    probe.begin(300)
    debit, credit = probe.new(probe.first, SUSPENSE, 300), probe.new(CLEARING, probe.second, 40)
    for each in (debit, debit, debit, credit, credit):
        probe.apply(each)
    probe.apply(probe.new(CLEARING, probe.second, 40), credit, probe.new(CLEARING, probe.second, 40), debit)


@case(
    "rule 2",
    "Every digit of a transfer ID is significant, and only the ID determines whether a transfer is a repeat.",
    "The ID is truncated, or stored as a number or as a UUID whose version bits are overwritten. Or duplicates"
    " are detected by their reference or content.",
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
    "A refusal is final: even after a deposit, the same transfer ID is refused again for the same reason.",
    "Only applied transfers are stored, the refusal is rolled back, some refusals are returned before they are"
    " stored, or the reason for a refusal is not stored.",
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
    probe.check_balances(["refused transfers, and then valid transfers with the same IDs"])


@case(
    "rule 3",
    "Reusing a transfer ID with any field changed causes an error, and changes nothing in the ledger.",
    "The connector returns the stored answer without comparing all five fields, or reports the mismatch as a"
    " refusal. Or the error leaves a database transaction open or half done, or the new content overwrites the"
    " stored content.",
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
    "the rules on errors",
    "A malformed transfer makes the call fail, and no answer is stored for its ID.",
    "The connector does not check that the amount is positive or that the two accounts differ, or it reports the"
    " ledger's validation error as a refusal.",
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
    "The transfers in a list are applied in order, and each transfer sees the effect of the earlier ones.",
    "Balances are read only once for the whole list, or the transfers are sorted, netted or run in parallel.",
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
    "A refused transfer changes nothing, and does not affect the other transfers in its list.",
    "The first refusal aborts or rolls back the whole list, or the debit is booked before the credit has been"
    " checked.",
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
    "A transfer that appears twice in one list is answered twice, but applied only once.",
    "The connector looks up all IDs once before it processes the list, and does not track the IDs that it adds"
    " while processing.",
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
    "A list of 1,000 transfers with references of the maximum length is answered in time, even when it is"
    " repeated.",
    "The server limits request bodies to 100 kB or reads only the first chunk, an SQL statement has too many"
    " parameters, or each transfer is committed separately.",
)
def long_list(probe: Probe) -> None:
    probe.begin()
    transfers = probe.round_trips(CLEARING, probe.first, PAGE // 2)
    transfers = [replace(each, reference=each.reference.ljust(_REFERENCE_MAX, "x")) for each in transfers]
    for _ in range(2):
        probe.apply(*transfers)


@case(
    "rules 1 and 2",
    "Ordering, refusals and repeats are handled correctly throughout a long list of transfers.",
    "The list is split into chunks that run in parallel, or the index of a refusal is counted from the start of"
    " its chunk instead of the start of the list.",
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
    "the rules on refusals",
    "A transfer in a different currency from its accounts is refused with `currency_mismatch`.",
    "The transfer's currency is not compared with the accounts' currency, or a currency that the ledger does not"
    " know causes an error.",
)
def currency(probe: Probe) -> None:
    probe.begin(100)
    for debit, credit in ((probe.first, SUSPENSE), (CLEARING, probe.first), (CLEARING, SETTLEMENT)):
        probe.expect((probe.new(debit, credit, 10, currency=_other_currency(probe)), "currency_mismatch"))
    rare = "ISK" if probe.target.currency == "KWD" else "KWD"
    probe.expect((probe.new(CLEARING, probe.first, 10, currency=rare), "currency_mismatch"))


@case(
    "the rules on refusals",
    "An account in another currency is returned with that currency, and every transfer between it and the"
    " internal accounts is refused.",
    "The transfer's currency is compared with a configured currency, or with only one of the two accounts.",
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
    "If an account has a hold or an overdraft, at most `available_minor` can be debited, and that full amount is"
    " accepted.",
    "The lookup or the funds check uses the balance, and ignores the ledger's own holds or overdrafts.",
)
def held_funds(probe: Probe) -> None:
    name = probe.test_account("held")
    probe.begin()
    probe.apply(probe.new(CLEARING, name, 100))
    account = probe.accounts([name]).get(name)
    if account is None or account.available_minor in (account.balance_minor, 0) or account.available_minor < 0:
        problem = "expected a positive available amount that differs from the balance"
        raise Failure(problem, [f"a credit of 100, and then accounts([{name!r}])"], [str(account or "no account")])
    probe.expect((probe.new(name, SUSPENSE, account.available_minor + 1), "insufficient_funds"))
    probe.apply(
        probe.new(name, SUSPENSE, account.available_minor), probe.new(SUSPENSE, name, account.available_minor)
    )
    probe.apply(probe.new(name, CLEARING, 100))


@case(
    "rule 5",
    "A transfer from or to an unknown account is refused with `account_not_found`, and does not create the"
    " account.",
    "Accounts are created on first use, or an update that matches no row is treated as successful.",
)
def unknown_account(probe: Probe) -> None:
    probe.begin(100)
    _expect_unknown(probe, _unknown())
    _expect_unknown(probe, f"@{_unknown()}")


@case(
    "rule 5",
    "Account names are compared exactly, character for character.",
    "The lookup uses LIKE, a pattern or a case-insensitive collation. Or it inserts the name into SQL or a URL"
    " without escaping it, drops the @, or uses a JavaScript object instead of a Map.",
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
    "An account that the institution has not linked to a user is invisible through the connector.",
    "Accounts are looked up by the ledger's internal name or number, so a new user who chooses that name could"
    " spend the account's money.",
)
def unlinked_account(probe: Probe) -> None:
    name = probe.test_account("unlinked")
    probe.begin(100)
    _expect_unknown(probe, name)


@case(
    "the rules on refusals",
    "A closed account is reported as closed, and both credits and debits to it are refused.",
    "Only the status of the debited account is checked, or the lookup omits closed accounts.",
)
def closed_account(probe: Probe) -> None:
    name = probe.test_account("closed")
    probe.begin()
    _expect_status(probe, name, "closed")
    probe.expect((probe.new(CLEARING, name, 10), "account_closed"))
    probe.expect((probe.new(name, SUSPENSE, 1), "account_closed", "insufficient_funds"))


@case(
    "rules 2 and 5",
    "A newly linked account works immediately and only under its exact name. Transfers that were refused before"
    " it was linked stay refused.",
    "Links are cached, `account_not_found` refusals are not stored, or names are truncated or lose their"
    " punctuation.",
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
    "Closing an account takes effect immediately, and does not change earlier answers or the list of transfers.",
    "The account's status is cached, or is checked before the transfer ID is looked up, or `account_closed`"
    " refusals are not stored. Or the list omits the transfers of closed accounts, or includes the closure"
    " itself.",
)
def closing_account(probe: Probe) -> None:
    probe.require("open", "close")
    probe.begin()
    start = probe.begin_list()
    name, earlier = _open_and_use(probe)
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
    "rules 2, 5 and 7",
    "Unlinking an account takes effect immediately, and does not change earlier answers or the list of transfers.",
    "The link is cached, or is checked before the transfer ID is looked up. Or the list finds the names of a"
    " transfer's accounts through the current links.",
)
def unlinking_account(probe: Probe) -> None:
    probe.require("open", "unlink")
    probe.begin()
    start = probe.begin_list()
    name, earlier = _open_and_use(probe)
    listed = probe.check_list(start)
    probe.run_command("unlink", ACCOUNT=name)
    for transfer in earlier:
        probe.send([transfer])
        probe.attempt([replace(transfer, amount_minor=12)])
    _expect_unknown(probe, name)
    expect_unchanged(listed, probe.check_list(start), "the command `unlink`")


@case(
    "rule 2 and the rules on refusals",
    "Freezing or unfreezing an account takes effect immediately, and does not change earlier answers.",
    "The account's status is cached, is not checked, or is checked before the transfer ID is looked up.",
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
    "A cash withdrawal immediately affects the balance and the funds check, but does not appear in the list of"
    " transfers.",
    "The connector keeps its own copy of the balances, lists the ledger's entire journal, or filters out the"
    " ledger's other postings after it has applied the page limit.",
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
        raise CannotRun("`commands.withdraw` exited with code 0, although the amount exceeded the balance")


@case(
    "rule 7",
    "An applied transfer is listed exactly once, as soon as it has been answered. A refused transfer is not"
    " listed.",
    "The list includes refused transfers, has a row for each side of a transfer or for each repeat, or is read"
    " from a replica or a queue that lags behind.",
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
    "A reference of 1 to 255 characters is returned unchanged, and its content has no effect on the transfer.",
    "The column is too short, or the reference is trimmed, escaped, split at a separator, converted to another"
    " case, or parsed.",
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
    "A page starts with the first position greater than `after`, and is shorter than the limit only at the end"
    " of the list.",
    "`after` is used as an offset or compared with >=, refusals are filtered out after the limit has been"
    " applied, the limit is capped below 1,000, or positions are sorted as text.",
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
    "An amount or a balance above 2**53 is either handled exactly or refused with `declined`.",
    "A JavaScript number or a floating-point column rounds the value. Or an overflow causes an error instead of"
    " a refusal, so the node would retry the transfer forever.",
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


def _open_and_use(probe: Probe) -> tuple[str, list[Transfer]]:
    """Open an account, and return its name with a credit, a refused debit and a debit that empties it."""
    _open(probe, name := f"kit-{secrets.token_hex(8)}")
    sent = [probe.new(CLEARING, name, 10), probe.new(name, SUSPENSE, 11), probe.new(name, SUSPENSE, 10)]
    probe.expect((sent[0], APPLIED), (sent[1], "insufficient_funds"), (sent[2], APPLIED))
    return name, sent


def _expect_available(probe: Probe) -> None:
    for name, account in probe.accounts([probe.first, probe.second]).items():
        if account.available_minor != account.balance_minor:
            raise Failure("expected the entire balance to be available", [f"accounts([{name!r}])"], [str(account)])


def _expect_first_page(probe: Probe, start: int, unlisted: str) -> None:
    """Require that a page of one transfer is full, although something that is not listed precedes the transfer."""
    if (page := probe.page(start, 1)) != probe.check_list(start)[:1]:
        sent = [f"{unlisted}, a transfer, and then transfers(after={start}, limit=1)"]
        raise Failure("expected the page to contain that transfer", sent, [str(page or "an empty page")])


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
