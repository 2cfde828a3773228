"""The part of `CheckoutService` for payments that have no payment request (`DirectTransfer` in checkout.proto).

Nothing is stored until the payer approves, and the result is an ordinary payment.
"""

from contextlib import suppress
from functools import partial

from interbank.names import split_account
from interbank.v1 import checkout_pb2 as pb
from nodes.core.models import Kind, Transaction
from nodes.core.validation import ValidationError, parse_payment
from nodes.gateway.access import Access
from nodes.gateway.auth.passkeys import digest_purchase
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.codec import payment_id_from_request, payment_to_proto
from nodes.gateway.services.payments.duplicates import Duplicates
from nodes.gateway.services.payments.lookup import not_found
from nodes.gateway.services.payments.request_codec import unknown_link
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.payments.views import describe_payment
from nodes.rpc.context import Principal, current_caller, current_principal
from nodes.rpc.errors import PermissionDenied, ResourceExhausted, invalid_fields


class Transfers:
    """Describes and pays transfers for the current caller. Every method raises `RpcError`."""

    def __init__(
        self, engine: PaymentEngine, submitter: Submitter, access: Access, duplicates: Duplicates
    ) -> None:
        self._engine = engine
        self._submitter = submitter
        self._access = access
        self._duplicates = duplicates

    async def describe(self, transfer: pb.DirectTransfer) -> pb.Checkout:
        """Return what anybody may know. A person's account looks the same as one that does not exist."""
        return await self._engine.query(partial(self._read_checkout, _payee_of(transfer)))

    async def describe_own(self, transfer: pb.DirectTransfer) -> pb.GetOwnCheckoutResponse:
        """Return the payee's name, and the caller's payment if the transfer has been sent."""
        return await self._engine.query(partial(self._read_view, transfer, current_principal()))

    async def approve(self, request: pb.ApproveRequest) -> pb.ApproveResponse:
        """Pay a transfer, unless it repeats a recent payment of which the payer has not been warned."""
        transfer, user = request.transfer, current_principal().user
        accounts = request.payer_account, transfer.payee_account
        try:
            payment = parse_payment(
                transfer.payment_id, accounts, transfer.amount_minor, self._access.currency, transfer.memo
            )
        except ValidationError as error:
            raise invalid_fields(*error.violations) from error
        if payment.payer != user:
            raise PermissionDenied(f"{user} may not pay from {request.payer_account}")
        async with self._duplicates.lock(payment):
            # A decline reveals whether the account exists, so a payment must not evade the limit on lookups.
            view = await self.describe_own(transfer)
            if duplicate := await self._duplicates.find(payment, transfer.duplicate_id):
                return pb.ApproveResponse(duplicate=duplicate)
            self._access.authenticator.require_current(current_caller())
            answer = await self._submitter.submit(payment, purchase=digest_purchase(request))
        return pb.ApproveResponse(
            payment=payment_to_proto(answer.decision, user), replayed=answer.replayed, checkout=view.checkout
        )

    async def _read_checkout(self, payee: tuple[str, str], state: GatewayState) -> pb.Checkout:
        owner = await self._access.registry.load_enabled(payee[0], state)
        merchant = owner.merchant if owner and owner.account_at(payee[1]) else None
        return pb.Checkout(
            status=pb.PAYMENT_REQUEST_STATUS_OPEN,
            merchant_name=merchant.name if merchant else "",
            is_cash_payout=bool(merchant and merchant.is_cashier),
            payee_account="@".join(payee),
            currency=self._access.currency,
        )

    async def _read_view(
        self, transfer: pb.DirectTransfer, payer: Principal, state: GatewayState
    ) -> pb.GetOwnCheckoutResponse:
        payee, key = _payee_of(transfer), (payment_id_from_request(transfer.payment_id), payer.user)
        view = pb.GetOwnCheckoutResponse(checkout=await self._read_checkout(payee, state))
        if payer.is_for_approval and not view.checkout.merchant_name:
            raise unknown_link()
        look_up = partial(self._access.payees.look_up, state.store.registry, payer.user, *payee)
        record = state.coordinator.in_flight.get(key) or (await state.store.load_decisions([key])).get(key)
        if record is None:
            if state.may_lack_records:
                raise not_found(state, "transfer", "this transfer has not been sent")
            view.payee.CopyFrom(await look_up())
            return view
        if not _pays(record.transaction, payee):
            raise unknown_link()
        view.payment.CopyFrom(await describe_payment(state.store, record, payer.user))
        with suppress(ResourceExhausted):  # The payer must learn the outcome even without the name.
            view.payee.CopyFrom(await look_up())
        return view


def _payee_of(transfer: pb.DirectTransfer) -> tuple[str, str]:
    if (payee := split_account(transfer.payee_account)) is None:
        raise invalid_fields(("payee_account", "must be written as user@BANK, such as bob@HDFC"))
    return payee


def _pays(transaction: Transaction, payee: tuple[str, str]) -> bool:
    return transaction.kind is Kind.PAYMENT and (transaction.payee, transaction.payee_bank) == payee
