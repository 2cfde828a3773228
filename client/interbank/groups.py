"""Payment groups: several payments from one account, called *legs*, of which either all commit or none does."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Self
from uuid import UUID

from interbank.arguments import key_text, new_payment_id, parse_key
from interbank.connection import REQUEST_BYTES_MAX
from interbank.enums import OUTCOMES, REASONS, OutcomeName, require_known_outcome
from interbank.errors import InvalidArgument, NotFound, invalid_field
from interbank.group_ids import (
    GROUP_ID_PREFIX,
    GROUP_ID_RULE,
    LEGS_MAX,
    LEGS_MIN,
    format_group_id,
    is_leg_id,
    list_leg_ids,
    parse_group_id,
)
from interbank.models import Amount, PaymentOrder, PaymentView
from interbank.names import normalize_account, split_account
from interbank.payment_rules import check_metadata, check_reference_text, check_terms
from interbank.v1 import payment_group_pb2 as pb


@dataclass(frozen=True, slots=True)
class GroupOrder(Amount):
    """A payment group that you intend to pay, for use with `Outbox` and `Client.send_group`.

    Build an order with `create`, which validates the legs.
    """

    payment_id: str
    """The group's idempotency key in the form of a UUID."""
    payer_account: str
    """The account that all legs debit, written as ``user@BANK``."""
    amount_minor: int
    """The total of the legs in minor units, such as paise or cents."""
    currency: str
    """The currency of all legs, as an ISO 4217 code."""
    legs: tuple[PaymentOrder, ...]
    """The payments, each with the payment ID that the group's key determines."""
    idempotency_key: str = field(default="", compare=False)
    """The original text of the idempotency key, as in `PaymentOrder.idempotency_key`."""

    @classmethod
    def create(cls, payments: Iterable[PaymentOrder], *, idempotency_key: UUID | str | None = None) -> Self:
        """Validate payments and return them as a group. This does not contact the gateway.

        Args:
            payments: 2 to 100 payments with the same payer's account and currency, which together take at most
                128 KiB. Create them without idempotency keys, because their payment IDs are replaced.
            idempotency_key: A UUID or any string, such as ``"payroll-2027-01"``. If you omit the key, the group
                receives a new random key.

        Raises:
            InvalidArgument: The key, the group or a leg is invalid. The error's ``violations`` name each field
                with the index of its leg, counted from 0, as in ``legs[2].amount_minor``.
        """
        payment_id = new_payment_id() if idempotency_key is None else _parse_group_key(idempotency_key)
        legs = list(payments)
        try:
            _require_valid_legs(legs)
            order = cls.from_valid_legs(payment_id, key_text(idempotency_key, payment_id), legs)
            if (size := order.to_proto().ByteSize()) > REQUEST_BYTES_MAX:
                rule = f"must take at most {REQUEST_BYTES_MAX} bytes, but take {size}: shorten their metadata"
                raise invalid_field("legs", rule)
        except InvalidArgument as error:
            raise error.for_payment(payment_id) from None
        return order

    @classmethod
    def from_valid_legs(cls, payment_id: str, idempotency_key: str, legs: list[PaymentOrder]) -> Self:
        """Return the group of payments that have been validated earlier, such as those in an outbox."""
        leg_ids = list_leg_ids(UUID(payment_id).bytes, len(legs))
        linked = tuple(_with_id(leg, leg_id) for leg, leg_id in zip(legs, leg_ids, strict=True))
        total_minor = sum(leg.amount_minor for leg in legs)
        return cls(payment_id, legs[0].payer_account, total_minor, legs[0].currency, linked, idempotency_key)

    @property
    def group_id(self) -> str:
        """The ID of the group, which is known even before the gateway has received the group."""
        return format_group_id(UUID(self.legs[0].payment_id).bytes, self.payer_account.partition("@")[0])

    def to_proto(self) -> pb.PayGroupRequest:
        """Convert the order to the protobuf message ``PayGroupRequest``."""
        return pb.PayGroupRequest(
            idempotency_key=self.idempotency_key or self.payment_id,
            payer_account=self.payer_account,
            currency=self.currency,
            legs=[
                pb.Leg(
                    payee_account=leg.payee_account,
                    amount_minor=leg.amount_minor,
                    memo=leg.memo,
                    end_to_end_id=leg.end_to_end_id,
                    creditor_reference=leg.creditor_reference,
                    metadata=leg.metadata,
                )
                for leg in self.legs
            ],
        )


@dataclass(frozen=True, slots=True)
class GroupView(Amount):
    """A payment group, as returned by `Client.get_payment_group`."""

    group_id: str
    """The ID of the group, which begins with ``grp_`` and is unique in the cluster."""
    idempotency_key: str
    """The key with which the group was sent. It is empty if a recovery has lost it, but the key still works."""
    outcome: OutcomeName
    """The outcome of every leg: ``"committed"`` or ``"declined"``, which are final, or ``"pending"``."""
    reason: str
    """Why the leg at ``failed_leg`` was declined, such as ``"insufficient_funds"``, or an empty string."""
    failed_leg: int | None
    """The index in ``legs`` of the leg that failed first, or None unless the group was declined.

    The other legs have the reason ``"other_leg_declined"``, even if they would have failed too.
    """
    legs: tuple[PaymentView, ...]
    """The payments in the order of the request. Each has its own ``transaction_id``."""
    amount_minor: int
    """The total of the legs in minor units, such as paise or cents."""
    currency: str
    """The currency of all legs, as an ISO 4217 code."""

    @classmethod
    def from_proto(cls, group: pb.PaymentGroup, **more: Any) -> Self:
        """Create an instance from the message ``PaymentGroup``. ``more`` contains the fields of a subclass."""
        return cls(
            group_id=group.group_id,
            idempotency_key=group.idempotency_key,
            outcome=OUTCOMES.get(group.outcome, "pending"),
            reason=REASONS[group.reason],
            failed_leg=group.failed_leg if group.HasField("failed_leg") else None,
            legs=tuple(map(PaymentView.from_proto, group.legs)),
            amount_minor=sum(leg.amount_minor for leg in group.legs),
            currency=group.legs[0].currency,
            **more,
        )

    def fulfills(self, order: GroupOrder) -> bool:
        """Return whether every leg matches the order's leg, as in `PaymentView.fulfills`."""
        return len(self.legs) == len(order.legs) and all(
            map(PaymentView.fulfills, self.legs, order.legs, strict=True)
        )


