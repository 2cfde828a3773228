"""The rules that each payment of a file must follow, whatever the file's format."""

import re
from collections.abc import Callable
from hashlib import sha256
from sys import intern

from interbank import pain
from interbank.money import PAYMENT_MAX, format_money, normalize_currency
from interbank.names import normalize_account, normalize_bic, normalize_iban, normalize_user
from interbank.payment_files import REFERENCE_MAX, Instruction, InvalidFile, PaymentFile, check_text
from interbank.sanitize import MEMO_MAX, quote


class TooManyMistakes(Exception):
    """Ends the reading."""


class Payments:
    """Collects the payments of one file, and their mistakes. `add` and `note` raise `TooManyMistakes`.

    ``currency`` applies to the payments that name none. ``read_amount`` takes a line, a text and a currency, and
    returns minor units. ``incomplete_account`` is the format's own message for an account without a bank.
    """

    def __init__(
        self,
        currency: str,
        count_max: int,
        read_amount: Callable[[int, str, str], int],
        incomplete_account: str = "",
    ) -> None:
        self.mistakes: set[tuple[int, str, str]] = set()
        self._default_currency, self._currency = currency, ""
        self._count_max = count_max
        self._read_amount = read_amount
        self._incomplete_account = incomplete_account
        self._accounts: dict[str, str] = {}
        self._instructions: list[Instruction] = []

    def note(self, line: int, code: str, message: str) -> None:
        """Record a mistake, with its ISO 20022 reason code."""
        self.mistakes.add((line, code, message))
        if len(self.mistakes) >= pain.MISTAKES_MAX:
            raise TooManyMistakes

    def add(self, line: int, fields: pain.Fields) -> Instruction:
        """Check one payment, note its mistakes, and return it."""
        if len(self._instructions) == self._count_max:
            self.note(line, "AM18", f"the file has more than {self._count_max:,} payments; split it")
            raise TooManyMistakes
        payer, payee = self._account(*fields["payer"], "payer"), self._account(*fields["payee"], "payee")
        if payer and payer == payee:
            self.note(fields["payee"][0], "AC03", f"the payee {payee} is also the payer; use another account")
        amount_minor = self._amount(*fields["amount"], fields.get("currency", (line, ""))[1])
        texts = self._memo(fields), self._text(fields, "end_to_end_id", REFERENCE_MAX)
        reference = self._text(fields, "creditor_reference", REFERENCE_MAX)
        date = intern(fields.get("date", (line, ""))[1].strip()[:10])
        ids = fields.get("instruction_id", (line, ""))[1], intern(fields.get("batch_id", (line, ""))[1])
        self._instructions.append(
            Instruction(line, payer, payee, amount_minor, self._currency, *texts, *ids, reference, date)
        )
        return self._instructions[-1]

    def finish(self, content: bytes, name: str, file_format: str) -> PaymentFile:
        """Return the file that the payments form. Raises `InvalidFile` if it has mistakes, or no payments."""
        if self.mistakes or not self._instructions:
            raise InvalidFile(self.mistakes or [(1, "AM18", "the file has no payments")], name, file_format)
        return PaymentFile(name, sha256(content).digest(), file_format, self._currency, self._instructions)

    def _memo(self, fields: pain.Fields) -> str:
        """Return the memo, followed by the structured remittance information that has no field of its own."""
        memo = self._text(fields, "memo", MEMO_MAX)
        line, suffix = fields.get("memo_suffix", (0, ""))
        if not (suffix := " ".join(suffix.split())) or f" {suffix} " in f" {memo} ":
            return memo
        if problem := check_text(memo := f"{memo} {suffix}".lstrip(), MEMO_MAX):
            self.note(line, "FF01", f"the memo, which is Ustrd followed by {quote(suffix)} from Strd, {problem}")
        return memo

    def _account(self, line: int, text: str, role: str) -> str:
        if text not in self._accounts:
            try:
                self._accounts[text] = _normalize_account(text)
            except ValueError as error:
                problem = error if {*"@:"} & {*text} else self._incomplete_account or error
                self.note(line, "AC02" if role == "payer" else "AC03", f"{role}: {problem}")
        return self._accounts.get(text, "")

    def _amount(self, line: int, text: str, currency: str) -> int:
        code = "AM03"
        try:
            if not (currency := currency or self._default_currency):
                raise ValueError("the currency is missing; add a column named currency")
            currency = normalize_currency(currency)
            self._currency = self._currency or currency
            if currency != self._currency:
                raise ValueError(
                    f"this payment is in {currency}, but the first payment is in {self._currency}; split the file"
                )
            code = "AM12"
            amount_minor = self._read_amount(line, text, currency)
        except ValueError as error:
            self.note(line, code, str(error))
            return 0
        if amount_minor == 0:
            self.note(line, "AM01", "the amount is zero; remove the payment")
        elif amount_minor > PAYMENT_MAX:
            self.note(line, "AM02", f"a payment must be at most {format_money(PAYMENT_MAX, currency)}")
        return amount_minor

    def _text(self, fields: pain.Fields, name: str, length_max: int) -> str:
        if name not in fields:
            return ""
        line, text = fields[name]
        if len(text := text.strip()) <= length_max and text.isprintable():
            return text
        if problem := check_text(text := " ".join(text.split()), length_max):  # joins wrapped lines
            self.note(line, "FF01", f"the {name} {problem}")
        return text


def _normalize_account(text: str) -> str:
    if match := re.fullmatch("(?is)([^@]*)@bic:(.*)", text):
        return f"{normalize_user(match[1])}@bic:{normalize_bic(match[2])}"
    if match := re.fullmatch(r"(?i)(?:iban[:\s]|(?=[A-Z]{2}[0-9]{2}.))([^@]*)", text):
        return f"iban:{normalize_iban(match[1])}"
    return normalize_account(text)
