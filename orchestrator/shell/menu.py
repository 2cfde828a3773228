"""The questions of the numbered menu, whose answers come from a person or from the next lines of a script."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

import click

from interbank.typed_amounts import read_amount
from nodes.common.errors import CommandError
from orchestrator.shell import parser
from orchestrator.shell.parser import Command, ParseError


@dataclass(frozen=True)
class Menu:
    """Builds commands from answers. After a mistake, a person is asked again, and a script gets `ParseError`."""

    prompt: Callable[[str], str]
    banks: Collection[str]
    currency: str
    is_interactive: bool

    def ask_command(self, number: int, user: str) -> Command:
        """Return the command for a number of `parser.MENU`. ``user`` is empty if nobody has logged in."""
        if number == 1:
            return self.ask_login()
        if self.is_interactive and not user:
            raise CommandError("log in first: type 1")
        match number:
            case 2:
                return self._ask_payment(user)
            case 3:
                bank = self._ask("Bank (empty for all): ", lambda text: text and parser.parse_bank(text))
                return parser.ShowBalance(bank)
            case 4:
                return parser.ShowHistory()
            case _:
                return parser.Simple.LOG_OUT

    def ask_login(self) -> parser.LogIn:
        """Ask who wants to log in."""
        return parser.LogIn(self._ask("User: ", parser.parse_user))

    def _ask_payment(self, user: str) -> parser.Pay:
        choices = ", ".join(self.banks)
        first = self._ask(f"Your bank ({choices}): ", partial(self._parse_first_answer, user))
        if "@" in first:
            return self._ask_payment_to(first)
        payee = self._ask("Recipient (such as bob): ", partial(self._parse_account_or, parser.parse_user))
        if "@" not in payee:
            payee += "@" + self._ask(f"Recipient's bank ({choices}): ", self._parse_bank)
        return parser.Pay(payee, self._ask("Amount: ", self._check_amount), first, memo="")

    def _ask_payment_to(self, payee: str) -> parser.Pay:
        """Continue a payment whose first answer was the payee's account. Scripts rely on this order."""
        amount = self._ask(f"Amount to pay to {payee}: ", self._check_amount)
        bank = self._ask("Your bank: ", self._parse_bank if self.is_interactive else parser.parse_bank)
        return parser.Pay(payee, amount, bank, self.prompt("Memo (optional): "))

    def _ask(self, question: str, parse: Callable[[str], str]) -> str:
        while True:
            try:
                return parse(self.prompt(question))
            except ParseError as error:
                if not self.is_interactive:
                    raise
                click.echo(f"error: {error}", err=True)

    def _parse_first_answer(self, user: str, text: str) -> str:
        answer = self._parse_account_or(self._parse_bank, text)
        # A person who answers "Your bank" with their own account wants to pay from it.
        return answer.removeprefix(f"{user}@") if self.is_interactive else answer

    def _parse_account_or(self, parse: Callable[[str], str], text: str) -> str:
        if "@" not in text:
            return parse(text)
        account = parser.parse_account(text)
        if self.is_interactive:
            self._parse_bank(account.partition("@")[2])
        return account

    def _parse_bank(self, text: str) -> str:
        if (bank := parser.parse_bank(text)) not in self.banks:
            raise ParseError(f"there is no bank {bank!r}; choose one of {', '.join(self.banks)}")
        return bank

    def _check_amount(self, text: str) -> str:
        """Check a person's amount. A script's is checked with the payment, and gets the exit code of `pay`."""
        try:
            if self.is_interactive and read_amount(text, self.currency) <= 0:
                raise ParseError("the amount must be more than 0")
        except ValueError as error:
            raise ParseError(str(error)) from error
        return text
