"""The shell's command language. `parse` turns a line into a command, or raises `ParseError`.

Words are separated by any kind of whitespace. If a word starts with a quote, it extends to the closing quote. No
other character is special, so backslashes, apostrophes and # are kept as typed.
"""

import re
from calendar import monthrange
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from enum import Enum, auto
from functools import partial
from itertools import takewhile
from typing import Any, cast, get_args

from interbank.api_key_format import contains_api_key
from interbank.api_keys import SCOPES, SCOPES_RULE
from interbank.checkout import RequestStatus
from interbank.errors import InvalidArgument
from interbank.group_ids import LEGS_MAX, LEGS_MIN
from interbank.names import (
    fold_bank,
    fold_user,
    id_from_name,
    is_bank_name,
    is_user_name,
    normalize_account,
    normalize_bank,
    normalize_user,
    payment_id_from_key,
)
from interbank.request_builders import PaymentFilter, filter_to_proto
from interbank.sanitize import quote
from nodes.common.local_time import resolve_time
from nodes.presentation.mandates import PERIODS
from orchestrator.shell.help import TOPICS

MENU = """\
1  login
2  pay
3  balance
4  history
5  logout"""

_HISTORY_MAX = 500
_STATEMENT_FORMATS = ("csv", "camt053", "camt053.08")
_PERIOD = re.compile(r"([0-9]{4})-([0-9]{2})(?:-([0-9]{2}))?")
_STATEMENT_USAGE = "write: statement 2026-12, statement 2026-12-31, or statement 2026-04-01..2027-03-31"
_YEARS = range(1970, 9999)
_APOSTROPHES = "'\u2019"
_QUOTES = {
    '"': '"',
    "'": "'",
    **dict.fromkeys("“”„", '“”"'),
    **dict.fromkeys("\u2018\u2019\u201a", "\u2018\u2019'"),
    **dict.fromkeys("«»", "«»"),
    **dict.fromkeys("\u2039\u203a", "\u2039\u203a"),
    "「": "」",
    "『": "』",
    "\uff02": "\uff02",
}
"""Maps each opening quote to those that close it. Languages pair the typographic ones in different ways."""
_DURATION = re.compile(r"([0-9]{1,7})([smhd])")
_UNITS = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}
_OPTIONS = {"memo": 'memo "..."', "id": "id KEY", "--force": "--force", "for": "for 3d", "of": "of PAYER"}
_OPTIONS |= {"--dry-run": "--dry-run", "--report": "--report PATH", "limit": "limit AMOUNT"}
_OPTIONS |= {"accept": "accept AMOUNT", "--mandate": "--mandate", "--manual": "--manual", "from": "from PAYER"}
_OPTIONS |= {"mandate": "mandate AMOUNT", "per": "per month", "each": "each AMOUNT", "until": "until 2027-12-31"}
_OPTIONS |= {"-n": "-n COUNT", "kind": "kind refund", "outcome": "outcome declined", "with": "with USER"}
_OPTIONS |= {"ref": "ref TEXT", "during": "during 2026-12", "request": "request ID", "under": "under MANDATE"}
_OPTIONS |= {"--encoding": "--encoding windows-1252", "--wide": "--wide"}
_OPTIONS |= {"--all-or-nothing": "--all-or-nothing", "--allow-partial": "--allow-partial"}
_FLAGS = ("--force", "--dry-run", "--mandate", "--manual", "--wide", "--all-or-nothing", "--allow-partial")
_FILE_OPTIONS = ("id", "--dry-run", "--force", "--all-or-nothing", "--allow-partial", "--report", "--encoding")
_REQUEST_OPTIONS = ("memo", "for", "from", "ref", "id", "--manual", "mandate", "per", "each", "until")
_HISTORY_FILTERS = {"kind": "kind", "outcome": "outcome", "with": "counterparty", "ref": "end_to_end_id"}
_HISTORY_FILTERS |= {"request": "request_id", "under": "mandate_id"}
_WORD = re.compile(r"\S+")


class ParseError(Exception):
    """A line is not a valid command. The message shows the correct form."""


