"""The directory of accounts: which exist according to users.json, and their IBANs and their banks' BICs."""

from collections.abc import Mapping

from interbank.names import fold_bank, normalize_bank, normalize_bic, normalize_iban, normalize_user
from interbank.sanitize import quote
from nodes.gateway.auth.users import Users


class Directory:
    """Kept across terms. ``bics`` has the normalized BIC of each bank that has one."""

    def __init__(self, users: Users, bics: Mapping[str, str]) -> None:
        self._bics = bics
        self._banks = {bic: bank for bank, bic in bics.items()}
        self.use_users(users)

    def use_users(self, users: Users) -> None:
        """Replace all accounts."""
        self._users = users
        self.bics = {bank: "" for user in users.values() for bank in user.banks} | dict(self._bics)
        """The BIC of every bank, which is empty if it has none."""
        self._ibans = {iban: f"{name}@{bank}" for name, user in users.items() for bank, iban in user.ibans.items()}

    def resolve(self, text: str) -> str:
        """Return user@BANK for ``user@BANK``, ``user@bic:BIC`` or ``iban:IBAN``. Raises ValueError."""
        if fold_bank(text[:5]) == "IBAN:":
            if (iban := normalize_iban(text[5:])) not in self._ibans:
                raise ValueError(f"no account has the IBAN {iban}")
            return self._ibans[iban]
        name, _, bank = text.partition("@")
        if not bank:
            raise ValueError(f"{quote(text)} is not an account: write user@BANK, such as bob@HDFC")
        if fold_bank(bank[:4]) == "BIC:":
            if (bic := normalize_bic(bank[4:])) not in self._banks:
                raise ValueError(f"no bank has the BIC {bic}")
            bank = self._banks[bic]
        name, bank = normalize_user(name), normalize_bank(bank)
        if name not in self._users or bank not in self._users[name].banks:
            raise ValueError(f"there is no account {name}@{bank}")
        return f"{name}@{bank}"

    def identify(self, account: str) -> tuple[str, str]:
        """Return the IBAN and the BIC of user@BANK. Each is empty if there is none."""
        name, _, bank = account.partition("@")
        return self._users[name].ibans.get(bank, "") if name in self._users else "", self._bics.get(bank, "")
