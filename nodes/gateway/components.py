"""Builds the gateway's services for one term, and lists their background jobs."""

from collections.abc import Callable, Coroutine, Iterator

from interbank.v1.account_pb2_grpc import add_AccountServiceServicer_to_server
from interbank.v1.activation_pb2_grpc import add_ActivationServiceServicer_to_server
from interbank.v1.admin_pb2_grpc import add_AdminServiceServicer_to_server
from interbank.v1.api_key_pb2_grpc import (
    add_ApiKeyAdminServiceServicer_to_server,
    add_ApiKeyServiceServicer_to_server,
)
from interbank.v1.audit_pb2_grpc import add_AuditServiceServicer_to_server
from interbank.v1.bank_statement_pb2_grpc import add_BankStatementServiceServicer_to_server
from interbank.v1.cash_pb2_grpc import add_CashServiceServicer_to_server
from interbank.v1.checkout_pb2_grpc import add_CheckoutServiceServicer_to_server
from interbank.v1.customer_pb2_grpc import add_CustomerServiceServicer_to_server
from interbank.v1.feed_pb2_grpc import add_FeedServiceServicer_to_server
from interbank.v1.file_pb2_grpc import add_FileServiceServicer_to_server
from interbank.v1.funding_pb2_grpc import add_FundingServiceServicer_to_server
from interbank.v1.member_bank_pb2_grpc import add_MemberBankServiceServicer_to_server
from interbank.v1.oidc_pb2_grpc import add_OidcServiceServicer_to_server
from interbank.v1.operator_pb2_grpc import add_OperatorServiceServicer_to_server
from interbank.v1.passkey_pb2_grpc import add_PasskeyServiceServicer_to_server
from interbank.v1.payment_group_pb2_grpc import add_PaymentGroupServiceServicer_to_server
from interbank.v1.payment_pb2_grpc import add_PaymentServiceServicer_to_server
from interbank.v1.payment_recall_pb2_grpc import add_PaymentRecallServiceServicer_to_server
from interbank.v1.payout_pb2_grpc import add_PayoutServiceServicer_to_server
from interbank.v1.proposal_pb2_grpc import add_ProposalServiceServicer_to_server
from interbank.v1.reconciliation_pb2_grpc import add_ReconciliationServiceServicer_to_server
from interbank.v1.registry_pb2_grpc import add_RegistryServiceServicer_to_server
from interbank.v1.settlement_pb2_grpc import add_SettlementServiceServicer_to_server
from interbank.v1.webhook_pb2_grpc import add_WebhookServiceServicer_to_server
from nodes.audit.service import GatewayAuditService
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.monitoring.balance_monitor import BalanceMonitor
from nodes.gateway.monitoring.clocks import compare_clocks
from nodes.gateway.monitoring.status import GatewayStatusReporter
from nodes.gateway.options import GatewayOptions
from nodes.gateway.registry.bank_dialer import BankDialer
from nodes.gateway.services.accounts.service import AccountService
from nodes.gateway.services.bank_desk.service import MemberBankService
from nodes.gateway.services.bank_statements.service import BankStatementService
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.bulk_funding.service import FundingService
from nodes.gateway.services.cash.service import CashService
from nodes.gateway.services.checkout.service import CheckoutService
from nodes.gateway.services.credentials.activation import ActivationService
from nodes.gateway.services.credentials.api_keys import ApiKeyService
from nodes.gateway.services.credentials.oidc import OidcService
from nodes.gateway.services.credentials.passkeys import PasskeyService
from nodes.gateway.services.events.service import FeedService
from nodes.gateway.services.events.webhooks import WebhookService
from nodes.gateway.services.mail.sender import MailSender
from nodes.gateway.services.member_banks.registration import BankRegistrationService
from nodes.gateway.services.operations.service import OperatorService
from nodes.gateway.services.payment_recalls.service import PaymentRecallService
from nodes.gateway.services.payments.expiry import start_due_follow_ons
from nodes.gateway.services.payments.files import FileService
from nodes.gateway.services.payments.groups import PaymentGroupService
from nodes.gateway.services.payments.service import PaymentService
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.payout_evidence.stops import read_recalls
from nodes.gateway.services.payouts.erasure import keep_payouts
from nodes.gateway.services.payouts.service import PayoutService
from nodes.gateway.services.payouts.witness import Witness
from nodes.gateway.services.proposals.service import ProposalService
from nodes.gateway.services.reconciliation.monitor import BooksMonitor
from nodes.gateway.services.reconciliation.service import ReconciliationService
from nodes.gateway.services.settlement.positions import warn_of_overdue_debts
from nodes.gateway.services.settlement.schedule import close_windows
from nodes.gateway.services.settlement.service import SettlementService
from nodes.gateway.services.tills.codes import cancel_codes_of_ended_tills
from nodes.gateway.services.users.enrolment import CustomerService
from nodes.gateway.services.users.service import AdminService
from nodes.rpc.server import AddToServer, NodeServer
from nodes.telemetry.logs import EventLog