class Simple(Enum):
    """The commands without parameters."""

    LOG_OUT = auto()
    LOG_OUT_EVERYWHERE = auto()
    CHANGE_PASSWORD = auto()
    LIST_SESSIONS = auto()
    LIST_OUTBOX = auto()
    SEND_OUTBOX = auto()
    SHOW_MENU = auto()
    QUIT = auto()


@dataclass(frozen=True)
class LogIn:
    """Log in. If ``user`` is empty, the shell prompts for it."""

    user: str = ""


@dataclass(frozen=True)
class Pay:
    """Make a payment. ``amount`` is the text as typed. If ``key`` is empty, a new payment ID is generated."""

    payee_account: str
    amount: str
    from_bank: str
    memo: str
    key: str = ""
    is_forced: bool = False


@dataclass(frozen=True)
class PayGroup:
    """Make several payments from one account, so that either all of them are made or none is."""

    legs: tuple[Pay, ...]
    key: str = ""
    is_forced: bool = False


@dataclass(frozen=True)
class PayFile:
    """Make the payments in a pain.001 file, a CSV file or a workbook.

    ``key`` identifies a CSV file. ``report`` is the path of the report, which by default is written next to the
    file.
    """

    path: str
    key: str = ""
    report: str = ""
    is_dry_run: bool = False
    is_forced: bool = False
    encoding: str = ""
    is_all_or_nothing: bool = False
    allows_partial: bool = False


@dataclass(frozen=True)
class Authorize:
    """Reserve the amount of a payment. Without a ``duration``, the gateway's default applies."""

    payment: Pay
    duration: timedelta | None = None

    @property
    def key(self) -> str:
        """The idempotency key, if the line has one."""
        return self.payment.key

    @property
    def is_forced(self) -> bool:
        """Whether the line has ``--force``."""
        return self.payment.is_forced


@dataclass(frozen=True)
class FollowOn:
    """Refund, capture or void a transaction, or charge a mandate.

    ``original`` is a transaction ID or the user's own idempotency key. It can also identify a payment request,
    which stands for that request's payment. If ``verb`` is ``charge``, ``original`` is the ID of a mandate. If
    ``amount`` is None, the command applies to the whole remaining amount.
    """

    verb: str
    original: str
    amount: str | None = None
    payer: str = ""
    memo: str = ""
    key: str = ""
    is_forced: bool = False


@dataclass(frozen=True)
class Approve:
    """Pay a merchant's request. ``accepted`` is the amount that the line agrees to, as typed."""

    link: str
    from_bank: str
    accepted: str | None = None
    grants_mandate: bool = False

    @property
    def is_answered(self) -> bool:
        """Whether the line states what it approves, so that the user does not have to be asked to confirm."""
        return self.accepted is not None or self.grants_mandate


@dataclass(frozen=True)
class AskedMandate:
    """The terms of the mandate that a request asks for. The amounts are as typed."""

    per_period: str
    period: str
    per_charge: str
    ends_at: datetime | None = None


@dataclass(frozen=True)
class CreateRequest:
    """Create a payment request for the account at ``bank``. ``amount`` may be None only with a ``mandate``."""

    amount: str | None
    bank: str
    description: str = ""
    duration: timedelta | None = None
    payer: str = ""
    end_to_end_id: str = ""
    key: str = ""
    is_manual_capture: bool = False
    mandate: AskedMandate | None = None


@dataclass(frozen=True)
class ShowRequest:
    """Show one of a merchant's requests."""

    key: str
    user: str = ""


@dataclass(frozen=True)
class CancelRequest:
    """Cancel one of the merchant's requests."""

    key: str


@dataclass(frozen=True)
class ListRequests:
    """Show a merchant's newest requests."""

    status: RequestStatus | None = None
    count: int = 20
    user: str = ""


@dataclass(frozen=True)
class ListMandates:
    """Show the mandates that a user has granted or received."""

    user: str = ""


@dataclass(frozen=True)
class RevokeMandate:
    """Revoke a mandate."""

    mandate_id: str


@dataclass(frozen=True)
class CancelPayment:
    """Cancel a payment that was never sent. ``key`` is its transaction ID or its idempotency key."""

    key: str


@dataclass(frozen=True)
class ShowBalance:
    """Show the balance at one bank, or at all banks. An empty ``user`` means the logged-in user."""

    bank: str
    user: str = ""


