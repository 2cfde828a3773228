"""The mistakes in a payment file that depend on the cluster, or on how the file is to be paid."""

from collections.abc import Iterator, Mapping
from datetime import datetime

from interbank import pain
from interbank.group_ids import LEGS_MAX
from interbank.names import fold_bank
from interbank.payment_files import PaymentFile
from interbank.v1 import file_pb2

Accounts = Mapping[str, file_pb2.ResolvedAccount]
"""Maps each account as the file writes it to what the gateway has made of it."""
Found = Iterator[tuple[int, str, str]]


def find_mistakes(
    file: PaymentFile, accounts: Accounts, user: str, cluster: file_pb2.ResolveAccountsResponse
) -> Found:
    """Yield the line, the ISO 20022 code and the description of each mistake."""
    yield from _find_future_dates(file, datetime.fromisoformat(cluster.local_time))
    yield from _find_wrong_agents(file, accounts, cluster.bics)
    yield from _find_wrong_rows(file, accounts, user, cluster.currency)


def find_group_mistakes(file: PaymentFile, accounts: Accounts) -> Found:
    """Yield the reasons why a file cannot be paid as one group."""
    rule = "a file that is paid all or nothing"
    if file.count > LEGS_MAX:
        line = file.instructions[LEGS_MAX].line
        yield line, "AM18", f"{rule} may have at most {LEGS_MAX} payments, but this one has {file.count:,}"
        return
    payers = [(row.line, payer) for row in file.instructions if (payer := accounts[row.payer].account)]
    for line, payer in payers:
        if payer != (first := payers[0][1]):
            yield line, "AC02", f"payer: must be {first} and not {payer}, because {rule} has one payer's account"


def _find_wrong_rows(file: PaymentFile, accounts: Accounts, user: str, currency: str) -> Found:
    for each in file.instructions:
        payer, payee = accounts[each.payer], accounts[each.payee]
        if each.currency != currency:
            yield each.line, "AM03", f"the currency must be {currency}, not {each.currency}"
        elif payer.error:
            yield each.line, "AC02", f"payer: {payer.error}"
        elif payer.account.partition("@")[0] != user:
            yield each.line, "AG01", f"payer: {each.payer} is not an account of {user}"
        elif payee.error:
            yield each.line, "AC03", f"payee: {payee.error}"
        elif payer.account == payee.account:
            yield each.line, "AC03", f"payee: {payee.account} is also the payer's account"


def _find_future_dates(file: PaymentFile, now: datetime) -> Found:
    for line, date in file.dates:
        if pain.is_future(date, now):
            problem = f"the execution date {date[:40]} is in the future (the cluster's time is {now})"
            advice = "send the file on that date, or change the date"
            yield line, "CH03", f"{problem}, but payments cannot be scheduled; {advice}"


def _find_wrong_agents(file: PaymentFile, accounts: Accounts, bics: Mapping[str, str]) -> Found:
    """Yield a mistake for each agent that is not the bank of its account. ``bics`` has every bank."""
    banks = {bic.ljust(11, "X"): bank for bank, bic in bics.items() if bic}
    for agent, line in file.agents.items():
        if not (bank := accounts[agent.account].account.partition("@")[2]):
            continue
        own_bic, member = bics.get(bank, ""), fold_bank(agent.member_id)
        owner = banks.get(agent.bic.ljust(11, "X"))
        if owner is None:  # it may be the BIC of a branch
            owner = bank if agent.bic[:8] == own_bic[:8] else banks.get(f"{agent.bic[:8]}XXX")
        # Programs add a BIC or a national bank code to every IBAN, which identifies the account by itself.
        is_redundant = agent.account.startswith("iban:") and not owner and not own_bic
        if member in bics and member != bank:
            named = member
        elif agent.bic and owner != bank and not is_redundant:
            named = f"the BIC {agent.bic}, which belongs to {owner or 'no bank in this cluster'}"
        else:
            continue
        problem = f"{agent.role}: {agent.account} is at {bank}, but its agent is {named}"
        yield line, "RC01", f"{problem}; correct the account or the agent"
