"""The shell's language: each line is a command, or a mistake reported with an example of the correct form."""

import re
import shlex
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta

from interbank.names import is_bank_name, is_user_name, split_account
from orchestrator.shell.commands import (
    CancelItem,
    Choose,
    Command,
    LogIn,
    LogOut,
    Pay,
    Plain,
    ShowBalance,
    ShowHistory,
    ShowPayment,
    ShowStatement,
    Watch,
)
from orchestrator.shell.statement import Period

HISTORY_COUNT = 20
_HISTORY_MAX = 500
_PERIOD = re.compile(r"([0-9]{4})-([0-9]{2})(?:-([0-9]{2}))?")

HELP = """\
login [USER]                                 log in; asks for the password
balance [BANK]                               your balance at one bank, or at all
pay USER@BANK AMOUNT from BANK [memo "..."]  pay from your account at a bank
history [-n COUNT]                           your payments, newest first
payment ID                                   one payment
statement [2026-12 | 2026-12-31]             your accounts this month, or then
outbox ls | send | cancel ID                 payments made here, and waiting
watch [--for 10s]                            show new payments as they arrive
balance, history, statement ... of USER      of another user, for auditors
password                                     change it; ends your other logins
logins                                       where you are logged in
logout [everywhere]                          end this login, or all of yours
menu                                         the menu; its numbers work, too
help, quit"""

MENU = """\
1  login
2  pay
3  balance
4  history
5  logout"""


_TYPED = {
    "amount_minor": "amount",
    "new_password": "new password",
    "payee_account": "payee",
    "payer_account": "payer",
    "payment_id": "ID",
}
_FIELD = re.compile(rf"\b(?:{'|'.join(_TYPED)})(?=:| differs)")


class Mistake(Exception):
    """A line that is not a valid command; the message shows the correct form."""


def name_as_typed(said: str) -> str:
    """Return a refusal with the names of request fields replaced by the parts of a line that people type."""
    return _FIELD.sub(lambda found: _TYPED[found[0]], said)


def parse(line: str) -> Command | None:
    """Return the command in a line, None if it is empty; raises `Mistake`."""
    if line.lstrip().startswith("#"):
        return None  # A comment. Elsewhere # is an ordinary character, since many memos are like invoice#42.
    try:
        line.encode()
    except UnicodeEncodeError as error:
        raise Mistake("this line is not valid UTF-8") from error
    try:
        words = shlex.split(line)
    except ValueError as error:
        raise Mistake('a closing quote is missing; write: memo "bob\'s rent"') from error
    if not words:
        return None
    name, arguments = words[0].lower(), words[1:]
    if name.isascii() and name.isdigit() and not arguments:
        return _choose(name)
    reader = _READERS.get(name)
    if reader is None:
        raise Mistake(f"there is no command {words[0][:40]!r}; `help` lists all")
    return reader(arguments)


def _choose(text: str) -> Choose:
    number = _read_number(text)
    if not 1 <= number <= 5:
        raise Mistake(f"there is no {text[:40]} in the menu; `menu` shows it")
    return Choose(number)