@dataclass(frozen=True)
class ShowHistory:
    """Show the newest payments. An empty ``user`` means the logged-in user."""

    count: int = 20
    user: str = ""
    conditions: PaymentFilter = field(default_factory=PaymentFilter)
    is_wide: bool = False


@dataclass(frozen=True)
class ShowPayment:
    """Show one payment or payment group. ``key`` is its ID or its idempotency key."""

    key: str
    user: str = ""


@dataclass(frozen=True)
class ShowStatement:
    """Show a statement for each account. Without dates, the statement covers the current month."""

    first: str = ""
    last: str = ""
    time_zone: str = ""
    bank: str = ""
    user: str = ""
    file_format: str = ""


@dataclass(frozen=True)
class Watch:
    """Show new payments as they arrive, for ``seconds``, or until interrupted if ``seconds`` is 0."""

    seconds: float


@dataclass(frozen=True)
class CreateKey:
    """Create an API key. ``limit`` is its daily limit as typed."""

    name: str
    scopes: tuple[str, ...]
    limit: str | None = None
    duration: timedelta | None = None


@dataclass(frozen=True)
class ListKeys:
    """Show the user's API keys."""


@dataclass(frozen=True)
class RevokeKey:
    """Revoke an API key."""

    key_id: str


@dataclass(frozen=True)
class ShowHelp:
    """Explain one command, or list all commands if ``topic`` is empty."""

    topic: str = ""


@dataclass(frozen=True)
class MenuChoice:
    """Run a command of the menu, prompting for its parameters."""

    number: int


Queued = Pay | PayGroup
"""The commands whose payments go through the outbox."""
Order = Queued | Authorize | FollowOn
"""The commands that start a single transaction or a payment group."""
CheckoutCommand = CreateRequest | ShowRequest | CancelRequest | ListRequests | ListMandates | RevokeMandate
Command = (
    Simple
    | LogIn
    | Pay
    | PayGroup
    | PayFile
    | Authorize
    | FollowOn
    | Approve
    | CheckoutCommand
    | CancelPayment
    | ShowBalance
    | ShowHistory
    | ShowPayment
    | ShowStatement
    | Watch
    | CreateKey
    | ListKeys
    | RevokeKey
    | ShowHelp
    | MenuChoice
)


def parse(line: str) -> Command | None:
    """Return the command in a line, or None for an empty line or a comment. Raises `ParseError`."""
    line = line.lstrip("\ufeff")  # the byte order mark of a file, or of each of several that were concatenated
    _refuse_api_key(line)
    if line.lstrip().startswith("#"):
        return None  # elsewhere # is an ordinary character, as in the memo invoice#42
    try:
        line.encode()
    except UnicodeEncodeError as error:
        raise ParseError("this line is not valid UTF-8") from error
    words = _split_words(line)
    if not words:
        return None
    name, arguments = words[0].lower(), words[1:]
    if name.isascii() and name.isdigit() and not arguments:
        if not 1 <= _parse_number(name) <= len(MENU.splitlines()):
            raise ParseError(f"there is no {name[:40]} in the menu; type `menu` to see the choices")
        return MenuChoice(int(name))
    if name in _SIMPLE:
        if arguments:
            raise ParseError("this command takes no arguments")  # not quoted: they may be a password
        return _SIMPLE[name]
    if name not in _PARSERS:
        raise _unknown_command(words[0])
    return _PARSERS[name](arguments)


def _split_words(line: str) -> list[str]:
    words, position = [], 0
    while match := _WORD.search(line, position):
        word, position = match[0], match.end()
        if word[0] in _QUOTES:
            end = _find_closing_quote(line, match.start())
            word, position = line[match.start() + 1 : end], end + 1
        words.append(word)
    return words


def _find_closing_quote(line: str, start: int) -> int:
    """Return the index of the quote that closes the one at ``start``. Errors omit the text: it may be secret."""
    for index in range(start + 1, len(line)):
        if line[index] in _QUOTES[line[start]]:
            if not line[index + 1 : index + 2].strip():
                return index
            if line[index] not in _APOSTROPHES:
                raise ParseError(
                    f"the quote {line[index]} in column {index + 1} ends the quoted text, but no space follows"
                    " it; a backslash does not escape a quote, so nest one kind of quote inside another: memo"
                    " 'the \"May\" rent'"
                )
    raise ParseError(
        f'a closing quote is missing for the {line[start]} in column {start + 1}; write: memo "bob\'s rent"'
    )


