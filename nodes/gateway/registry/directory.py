"""The account directory, which looks up accounts in the registry by user name, IBAN or BIC."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from interbank.names import fold_bank, normalize_bank, normalize_bic, normalize_iban, normalize_user
from interbank.sanitize import quote
from nodes.core.users.banks import Bank
from nodes.storage.registry_tables import RegistryReader


class AccountDetails(NamedTuple):
    """An account's IBAN, its bank's BIC and its owner's merchant name. A missing value is an empty string."""

    iban: str
    bic: str
    merchant_name: str


async def describe_accounts(
    reader: RegistryReader, banks: Mapping[str, Bank], accounts: Collection[str]
) -> dict[str, AccountDetails]:
    """Return the details of each account, given as ``user@BANK``, or as ``@BANK`` for the bank itself."""
    users = await reader.load_users({account.partition("@")[0] for account in accounts}) if accounts else {}

    def describe(name: str, bank: str) -> AccountDetails:
        bic = banks[bank].bic if bank in banks else ""
        if (user := users.get(name)) is None or (account := user.account_at(bank)) is None:
            return AccountDetails("", bic, "")
        return AccountDetails(account.iban, bic, user.merchant.name if user.merchant else "")

    return {account: describe(*account.split("@")) for account in accounts}


async def resolve_accounts(
    reader: RegistryReader, banks: Mapping[str, Bank], texts: Sequence[str]
) -> list[str | ValueError]:
    """Resolve each of the ``texts`` to an account in the form user@BANK, or to an error if it matches none.

    A text can have the form ``user@BANK``, ``user@bic:BIC`` or ``iban:IBAN``.
    """
    by_bic = {bank.bic: name for name, bank in banks.items() if bank.bic}
    wanted = [_parse(text, by_bic) for text in texts]
    names = {each[0] for each in wanted if isinstance(each, tuple)}
    names.update(await reader.find_ibans([each for each in wanted if isinstance(each, str)]))
    # The index of IBANs only finds the candidates. Their records, which the hash chain covers, decide.
    accounts: dict[tuple[str, str] | str, list[str]] = {}
    for user in (await reader.load_users(names)).values():
        for account in user.accounts:
            for key in ((user.name, account.bank), account.iban) if account.bank in banks else ():
                accounts.setdefault(key, []).append(f"{user.name}@{account.bank}")

    def find(key: tuple[str, str] | str) -> str | ValueError:
        if len(found := accounts.get(key, [])) == 1:  # an IBAN has two while an apply is moving it
            return found[0]
        is_iban = isinstance(key, str)
        return ValueError(f"no account has the IBAN {key}" if is_iban else f"there is no account {'@'.join(key)}")

    return [each if isinstance(each, ValueError) else find(each) for each in wanted]


def _parse(text: str, by_bic: Mapping[str, str]) -> tuple[str, str] | str | ValueError:
    """Return the user and the bank, or an IBAN."""
    try:
        if fold_bank(text[:5]) == "IBAN:":
            return normalize_iban(text[5:])
        name, _, bank = text.partition("@")
        if not bank:
            return ValueError(f"{quote(text)} is not an account: write user@BANK, such as bob@HDFC")
        if fold_bank(bank[:4]) == "BIC:":
            if (bic := normalize_bic(bank[4:])) not in by_bic:
                return ValueError(f"no bank has the BIC {bic}")
            bank = by_bic[bic]
        return normalize_user(name), normalize_bank(bank)
    except ValueError as error:
        return error
