"""The service for payment requests (`nodes.core.payment_requests`) and mandates (`nodes.core.mandates`).

Each handler reads the request or mandate that the caller refers to, builds a transaction from it, and submits the
transaction. Only the coordinator decides whether a request is still open, or a mandate still allows a charge.

A handler first checks whether the call is a retry (`nodes.gateway.services.payments.lookup.find_earlier`). A retry
skips the checks that the original call has already passed.
"""

import secrets
from collections.abc import Sequence
from contextlib import suppress
from datetime import tzinfo
from functools import partial

from msgspec.structs import replace

from interbank.money import fold_currency
from interbank.names import split_account
from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import checkout_pb2_grpc
from nodes.common.clock import clock
from nodes.core import mandates
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.models import LOST_MEMO, UNKNOWN_USER, Decision, IdempotencyKey, Kind, Transaction
from nodes.core.payment_requests import (
    LINKS_PER_QUERY_MAX,
    UNDO_METADATA_KEY,
    approval_of,
    cancellation_of,
    is_approval_of,
    is_sale,
    is_sale_code,
    request_expiry_of,
    request_paid_by,
)
from nodes.core.roles import Scope
from nodes.core.users.registry import Merchant, User
from nodes.core.validation import ValidationError, format_payment_id, validate_follow_on
from nodes.gateway.access import Access
from nodes.gateway.auth.passkeys import digest_purchase
from nodes.gateway.auth.subject import resolve_subject
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.registry.tills import conceal_payer, is_till, require_own_key, restrict_request, sale_id
from nodes.gateway.rejections import rejection_error
from nodes.gateway.services.checkout import codec
from nodes.gateway.services.checkout.mandates import describe_mandates, find_grant, list_mandates
from nodes.gateway.services.checkout.transfers import Transfers
from nodes.gateway.services.payments.codec import payment_id_from_request, payment_to_proto
from nodes.gateway.services.payments.duplicates import Duplicates
from nodes.gateway.services.payments.history import read_page, remember_filter, resume_filter, searching
from nodes.gateway.services.payments.lookup import find_earlier, not_found, parse_request_id
from nodes.gateway.services.payments.request_codec import (
    parse_link,
    parse_mandate_id,
    request_to_proto,
    status_after,
    unknown_link,
)
from nodes.gateway.services.payments.submitter import Submitter, annotated
from nodes.gateway.services.payments.views import describe_payment, describe_requests, find_endings
from nodes.gateway.services.tills.codes import cancel_codes, has_lost_till
from nodes.gateway.services.tills.undo import find_undo
from nodes.rpc.context import Context, current_caller, current_principal, peer_host
from nodes.rpc.errors import RETRY_AFTER_S, NotFound, PermissionDenied, RpcError, Unavailable, invalid_fields
from nodes.storage.interface import GatewayStore
from nodes.storage.search import terms
from nodes.storage.search.reader import Found, search, search_requests

_OPEN = pb.PAYMENT_REQUEST_STATUS_OPEN
_ENDED_BY = {
    pb.PAYMENT_REQUEST_STATUS_PAID: Kind.PAYMENT,
    pb.PAYMENT_REQUEST_STATUS_CANCELLED: Kind.CANCELLATION,
    pb.PAYMENT_REQUEST_STATUS_EXPIRED: Kind.REQUEST_EXPIRY,
}
_Link = tuple[bytes, bytes]
"""The request id and the secret."""