def parse_account(text: str) -> str:
    """Return the canonical form of an account. Raises `ParseError`."""
    return _parse_name(normalize_account, text)


def parse_bank(text: str) -> str:
    """Return the canonical name of a bank. Raises `ParseError`."""
    return _parse_name(normalize_bank, text)


def parse_user(text: str) -> str:
    """Return the canonical name of a user. Raises `ParseError`."""
    _refuse_api_key(text)
    return _parse_name(normalize_user, text)


def _refuse_api_key(text: str) -> None:
    """Keep a key out of the history, error messages, memos and the gateway's log of user names."""
    if contains_api_key(text):
        raise ParseError(
            "an API key is secret, and must never be part of a command: write `login USER`, and enter the key"
            " when asked for the password; to revoke a key, pass its ID to `key revoke`"
        )


def _parse_name(normalize: Callable[[str], str], text: str) -> str:
    try:
        return normalize(text.strip())
    except ValueError as error:
        raise ParseError(str(error)) from error


def _parse_number(text: str) -> int:
    """Return a whole number of at most 6 digits, or 0 for anything else."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 6 else 0


def _split_user(words: list[str]) -> tuple[list[str], str]:
    """Remove a trailing ``of USER``; return the other words and the user, who may be empty."""
    if len(words) >= 2 and words[-2].lower() == "of":
        return words[:-2], parse_user(words[-1])
    return words, ""


def _parse_login(words: list[str]) -> Command:
    if len(words) > 1 or (words and not is_user_name(fold_user(words[0]))):
        raise ParseError("write: login alice")
    return LogIn(*map(fold_user, words))


def _parse_logout(words: list[str]) -> Command:
    if words not in ([], ["everywhere"]):
        raise ParseError("write: logout, or logout everywhere")
    return Simple.LOG_OUT_EVERYWHERE if words else Simple.LOG_OUT


def _parse_balance(words: list[str]) -> Command:
    words, user = _split_user(words)
    bank = fold_bank(words[0]) if words else ""
    if len(words) > 1 or (bank and not is_bank_name(bank)):
        raise ParseError("write: balance, or balance HDFC")
    return ShowBalance(bank, user)


def _parse_key(text: str, parse: Callable[[str], str] = id_from_name) -> str:
    try:
        parse(text)
    except ValueError as error:
        raise ParseError(str(error)) from error
    return text


def _parse_id_option(options: dict[str, str]) -> str:
    if "id" in options and "--force" in options:
        raise ParseError("a payment with an id is never made twice; omit --force, and use a new id to pay again")
    return _parse_key(options["id"], payment_id_from_key) if "id" in options else ""


def _parse_pay(verb: str, words: list[str]) -> Command:
    usage = f'write: {verb} bob@HDFC 1000 from ICICI memo "rent"'
    keywords = [word.lower() for word in words]
    if "from" not in keywords[2:-1]:
        raise ParseError(f"a payment needs a payee, an amount, and `from` with your bank; {usage}")
    end = keywords.index("from", 2)
    payee, bank = parse_account(words[0]), parse_bank(words[end + 1])
    amount = _join_amount(words[1:end])
    names = ("memo", "id", "--force") if verb == "pay" else ("memo", "id", "for", "--force")
    options = _parse_options(words[end + 2 :], names, "the bank")
    key = _parse_id_option(options)
    payment = Pay(payee, amount, bank, options.get("memo", ""), key, is_forced="--force" in options)
    if "for" not in options:
        return payment if verb == "pay" else Authorize(payment)
    return Authorize(payment, _parse_duration(options["for"]))


def _parse_pay_group(words: list[str]) -> Command:
    usage = 'write: pay-group bob@HDFC 100 memo "rent" and charlie@SBI 50 from ICICI'
    legs: list[tuple[str, str, str | None]] = []
    separator = "and"
    while separator == "and":
        leg = f"leg {len(legs) + 1}"
        amount = list(takewhile(lambda word: word.lower() not in ("memo", "and", "from"), words[1:]))
        if not amount:
            raise ParseError(f"{leg} needs a payee and an amount; {usage}")
        payee, memo, words = words[0], None, words[1 + len(amount) :]
        if len(words) > 1 and words[0].lower() == "memo":
            memo, words = words[1], words[2:]
        if len(words) < 2 or (separator := words[0].lower()) not in ("and", "from") or "@" in "".join(amount):
            raise ParseError(f"{leg} must be followed by `and` with a payee, or by `from` with your bank; {usage}")
        try:
            legs.append((parse_account(payee), _join_amount(amount), memo))
        except ParseError as error:
            raise ParseError(f"{leg}: {error}") from error
        words = words[1:]
    if not LEGS_MIN <= len(legs) <= LEGS_MAX:
        raise ParseError(f"a group needs {LEGS_MIN} to {LEGS_MAX} payments, but this has {len(legs)}; {usage}")
    bank, options = parse_bank(words[0]), _parse_options(words[1:], ("memo", "id", "--force"), "the bank")
    shared = options.get("memo", "")
    payments = tuple(Pay(payee, amount, bank, shared if memo is None else memo) for payee, amount, memo in legs)
    return PayGroup(payments, _parse_id_option(options), is_forced="--force" in options)


def _parse_duration(text: str) -> timedelta:
    if not (match := _DURATION.fullmatch(text)):
        raise ParseError(f"{quote(text)} is not a duration; write: for 3d, or 12h, 30m or 90s")
    return timedelta(**{_UNITS[match[2]]: int(match[1])})


def _parse_pay_file(words: list[str]) -> Command:
    if not words or words[0].startswith("--") or "\0" in "".join(words):
        raise ParseError("write: pay-file FILE [id KEY] [OPTIONS]; `help pay-file` lists the options")
    options = _parse_options(words[1:], _FILE_OPTIONS, "the file")
    if "--all-or-nothing" in options and "--allow-partial" in options:
        raise ParseError("write either --all-or-nothing or --allow-partial, but not both")
    return PayFile(
        words[0],
        options.get("id", ""),
        options.get("--report", ""),
        "--dry-run" in options,
        "--force" in options,
        options.get("--encoding", ""),
        "--all-or-nothing" in options,
        "--allow-partial" in options,
    )


def _parse_follow_on(verb: str, words: list[str]) -> Command:
    names = ("memo", "id", "of", "--force")
    amount = list(takewhile(lambda word: word.lower() not in names, words[1:]))
    if not words or (amount and verb == "void"):
        raise ParseError(f"write: {verb} ID{'' if verb == 'void' else ' [AMOUNT]'} [of PAYER] [id KEY]")
    options = _parse_options(words[1 + len(amount) :], names, "the ID and the amount")
    payer = parse_user(options["of"]) if "of" in options else ""
    key = _parse_id_option(options)
    part = _join_amount(amount) if amount else None  # an empty text is an invalid amount, not the whole
    return FollowOn(verb, _parse_key(words[0]), part, payer, options.get("memo", ""), key, "--force" in options)


def _parse_charge(words: list[str]) -> Command:
    names = ("memo", "id", "--force")
    amount = list(takewhile(lambda word: word.lower() not in names, words[1:]))
    if not amount or not words[0].strip():
        raise ParseError('write: charge MANDATE AMOUNT [memo "..."] [id KEY]')
    options = _parse_options(words[1 + len(amount) :], names, "the mandate and the amount")
    memo, key = options.get("memo", ""), _parse_id_option(options)
    return FollowOn("charge", _parse_key(words[0]), _join_amount(amount), "", memo, key, "--force" in options)


def _parse_approve(words: list[str]) -> Command:
    if len(words) < 3 or words[1].lower() != "from":
        raise ParseError("write: approve URL from ICICI")
    options = _parse_options(words[3:], ("accept", "--mandate"), "the bank")
    return Approve(words[0], parse_bank(words[2]), options.get("accept"), "--mandate" in options)


def _parse_request(words: list[str]) -> Command:
    if words[:1] == ["create"]:
        return _parse_new_request(words[1:])
    if words[:1] == ["cancel"] and len(words) == 2:
        return CancelRequest(_parse_key(words[1]))
    words, user = _split_user(words)
    count = 20
    if words[-2:-1] == ["-n"]:
        words, count = words[:-2], _parse_count("request ls", words[-1])
    match words:
        case [] | ["ls"]:
            return ListRequests(None, count, user)
        case ["ls", status] if status in get_args(RequestStatus):
            return ListRequests(cast("RequestStatus", status), count, user)
        case ["show", key]:
            return ShowRequest(_parse_key(key), user)
        case _:
            raise ParseError(
                "write: request create 499 to HDFC, request ls [open | paid | cancelled | expired],"
                " request show ID, or request cancel ID"
            )


def _parse_new_request(words: list[str]) -> Command:
    usage = 'write: request create 499 to HDFC memo "Order 17"'
    keywords = [word.lower() for word in words]
    if "to" not in keywords[:-1]:
        raise ParseError(f"a request needs an amount, and `to` with your bank; {usage}")
    end = keywords.index("to")
    options = _parse_options(words[end + 2 :], _REQUEST_OPTIONS, "the bank")
    mandate = _parse_asked_mandate(options)
    if not end and not mandate:
        raise ParseError(f"a request needs an amount, or a mandate; {usage}")
    return CreateRequest(
        _join_amount(words[:end]) if end else None,
        parse_bank(words[end + 1]),
        options.get("memo", ""),
        _parse_duration(options["for"]) if "for" in options else None,
        parse_user(options["from"]) if "from" in options else "",
        options.get("ref", ""),
        _parse_id_option(options),
        "--manual" in options,
        mandate,
    )


def _parse_asked_mandate(options: dict[str, str]) -> AskedMandate | None:
    if not options.keys() & {"mandate", "per", "each", "until"}:
        return None
    if "mandate" not in options or options.get("per") not in PERIODS:
        usage = "write: mandate 1000 per month, optionally followed by: each 500 until 2027-12"
        raise ParseError(f"{usage}; the periods are {', '.join(PERIODS)}")
    usage = "write: until 2027-12-31, or until 2027-12"
    ends_at = _midnight(_parse_days(options["until"], usage)[1], days_later=1) if "until" in options else None
    return AskedMandate(options["mandate"], options["per"], options.get("each", options["mandate"]), ends_at)


def _parse_mandate(words: list[str]) -> Command:
    match _split_user(words):
        case [] | ["ls"], user:
            return ListMandates(user)
        case ["revoke", mandate_id], "":
            return RevokeMandate(mandate_id)
        case _:
            raise ParseError("write: mandate ls, or mandate revoke ID")


def _join_amount(words: list[str]) -> str:
    amount = " ".join(words)  # a symbol or a code may stand apart
    if sum(any(map(str.isdigit, word)) for word in words) > 1:
        raise ParseError(f"{quote(amount)} is more than one number; write the amount without spaces, like 1000.50")
    return amount


def _parse_options(words: list[str], names: tuple[str, ...], after: str) -> dict[str, str]:
    """Return the values of the options with these ``names``, which may come in any order."""
    options: dict[str, str] = {}
    remaining, previous = iter(words), ""
    for word in remaining:
        name = word.lower()
        if name in options:
            raise ParseError(f"`{name}` is given twice; write it once, and put text of several words in quotes")
        if name not in names:
            if word.startswith("#"):
                advice = "a comment needs a line of its own, and a memo of several words needs quotes"
            elif previous in ("memo", "id"):
                advice = f'put several words in quotes: {previous} "May rent"'
            else:
                *others, last = (_OPTIONS[each] for each in names)
                advice = f"only {', '.join(others)} and {last} may follow {after}"
            raise ParseError(f"{quote(word)} is unexpected; {advice}")
        value = "" if name in _FLAGS else next(remaining, None)
        if value is None or value in _FLAGS:
            example = f'{name} "May rent"' if name in ("memo", "id") else _OPTIONS[name]
            raise ParseError(f"`{name}` needs a value after it; write: {example}")
        options[name], previous = value, name
    return options


def _parse_history(words: list[str]) -> Command:
    words, user = _split_user(sorted(words, key=lambda word: word != "--wide"))  # it may also follow `of USER`
    options = _parse_options(words, ("-n", *_HISTORY_FILTERS, "during", "--wide"), "history")
    given: dict[str, Any] = {name: options[word] for word, name in _HISTORY_FILTERS.items() if word in options}
    if "kind" in given:
        given["kind"] = given["kind"].lower().split(",")
    if "during" in options:
        usage = "write: during 2026-12, during 2026-12-31, or during 2026-04-01..2027-03-31"
        first, last = _parse_range(options["during"], usage)
        given |= {"decided_from": _midnight(first), "decided_before": _midnight(last, days_later=1)}
    conditions = cast("PaymentFilter", given)
    try:
        filter_to_proto(conditions)
    except InvalidArgument as error:
        raise ParseError(str(error)) from error
    return ShowHistory(
        _parse_count("history", options.get("-n", "20")), user, conditions, is_wide="--wide" in options
    )


def _parse_count(command: str, text: str) -> int:
    if not 1 <= (count := _parse_number(text)) <= _HISTORY_MAX:
        raise ParseError(f"write: {command}, or {command} -n 50 (at most {_HISTORY_MAX})")
    return count


def _parse_payment(words: list[str]) -> Command:
    words, user = _split_user(words)
    if len(words) != 1:
        raise ParseError('write: payment ID, with an ID from `history`, or payment "rent 2026-12" with your key')
    return ShowPayment(_parse_key(words[0]), user)


def _parse_statement(words: list[str]) -> Command:
    file_format = ""
    if "--format" in words:
        at = words.index("--format")
        file_format, words = "".join(words[at + 1 : at + 2]).lower(), words[:at] + words[at + 2 :]
        if file_format not in _STATEMENT_FORMATS:
            raise ParseError(f"`--format` needs one of {', '.join(_STATEMENT_FORMATS)} after it")
    words, user = _split_user(words)
    options: dict[str, str] = {}
    while len(words) >= 2 and words[-2].lower() in {"at", "in"} - options.keys():
        options[words[-2].lower()], words = words[-1], words[:-2]
    first, last = _parse_range(" ".join(words), _STATEMENT_USAGE) if words else ("", "")
    bank = parse_bank(options["at"]) if "at" in options else ""
    return ShowStatement(first, last, options.get("in", ""), bank, user, file_format)


def _midnight(day: str, days_later: int = 0) -> datetime:
    """Return the start of a day in the cluster's time zone."""
    return resolve_time(date.fromisoformat(day) + timedelta(days_later))


