"""The states of the approval page, and the rules that choose one. `approval` makes the calls.

============== ====================================================== ========================================
State          What the page shows                                    What moves money
============== ====================================================== ========================================
LOGIN          A merchant's payment, to a visitor.                    The button that pays with a passkey.
LOGIN_FIRST    A mandate or a person's account, and only a login.     Nothing.
FORM           The payment, the payer's funds, and the last failure.  The button that pays or tops up.
WAITING        That an approval was sent, and has no outcome yet.     Each reload repeats a request's attempt.
RECEIPT        The payment that this payer has made.                  Nothing.
CLOSED         That the request is cancelled, expired or used.        Nothing.
ANOTHER_PAYER  That the request is addressed to another user.         Nothing.
REFUSED        That the payer has looked up too many names.           Nothing.
UNAVAILABLE    That the gateway cannot be asked. The page retries.    Nothing.
UNKNOWN        That the link is not valid.                            Nothing.
============== ====================================================== ========================================

All three ways to move money end in `approval._send`, and a repetition always carries the same idempotency key.

A visitor may not see a person's name, so only FORM pays a person. The button of LOGIN always pays with an approval
token, with which the gateway pays only merchants.
"""

from enum import StrEnum, auto
from typing import NamedTuple

from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import payment_pb2


class State(StrEnum):
    """A row of the table above. The value selects a branch of the template, and the page's script reads it."""

    LOGIN = auto()
    LOGIN_FIRST = auto()
    FORM = auto()
    WAITING = auto()
    RECEIPT = auto()
    CLOSED = auto()
    ANOTHER_PAYER = auto()
    REFUSED = auto()
    UNAVAILABLE = auto()
    UNKNOWN = auto()


class Result(StrEnum):
    """What has become of the approval that the current HTTP request had to send."""

    NOT_SENT = auto()
    """There was no approval, or the payment could no longer be approved."""
    COMMITTED = auto()
    DECLINED = auto()
    DUPLICATE = auto()
    """The gateway has held a payment back, because the payer has just made an equal one."""
    UNCONFIRMED = auto()
    """The gateway has not seen this attempt with a passkey's confirmation, which may still be on its way."""
    NOT_STARTED = auto()
    """The gateway was unable to begin the payment, so no money has moved."""
    REJECTED = auto()
    """The gateway has refused the approval itself, so no money has moved."""
    UNKNOWN = auto()
    """Money may have moved."""


class Answer(NamedTuple):
    """A result, with the ``reason`` of a decline or the earlier payment of a ``duplicate``."""

    result: Result
    reason: str = ""
    duplicate: payment_pb2.Payment | None = None
    balance_minor: int | None = None
    """What a committed payment has left in the payer's account, if that is known without asking the bank."""
    is_new: bool = False
    """Whether this approval has moved the money, as opposed to an earlier one."""

    @property
    def failure(self) -> str:
        """The key of the explanation that the form shows, or "" if nothing has failed."""
        is_explained = self.result in (Result.UNCONFIRMED, Result.NOT_STARTED, Result.REJECTED)
        return self.result.value if is_explained else self.reason


def can_approve(view: pb.GetOwnCheckoutResponse) -> bool:
    """Return whether the checkout is open, and the payer has no payment for it."""
    return view.checkout.status == pb.PAYMENT_REQUEST_STATUS_OPEN and not view.HasField("payment")


def is_declined_transfer(view: pb.GetOwnCheckoutResponse, *, is_transfer: bool) -> bool:
    """Return whether a decline has used up the idempotency key in a transfer's address."""
    return is_transfer and view.payment.outcome == payment_pb2.OUTCOME_DECLINED


def find_unsent_amount(view: pb.GetOwnCheckoutResponse, order: pb.ApproveRequest | None) -> int:
    """Return the amount of an ``order`` that another tab has forestalled with a different amount, or else 0."""
    if order is None or not view.HasField("payment") or order.transfer.amount_minor == view.payment.amount_minor:
        return 0
    return order.transfer.amount_minor


def is_top_up(view: pb.GetOwnCheckoutResponse, *, is_from_cashier: bool) -> bool:
    """Return whether a cashier pays a member, which `nodes.core.users.figures` counts as a top-up."""
    # A receipt lacks the payee's kind if the payer has run out of lookups.
    may_be_person = view.payee.kind in (payment_pb2.PAYEE_KIND_PERSON, payment_pb2.PAYEE_KIND_UNSPECIFIED)
    return is_from_cashier and may_be_person and not view.checkout.merchant_name


def may_open_wallet(seen: pb.GetCheckoutResponse) -> bool:
    """Return whether a payment is known to involve no other site, so that its login need not be restricted."""
    is_open = seen.checkout.status == pb.PAYMENT_REQUEST_STATUS_OPEN
    may_return = seen.checkout.return_url or seen.names_payer or not is_open  # The last two hide a return URL.
    return not (may_return or seen.checkout.HasField("mandate"))


def choose_visitor_state(checkout: pb.Checkout, *, is_in_console: bool) -> State:
    """Return the state for a visitor who is not logged in. The console's pages, under /send/, can pay anybody."""
    if checkout.status != pb.PAYMENT_REQUEST_STATUS_OPEN:
        return State.CLOSED
    pays_at_once = checkout.merchant_name and not (is_in_console or checkout.HasField("mandate"))
    return State.LOGIN if pays_at_once else State.LOGIN_FIRST


def choose_state(view: pb.GetOwnCheckoutResponse, result: Result, *, is_transfer: bool) -> State:
    """Return the state for a customer who is logged in, given a ``view`` that is newer than the ``result``."""
    if view.payment.outcome == payment_pb2.OUTCOME_COMMITTED:
        return State.RECEIPT
    may_be_paying = result is Result.UNKNOWN or view.HasField("payment")
    if may_be_paying and not is_declined_transfer(view, is_transfer=is_transfer):
        return State.WAITING
    if view.checkout.status != pb.PAYMENT_REQUEST_STATUS_OPEN:
        return State.CLOSED
    if view.is_for_another_payer:
        return State.ANOTHER_PAYER
    return State.LOGIN_FIRST if view.needs_fresh_authentication else State.FORM


def keeps_attempt(view: pb.GetOwnCheckoutResponse, result: Result) -> bool:
    """Return whether the browser must keep its attempt, because that attempt may still move money."""
    if view.payment.outcome == payment_pb2.OUTCOME_COMMITTED:
        return False
    return result in (Result.UNKNOWN, Result.UNCONFIRMED) or view.HasField("payment")