class CheckoutService(checkout_pb2_grpc.CheckoutServiceServicer):
    """Implements the service that checkout.proto documents. Payment links begin with ``base_url``."""

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        submitter: Submitter,
        access: Access,
        *,
        time_zone: tzinfo,
        base_url: str,
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._submitter = submitter
        self._access = access
        self._time_zone = str(time_zone)
        self._base_url = base_url
        self._duplicates = Duplicates(engine)
        self._transfers = Transfers(engine, submitter, access, self._duplicates)

    # -- a merchant's requests --------------------------------------------------

    async def CreatePaymentRequest(
        self, request: pb.CreatePaymentRequestRequest, context: Context
    ) -> pb.CreatePaymentRequestResponse:
        """Create a payment request, or return the existing request that has the same idempotency key."""
        user, now_us = current_principal().user, clock.now_us()
        created = codec.parse_request(request, user, self._access.currency, self._time_zone, now_us)
        created = restrict_request(current_principal(), request, created)
        created = await self._engine.query(partial(self._admit_request, created))
        self._access.authenticator.require_current(current_caller())
        answer = await self._submitter.submit(created)
        if answer.replayed or not created.expires_at_us:
            message = await self._read_request(created.key)
        else:
            message = request_to_proto(answer.decision, None, self._base_url)
        return pb.CreatePaymentRequestResponse(payment_request=message, replayed=answer.replayed)

    async def _admit_request(self, request: Transaction, state: GatewayState) -> Transaction:
        """Apply the checks that depend on the registry or on the current time. A retry skips them.

        If a retry specifies no account, it keeps the account of the original request, even if the merchant has
        opened another account since.
        """
        if (earlier := await find_earlier(state, request.key)) and earlier.kind is Kind.REQUEST:
            return _with_default_bank(request, earlier.payee_bank)
        self._require_current_database()
        # A recovery can lose a request and keep its payment. Created again, it is paid, and never expires.
        for approved in await state.store.read_follow_ons(request.key, 1):
            approval = approved.transaction
            return _recreate_paid(_with_default_bank(request, approval.payee_bank), approval)
        if request.currency != (currency := self._access.currency):
            raise invalid_fields(("currency", f"must be {currency}, the currency of all accounts"))
        user, merchant = await self._require_merchant(request.payee, state)
        retired = state.coordinator.retired
        user = replace(user, accounts=tuple(account for account in user.accounts if account.bank not in retired))
        request = _with_default_bank(request, request.payee_bank or _only_bank_of(user))
        assert request.request_terms is not None
        if user.account_at(request.payee_bank) is None:
            raise invalid_fields(("payee_account", f"{user.name} has no account at {request.payee_bank}"))
        url = request.request_terms.return_url
        if url and not self._may_return_to(url, merchant):
            origins = ", ".join(merchant.origins) or "none is registered"
            raise invalid_fields(
                (
                    "return_url",
                    f"must be at one of the merchant's registered origins ({origins});"
                    " ask an operator to register another origin",
                )
            )
        if request.mandate_terms and mandates.has_expired(request.mandate_terms, request.expires_at_us):
            raise invalid_fields(("mandate.ends_at", "must be later than the time at which the request expires"))
        return request

    async def GetPaymentRequest(
        self, request: pb.GetPaymentRequestRequest, context: Context
    ) -> pb.GetPaymentRequestResponse:
        """Return one of the user's payment requests."""
        key = parse_request_id(request.request_id, resolve_subject(self._audit, request.user))
        return pb.GetPaymentRequestResponse(payment_request=await self._read_request(key))

    async def CancelPaymentRequest(
        self, request: pb.CancelPaymentRequestRequest, context: Context
    ) -> pb.CancelPaymentRequestResponse:
        """Cancel a payment request if it is still open, and return the request in its final state."""
        key = _own_request_key(request.request_id)
        message = await self._read_request(key)
        if message.status == _OPEN:
            self._require_current_database()
            created, now_us = (await self._engine.query(partial(_find_request, key))).transaction, clock.now_us()
            order = request_expiry_of if now_us >= created.expires_at_us else cancellation_of
            await self._submitter.end(order(created, now_us))
            message = await self._read_request(key)
        if message.status == _OPEN:  # The deadline passed while the cancellation waited.
            raise Unavailable(
                "the payment request is about to expire; retry to see its final status",
                retry_after_s=RETRY_AFTER_S,
            )
        return pb.CancelPaymentRequestResponse(payment_request=message)

    async def UndoSale(self, request: pb.UndoSaleRequest, context: Context) -> pb.UndoSaleResponse:
        """Refund the whole payment of a request that has just been paid, or report the earlier such refund."""
        principal, key = current_principal(), _own_request_key(request.request_id)

        async def find_till_name(state: GatewayState) -> str:
            await _find_request(key, state)
            user, _ = await self._require_merchant(principal.user, state)
            return require_own_key(user, principal, Scope.TILL).name if is_till(principal) else ""

        till_name = await self._engine.query(find_till_name)
        refund, is_retry = await find_undo(self._engine, key, principal.api_key_id)
        if till_name and not is_retry:
            # The registry forgets an unpaired till. The payer cannot read the metadata.
            refund = annotated(refund, {UNDO_METADATA_KEY: till_name}, "")
        self._access.authenticator.require_current(current_caller())
        answer = await self._submitter.submit(refund)
        payment = payment_to_proto(answer.decision, principal.user)
        return pb.UndoSaleResponse(outcome=payment.outcome, reason=payment.reason, replayed=answer.replayed)

    async def ListPaymentRequests(
        self, request: pb.ListPaymentRequestsRequest, context: Context
    ) -> pb.ListPaymentRequestsResponse:
        """Return a page of the user's requests, newest first."""
        user, page = resolve_subject(self._audit, request.user), pb.ListPaymentRequestsResponse()
        given = pb.ListPaymentRequestsRequest(
            status=request.status, end_to_end_id=request.end_to_end_id, omit_sales=request.omit_sales
        )
        where = resume_filter(request.page_token, given)
        if where.status not in pb.PaymentRequestStatus.values():
            raise invalid_fields(("status", "must be open, paid, cancelled or expired"))

        async def find(store: GatewayStore, sequences: range, limit: int) -> Found:
            if where.status and not where.end_to_end_id:
                return await search_requests(store, user, _ENDED_BY.get(where.status), sequences, limit)
            clause = (
                terms.by_end_to_end_id(where.end_to_end_id, user) if where.end_to_end_id else terms.by_user(user)
            )
            query = terms.user_query(user, clause, lambda category: category.kind is Kind.REQUEST)
            return await search(store, query, sequences, limit)

        async def choose(store: GatewayStore, read: Sequence[Decision]) -> list[Decision]:
            found = [
                decision
                for decision in read
                if decision.transaction.kind is Kind.REQUEST
                and decision.is_visible_to(user)
                and where.end_to_end_id in ("", decision.transaction.end_to_end_id)
                and not (where.omit_sales and is_sale(decision.transaction, decision.decided_at_us))
            ]
            if not where.status:
                return found
            ended = {key: each.kind for key, each in (await store.load_follow_ons(_keys(found))).items()}
            return [each for each in found if status_after(ended.get(each.transaction.key)) == where.status]

        async def add(store: GatewayStore, found: Sequence[Decision]) -> None:
            page.payment_requests.extend(await describe_requests(store, found, self._base_url))

        is_combined = where.omit_sales or bool(where.status and where.end_to_end_id)
        token = await read_page(self._engine, request, user, find, choose, add, is_combined=is_combined)
        page.next_page_token = remember_filter(token, where)
        return page

    async def _read_request(self, key: IdempotencyKey) -> pb.PaymentRequest:
        async def read(state: GatewayState) -> list[pb.PaymentRequest]:
            return await describe_requests(state.store, [await _find_request(key, state)], self._base_url)

        return conceal_payer(current_caller(), (await self._engine.query(read))[0])

    # -- the payer's side -------------------------------------------------------

    async def GetCheckout(self, request: pb.GetCheckoutRequest, context: Context) -> pb.GetCheckoutResponse:
        """Return the payer's view of the payment request that a link identifies."""
        if request.HasField("transfer"):
            return pb.GetCheckoutResponse(checkout=await self._transfers.describe(request.transfer))
        link = parse_link(request.link)

        async def read(state: GatewayState) -> pb.GetOwnCheckoutResponse:
            if (request := await _find_linked(link, state)) is None:
                raise _link_not_found(state)
            return await self._view(request, "", state)

        view = await self._engine.query(read)
        return pb.GetCheckoutResponse(checkout=view.checkout, names_payer=view.is_for_another_payer)

    async def CheckLinks(self, request: pb.CheckLinksRequest, context: Context) -> pb.CheckLinksResponse:
        """Report which links belong to open payment requests."""
        if len(request.links) > LINKS_PER_QUERY_MAX:
            raise invalid_fields(("links", f"must contain at most {LINKS_PER_QUERY_MAX} links"))
        self._access.registry.require_open()
        links: dict[bytes, list[tuple[int, bytes]]] = {}
        for index, link in enumerate(request.links):
            with suppress(NotFound):
                request_id, secret = parse_link(link)
                links.setdefault(request_id, []).append((index, secret))

        async def read(state: ReadState) -> tuple[dict[int, str], dict[str, User]]:
            now_us = clock.now_us()
            unexpired = {
                index: asked
                for asked in (decision.transaction for decision in await state.store.decisions_of(*links))
                if asked.request_terms and now_us < asked.expires_at_us
                for index, secret in links[asked.payment_id]
                if secrets.compare_digest(asked.request_terms.secret, secret)
            }
            ended = await state.store.load_follow_ons({asked.key for asked in unexpired.values()})
            payees = {index: asked.payee for index, asked in unexpired.items() if asked.key not in ended}
            return payees, await state.store.registry.load_users(set(payees.values()))

        payees, users = await self._engine.read(read)
        merchants = {name for name, user in users.items() if user.merchant and self._access.registry.admits(user)}
        return pb.CheckLinksResponse(
            is_open=[payees.get(index) in merchants for index in range(len(request.links))]
        )

    async def GetOwnCheckout(
        self, request: pb.GetOwnCheckoutRequest, context: Context
    ) -> pb.GetOwnCheckoutResponse:
        """Return the payer's view of a payment request, and the calling user's approval of it, if any."""
        if request.HasField("transfer"):
            return await self._transfers.describe_own(request.transfer)
        link, user = parse_link(request.link), current_principal().user
        asked = await self._engine.query(partial(_find_linked, link)) or await self._find_lost_request(link, user)

        async def read(state: GatewayState) -> pb.GetOwnCheckoutResponse:
            if asked is None:
                raise _link_not_found(state)
            return await self._view(asked, user, state)

        view = await self._engine.query(read)
        if view.checkout.HasField("mandate") and not self._access.step_up.is_passkey_fresh(current_caller()):
            view.needs_fresh_authentication = not self._access.step_up.is_login_fresh(current_caller(), link)
            view.cannot_authenticate_afresh = not self._access.step_up.can_log_in_afresh(user)
        return view

    async def _find_lost_request(self, link: _Link, user: str) -> Transaction | None:
        """Reconstruct a payment request that a recovery lost, if ``user`` has paid it."""
        request_id, secret = link
        found: list[Transaction] = []

        async def choose(_: GatewayStore, read: Sequence[Decision]) -> list[Decision]:
            own = (decision for decision in read if decision.is_committed and decision.transaction.payer == user)
            return [decision for decision in own if _is_recovered_approval(decision.transaction, link)]

        async def add(_: GatewayStore, approvals: Sequence[Decision]) -> None:
            found.extend(request_paid_by(approval.transaction, secret) for approval in approvals)

        query = terms.user_query(user, terms.by_request(request_id, user), lambda category: category.is_committed)
        await read_page(
            self._engine, pb.ListPaymentRequestsRequest(page_size=1), user, searching(query), choose, add
        )
        return found[0] if found else None

    async def _view(self, request: Transaction, user: str, state: GatewayState) -> pb.GetOwnCheckoutResponse:
        ending = (await find_endings(state.store, [request.key])).get(request.key)
        status = status_after(ending.transaction.kind if ending else None)
        payee = await self._access.registry.load_enabled(request.payee, state)
        merchant = payee.merchant if payee else None
        if merchant is None and status == _OPEN:
            raise unknown_link()
        if status == _OPEN and clock.now_us() >= request.expires_at_us:
            status = pb.PAYMENT_REQUEST_STATUS_EXPIRED
        if status == _OPEN and has_lost_till(request, payee, clock.now_us()):
            status = pb.PAYMENT_REQUEST_STATUS_CANCELLED
        assert request.request_terms is not None
        merchant = merchant or Merchant(request.payee)
        view = pb.GetOwnCheckoutResponse(
            checkout=codec.checkout_to_proto(request, status, merchant, self._base_url),
            is_for_another_payer=request.request_terms.payer not in ("", user),
        )
        for record in [ending] if ending else state.coordinator.in_flight.values() if user else ():
            if record.transaction.payer == user and record.transaction.request_key == request.key:
                view.payment.CopyFrom(await describe_payment(state.store, record, user))
                break
        # A link outlives its request in mailboxes and browser histories, and the return URL may lead to the goods.
        may_pay = status == _OPEN and not view.is_for_another_payer
        may_return = may_pay or view.HasField("payment")
        if not (may_return and self._may_return_to(request.request_terms.return_url, merchant)):
            view.checkout.ClearField("return_url")
        return view

    async def Approve(self, request: pb.ApproveRequest, context: Context) -> pb.ApproveResponse:
        """Pay a payment request. The caller chooses only the account; the request sets all other terms."""
        if request.HasField("transfer"):
            return await self._transfers.approve(request)
        user, payment_id = current_principal().user, payment_id_from_request(request.payment_id)
        link, account = parse_link(request.link), split_account(request.payer_account)
        if account is None:
            raise invalid_fields(
                ("payer_account", "must be an account in the form user@BANK, such as alice@ICICI")
            )
        if account[0] != user:
            raise PermissionDenied(f"{user} may not pay from {request.payer_account}")

        asked, is_repeat = await self._engine.query(partial(self._find_approved, (payment_id, user), link))
        assert asked.request_terms is not None
        if asked.request_terms.payer not in ("", user):
            raise PermissionDenied(f"this payment request is for another payer, so {user} cannot approve it")
        if account == (asked.payee, asked.payee_bank):
            raise invalid_fields(("payer_account", "must not be the account that receives the payment"))
        if request.grants_mandate != (asked.mandate_terms is not None):
            problem = "must be true: this request asks for a mandate, which lets the merchant charge you again"
            raise invalid_fields(
                (
                    "grants_mandate",
                    problem
                    if asked.mandate_terms
                    else "must be false, because this request does not ask for a mandate",
                )
            )
        if asked.mandate_terms and not mandates.is_known_period(asked.mandate_terms.period, request.known_periods):
            problem = (
                f"this request asks for a mandate with the period {codec.period_name(asked.mandate_terms.period)},"
                " which your client does not support: open the link in a browser, or upgrade the client"
            )
            raise invalid_fields(("known_periods", problem))
        caller = current_caller()
        # A passkey confirms the transaction itself when it is submitted, and with it the terms of the mandate.
        if asked.mandate_terms and not is_repeat and not self._access.step_up.is_passkey_fresh(current_caller()):
            await self._access.step_up.authenticate_afresh(
                caller, request, request.password, peer_host(context), link
            )
        if asked.till_id and not is_repeat:
            await self._cancel_if_till_is_lost(asked)
        now_us = clock.now_us()
        approval = annotated(approval_of(asked, payment_id, account, now_us), {}, request.idempotency_key)
        if not (request.warns_of_duplicate and is_sale_code(asked)):
            return await self._submit_approval(request, approval, now_us)
        async with self._duplicates.lock(approval):
            if duplicate := await self._duplicates.find(approval, request.duplicate_id):
                return pb.ApproveResponse(duplicate=duplicate)
            return await self._submit_approval(request, approval, clock.now_us())

    async def _submit_approval(
        self, request: pb.ApproveRequest, approval: Transaction, accepted_at_us: int
    ) -> pb.ApproveResponse:
        self._access.authenticator.require_current(current_caller())
        purchase = b"" if approval.mandate_terms else digest_purchase(request)
        answer = await self._submitter.submit(approval, accepted_at_us, purchase)
        payment = payment_to_proto(answer.decision, approval.payer)
        return pb.ApproveResponse(payment=payment, replayed=answer.replayed)

    async def _cancel_if_till_is_lost(self, code: Transaction) -> None:
        """Cancel a code whose cancellation is still to come, so that the coordinator declines its approval."""
        owner = await self._engine.query(partial(self._access.registry.load_enabled, code.payee))
        if has_lost_till(code, owner, clock.now_us()):
            self._require_current_database()
            await cancel_codes(self._engine, [code])

    async def _find_approved(
        self, key: IdempotencyKey, link: _Link, state: GatewayState
    ) -> tuple[Transaction, bool]:
        """Return the payment request that the approval with this ``key`` pays, and whether it is a retry."""
        earlier, request = await find_earlier(state, key), await _find_linked(link, state)
        if request is None:
            if earlier is not None and _is_recovered_approval(earlier, link):
                return request_paid_by(earlier, link[1]), True
            if earlier is None or earlier.payee == UNKNOWN_USER:  # Such a decline may have been for this link.
                raise _link_not_found(state)
            raise rejection_error(IdempotencyConflict("link"))
        # Another transaction with this key is no reason to skip checks: it may end unrecorded and free the key.
        if earlier is not None and earlier.request_key == request.key:
            return request, True
        payee = await self._access.registry.load_enabled(request.payee, state)
        if payee is None or payee.merchant is None:
            raise unknown_link()
        return request, False

    # -- mandates ---------------------------------------------------------------

    async def Charge(self, request: pb.ChargeRequest, context: Context) -> pb.ChargeResponse:
        """Collect a payment under a mandate that the calling merchant has received."""
        user, payment_id = current_principal().user, payment_id_from_request(request.payment_id)
        mandate = parse_mandate_id(request.mandate_id)
        try:
            validate_follow_on(request.amount_minor, request.memo, request.end_to_end_id)
        except ValidationError as error:
            raise invalid_fields(*error.violations) from error

        async def find(state: GatewayState) -> Transaction:
            earlier = await find_earlier(state, (payment_id, user))
            found = (await find_grant(mandate, user, state)).transaction
            if found.payee != user:
                raise PermissionDenied("only the merchant of a mandate may charge it")
            if earlier is None or (earlier.kind, earlier.mandate) != (Kind.CHARGE, mandate):
                await self._require_merchant(user, state)
                if not await state.store.registry.load_users([found.payer]):
                    raise PermissionDenied(
                        "this mandate cannot be charged,"
                        f" because its payer {found.payer} is not a user and would be unable to revoke it"
                    )
                await self._access.sessions.follow_user(found.payer, state)  # so that the payer's limits apply
            return found

        grant = await self._engine.query(find)
        if fold_currency(request.currency) not in ("", grant.currency):
            raise invalid_fields(("currency", f"must be {grant.currency}, the currency of the mandate"))
        now_us = clock.now_us()
        charge = mandates.charge_of(grant, payment_id, request.amount_minor, now_us)
        charge = replace(charge, memo=request.memo, end_to_end_id=request.end_to_end_id)
        answer = await self._submitter.submit(annotated(charge, request.metadata, request.idempotency_key), now_us)
        return pb.ChargeResponse(payment=payment_to_proto(answer.decision, user), replayed=answer.replayed)

    async def GetMandate(self, request: pb.GetMandateRequest, context: Context) -> pb.GetMandateResponse:
        """Return a mandate that the user has granted or received."""
        mandate, user = parse_mandate_id(request.mandate_id), resolve_subject(self._audit, request.user)
        return pb.GetMandateResponse(mandate=await self._engine.query(partial(_read_mandate, mandate, user)))

    async def ListMandates(self, request: pb.ListMandatesRequest, context: Context) -> pb.ListMandatesResponse:
        """Return a page of the user's mandates, newest first."""
        user = resolve_subject(self._audit, request.user)
        return await self._engine.read(partial(list_mandates, request, user, user))

    async def RevokeMandate(self, request: pb.RevokeMandateRequest, context: Context) -> pb.RevokeMandateResponse:
        """Revoke a mandate if it has not been revoked yet, and return it."""
        mandate, user = parse_mandate_id(request.mandate_id), current_principal().user
        granted = await self._engine.query(partial(find_grant, mandate, user))
        await self._submitter.end(mandates.revocation_of(granted.transaction, user, clock.now_us()))
        return pb.RevokeMandateResponse(mandate=await self._engine.query(partial(_read_mandate, mandate, user)))

    # -- checks -----------------------------------------------------------------

    async def _require_merchant(self, name: str, state: GatewayState) -> tuple[User, Merchant]:
        user = await self._access.registry.load_enabled(name, state)
        if user is None or user.merchant is None:
            raise PermissionDenied(
                f"{name} is not a merchant, and only merchants can request or collect money:"
                f" ask an operator to run `cluster user set {name} --merchant NAME`",
                reason="NOT_A_MERCHANT",
            )
        return user, user.merchant

    def _may_return_to(self, url: str, merchant: Merchant) -> bool:
        is_exempt = self._access.registry.is_sandbox and url.startswith("http://")
        return is_exempt or codec.is_registered(url, merchant)

    def _require_current_database(self) -> None:
        """Raise `Unavailable` if the gateway's database is known to be stale.

        No bank takes part in a payment request, so no bank would prevent it from being written to a stale
        database.
        """
        if self._engine.divergence.gateway_error:
            raise Unavailable("the gateway's records are incomplete", retry_after_s=RETRY_AFTER_S)