def _parse_range(text: str, usage: str) -> tuple[str, str]:
    """Return the first and the last date of a month, a day, or a range of them."""
    start, dots, end = text.partition("..")
    first, last = _parse_days(start, usage)[0], _parse_days(end if dots else start, usage)[1]
    if last < first:
        raise ParseError(f"{last} is before {first}; {usage}")
    return first, last


def _parse_days(text: str, usage: str) -> tuple[str, str]:
    """Return the first and the last date of a month or a day."""
    match = _PERIOD.fullmatch(text)
    if match is None:
        raise ParseError(f"{text[:40]!r} is not a month or a day; {usage}")
    year, month = int(match[1]), int(match[2])
    if year not in _YEARS:
        raise ParseError(f"{text} is not in the years {_YEARS[0]} to {_YEARS[-1]}; {usage}")
    try:
        first = date(year, month, int(match[3] or 1))
    except ValueError as error:
        raise ParseError(f"{text} is not a valid date; {usage}") from error
    return str(first), str(first if match[3] else first.replace(day=monthrange(year, month)[1]))


def _parse_outbox(words: list[str]) -> Command:
    match words:
        case [] | ["ls"]:
            return Simple.LIST_OUTBOX
        case ["send"]:
            return Simple.SEND_OUTBOX
        case ["cancel", key]:
            return CancelPayment(_parse_key(key))
        case _:
            raise ParseError("write: outbox ls, outbox send, or outbox cancel ID")


