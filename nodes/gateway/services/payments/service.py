"""The RPCs for payments, refunds and authorizations.

The other RPCs of PaymentService are implemented in `login`, `balances` and `history`.

Before a handler runs, the interceptors have authenticated the caller and checked the caller's role. The handlers
check ownership: customers can use only their own accounts, and other users' payments appear not to exist.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from itertools import batched
from typing import Any
from weakref import WeakValueDictionary

from msgspec.structs import replace

from interbank.money import fold_currency
from interbank.names import format_transaction_id, split_account
from interbank.v1 import access_pb2, payment_pb2_grpc
from interbank.v1 import payment_pb2 as pb
from nodes.common.clock import clock
from nodes.common.failpoints import failpoint
from nodes.common.scheduling.batch_queue import BatchQueue
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Answer, BankUnknown, Decided, Request
from nodes.core.follow_ons import AUTHORIZATION_DEFAULT_S, AUTHORIZATION_MAX_S, capture_of, refund_of, void_of
from nodes.core.models import Consent, Kind, Transaction
from nodes.core.payment_requests import UNDO_METADATA_KEY
from nodes.core.validation import ValidationError, add_creditor_reference, parse_payment, validate_follow_on
from nodes.gateway.access import Access
from nodes.gateway.auth.authenticator import Authenticator
from nodes.gateway.auth.session_scope import parse_session_scope
from nodes.gateway.auth.subject import require_console, resolve_subject
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine, lose_response
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.rejections import rejection_error
from nodes.gateway.services.payments import lookup
from nodes.gateway.services.payments.balances import describe_limits, explain_top_ups, read_accounts
from nodes.gateway.services.payments.codec import error_to_proto, payment_id_from_request, payment_to_proto
from nodes.gateway.services.payments.duplicates import Duplicates
from nodes.gateway.services.payments.history import list_payments
from nodes.gateway.services.payments.payout_labels import label_payouts
from nodes.gateway.services.payments.request_codec import parse_link
from nodes.gateway.services.payments.submitter import Submitter, annotated
from nodes.gateway.services.payments.views import describe_payment
from nodes.replica.service import Finish
from nodes.rpc.context import Caller, Context, Principal, current_caller, current_principal, peer_host
from nodes.rpc.errors import RETRY_AFTER_S, NotFound, PermissionDenied, ResourceExhausted, RpcError, invalid_fields
from nodes.rpc.interceptors.limits import admit_items
from nodes.storage.origins import load_origins
from nodes.wire.codec import timestamp_to_proto

PAYMENTS_PER_MESSAGE_MAX = 4096
"""The most payments in one PayMany message. The size limit alone would allow 65,000 empty, invalid payments."""
STREAM_WINDOW = 4096
"""The flow control window of PayMany.