def _read_number(text: str) -> int:
    """Return a whole number of at most 6 digits; 0 for anything else."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 6 else 0


def _read_login(words: list[str]) -> LogIn:
    if len(words) > 1 or (words and not is_user_name(words[0])):
        raise Mistake("write: login alice")
    return LogIn(words[0] if words else "")


def _read_logout(words: list[str]) -> LogOut:
    if words not in ([], ["everywhere"]):
        raise Mistake("write: logout, or logout everywhere")
    return LogOut(everywhere=bool(words))


def _split_subject(words: list[str]) -> tuple[list[str], str]:
    """Take ``of USER`` off the end of a command; the user is empty if nobody is named."""
    if len(words) >= 2 and words[-2].lower() == "of":
        return words[:-2], read_user(words[-1])
    return words, ""


def _read_balance(words: list[str]) -> ShowBalance:
    words, user = _split_subject(words)
    bank = words[0].upper() if words else ""
    if len(words) > 1 or (bank and not is_bank_name(bank)):
        raise Mistake("write: balance, or balance HDFC")
    return ShowBalance(bank, user)


def read_account(text: str) -> str:
    """Return the account in ``text``, with the bank in capitals; raises `Mistake`."""
    user, _, bank = text.strip().partition("@")
    account = f"{user}@{bank.upper()}"
    if split_account(account) is None:
        raise Mistake(f"{text[:40]!r} is not an account like bob@HDFC")
    return account


def read_bank(text: str) -> str:
    """Return the bank in ``text``, in capitals; raises `Mistake`."""
    bank = text.strip().upper()
    if not is_bank_name(bank):
        raise Mistake(f"{text[:40]!r} is not a bank like ICICI")
    return bank


def read_user(text: str) -> str:
    """Return the user in ``text``; raises `Mistake`."""
    user = text.strip()
    if not is_user_name(user):
        raise Mistake(f"{text[:40]!r} is not a user like alice")
    return user


def _read_pay(words: list[str]) -> Pay:
    form = 'write: pay bob@HDFC 1000 from ICICI memo "rent"'
    memo = ""
    if len(words) == 6 and words[4].lower() == "memo":
        memo = words[5]
    elif len(words) != 4:
        raise Mistake(form)
    payee, amount, preposition, bank = words[:4]
    if preposition.lower() != "from":
        raise Mistake(form)
    try:
        return Pay(read_account(payee), amount, read_bank(bank), memo)
    except Mistake as error:
        raise Mistake(f"{error}; {form}") from error


def _read_history(words: list[str]) -> ShowHistory:
    words, user = _split_subject(words)
    if not words:
        return ShowHistory(HISTORY_COUNT, user)
    count = _read_number(words[1]) if len(words) == 2 and words[0] == "-n" else 0
    if not 1 <= count <= _HISTORY_MAX:
        raise Mistake(f"write: history, or history -n 50 (at most {_HISTORY_MAX})")
    return ShowHistory(count, user)


def _read_payment(words: list[str]) -> ShowPayment:
    words, user = _split_subject(words)
    if len(words) != 1:
        raise Mistake("write: payment 01890a5d-ac96-774b-bcce-b302099a8057")
    return ShowPayment(words[0].lower(), user)


def _read_statement(words: list[str]) -> ShowStatement:
    words, user = _split_subject(words)
    words = words or [f"{datetime.now().astimezone():%Y-%m}"]
    match = _PERIOD.fullmatch(words[0]) if len(words) == 1 else None
    try:
        if match is not None:
            return ShowStatement(_find_period(int(match[1]), int(match[2]), int(match[3] or 0)), user)
    except (ValueError, OverflowError):
        pass  # no such date
    raise Mistake("write: statement 2026-12, or statement 2026-12-31")


def _find_period(year: int, month: int, day: int) -> Period:
    """Return a day, or a whole month if ``day`` is 0, from midnight to midnight in local time."""
    begins = datetime(year, month, day or 1)
    ends = begins + timedelta(days=1) if day else begins.replace(year + month // 12, month % 12 + 1)
    return Period(begins.astimezone(), ends.astimezone())


def _read_outbox(words: list[str]) -> Command:
    match words:
        case [] | ["ls"]:
            return Plain.LIST_OUTBOX
        case ["send"]:
            return Plain.SEND_OUTBOX
        case ["cancel", payment_id]:
            return CancelItem(payment_id.lower())
        case _:
            raise Mistake("write: outbox ls, outbox send, or outbox cancel ID")


def _read_watch(words: list[str]) -> Watch:
    if words[:1] == ["--for"] and len(words) == 2:
        words = words[1:]
    seconds = _read_number(words[0].removesuffix("s")) if len(words) == 1 else 0
    if words and not seconds:
        raise Mistake("write: watch, or watch --for 10s")
    return Watch(float(seconds))


def _plain(command: Command) -> Callable[[list[str]], Command]:
    def read(words: list[str]) -> Command:
        if words:
            # Not repeated: after `password`, they are one.
            raise Mistake("this command takes no arguments")
        return command

    return read


_READERS: dict[str, Callable[[list[str]], Command]] = {
    "login": _read_login,
    "logout": _read_logout,
    "password": _plain(Plain.CHANGE_PASSWORD),
    "logins": _plain(Plain.LIST_LOGINS),
    "balance": _read_balance,
    "pay": _read_pay,
    "history": _read_history,
    "payment": _read_payment,
    "statement": _read_statement,
    "outbox": _read_outbox,
    "watch": _read_watch,
    "menu": _plain(Plain.SHOW_MENU),
    "help": _plain(Plain.HELP),
    "?": _plain(Plain.HELP),
    "quit": _plain(Plain.QUIT),
    "exit": _plain(Plain.QUIT),
}

COMMAND_WORDS = tuple(name for name in _READERS if name.isalpha())
"""The words that can start a line."""

_FURTHER_WORDS = {
    "balance": ("of",),
    "history": ("-n", "of"),
    "logout": ("everywhere",),
    "outbox": ("ls", "send", "cancel"),
    "pay": ("from", "memo"),
    "payment": ("of",),
    "statement": ("of",),
    "watch": ("--for",),
}


def complete(line: str, banks: Iterable[str]) -> list[str]:
    """Return what the last word of an unfinished line can become."""
    before, _, word = line.lstrip().rpartition(" ")
    candidates = COMMAND_WORDS
    if before:
        command = before.split()[0].lower()
        user, at, _ = word.rpartition("@")
        places = [f"{user}{at}{bank}" for bank in banks] if command in ("balance", "pay") else []
        candidates = (*_FURTHER_WORDS.get(command, ()), *places)
    return [each for each in candidates if each.lower().startswith(word.lower())]