def _parse_api_key(words: list[str]) -> Command:
    match words:
        case [] | ["ls"]:
            return ListKeys()
        case ["revoke", key_id]:
            return RevokeKey(key_id)
        case ["create", name, listed, *rest]:
            scopes = tuple(listed.lower().split(","))
            if not SCOPES.keys() >= set(scopes):
                raise ParseError(f"the scopes {SCOPES_RULE}, separated by commas without spaces")
            options = _parse_options(rest, ("limit", "for"), "the scopes")
            if ("pay" in scopes) != ("limit" in options):
                raise ParseError(
                    "a key with the scope pay needs a daily limit, and other keys cannot have one; write: key"
                    " create till pay limit 500"
                )
            duration = _parse_duration(options["for"]) if "for" in options else None
            return CreateKey(name, scopes, options.get("limit"), duration)
        case _:
            raise ParseError('write: key create "web shop" read,refunds, or key ls, or key revoke ID')


def _parse_watch(words: list[str]) -> Command:
    if words[:1] == ["--for"] and len(words) == 2:
        words = words[1:]
    seconds = _parse_number(words[0].removesuffix("s")) if len(words) == 1 else 0
    if words and not seconds:
        raise ParseError("write: watch, or watch --for 10s")
    return Watch(float(seconds))


