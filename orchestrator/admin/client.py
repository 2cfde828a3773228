"""The operator's client for the gateway and the banks. It authenticates with the operator's certificate."""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from interbank import ApiKey, ClientError, Mandate, OutcomeUnknown, Unavailable
from interbank.connection import Connection
from interbank.deadlines import deadlines
from interbank.errors import Internal
from interbank.feed import STATEMENT_TIMEOUT_S
from interbank.names import Identity, PeerKind
from interbank.tls import Tls, TlsFiles, load_tls
from interbank.v1 import (
    account_pb2,
    account_pb2_grpc,
    admin_pb2,
    admin_pb2_grpc,
    api_key_pb2,
    api_key_pb2_grpc,
    audit_pb2,
    audit_pb2_grpc,
    bank_pb2,
    bank_pb2_grpc,
    bank_statement_pb2,
    bank_statement_pb2_grpc,
    funding_pb2,
    funding_pb2_grpc,
    operator_pb2,
    operator_pb2_grpc,
    payout_pb2,
    payout_pb2_grpc,
    reconciliation_pb2,
    reconciliation_pb2_grpc,
    settlement_pb2,
    settlement_pb2_grpc,
)
from nodes.core.validation import INQUIRY_MAX, ProtocolError, parse_payment_id
from nodes.rpc.calls import PagedRequest, Response, UnaryRequest, bind_method, request_next_page
from nodes.wire.validation import validate_attempts, validate_holds, validate_reconciliation
from orchestrator.config.paths import ClusterFolder, require_certificates
from orchestrator.config.topology import ClusterConfig, Member

Result = TypeVar("Result")

NO_RESPONSE = "it does not respond"
"""The reason that is reported for a node that is down or has timed out."""
_RECONCILE_TIMEOUT_S = 3600.0
"""The bank reads every transfer that it has ever made, and gives up on a ledger that stops answering."""
_PREVIEW_TIMEOUT_S = 3600.0
"""The gateway reads every earlier deposit or withdrawal."""
_PAYOUT_TIMEOUT_S = 900.0
"""The gateway moves the money of up to 5,000 accounts, and lets payments go first."""
_MANDATES_PAGE = 200
_FAILOVER_PAUSES_S = 0.5, 1.0, 1.5
"""Between the attempts of a call to a node with replicas, which is unavailable while its leader changes."""