class Components:
    """The services of one term, and the parts that they share. ``servicers`` has one for each of `SERVICES`.

    A service is an attribute only if another part uses it. `_BUILDERS` builds the others.
    """

    def __init__(  # noqa: PLR0913 - the services share this many parts
        self,
        options: GatewayOptions,
        engine: PaymentEngine,
        access: Access,
        audit: PaymentAuditLog,
        *,
        banks: BankDialer,
        submitter: Submitter,
        server: NodeServer,
        log: EventLog,
        log_key: bytes,
    ) -> None:
        self.options, self.engine, self.access, self.audit = options, engine, access, audit
        self.banks, self.submitter, self.server = banks, submitter, server
        registry, base_url = access.registry, options.checkout_url
        self.balances = BalanceMonitor(engine.snapshots, log)
        self.books = BooksMonitor(engine, registry, log)
        self.witness = Witness(engine, audit, needs_shipment=options.ships_offsite)
        self.mail = MailSender(engine, registry, options.mail, base_url) if options.mail else None
        access.opener.on_funded = self.balances.discard_total
        engine.stop_cash_payouts(read_recalls)

        self.payments = PaymentService(access, engine, audit, submitter)
        self.feed = FeedService(access.authenticator, engine, audit, options.time_zone, registry, base_url)
        self.api_keys = ApiKeyService(engine, access)
        self.activations = ActivationService(engine, audit, access, submitter)
        self.operator = OperatorService(engine, audit)
        self.statements = BankStatementService(
            engine,
            audit,
            Funder(engine, submitter, access.currency),
            self.books.note_change,
            lambda: self.proposals.list_proposed(),  # noqa: PLW0108 - the proposals need this service first
        )
        servicers = {service: build(self) for service, build in _BUILDERS.items()}
        self.proposals: ProposalService = ProposalService(engine, audit, access, servicers.values(), log_key)
        self.servicers = servicers | {_PROPOSALS: self.proposals}

    def list_jobs(self) -> Iterator[Coroutine[None, None, None]]:
        """Yield the work that the services do in the background, until it is cancelled."""
        yield self.access.opener.run()
        yield compare_clocks(self.engine)
        yield self.balances.run(self.access.is_starting)
        yield start_due_follow_ons(self.engine)
        yield cancel_codes_of_ended_tills(self.engine, self.access.registry)
        yield keep_payouts(self.engine)
        if self.mail:
            yield self.mail.run()
        yield self.activations.link_requests.run()
        yield close_windows(self.engine, self.audit, self.options.closing_schedule)
        yield self.operator.readmit_rebuilt_banks()
        yield self.proposals.run()
        yield self.books.run()

    def create_reporter(self, state: GatewayState) -> GatewayStatusReporter:
        """Return the object that fills in the leader's part of the status."""
        return GatewayStatusReporter(
            self.engine,
            self.balances,
            self.access.describe,
            lambda: (
                *self.witness.warnings(),
                *self.books.warnings(),
                *warn_of_overdue_debts(state.windows),
                *(self.mail.warnings() if self.mail else ()),
            ),
            self.books.is_switch_only,
        )


_BUILDERS: dict[AddToServer, Callable[[Components], object]] = {
    add_PaymentServiceServicer_to_server: lambda c: c.payments,
    add_CheckoutServiceServicer_to_server: lambda c: CheckoutService(
        c.engine, c.audit, c.submitter, c.access, time_zone=c.options.time_zone, base_url=c.options.checkout_url
    ),
    add_AccountServiceServicer_to_server: lambda c: AccountService(c.engine, c.submitter),
    add_CashServiceServicer_to_server: lambda c: CashService(
        c.engine, c.audit, c.access, c.submitter, c.books.note_change
    ),
    add_FundingServiceServicer_to_server: lambda c: FundingService(c.engine, c.submitter, c.access.currency),
    add_AdminServiceServicer_to_server: lambda c: AdminService(c.engine, c.audit, c.access, c.submitter),
    add_ApiKeyServiceServicer_to_server: lambda c: c.api_keys,
    add_ApiKeyAdminServiceServicer_to_server: lambda c: c.api_keys,
    add_WebhookServiceServicer_to_server: lambda c: WebhookService(
        c.access, c.engine, c.audit, lambda: c.server.tls.revoked
    ),
    add_FeedServiceServicer_to_server: lambda c: c.feed,
    add_FileServiceServicer_to_server: lambda c: FileService(
        c.engine, c.audit, c.access.registry, c.options.currency, c.options.time_zone
    ),
    add_PaymentGroupServiceServicer_to_server: lambda c: PaymentGroupService(c.engine, c.audit),
    add_RegistryServiceServicer_to_server: lambda c: BankRegistrationService(
        c.engine, c.audit, c.banks, c.access.registry
    ),
    add_CustomerServiceServicer_to_server: lambda c: CustomerService(c.engine, c.access),
    add_MemberBankServiceServicer_to_server: lambda c: MemberBankService(c.engine, c.audit, c.access, c.submitter),
    add_PaymentRecallServiceServicer_to_server: lambda c: PaymentRecallService(c.engine, c.audit, c.submitter),
    add_OidcServiceServicer_to_server: lambda c: OidcService(c.audit, c.access),
    add_PasskeyServiceServicer_to_server: lambda c: PasskeyService(c.engine, c.audit, c.access),
    add_ActivationServiceServicer_to_server: lambda c: c.activations,
    add_SettlementServiceServicer_to_server: lambda c: SettlementService(c.engine, c.audit, c.submitter),
    add_BankStatementServiceServicer_to_server: lambda c: c.statements,
    add_ReconciliationServiceServicer_to_server: lambda c: ReconciliationService(
        c.engine, c.audit, c.access.currency, c.books.note_change
    ),
    add_PayoutServiceServicer_to_server: lambda c: PayoutService(
        c.engine, c.audit, c.access, c.submitter, c.books.note_change, witness=c.witness, statements=c.statements
    ),
    add_OperatorServiceServicer_to_server: lambda c: c.operator,
    add_AuditServiceServicer_to_server: lambda c: GatewayAuditService(c.engine.read, c.audit),
}
"""How each service is built. A new service needs only its row here."""
_PROPOSALS = add_ProposalServiceServicer_to_server
"""This service is built last, because it collects the actions that the others declare."""
SERVICES = (*_BUILDERS, _PROPOSALS)
"""The services that only the leader implements. A follower registers them too, and forwards their calls."""