def _parse_help(words: list[str]) -> Command:
    topic = words[0].lower() if words else ""  # a topic includes its subcommands, so other words are ignored
    if topic and topic not in TOPICS:
        raise _unknown_command(words[0])
    return ShowHelp(topic)


def _unknown_command(word: str) -> ParseError:
    return ParseError(f"there is no command {word[:40]!r}; `help` lists all commands")


_PARSERS: dict[str, Callable[[list[str]], Command]] = {
    "login": _parse_login,
    "logout": _parse_logout,
    "balance": _parse_balance,
    **{verb: partial(_parse_pay, verb) for verb in ("pay", "authorize")},
    **{verb: partial(_parse_follow_on, verb) for verb in ("refund", "capture", "void")},
    "pay-group": _parse_pay_group,
    "pay-file": _parse_pay_file,
    "approve": _parse_approve,
    "request": _parse_request,
    "mandate": _parse_mandate,
    "charge": _parse_charge,
    "history": _parse_history,
    "payment": _parse_payment,
    "statement": _parse_statement,
    "outbox": _parse_outbox,
    "watch": _parse_watch,
    "key": _parse_api_key,
    "help": _parse_help,
    "?": _parse_help,
}
_SIMPLE = {
    "password": Simple.CHANGE_PASSWORD,
    "sessions": Simple.LIST_SESSIONS,
    "menu": Simple.SHOW_MENU,
    "quit": Simple.QUIT,
    "exit": Simple.QUIT,
}
COMMAND_WORDS = tuple(name for name in (*_PARSERS, *_SIMPLE) if name != "?")
_KEYWORDS = {
    "approve": ("from", "accept", "--mandate"),
    "request": ("create", "ls", "show", "cancel", "to", *_REQUEST_OPTIONS, *get_args(RequestStatus)),
    "mandate": ("ls", "revoke"),
    "charge": ("memo", "id", "--force"),
    "balance": ("of",),
    "history": ("-n", *_HISTORY_FILTERS, "during", "--wide", "of"),
    "help": COMMAND_WORDS,
    "key": ("create", "ls", "revoke", "limit", "for", *SCOPES),
    "logout": ("everywhere",),
    "outbox": ("ls", "send", "cancel"),
    "pay": ("from", "memo", "id", "--force"),
    "pay-group": ("and", "from", "memo", "id", "--force"),
    "pay-file": _FILE_OPTIONS,
    "authorize": ("from", "for", "memo", "id", "--force"),
    **dict.fromkeys(("refund", "capture", "void"), ("of", "memo", "id", "--force")),
    "payment": ("of",),
    "statement": ("at", "in", "of", "--format"),
    "watch": ("--for",),
}


def complete(line: str, banks: Iterable[str]) -> list[str]:
    """Return the completions of the last word of an unfinished line."""
    before, _, word = line.lstrip().rpartition(" ")
    candidates = COMMAND_WORDS
    if before:
        command = before.split()[0].lower()
        user, at, _ = word.rpartition("@")
        has_bank = command in ("balance", "pay", "pay-group", "authorize", "approve", "request")
        accounts = [f"{user}{at}{bank}" for bank in banks] if has_bank else []
        candidates = (*_KEYWORDS.get(command, ()), *accounts)
    return [each for each in candidates if each.lower().startswith(word.lower())]