It limits each user's payments in flight, and each stream's payments that are in flight or have unread results.
"""
_RESULTS_PER_MESSAGE_MAX = 512
"""A result may carry a kilobyte of errors."""
_ECHOED_ID_MAX = 64
"""How many characters of an invalid payment id its result repeats. A valid id has 36."""
_SHUTDOWN_NOTICE_S = 0.2


class PaymentService(payment_pb2_grpc.PaymentServiceServicer):
    """Implements the service that payment.proto documents."""

    def __init__(
        self, access: Access, engine: PaymentEngine, audit: PaymentAuditLog, submitter: Submitter
    ) -> None:
        self._submitter = submitter
        self._access = access
        self._engine = engine
        self._audit = audit
        self._duplicates = Duplicates(engine)
        self._user_windows = WeakValueDictionary[str, _FlowWindow]()
        self._stream_readers: set[asyncio.Task[None]] = set()
        self._stopping = asyncio.Event()

    # -- sessions ---------------------------------------------------------------

    async def Login(self, request: pb.LoginRequest, context: Context) -> pb.LoginResponse:
        """Start a session, and change the password if the request contains a new one."""
        caller, host = current_caller(), peer_host(context)
        link = parse_link(request.payment_link) if request.payment_link else None
        result = await self._access.passwords.log_in(
            request.user,
            request.password,
            caller,
            request.new_password,
            host=host,
            scope=parse_session_scope(request.scope, current_caller()),
        )
        if link:
            self._access.sessions.note_purpose(result, link)
        action = "change-password" if request.new_password else "login"
        self._audit.record(caller, action, user=result.user, session=result.token_id)
        failpoint("gateway.login.before-response")
        return result.to_proto()

    async def Logout(self, request: pb.LogoutRequest, context: Context) -> pb.LogoutResponse:
        """Revoke the calling session, another session of the same user, or all of the user's sessions."""
        principal, ended = current_principal(), {}
        if principal.is_for_approval and (request.everywhere or request.session_id):
            raise PermissionDenied("a session for the approval page can log out only itself, not other sessions")
        if request.session_id:
            if all(
                each.token_id != request.session_id for each in self._access.sessions.list_sessions(principal.user)
            ):
                await self._engine.confirm_lease()  # and with it, that an earlier logout is durable
                raise NotFound(f"{principal.user} has no such session; it may have ended already")
            principal, ended = principal._replace(token_id=request.session_id), {"ended": request.session_id}
        # Recorded first, because the sessions end even if the call is cancelled during the commit.
        self._audit.record(current_caller(), "logout-everywhere" if request.everywhere else "logout", **ended)
        await self._access.sessions.log_out(principal, everywhere=request.everywhere)
        failpoint("gateway.logout.before-response")
        return pb.LogoutResponse()

    async def ListSessions(self, request: pb.ListSessionsRequest, context: Context) -> pb.ListSessionsResponse:
        """List the user's active sessions. A call with an approval token lists only its own session."""
        await self._engine.confirm_lease()
        principal = current_principal()
        merchant = self._access.sessions.merchant_of(principal.user)
        return pb.ListSessionsResponse(
            sessions=[
                pb.Session(
                    created_at=timestamp_to_proto(int(session.created_at * 1_000_000)),
                    expires_at=timestamp_to_proto(int(session.expires_at * 1_000_000)),
                    certificate=session.certificate,
                    device_name=session.device_name,
                    is_current=session.token_id == principal.token_id,
                    id=session.token_id,
                )
                for session in self._access.sessions.list_sessions(principal.user)
                if session.token_id == principal.token_id or not principal.is_for_approval
            ],
            user=principal.user,
            role=access_pb2.Role.ValueType(principal.role),
            provider=self._access.sessions.provider_of(principal.user),
            merchant_name=merchant.name if merchant else "",
            is_cashier=bool(merchant and merchant.is_cashier),
            has_passkey=principal.needs_passkey,
            must_add_passkey=principal.must_add_passkey,
        )

    # -- payments ---------------------------------------------------------------

    async def Pay(self, request: pb.PayRequest, context: Context) -> pb.PayResponse:
        """Execute one payment, and respond once its outcome is durable."""
        caller, principal = current_caller(), current_principal()
        payment, bank_token = parse_own_payment(request, principal, request.end_to_end_id), principal.bank_token
        if principal.needs_passkey:
            bank_token = await self._submitter.bank_token_for(caller, payment)
        answer = await self._engine.pay(payment, self._admit(payment, caller, bank_token))
        if isinstance(response := _respond(request, answer), RpcError):
            raise response
        return response

    def parse_payment(self, request: pb.PayRequest, caller: Caller) -> Transaction:
        """Validate a forwarded `Pay` request, and return its payment for `start_payments`. Raises `RpcError`."""
        assert caller.principal is not None
        refuse_batch_with_passkey(caller.principal)
        return parse_own_payment(request, caller.principal, request.end_to_end_id)

    def start_payments(self, payments: Sequence[tuple[Transaction, pb.PayRequest, Caller, Finish]]) -> None:
        """Start the payments of `Pay` calls that were forwarded in one batch (`nodes.replica.service`)."""

        def reply(answers: list[tuple[Request, Answer]]) -> None:
            for asked, answer in answers:
                _, request, _, finish = payments[int(asked.label)]
                finish(lose_response(answer) or _respond(request, answer))

        requests = []
        for index, (payment, _, caller, _) in enumerate(payments):
            assert caller.principal is not None
            consent = self._admit(payment, caller, caller.principal.bank_token)
            requests.append(Request(payment, reply, consent, str(index)))
        self._engine.begin(requests)

    def _admit(self, payment: Transaction, caller: Caller, bank_token: str) -> Consent:
        self._audit.record_payments(caller, [payment])
        failpoint("gateway.pay.admitted")
        return Consent(bank_token, fingerprint(payment), clock.now_us())

    async def PayMany(
        self, request_iterator: AsyncIterator[pb.PayManyRequest], context: Context
    ) -> AsyncIterator[pb.PayManyResponse]:
        """Start payments as they arrive, and send their results in batches as they are decided."""
        refuse_batch_with_passkey(current_principal())
        user_window = self._user_windows.setdefault(current_principal().user, _FlowWindow())
        stream = _PaymentStream(self._access.authenticator, self._engine, self._audit, user_window, self._stopping)
        reader = asyncio.create_task(stream.read(request_iterator))
        self._stream_readers.add(reader)
        try:
            async for response in stream.responses():
                yield response
            if reader.cancelled():
                raise _stopping_error()
            await reader
        finally:
            reader.cancel()
            self._stream_readers.discard(reader)

    async def drain_streams(self) -> None:
        """Stop accepting payments on streams, and end each stream once its payments in flight have results.

        For a short time, new payments are rejected one by one, so that clients stop writing before their streams
        end. If a stream ends during a write, gRPC for Python may hide the status, and the client would then have
        to treat those outcomes as unknown.
        """
        self._stopping.set()
        if self._stream_readers:
            await asyncio.sleep(_SHUTDOWN_NOTICE_S)
        for reader in self._stream_readers:
            reader.cancel()

    # -- refunds and authorizations ---------------------------------------------

    async def Refund(self, request: pb.RefundRequest, context: Context) -> pb.RefundResponse:
        """Refund all or part of a payment that the user has received."""
        amount_minor = request.amount_minor if request.HasField("amount_minor") else None
        build = partial(refund_of, amount_minor=amount_minor, memo=request.memo)
        return pb.RefundResponse(**await self._follow_on(Kind.REFUND, request, amount_minor, build))

    async def Authorize(self, request: pb.AuthorizeRequest, context: Context) -> pb.AuthorizeResponse:
        """Reserve an amount in the user's account for a payee."""
        transaction = parse_own_payment(request, current_principal())
        duration_s = request.duration.seconds if request.HasField("duration") else AUTHORIZATION_DEFAULT_S
        if not 0 < duration_s <= AUTHORIZATION_MAX_S or request.duration.nanos:
            raise invalid_fields(("duration", "must be a whole number of seconds, from 1 second to 30 days"))
        expires_at_us = clock.now_us() + duration_s * 1_000_000
        transaction = replace(
            transaction, kind=Kind.AUTHORIZATION, expires_at_us=expires_at_us, duration_s=duration_s
        )
        return pb.AuthorizeResponse(**await self._submit(transaction))

    async def Capture(self, request: pb.CaptureRequest, context: Context) -> pb.CaptureResponse:
        """Capture all or a part of an authorization whose payee is the user, and release the rest."""
        amount_minor = request.amount_minor if request.HasField("amount_minor") else None
        build = partial(capture_of, amount_minor=amount_minor, memo=request.memo)
        return pb.CaptureResponse(**await self._follow_on(Kind.CAPTURE, request, amount_minor, build))

    async def Void(self, request: pb.VoidRequest, context: Context) -> pb.VoidResponse:
        """Void an authorization whose payee is the user."""
        build = partial(void_of, initiator=current_principal().user, memo=request.memo)
        return pb.VoidResponse(**await self._follow_on(Kind.VOID, request, None, build))

    async def _follow_on(
        self,
        kind: Kind,
        request: pb.RefundRequest | pb.CaptureRequest | pb.VoidRequest,
        amount_minor: int | None,
        build: Callable[[Transaction, bytes], Transaction],
    ) -> dict[str, Any]:
        """Execute a follow-on, which ``build`` makes from its original and its own payment id."""
        payment_id, user = payment_id_from_request(request.payment_id), current_principal().user
        try:
            validate_follow_on(amount_minor, request.memo)
        except ValidationError as error:
            raise invalid_fields(*error.violations) from error
        if UNDO_METADATA_KEY in request.metadata:
            raise invalid_fields(("metadata", f"must not contain the reserved key {UNDO_METADATA_KEY}"))
        if not request.request_id:
            named = lookup.parse_id_or_key(
                "original_id", request.original_id, request.original_idempotency_key, user
            )
            find = partial(lookup.find_original, selector=named.paid_by("original_payer", request.original_payer))
        elif request.original_id or request.original_payer or request.original_idempotency_key:
            raise invalid_fields(
                ("request_id", "cannot be combined with original_id, original_payer or original_idempotency_key")
            )
        else:
            find = partial(lookup.find_approval, request=lookup.parse_request_id(request.request_id, user))

        async def prepare(state: GatewayState) -> tuple[Transaction, Transaction | None]:
            follow_on = build(await find(state, kind, (payment_id, user)), payment_id)
            return follow_on, (await load_origins(state.store, [follow_on])).get(follow_on.key)

        follow_on, origin = await self._engine.query(prepare)
        if not isinstance(request, pb.VoidRequest) and fold_currency(request.currency) not in (
            "",
            follow_on.currency,
        ):
            raise invalid_fields(
                ("currency", f"must be {follow_on.currency}, the currency of the original transaction")
            )
        follow_on = annotated(follow_on, request.metadata, request.idempotency_key)
        if not (isinstance(request, pb.RefundRequest) and request.warns_of_duplicate):
            return await self._submit(follow_on, origin)
        async with self._duplicates.lock(follow_on):
            if duplicate := await self._duplicates.find(follow_on, request.duplicate_id):
                return {"duplicate": duplicate}
            return await self._submit(follow_on, origin)

    async def _submit(self, transaction: Transaction, origin: Transaction | None = None) -> dict[str, Any]:
        """Execute a transaction, and return the fields of its response."""
        answer = await self._submitter.submit(transaction)
        payment = payment_to_proto(answer.decision, transaction.initiator, origin)
        return {"payment": payment, "replayed": answer.replayed}

    # -- queries ----------------------------------------------------------------

    async def GetPayment(self, request: pb.GetPaymentRequest, context: Context) -> pb.GetPaymentResponse:
        """Return one transaction that the user sent or received.

        A client may conclude from NOT_FOUND that it is safe to pay again. The lookup therefore takes every earlier
        request into account, and never returns NOT_FOUND while the gateway's records may be incomplete.
        """
        user = resolve_subject(self._audit, request.user)
        selector = lookup.parse_id_or_key("payment_id", request.payment_id, request.idempotency_key, user)
        selector = selector.paid_by("payer", request.payer)

        async def read(state: GatewayState) -> pb.Payment:
            return await describe_payment(state.store, await lookup.find_payment(state, selector, user), user)

        return pb.GetPaymentResponse(payment=await self._engine.query(read))

    async def GetBalance(self, request: pb.GetBalanceRequest, context: Context) -> pb.GetBalanceResponse:
        """Return the user's balance at one bank, or at all of the user's banks."""
        user = resolve_subject(self._audit, request.user)
        names: dict[str, str] = {}
        if request.include_display_name:
            require_console()
            names = await self._engine.query(lambda state: state.store.registry.load_display_names([user]))
        accounts, unavailable = await read_accounts(self._engine, user, request.bank, context.time_remaining())
        balances = [balance for each in accounts for balance in each.balances]
        response = pb.GetBalanceResponse(
            balances=balances, unavailable_banks=unavailable, display_name=names.get(user, "")
        )
        if request.include_top_up_instructions:
            response.top_up_instructions.extend(explain_top_ups(accounts, self._access.registry.banks))
        if request.include_spending_limits:
            require_console()
            response.spending_limits.CopyFrom(
                describe_limits(self._engine.coordinator.limiter, current_principal().user)
            )
        return response

    async def LookUpPayee(self, request: pb.LookUpPayeeRequest, context: Context) -> pb.LookUpPayeeResponse:
        """Return the registered or shortened name of an account's owner."""
        if (account := split_account(request.account)) is None:
            raise invalid_fields(("account", "must be written as user@BANK, such as bob@HDFC"))
        payer, (user, bank) = current_principal().user, account
        if not self._engine.banks.is_allowed(bank):
            raise rejection_error(BankUnknown(bank, "account"))
        return await self._engine.query(
            lambda state: self._access.payees.look_up(state.store.registry, payer, user, bank)
        )

    async def ListPayments(self, request: pb.ListPaymentsRequest, context: Context) -> pb.ListPaymentsResponse:
        """Return a page of the user's transactions, newest first."""
        if request.include_person_names or request.sale_search:
            require_console()
        page = await list_payments(self._engine, request, resolve_subject(self._audit, request.user))
        await label_payouts(self._engine, page.payments)
        return page