def _own_request_key(text: str) -> IdempotencyKey:
    """Return the key of the request that the caller created with this ID. Raises `RpcError`."""
    principal = current_principal()
    request_id, user = parse_request_id(text, principal.user)
    return sale_id(principal.api_key_id, request_id) if is_till(principal) else request_id, user


def _keys(decisions: Sequence[Decision]) -> list[IdempotencyKey]:
    return [each.transaction.key for each in decisions]


def _only_bank_of(user: User) -> str:
    """Return the bank of a merchant's only account. Raises `RpcError` if there is a choice, or no account."""
    if len(user.accounts) != 1:
        accounts = ", ".join(f"{user.name}@{account.bank}" for account in user.accounts)
        raise invalid_fields(("payee_account", f"is required, because {user.name} has {accounts or 'no account'}"))
    return user.accounts[0].bank


def _with_default_bank(request: Transaction, bank: str) -> Transaction:
    return request if request.payee_bank else replace(request, payer_bank=bank, payee_bank=bank)


def _recreate_paid(request: Transaction, approval: Transaction) -> Transaction:
    """Return a retried request that a recovery had lost, as already paid by ``approval``. Raises `RpcError`."""
    if (asked := request.mandate_terms) and (granted := approval.mandate_terms):
        request = replace(request, mandate_terms=replace(asked, time_zone=granted.time_zone))
    if not is_approval_of(approval, request):
        raise rejection_error(IdempotencyConflict("amount_minor"))
    return replace(request, expires_at_us=0)