class AdminClient(Connection):
    """A blocking connection to the gateway or, if ``bank`` is given, to that bank.

    Any replica of the node can serve the calls. Every method can raise `interbank.ClientError`. Responses from
    banks are validated.
    """

    def __init__(self, address: str, tls: Tls, bank: str | None = None) -> None:
        super().__init__(address, tls, peer=Identity(tls.identity.cluster, PeerKind.BANK, bank) if bank else None)

    def _open(self) -> None:
        super()._open()
        self._node = operator_pb2_grpc.NodeServiceStub(self._channel)
        self._accounts = account_pb2_grpc.AccountServiceStub(self._channel)
        self._funding = funding_pb2_grpc.FundingServiceStub(self._channel)
        self._bank_statements = bank_statement_pb2_grpc.BankStatementServiceStub(self._channel)
        self._admin = admin_pb2_grpc.AdminServiceStub(self._channel)
        self._api_keys = api_key_pb2_grpc.ApiKeyAdminServiceStub(self._channel)
        self._audit = audit_pb2_grpc.AuditServiceStub(self._channel)
        self._settlement = settlement_pb2_grpc.SettlementServiceStub(self._channel)
        self._payouts = payout_pb2_grpc.PayoutServiceStub(self._channel)
        self._reconciliation = reconciliation_pb2_grpc.ReconciliationServiceStub(self._channel)
        self._operator = operator_pb2_grpc.OperatorServiceStub(self._channel)
        self._bank = bank_pb2_grpc.BankServiceStub(self._channel)

    def _call(self, get_method: Callable[[], Callable[..., Result]], request: Any, **options: Any) -> Result:
        for pause_s in _FAILOVER_PAUSES_S if "," in self._address else ():
            with suppress(Unavailable, OutcomeUnknown):
                return super()._call(get_method, request, **options)
            time.sleep(pause_s)
        return super()._call(get_method, request, **options)

    def call(self, request: UnaryRequest[Response], timeout_s: float | None = None) -> Response:
        """Call the RPC that takes ``request``. The default timeout suits a query, or a change without a bank."""
        response: Response = self._call(
            lambda: bind_method(self._channel, type(request)), request, timeout=timeout_s
        )
        return response

    def pages(self, request: PagedRequest[Response], timeout_s: float | None = None) -> Iterator[Response]:
        """Yield each page of a list, with one `call` for each."""
        following: PagedRequest[Response] | None = request
        while following is not None:
            page = self.call(following, timeout_s)
            following = request_next_page(following, page)
            yield page

    # -- any node ---------------------------------------------------------------

    def status(self) -> operator_pb2.GetStatusResponse:
        """Return the node's health and counters."""
        return self._call(lambda: self._node.GetStatus, operator_pb2.GetStatusRequest())

    def read_state(self, request: audit_pb2.ReadSnapshotRequest) -> audit_pb2.ReadSnapshotResponse:
        """Return one page of the node's mutable state as of a snapshot."""
        return self._call(lambda: self._audit.ReadSnapshot, request, timeout=deadlines.slow_call_s)

    def read_records(self, after: int, until: int) -> audit_pb2.ReadRecordsResponse:
        """Return the first page of the decisions or journal entries with sequences in (after, until]."""
        request = audit_pb2.ReadRecordsRequest(after=after, until=until)
        return self._call(lambda: self._audit.ReadRecords, request, timeout=deadlines.slow_call_s)

    def read_chain(self, after: int, until: int) -> audit_pb2.ReadChainResponse:
        """Return the first page of the chain entries with numbers in (after, until]."""
        request = audit_pb2.ReadChainRequest(after=after, until=until)
        return self._call(lambda: self._audit.ReadChain, request, timeout=deadlines.slow_call_s)

    # -- the gateway ------------------------------------------------------------

    def find_records(self, request: audit_pb2.FindRecordsRequest) -> audit_pb2.FindRecordsResponse:
        """Return the first page of the decisions that relate to the payment IDs in the request."""
        return self._call(lambda: self._audit.FindRecords, request, timeout=deadlines.slow_call_s)

    def take_snapshot(
        self, *, retain_state: bool = False, allow_absent: bool = False
    ) -> operator_pb2.CreateSnapshotResponse:
        """Take a consistent snapshot of the nodes.

        With ``retain_state``, banks keep their accounts and holds for `read_state`. Without ``allow_absent``, an
        unavailable bank raises `interbank.Unavailable`.
        """
        request = operator_pb2.CreateSnapshotRequest(retain_state=retain_state, allow_absent=allow_absent)
        return self._call(lambda: self._operator.CreateSnapshot, request, timeout=deadlines.slow_call_s)

    def record_backup(self, request: operator_pb2.RecordBackupRequest) -> None:
        """Tell the gateway that a backup has been completed."""
        self._call(lambda: self._operator.RecordBackup, request)

    def record_shipment(self, request: payout_pb2.RecordShipmentRequest) -> None:
        """Tell the gateway how much of its commit log is off site."""
        self._call(lambda: self._payouts.RecordShipment, request)

    def readmit_bank(self, bank: str, actor: str, reason: str) -> operator_pb2.ReadmitBankResponse:
        """Have the gateway accept a bank's rebuilt ledger, unless its totals differ. It is safe to repeat."""
        request = operator_pb2.ReadmitBankRequest(bank=bank, actor=actor, reason=reason)
        return self._call(lambda: self._operator.ReadmitBank, request, timeout=deadlines.slow_call_s)

    def collect_totals(self) -> operator_pb2.CollectTotalsResponse:
        """Return the totals of every bank's ledger."""
        request = operator_pb2.CollectTotalsRequest()
        return self._call(lambda: self._operator.CollectTotals, request, timeout=deadlines.slow_call_s)

    def apply_users(self, request: admin_pb2.ApplyUsersRequest) -> admin_pb2.ApplyUsersResponse:
        """Apply a page of users.json to the registry."""
        return self._call(lambda: self._admin.ApplyUsers, request, timeout=deadlines.slow_call_s)

    def match_users(self, names: Sequence[str], password_digest: str) -> admin_pb2.MatchUsersResponse:
        """Return those of up to 500 users whose current password hash has this digest."""
        request = admin_pb2.MatchUsersRequest()
        for name in names:
            request.candidates.add(name=name, password_digest=password_digest)
        return self._call(lambda: self._admin.MatchUsers, request, timeout=deadlines.call_s)

    def apply_banks(self, request: admin_pb2.ApplyBanksRequest) -> admin_pb2.ApplyBanksResponse:
        """Replace the list of admitted banks. This is the last step of an apply."""
        return self._call(lambda: self._admin.ApplyBanks, request, timeout=deadlines.slow_call_s)

    def retire_bank(self, request: admin_pb2.RetireBankRequest) -> admin_pb2.RetireBankResponse:
        """Retire a bank, unless the response lists obstacles."""
        # The gateway may wait for the bank twice, and for the terminations of its mandates in between.
        return self._call(lambda: self._admin.RetireBank, request, timeout=4 * deadlines.slow_call_s)

    def check_provider(
        self, request: admin_pb2.CheckProviderRequest, duration_s: float
    ) -> admin_pb2.CheckProviderResponse:
        """Ask the gateway to test a login provider. The test may take up to ``duration_s`` seconds."""
        return self._call(lambda: self._admin.CheckProvider, request, timeout=deadlines.call_s + duration_s)

    def add_user(self, request: admin_pb2.AddUserRequest) -> admin_pb2.AddUserResponse:
        """Add a user. It is safe to repeat a request that has an idempotency key."""
        return self._call(lambda: self._admin.AddUser, request)

    def change_user(self, request: admin_pb2.ChangeUserRequest) -> admin_pb2.ChangeUserResponse:
        """Change the fields of a user that are set in the request. It is safe to repeat the same request."""
        return self._call(lambda: self._admin.ChangeUser, request, timeout=deadlines.slow_call_s)

    def secure_user(self, request: admin_pb2.SecureUserRequest) -> admin_pb2.SecureUserResponse:
        """Revoke all access that an attacker may have set up in a user's account. Retry after an error."""
        return self._call(lambda: self._admin.SecureUser, request, timeout=deadlines.slow_call_s)

    def preview_offboarding(
        self, request: admin_pb2.PreviewOffboardingRequest
    ) -> admin_pb2.PreviewOffboardingResponse:
        """Return the balances of members, and what would prevent each of them from leaving."""
        return self._call(lambda: self._admin.PreviewOffboarding, request, timeout=deadlines.slow_call_s)

    def preview_user_import(
        self, request: admin_pb2.PreviewUserImportRequest
    ) -> admin_pb2.PreviewUserImportResponse:
        """Return what an import would do with each member."""
        return self._call(lambda: self._admin.PreviewUserImport, request, timeout=deadlines.slow_call_s)

    def import_users(self, request: admin_pb2.ImportUsersRequest) -> admin_pb2.ImportUsersResponse:
        """Add many members. A repeat does only what is left."""
        return self._call(lambda: self._admin.ImportUsers, request, timeout=deadlines.slow_call_s)

    def offboard_users(self, request: admin_pb2.OffboardUsersRequest) -> admin_pb2.OffboardUsersResponse:
        """Let members leave. It is safe to repeat the same request."""
        return self._call(lambda: self._admin.OffboardUsers, request, timeout=deadlines.slow_call_s)

    def list_mandates(self, user: str) -> Iterator[Mandate]:
        """Yield the mandates that a user has granted or received, newest first."""
        request = admin_pb2.ListUserMandatesRequest(user=user, page_size=_MANDATES_PAGE)
        while True:
            page = self._call(lambda: self._admin.ListUserMandates, request)
            yield from map(Mandate.from_proto, page.mandates)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def revoke_mandate(self, user: str, mandate_id: str, actor: str, reason: str) -> Mandate:
        """Revoke one of a user's mandates. It is safe to repeat."""
        request = admin_pb2.RevokeUserMandateRequest(user=user, mandate_id=mandate_id, actor=actor, reason=reason)
        return Mandate.from_proto(self._call(lambda: self._admin.RevokeUserMandate, request).mandate)

    def list_users(self, **fields: Any) -> admin_pb2.ListUsersResponse:
        """Return a page of users. ``fields`` are the fields of `ListUsersRequest`."""
        return self._call(lambda: self._admin.ListUsers, admin_pb2.ListUsersRequest(**fields))

    def list_api_keys(self, user: str) -> list[ApiKey]:
        """Return a user's API keys, newest first."""
        request = api_key_pb2.ListUserApiKeysRequest(user=user)
        return [*map(ApiKey.from_proto, self._call(lambda: self._api_keys.ListUserApiKeys, request).api_keys)]

    def revoke_api_key(self, user: str, key_id: str, actor: str, reason: str) -> ApiKey:
        """Revoke one of a user's API keys. It is safe to repeat."""
        request = api_key_pb2.RevokeUserApiKeyRequest(user=user, id=key_id, actor=actor, reason=reason)
        return ApiKey.from_proto(self._call(lambda: self._api_keys.RevokeUserApiKey, request).api_key)

    def change_account(self, request: account_pb2.ChangeAccountRequest) -> account_pb2.ChangeAccountResponse:
        """Deposit, withdraw, freeze, unfreeze or close. It is safe to repeat the same request."""
        return self._call(lambda: self._accounts.ChangeAccount, request)

    def preview_batch(self, parts: Sequence[funding_pb2.FundingBatch]) -> funding_pb2.PreviewLargeBatchResponse:
        """Return the whole preview of a batch, each of whose parts fits into one request."""

        def call(
            requests: Sequence[funding_pb2.PreviewLargeBatchRequest], **options: Any
        ) -> funding_pb2.PreviewLargeBatchResponse:
            preview = funding_pb2.PreviewLargeBatchResponse()
            for response in self._funding.PreviewLargeBatch(iter(requests), **options):
                preview.MergeFrom(response)
            return preview

        requests = [funding_pb2.PreviewLargeBatchRequest(batch=part) for part in parts]
        return self._call(lambda: call, requests, timeout=_PREVIEW_TIMEOUT_S)

    def run_batch(self, request: funding_pb2.RunBatchRequest) -> funding_pb2.RunBatchResponse:
        """Order the deposits or withdrawals of a batch. It is safe to repeat the same request."""
        return self._call(lambda: self._funding.RunBatch, request, timeout=deadlines.slow_call_s)

    def preview_statement(
        self, request: bank_statement_pb2.PreviewStatementRequest
    ) -> bank_statement_pb2.PreviewStatementResponse:
        """Return what has become of each entry of a bank statement, or what importing it would do."""
        return self._call(lambda: self._bank_statements.PreviewStatement, request, timeout=deadlines.slow_call_s)

    def import_statement(
        self, request: bank_statement_pb2.ImportStatementRequest
    ) -> bank_statement_pb2.ImportStatementResponse:
        """Record a bank statement's transfers, and credit the matched ones. It is safe to repeat."""
        return self._call(lambda: self._bank_statements.ImportStatement, request, timeout=deadlines.slow_call_s)

    def preview_payout_run(
        self, request: payout_pb2.PreviewPayoutRunRequest
    ) -> payout_pb2.PreviewPayoutRunResponse:
        """Return whom a payout run would pay, and whom it would leave out."""
        return self._call(lambda: self._payouts.PreviewPayoutRun, request, timeout=deadlines.slow_call_s)

    def plan_payout_run(self, request: payout_pb2.PlanPayoutRunRequest) -> payout_pb2.PayoutRun:
        """Store a payout run, which moves no money until it is started."""
        return self._call(lambda: self._payouts.PlanPayoutRun, request, timeout=deadlines.slow_call_s).run

    def start_payout_run(self, run_id: str, actor: str, confirmation: str = "") -> payout_pb2.PayoutRun:
        """Withdraw the amounts of a payout run, and seal it. It is safe to repeat."""
        request = payout_pb2.StartPayoutRunRequest(run_id=run_id, actor=actor, recovery_confirmation=confirmation)
        return self._call(lambda: self._payouts.StartPayoutRun, request, timeout=_PAYOUT_TIMEOUT_S).run

    def abandon_payout_run(self, run_id: str, actor: str) -> payout_pb2.PayoutRun:
        """Seal a started payout run with only the payouts that have been withdrawn. It is safe to repeat."""
        request = payout_pb2.AbandonPayoutRunRequest(run_id=run_id, actor=actor)
        return self._call(lambda: self._payouts.AbandonPayoutRun, request, timeout=_PAYOUT_TIMEOUT_S).run

    def get_payout_run(self, run_id: str) -> payout_pb2.PayoutRun:
        """Return one payout run."""
        return self._call(lambda: self._payouts.GetPayoutRun, payout_pb2.GetPayoutRunRequest(run_id=run_id)).run

    def list_payout_runs(self) -> Iterator[payout_pb2.PayoutRun]:
        """Yield the payout runs, newest first."""
        request = payout_pb2.ListPayoutRunsRequest()
        while True:
            page = self._call(lambda: self._payouts.ListPayoutRuns, request, timeout=deadlines.slow_call_s)
            yield from page.runs
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def list_payouts(self, **filters: Any) -> Iterator[payout_pb2.Payout]:
        """Yield the payouts from all pages. ``filters`` are fields of `ListPayoutsRequest`."""
        request = payout_pb2.ListPayoutsRequest(**filters)
        while True:
            page = self._call(lambda: self._payouts.ListPayouts, request, timeout=deadlines.slow_call_s)
            yield from page.payouts
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def download_payout_file(self, run_id: str, actor: str) -> payout_pb2.DownloadPayoutFileResponse:
        """Record a download, and return the file of a payout run."""
        request = payout_pb2.DownloadPayoutFileRequest(run_id=run_id, actor=actor)
        return self._call(lambda: self._payouts.DownloadPayoutFile, request, timeout=deadlines.slow_call_s)

    def resolve_payouts(self, request: payout_pb2.ResolvePayoutsRequest) -> payout_pb2.ResolvePayoutsResponse:
        """Record what has become of payouts that the bank has not sent. It is safe to repeat."""
        return self._call(lambda: self._payouts.ResolvePayouts, request, timeout=_PAYOUT_TIMEOUT_S)

    def get_payout_evidence(self, bank: str) -> payout_pb2.GetPayoutEvidenceResponse:
        """Return what stops the payouts of a bank."""
        request = payout_pb2.GetPayoutEvidenceRequest(bank=bank)
        return self._call(lambda: self._payouts.GetPayoutEvidence, request, timeout=deadlines.slow_call_s)

    def resolve_debits(self, request: payout_pb2.ResolveDebitsRequest) -> payout_pb2.ResolveDebitsResponse:
        """Record whom the debits that match no payout have paid, and close them. It is safe to repeat."""
        return self._call(lambda: self._payouts.ResolveDebits, request, timeout=_PAYOUT_TIMEOUT_S)

    def resolve_transfers(
        self, request: bank_statement_pb2.ResolveTransfersRequest
    ) -> bank_statement_pb2.ResolveTransfersResponse:
        """Credit or dismiss listed entries of a real account. It is safe to repeat."""
        return self._call(lambda: self._bank_statements.ResolveTransfers, request, timeout=deadlines.slow_call_s)

    def void_authorization(
        self, request: account_pb2.VoidAuthorizationRequest
    ) -> account_pb2.VoidAuthorizationResponse:
        """Void any user's authorization, which releases the reserved money. It is safe to repeat the request."""
        return self._call(lambda: self._accounts.VoidAuthorization, request)

    def reverse_payment(self, request: account_pb2.ReversePaymentRequest) -> account_pb2.ReversePaymentResponse:
        """Refund any user's payment on behalf of its payee. It is safe to repeat the same request."""
        return self._call(lambda: self._accounts.ReversePayment, request)

    def list_accounts(self, **filters: Any) -> account_pb2.ListAccountsResponse:
        """Return the accounts from all pages in one response. ``filters`` are fields of `ListAccountsRequest`."""
        request, result = account_pb2.ListAccountsRequest(**filters), account_pb2.ListAccountsResponse()
        while True:
            page = self._call(lambda: self._accounts.ListAccounts, request, timeout=deadlines.slow_call_s)
            request.page_token, page.next_page_token = page.next_page_token, ""
            result.MergeFrom(page)
            if not request.page_token:
                return result

    def show_payment(self, payment_id: str) -> operator_pb2.TracePaymentResponse:
        """Return the gateway's and the banks' records for a payment ID or a transaction ID."""
        request = operator_pb2.TracePaymentRequest(payment_id=payment_id)
        return self._call(lambda: self._operator.TracePayment, request)

    def search_payments(self, **conditions: Any) -> Iterator[operator_pb2.FoundPayment]:
        """Yield the decisions, newest first. ``conditions`` are fields of `SearchPaymentsRequest`."""
        request = operator_pb2.SearchPaymentsRequest(**conditions)
        while True:
            page = self._call(lambda: self._operator.SearchPayments, request, timeout=deadlines.slow_call_s)
            yield from page.payments
            if not page.next_before:
                return
            request.before = page.next_before

    def list_windows(self) -> Iterator[settlement_pb2.Window]:
        """Yield all settlement windows, newest first, without their reports."""
        request = settlement_pb2.ListWindowsRequest(page_size=100)
        while windows := self._call(lambda: self._settlement.ListWindows, request).windows:
            yield from windows
            request.before = windows[-1].number

    def list_window_accounts(self, number: int) -> Iterator[settlement_pb2.ListWindowAccountsResponse]:
        """Yield the pages of the accounts' balances, credits and debits in a settlement window."""
        request = settlement_pb2.ListWindowAccountsRequest(number=number)
        while True:
            page = self._call(lambda: self._settlement.ListWindowAccounts, request, timeout=STATEMENT_TIMEOUT_S)
            yield page
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def get_payout_destination(self, user: str) -> payout_pb2.PayoutDestination:
        """Return the real account to which a user is paid out. It is empty if the user has none."""
        request = payout_pb2.GetPayoutDestinationRequest(user=user)
        return self._call(lambda: self._payouts.GetPayoutDestination, request).destination

    def set_payout_destination(
        self, request: payout_pb2.SetPayoutDestinationRequest
    ) -> payout_pb2.PayoutDestination:
        """Set or remove a user's destination, and return it like `get_payout_destination`."""
        return self._call(lambda: self._payouts.SetPayoutDestination, request).destination

    def get_reconciliation(self, bank: str, window: int = 0) -> reconciliation_pb2.GetReconciliationResponse:
        """Return what a bank owes and holds at the close of a settlement window, or now if ``window`` is 0."""
        request = reconciliation_pb2.GetReconciliationRequest(bank=bank, window=window)
        return self._call(lambda: self._reconciliation.GetReconciliation, request, timeout=deadlines.slow_call_s)

    def list_reconciliation_items(
        self, bank: str, window: int, line: reconciliation_pb2.ReconciliationLine.ValueType
    ) -> Iterator[reconciliation_pb2.ListReconciliationItemsResponse]:
        """Yield the pages of the items of one line of `get_reconciliation`."""
        request = reconciliation_pb2.ListReconciliationItemsRequest(bank=bank, window=window, line=line)
        while True:
            page = self._call(
                lambda: self._reconciliation.ListReconciliationItems, request, timeout=deadlines.slow_call_s
            )
            yield page
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def get_window_with_balances(self, number: int) -> settlement_pb2.GetWindowResponse:
        """Like `get_window`, but also return each bank's deposits, withdrawals and closing balance."""
        request = settlement_pb2.GetWindowRequest(number=number, include_balances=True)
        return self._call(lambda: self._settlement.GetWindow, request, timeout=deadlines.slow_call_s)

    def get_window(self, number: int = 0) -> settlement_pb2.Window:
        """Return a settlement window with its report. The default is the window that is currently open."""
        return self._call(
            lambda: self._settlement.GetWindow, settlement_pb2.GetWindowRequest(number=number)
        ).window

    def close_window(self, number: int, actor: str) -> settlement_pb2.CloseWindowResponse:
        """Close a settlement window. Closing a window that is already closed has no effect."""
        request = settlement_pb2.CloseWindowRequest(number=number, actor=actor)
        return self._call(lambda: self._settlement.CloseWindow, request)

    def settle_window(self, number: int, reference: str, actor: str) -> settlement_pb2.SettleWindowResponse:
        """Mark the debts of a closed window as settled. Call again until ``remaining`` is empty."""
        request = settlement_pb2.SettleWindowRequest(number=number, reference=reference, actor=actor)
        return self._call(lambda: self._settlement.SettleWindow, request, timeout=deadlines.slow_call_s)

    def describe_in_doubt(self, keys: Sequence[bank_pb2.TransactionKey]) -> list[str]:
        """Return the gateway's status of each in-doubt transaction, as one line of text."""
        statuses: list[str] = []
        for start in range(0, len(keys), INQUIRY_MAX):
            request = operator_pb2.GetInDoubtStatusRequest(transactions=keys[start : start + INQUIRY_MAX])
            statuses += self._call(lambda: self._operator.GetInDoubtStatus, request).statuses
        return statuses

    def resolve_in_doubt(self, request: operator_pb2.ResolveInDoubtRequest) -> None:
        """Record a heuristic decision. The gateway rejects one that contradicts any record."""
        self._call(lambda: self._operator.ResolveInDoubt, request, timeout=deadlines.slow_call_s)

    # -- a bank -----------------------------------------------------------------

    def list_in_doubt(self) -> list[bank_pb2.BankTransaction]:
        """Return the holds of all transactions that are in doubt at the bank."""
        response = self._call(lambda: self._bank.ListInDoubt, bank_pb2.ListInDoubtRequest())
        with self._validating():
            validate_holds(response)
        return list(response.holds)

    def retry_in_doubt(self) -> tuple[int, int]:
        """Make the bank ask the gateway about its in-doubt transactions now.

        Returns the number of transactions that the bank asked about, and the number of decisions that it received.
        """
        response = self._call(lambda: self._bank.SendInquiry, bank_pb2.SendInquiryRequest())
        return response.requested, response.decided

    def transactions(self, payment_id: str) -> list[bank_pb2.BankTransaction]:
        """Return the bank's transactions with this payment ID, for all initiators."""
        request = bank_pb2.GetTransactionsRequest(payment_id=parse_payment_id(payment_id))
        response = self._call(lambda: self._bank.GetTransactions, request)
        with self._validating():
            validate_attempts(response)
        return list(response.transactions)

    def reconcile(self, **fields: Any) -> bank_pb2.ReconcileResponse:
        """Compare a bank's own ledger with its node's records. ``fields`` are fields of `ReconcileRequest`."""
        request = bank_pb2.ReconcileRequest(**fields)
        response = self._call(lambda: self._bank.Reconcile, request, timeout=_RECONCILE_TIMEOUT_S)
        with self._validating():
            validate_reconciliation(response)
        return response

    def is_prepared(self, payment_id: str) -> bool:
        """Return whether the bank has voted yes on a payment and has not received the decision."""
        return any(each.state == bank_pb2.TRANSACTION_STATE_PREPARED for each in self.transactions(payment_id))

    @contextmanager
    def _validating(self) -> Iterator[None]:
        try:
            yield
        except ProtocolError as error:
            raise Internal(f"{self._peer_name} sent an invalid response: {error}") from error