class _FlowWindow:
    """Flow control for streams. It closes at `STREAM_WINDOW` payments, and opens again at half of that."""

    def __init__(self) -> None:
        self.used = 0
        self._is_open = asyncio.Event()
        self._is_open.set()

    async def wait(self) -> None:
        while not self._is_open.is_set():
            await self._is_open.wait()

    def acquire(self, count: int) -> None:
        self.used += count
        if self.used >= STREAM_WINDOW:
            self._is_open.clear()

    def release(self, count: int) -> None:
        self.used -= count
        if self.used <= STREAM_WINDOW // 2:
            self._is_open.set()


_Result = tuple[str, Answer | pb.PayError]
"""A payment id as the client sent it, and the engine's answer or the reason why the engine never saw it."""


class _PaymentStream:
    """The current PayMany call. `read` and `responses` run concurrently."""

    def __init__(
        self,
        authenticator: Authenticator,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        user_window: _FlowWindow,
        stopping: asyncio.Event,
    ) -> None:
        self._caller = current_caller()
        self._principal = current_principal()
        self._authenticator = authenticator
        self._engine = engine
        self._audit = audit
        self._user_window = user_window
        self._stopping = stopping
        self._window = _FlowWindow()
        self._results: BatchQueue[_Result | None] = BatchQueue()
        """None marks the end of the requests."""

    async def read(self, requests: AsyncIterator[pb.PayManyRequest]) -> None:
        """Start the payments of each message, as fast as the windows allow."""
        try:
            async for request in requests:
                failpoint("gateway.pay-many.read")
                if len(request.payments) > PAYMENTS_PER_MESSAGE_MAX:
                    raise ResourceExhausted(
                        f"a message may contain at most {PAYMENTS_PER_MESSAGE_MAX} payments,"
                        f" but this one contains {len(request.payments)}; none of them was started"
                    )
                await self._user_window.wait()
                # The user may have ended the session while the message waited, perhaps because it was stolen.
                principal = self._authenticator.authenticate(self._caller.token, self._caller.binding)
                self._start(request.payments, principal.bank_token)
                await self._window.wait()
        finally:
            self._results.put(None)

    async def responses(self) -> AsyncIterator[pb.PayManyResponse]:
        """Yield results until the requests have ended and every payment has its result."""
        is_reading = True
        async for queued in self._results.batches():
            results = [result for result in queued if result is not None]
            is_reading = is_reading and len(results) == len(queued)
            for page in batched(results, _RESULTS_PER_MESSAGE_MAX):
                failpoint("gateway.pay-many.before-response")
                yield _results_to_proto(page)
            # Only after sending, so that a client that does not read its results cannot start more payments.
            self._window.release(len(results))
            if not is_reading and not self._window.used:
                return

    def _start(self, requests: Sequence[pb.PayRequest], bank_token: str) -> None:
        """Queue the valid payments in the engine, and reject the others individually."""
        self._window.acquire(len(requests))
        self._user_window.acquire(len(requests))
        now_us, reply = clock.now_us(), self._reply
        accepted: list[Request] = []
        admitted, over_limit = admit_items(len(requests))
        if over_limit is not None:
            self._reject(requests[admitted:], over_limit)
        if self._stopping.is_set():
            self._reject(requests[:admitted], _stopping_error())
            return
        for request in requests[:admitted]:
            try:
                payment = parse_own_payment(request, self._principal, request.end_to_end_id)
            except RpcError as error:
                if isinstance(error, PermissionDenied):
                    self._audit.deny_payment(self._caller, request.payment_id, error.message)
                self._reject([request], error)
            else:
                # What was requested with which token, for the banks to verify (`nodes.bank.consent`).
                consent = Consent(bank_token, fingerprint(payment), now_us)
                accepted.append(Request(payment, reply, consent, request.payment_id))
        if accepted:
            self._audit.record_payments(self._caller, [each.transaction for each in accepted])
            self._engine.begin(accepted)

    def _reply(self, answers: list[tuple[Request, Answer]]) -> None:
        self._results.extend([(request.label, answer) for request, answer in answers])
        self._user_window.release(len(answers))

    def _reject(self, requests: Sequence[pb.PayRequest], error: RpcError) -> None:
        rejection = error_to_proto(error)
        self._results.extend([(request.payment_id[:_ECHOED_ID_MAX], rejection) for request in requests])
        self._user_window.release(len(requests))