def _is_recovered_approval(transaction: Transaction, link: _Link) -> bool:
    """Return whether a transaction was rebuilt from the banks' ledgers and approves a request with the link's ID.

    Banks do not store the link's secret, so a match does not prove that the link is genuine. Use this function
    only on the caller's own transactions.
    """
    request_id, _ = link
    return (
        transaction.memo == LOST_MEMO and bool(transaction.request_key) and transaction.original_id == request_id
    )


async def _find_request(key: IdempotencyKey, state: GatewayState) -> Decision:
    """Return the decision that created a request. Raises `RpcError`."""
    created = (await state.store.load_decisions([key])).get(key)
    if created is None or created.transaction.kind is not Kind.REQUEST:
        request_id, user = key
        raise not_found(state, "request_id", f"{user} has no payment request {format_payment_id(request_id)}")
    return created


async def _find_linked(link: _Link, state: GatewayState) -> Transaction | None:
    """Return the request with this id and this secret, if there is one."""
    request_id, secret = link
    for decision in await state.store.decisions_of(request_id):
        if (asked := decision.transaction.request_terms) and secrets.compare_digest(asked.secret, secret):
            return decision.transaction
    return None


def _link_not_found(state: GatewayState) -> RpcError:
    return not_found(state, "link", unknown_link().message)


async def _read_mandate(mandate: IdempotencyKey, user: str, state: GatewayState) -> pb.Mandate:
    [message] = await describe_mandates(state.store, [await find_grant(mandate, user, state)], user)
    return message
