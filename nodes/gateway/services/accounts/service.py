"""The service with which operators fund, freeze, close and list accounts, and reverse payments."""

from functools import partial

from msgspec.structs import replace

from interbank.names import USER_NAME_RULE, fold_bank, fold_user, is_user_name, split_account
from interbank.v1 import account_pb2 as pb
from interbank.v1 import account_pb2_grpc, payment_pb2
from nodes.core.closed_loop.payout_retention import need_their_owner
from nodes.core.coordinator import BankUnknown, Decided
from nodes.core.follow_ons import void_of
from nodes.core.kinds import RESERVATIONS
from nodes.core.models import BY_GATEWAY, BY_OPERATOR, Kind, Transaction
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE
from nodes.gateway.rejections import rejection_error
from nodes.gateway.services.accounts import actions
from nodes.gateway.services.accounts.reversals import explain_reversal, find_reversal
from nodes.gateway.services.payments.balances import list_banks_of
from nodes.gateway.services.payments.codec import payment_to_proto
from nodes.gateway.services.payments.lookup import find_original, parse_id
from nodes.gateway.services.payments.operator_orders import parse_change, parse_order
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.payments.views import encode_payments
from nodes.gateway.services.payout_evidence.stops import check_cash_payout
from nodes.gateway.services.proposals.action import runs
from nodes.gateway.services.users.claims import record_claims
from nodes.gateway.services.users.offboarding import erase_people
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import invalid_fields
from nodes.rpc.scans import start_scan

_PAGE_SIZE_MAX = 1000


class AccountService(account_pb2_grpc.AccountServiceServicer):
    """Implements the AccountService of account.proto."""

    def __init__(self, engine: PaymentEngine, submitter: Submitter) -> None:
        self._engine = engine
        self._submitter = submitter

    @runs(actions.CHANGE_ACCOUNT)
    async def ChangeAccount(self, request: pb.ChangeAccountRequest, context: Context) -> pb.ChangeAccountResponse:
        """Deposit into an account, withdraw from it, or change its status."""
        request.actor = actor_of(current_caller(), request.actor)
        change = parse_change(request)
        if change.is_cash:
            await self._engine.query(partial(check_cash_payout, change))
        answer = await self._submitter.order(change)
        if not isinstance(answer, Decided):
            raise rejection_error(replace(answer, field="account") if isinstance(answer, BankUnknown) else answer)
        if answer.decision.is_committed and answer.decision.transaction.kind is Kind.CLOSE:
            await self._erase_name_after(answer.decision.transaction)
        decided = payment_to_proto(answer.decision, BY_OPERATOR)
        return pb.ChangeAccountResponse(payment=decided, replayed=answer.replayed)

    async def _erase_name_after(self, closure: Transaction) -> None:
        """Erase the owner's name, contact and IBAN, unless another account may be open or a payout needs them."""
        user = closure.payer

        async def has_data(state: GatewayState) -> bool:
            store = state.store
            return bool(
                await store.registry.load_display_rows([user]) or await store.tables.payouts.load_destination(user)
            )

        if not await self._engine.query(has_data):
            return
        page = await self._examine_accounts(pb.ListAccountsRequest(user=user))
        remaining = {f"{user}@{bank}" for bank in page.unavailable_banks}
        remaining.update(
            balance.account for balance in page.accounts if balance.status != payment_pb2.ACCOUNT_STATUS_CLOSED
        )

        async def erase(state: GatewayState) -> None:
            payouts = await record_claims(state, (await state.store.registry.load_users([user])).values())
            if not need_their_owner(payouts.get(user, ())):
                await erase_people(state, [user])

        if remaining <= {f"{user}@{closure.payer_bank}"}:
            await self._engine.query(erase)

    async def VoidAuthorization(
        self, request: pb.VoidAuthorizationRequest, context: Context
    ) -> pb.VoidAuthorizationResponse:
        """Void an authorization of any user, without involving its payee."""
        key = parse_order(request, None), BY_OPERATOR
        selector = parse_id("original_id", request.original_id).paid_by("original_payer", request.original_payer)
        found = await self._engine.query(lambda state: find_original(state, Kind.VOID, key, selector))
        if found.other_initiator in (BY_OPERATOR, BY_GATEWAY):
            # Not a recorded decline: a void of a deposit, for example, would not be a well-formed record.
            raise invalid_fields(("original_id", "must be the ID of an authorization"))
        answer = await self._submitter.submit(replace(void_of(found, *key, request.memo), actor=request.actor))
        decided = payment_to_proto(answer.decision, BY_OPERATOR, found if found.kind in RESERVATIONS else None)
        return pb.VoidAuthorizationResponse(payment=decided, replayed=answer.replayed)

    @runs(actions.REVERSE_PAYMENT)
    async def ReversePayment(
        self, request: pb.ReversePaymentRequest, context: Context
    ) -> pb.ReversePaymentResponse:
        """Refund a payment of any user on behalf of its payee."""
        request.actor = actor_of(current_caller(), request.actor)
        refund, original = await find_reversal(self._engine, request)
        answer = await self._submitter.submit(refund)
        decision = answer.decision
        [decided] = await self._engine.query(lambda state: encode_payments(state.store, [decision], BY_OPERATOR))
        explanation = (
            "" if decision.is_committed else await explain_reversal(self._engine, original, decision.reason)
        )
        return pb.ReversePaymentResponse(payment=decided, replayed=answer.replayed, explanation=explanation)

    async def ListAccounts(self, request: pb.ListAccountsRequest, context: Context) -> pb.ListAccountsResponse:
        """Return a page of accounts. The page is empty only if no more accounts match or the search timed out."""
        has_time, page = start_scan(), await self._examine_accounts(request)
        while not page.accounts and page.next_page_token and has_time():
            request.page_token, page.next_page_token = page.next_page_token, ""
            page.MergeFrom(await self._examine_accounts(request))
        return page

    async def _examine_accounts(self, request: pb.ListAccountsRequest) -> pb.ListAccountsResponse:
        """Read the next ``page_size`` accounts from the banks, one bank at a time, and return the matches."""
        bank, user, connections = fold_bank(request.bank), fold_user(request.user), self._engine.banks.connections
        if user and not is_user_name(user):
            raise invalid_fields(("user", f"must be {USER_NAME_RULE}"))
        if request.status not in payment_pb2.AccountStatus.values():
            raise invalid_fields(("status", "must be a value of the enum AccountStatus"))
        start = split_account(request.page_token) if request.page_token else ("", "")
        if start is None:
            raise invalid_fields(("page_token", PAGE_TOKEN_RULE))
        banks = sorted({*connections, *self._engine.banks.unregistered()})
        if bank and bank not in banks:
            raise rejection_error(BankUnknown(bank, "bank"))
        if user and not bank:
            banks = sorted((await self._engine.query(partial(list_banks_of, user))).intersection(banks))
        page, remaining = pb.ListAccountsResponse(), min(request.page_size or _PAGE_SIZE_MAX, _PAGE_SIZE_MAX)
        for name in [each for each in banks if bank in ("", each) and each >= start[1]]:
            try:
                if user:
                    balances = (await connections[name].get_balances(user)).balances
                else:
                    after = start[0] if name == start[1] else ""
                    balances = (await connections[name].list_balances(after, remaining)).balances
                    remaining -= len(balances)
            except KeyError, ConnectionError:  # a bank has no connection until it has registered
                page.unavailable_banks.append(name)
                continue
            page.accounts.extend(each for each in balances if request.status in (0, each.status))
            if remaining <= 0:
                page.next_page_token = balances[-1].account
                break
        return page