@dataclass(frozen=True, slots=True)
class GroupResult(GroupView):
    """The outcome of a payment group, as returned by `Client.pay_group`.

    It has all the attributes of `GroupView`, and its ``outcome`` is either ``"committed"`` or ``"declined"``.
    """

    replayed: bool = False
    """Whether the gateway returned the outcome of an earlier request with the same idempotency key."""

    @classmethod
    def from_response(cls, response: pb.PayGroupResponse) -> Self:
        """Create an instance from the response of the ``PayGroup`` RPC.

        Raises:
            OutcomeUnknown: The gateway reported an outcome that this release of the library does not know.
        """
        require_known_outcome(response.group.outcome)
        return cls.from_proto(response.group, replayed=response.replayed)


def group_lookup_request(name: UUID | str, user: str) -> pb.GetPaymentGroupRequest:
    """Build the request that looks up a group by its ID or its idempotency key. Raises `InvalidArgument`."""
    if isinstance(name, str) and parse_group_id(name):
        return pb.GetPaymentGroupRequest(group_id=name, user=user)
    return pb.GetPaymentGroupRequest(idempotency_key=_parse_group_key(name), user=user)


@contextmanager
def refusing_mistyped_group_id(name: UUID | str) -> Iterator[None]:
    """Raise `InvalidArgument` in place of `NotFound`, if ``name`` only resembles the ID of a group.

    Any text is a valid key, but "not found" for a mistyped ID would invite the caller to pay again.
    """
    try:
        yield
    except NotFound:
        if str(name).startswith(GROUP_ID_PREFIX) and not parse_group_id(str(name)):
            raise invalid_field("group_id", GROUP_ID_RULE) from None
        raise


def _parse_group_key(key: UUID | str) -> str:
    payment_id = parse_key(key)
    # Either mistake means an existing group, which would be paid a second time.
    if parse_group_id(str(key)):
        raise invalid_field("idempotency_key", "must be the key that you chose, and not the ID of a group")
    if is_leg_id(UUID(payment_id).bytes):
        raise invalid_field("idempotency_key", "must be the key that you chose, and not the ID of a leg")
    return payment_id


def _require_valid_legs(legs: list[PaymentOrder]) -> None:
    if not LEGS_MIN <= len(legs) <= LEGS_MAX:
        raise invalid_field("legs", f"must contain {LEGS_MIN} to {LEGS_MAX} payments, but contains {len(legs)}")
    for index, leg in enumerate(legs):
        if not isinstance(leg, PaymentOrder):
            raise invalid_field(f"legs[{index}]", "is not a payment: make one with PaymentOrder.create(...)")
    violations = [
        (f"legs[{index}]{name and '.'}{name}", rule)
        for index, leg in enumerate(legs)
        for name, rule in _check_leg(leg, legs[0])
    ]
    if violations:
        raise InvalidArgument("; ".join(f"{name}: {rule}" for name, rule in violations), violations)


def _check_leg(leg: PaymentOrder, first: PaymentOrder) -> list[tuple[str, str]]:
    try:
        sent = leg.to_proto()
    except InvalidArgument as error:
        return list(error.violations) or [("", error.message)]
    violations = check_terms((sent.payer_account, sent.payee_account), sent.amount_minor, sent.currency, sent.memo)
    violations += check_reference_text("end_to_end_id", sent.end_to_end_id)
    violations += check_reference_text("creditor_reference", sent.creditor_reference)
    violations += check_metadata(sent.metadata)
    if split_account(sent.payer_account) != split_account(str(first.payer_account)):
        violations.append(("payer_account", f"must be {first.payer_account}, because a group has one payer"))
    if leg.currency != first.currency:
        violations.append(("currency", f"must be {first.currency}, because a group has one currency"))
    # The caller would rely on a key that prevents no second payment.
    if leg.idempotency_key or hasattr(leg, "_has_own_key"):
        violations.append(("idempotency_key", "must be omitted, because the group's key applies to all legs"))
    return violations


def _with_id(leg: PaymentOrder, leg_id: bytes) -> PaymentOrder:
    """Return a leg as the gateway records it, so that it compares equal to its stored and its decided form."""
    return replace(
        leg,
        payment_id=str(UUID(bytes=leg_id)),
        payer_account=normalize_account(leg.payer_account),
        payee_account=normalize_account(leg.payee_account),
        memo=leg.memo or "",
        end_to_end_id=leg.end_to_end_id or "",
        creditor_reference=leg.creditor_reference or "",
        metadata=leg.metadata or {},
    )