def connect_gateway(config: ClusterConfig) -> AdminClient:
    """Return a client of the gateway. Raises if the operator's certificate is missing or unusable."""
    return AdminClient(config.addresses["gateway"], load_operator_tls(config.folder))


def connect_bank(config: ClusterConfig, name: str) -> AdminClient:
    """Return a client of a bank. Raises if the operator's certificate is missing or unusable."""
    return AdminClient(config.addresses[name], load_operator_tls(config.folder), name)


def connect_member(config: ClusterConfig, member: Member) -> AdminClient:
    """Return a client of one specific process, for reading its status. Raises as `connect_gateway` does."""
    bank = member.node if member.node in config.banks else None
    return AdminClient(member.address, load_operator_tls(config.folder), bank)


def query_banks(
    config: ClusterConfig, query: Callable[[AdminClient], Result], names: Collection[str] = ()
) -> tuple[dict[str, Result], dict[str, str]]:
    """Run ``query`` against the banks in ``names``, or against all banks if ``names`` is empty.

    Returns the results and the errors, both keyed by bank. The banks are queried concurrently, because a bank that
    hangs takes several seconds to time out.
    """

    def run(name: str) -> Result:
        with connect_bank(config, name) as bank:
            return query(bank)

    names = names or config.banks
    with ThreadPoolExecutor(len(names)) as threads:
        futures = {name: threads.submit(run, name) for name in names}
    results, errors = {}, {}
    for name, future in futures.items():
        try:
            results[name] = future.result()
        except (Unavailable, OutcomeUnknown):
            errors[name] = NO_RESPONSE
        except ClientError as error:
            errors[name] = str(error)
    return results, errors


def load_operator_tls(folder: ClusterFolder) -> Tls:
    """Return the operator's certificate. Raises if it is missing or unusable."""
    require_certificates(folder)
    files = TlsFiles(folder.ca_certificate, folder.certificate("operator"), folder.key("operator"), folder.revoked)
    return load_tls(files, kind=PeerKind.OPERATOR)
