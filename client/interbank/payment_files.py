"""A payment file that has been read, and the errors that reject a file as a whole."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from interbank import pain
from interbank.errors import InvalidArgument
from interbank.sanitize import validate_memo

REFERENCE_MAX = 35


class Mistake(NamedTuple):
    """A mistake that makes a payment file invalid."""

    line: int
    """The number of the line that contains the mistake, counted from 1."""
    code: str
    """The ISO 20022 status reason code of the mistake, such as ``AM12`` for an invalid amount."""
    message: str
    """A description of the mistake that you can show to a person."""


class Instruction(NamedTuple):
    """One payment in a payment file."""

    line: int
    """The number of the line on which the payment begins, counted from 1."""
    payer: str
    """The account to debit, written as ``user@BANK``, ``user@bic:BIC`` or ``iban:IBAN``."""
    payee: str
    """The account to credit, written as ``user@BANK``, ``user@bic:BIC`` or ``iban:IBAN``."""
    amount_minor: int
    """The amount in minor units."""
    currency: str
    """The currency, as an ISO 4217 code."""
    memo: str
    """The note that both parties see, or an empty string."""
    end_to_end_id: str
    """The payer's reference, or an empty string."""
    instruction_id: str
    """The payment's ``InstrId`` in a pain.001 file, or an empty string."""
    batch_id: str
    """The ``PmtInfId`` of the payment's batch in a pain.001 file. It is empty for a CSV file."""
    creditor_reference: str = ""
    """The payee's own reference from its invoice, or an empty string."""
    date: str = ""
    """The requested execution date (``ReqdExctnDt``) in a pain.001 file. It is empty for a CSV file."""


class Agent(NamedTuple):
    """The bank that a pain.001 file specifies for an ``account``. ``role`` is ``payer`` or ``payee``."""

    role: str
    account: str
    member_id: str
    bic: str


@dataclass(frozen=True)
class PaymentFile:
    """A payment file that `read_payment_file` has read and validated. Pass it to `Client.pay_file` to pay it.

    Whether the accounts exist, and whether their banks and the execution dates are acceptable, depends on the
    cluster. These checks are made only when the file is paid.
    """

    name: str
    """The name that identifies the file, which is the ``MsgId`` of a pain.001 file or the key of a CSV file."""
    sha256: bytes
    """The SHA-256 hash of the file's content, as 32 bytes."""
    format: str
    """The format of the file, which is a pain.001 version such as ``"pain.001.001.03"``, or else ``"csv"``."""
    currency: str
    """The currency of all payments in the file, as an ISO 4217 code."""
    instructions: Sequence[Instruction] = field(repr=False)
    """The payments, in the order in which they appear in the file.

    Each item is a named tuple whose fields include ``line``, ``payer``, ``payee``, ``amount_minor``, ``currency``,
    ``memo``, ``end_to_end_id`` and ``creditor_reference``.
    """
    ignored: Sequence[str] = ()
    """The elements of a pain.001 file whose content is neither used nor passed on, such as ``UltmtCdtr``."""
    dates: Sequence[tuple[int, str]] = field(default=(), repr=False)
    """The requested execution dates (``ReqdExctnDt``) in a pain.001 file, as ``(line, text)`` pairs."""
    agents: Mapping[Agent, int] = field(default_factory=dict, repr=False)
    """Maps each bank that a pain.001 file specifies for an account to the line on which it first appears."""

    @property
    def count(self) -> int:
        """The number of payments in the file, which is at least 1."""
        return len(self.instructions)

    @property
    def total_minor(self) -> int:
        """The total of all payments in the file, in minor units."""
        return sum(each.amount_minor for each in self.instructions)


class InvalidFile(InvalidArgument):
    """A payment file contains mistakes, so the whole file was rejected and this call made none of its payments."""

    def __init__(self, mistakes: Iterable[tuple[int, str, str]], name: str = "", format: str = "") -> None:  # noqa: A002
        self.mistakes = sorted({Mistake(*each) for each in mistakes})[: pain.MISTAKES_MAX]
        """Up to 20 mistakes, ordered by line.

        Each is a named tuple with a ``line`` number, an ISO 20022 reason ``code`` and a ``message``.
        """
        self.name = name
        """The ``MsgId`` of a pain.001 file or the key of a CSV file. It is empty if it could not be determined."""
        self.format = format
        """``"csv"`` or a version such as ``"pain.001.001.03"``. It is empty if it could not be determined."""
        violations = [(f"line {each.line}", each.message) for each in self.mistakes]
        super().__init__("\n".join(map(": ".join, violations)), violations)

    def __reduce__(self) -> tuple[object, ...]:
        # By default, pickle would pass the message in place of the mistakes.
        return type(self), (self.mistakes, self.name, self.format), vars(self)

    def report(self) -> bytes | None:
        """Return an ISO 20022 pain.002 status report that rejects the file and lists its mistakes.

        Returns:
            The XML document in UTF-8, or None for a CSV file and for a file without a readable ``MsgId``.
        """
        if self.format == "csv" or not self.name or check_text(self.name, REFERENCE_MAX):
            return None
        reasons = "".join(pain.reason(code, f"line {line}: {message}") for line, code, message in self.mistakes)
        return pain.status_report(self.name, self.format, f"<GrpSts>RJCT</GrpSts>{reasons}")


class DuplicateFile(InvalidFile):
    """Rows of a payment file repeat payments that the user has already made.

    The first of the ``mistakes`` describes the repetition, and the others are the first lines that were paid. If
    you really intend to make the payments again, call `Client.pay_file` with ``force=True``.
    """


class UnderfundedFile(InvalidFile):
    """The unpaid rows of a payment file exceed the available balance of their account.

    Each of the ``mistakes`` describes one such account. Add money and submit the same file again, or call
    `Client.pay_file` with ``allow_partial=True`` to have the rows that do not fit declined.
    """

    has_started = False
    """Whether an earlier call has already sent some rows of this file."""

    def report(self) -> bytes | None:
        """Like `InvalidFile.report`, but None if ``has_started``, because a rejection would deny those rows."""
        return None if self.has_started else super().report()


def check_text(text: str, length_max: int) -> str:
    """Return why the gateway would reject a memo or a reference, or nothing."""
    if len(text) > length_max:
        return f"must have at most {length_max} characters, but has {len(text)}"
    try:
        validate_memo(text)
    except ValueError as error:
        return str(error)
    return ""
