"""The names that the library gives to the values of the protobuf enums, and to the types of event."""

from collections.abc import Iterable, Mapping
from typing import Literal

from interbank.errors import OutcomeUnknown
from interbank.v1 import access_pb2
from interbank.v1 import payment_pb2 as pb

OutcomeName = Literal["pending", "committed", "declined"]
OUTCOMES: dict[int, OutcomeName] = {
    pb.OUTCOME_PENDING: "pending",
    pb.OUTCOME_COMMITTED: "committed",
    pb.OUTCOME_DECLINED: "declined",
}


class EnumNames(dict[int, str]):
    """Maps the numbers of a protobuf enum to their names, in lower case and without ``prefix``.

    If a newer gateway sends a number that this release does not know, its name is the last word of the prefix
    followed by the number, as in ``reason_99``.
    """

    def __init__(self, values: Iterable[tuple[str, int]], prefix: str, *, unspecified: str = "") -> None:
        super().__init__({number: name.removeprefix(prefix).lower() for name, number in values})
        self[0] = unspecified
        self._noun = prefix.lower().split("_")[-2]

    def __missing__(self, number: int) -> str:
        return f"{self._noun}_{number}"


REASONS = EnumNames(pb.DeclineReason.items(), "DECLINE_REASON_")
KINDS = EnumNames(pb.TransactionKind.items(), "TRANSACTION_KIND_")
PAYMENT_KINDS = {number: kind for number, kind in KINDS.items() if 0 < number <= pb.TRANSACTION_KIND_OPEN}
"""The kinds that a history can have."""
EVENT_TYPES = frozenset(
    [f"{kind}.{end}" for kind in PAYMENT_KINDS.values() for end in ("committed", "declined")]
    + [f"payment_request.{change}" for change in ("created", "paid", "cancelled", "expired")]
    + [f"mandate.{change}" for change in ("created", "declined", "revoked")]
)
EVENT_TYPE_RULE = "must be a type of event, such as payment.committed, refund.declined or payment_request.paid"
DIRECTIONS = EnumNames(pb.Direction.items(), "DIRECTION_", unspecified="unspecified")
_ROLES = EnumNames(access_pb2.Role.items(), "ROLE_", unspecified="unspecified")
AUTHORIZATION_STATES = EnumNames(pb.AuthorizationState.items(), "AUTHORIZATION_STATE_")
PAYEE_KINDS = EnumNames(pb.PayeeKind.items(), "PAYEE_KIND_")
ACCOUNT_STATUSES = EnumNames(pb.AccountStatus.items(), "ACCOUNT_STATUS_")


def describe_role(role: int) -> str:
    """Return the name of an ``interbank.v1.Role`` value, such as ``customer``, ``operator`` or ``auditor``."""
    return _ROLES[role]


def require_known_outcome(outcome: int) -> OutcomeName:
    """Return the name of the outcome in a response. Raises `OutcomeUnknown` if this release does not know it.

    Callers rely on a result being committed or declined, and would mistake a third value for one of those two.
    """
    if outcome not in OUTCOMES:
        raise OutcomeUnknown(f"this client does not know the gateway's outcome {outcome}: upgrade the client")
    return OUTCOMES[outcome]


def number_of(name: str, names: Mapping[int, str]) -> int:
    """Return the enum number that has this name in an `EnumNames` mapping.

    Raises ValueError for an unknown name.
    """
    numbers = {each: number for number, each in names.items() if each not in ("", "pending")}
    if name not in numbers:
        raise ValueError(f"must be one of {', '.join(numbers)}")
    return numbers[name]