def parse_own_payment(
    request: pb.PayRequest | pb.AuthorizeRequest, principal: Principal, end_to_end_id: str = ""
) -> Transaction:
    """Validate a request, and require that it debits an account of the caller. Raises `RpcError`."""
    accounts = request.payer_account, request.payee_account
    try:
        payment = parse_payment(
            request.payment_id, accounts, request.amount_minor, request.currency, request.memo, end_to_end_id
        )
        if isinstance(request, pb.PayRequest) and request.creditor_reference:
            payment = add_creditor_reference(payment, request.creditor_reference)
    except ValidationError as error:
        raise invalid_fields(*error.violations) from error
    if payment.payer != principal.user:
        raise PermissionDenied(f"{principal.user} may not pay from {request.payer_account}")
    if principal.scopes is not None:
        payment = replace(payment, api_key_id=principal.api_key_id)
    if request.idempotency_key or request.metadata:
        return annotated(payment, request.metadata, request.idempotency_key)
    return payment


def refuse_batch_with_passkey(principal: Principal) -> None:
    """Raise `PermissionDenied` if the session could send several payments only by signing each of them."""
    if principal.needs_passkey:
        raise PermissionDenied(
            "a passkey can confirm only one payment at a time: use an API key to send batches and groups"
        )


def _respond(request: pb.PayRequest, answer: Answer) -> pb.PayResponse | RpcError:
    failpoint("gateway.pay.before-response")
    if not isinstance(answer, Decided):
        return rejection_error(answer)
    decision = answer.decision
    return pb.PayResponse(
        transaction_id=format_transaction_id(*decision.transaction.key),
        payment_id=request.payment_id,
        outcome=pb.Outcome.ValueType(decision.outcome),
        reason=pb.DeclineReason.ValueType(decision.reason),
        replayed=answer.replayed,
        decided_at=timestamp_to_proto(decision.decided_at_us),
        created_at=timestamp_to_proto(decision.created_at_us),
    )


def _stopping_error() -> RpcError:
    return ResourceExhausted(
        "the gateway is stopping; retry later with the same payment ID", retry_after_s=RETRY_AFTER_S
    )


def _results_to_proto(results: Iterable[_Result]) -> pb.PayManyResponse:
    response = pb.PayManyResponse()
    add = response.results.add
    for payment_id, answer in results:
        # Built in place, field by field: keyword arguments take twice as long, and a separate message is copied.
        result: Any = add()
        result.payment_id = payment_id
        if isinstance(answer, Decided):
            payment = answer.decision.transaction
            result.transaction_id = format_transaction_id(payment.payment_id, payment.payer)
            result.outcome = answer.decision.outcome
            if answer.decision.reason or answer.replayed:
                result.reason, result.replayed = answer.decision.reason, answer.replayed
        else:
            result.error.CopyFrom(
                answer if isinstance(answer, pb.PayError) else error_to_proto(rejection_error(answer))
            )
    return response
