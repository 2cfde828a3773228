"""A gateway without a network whose banks and staff have OpenID providers, as they and the console call it."""

from types import SimpleNamespace

from interbank.names import Identity, PeerKind
from interbank.v1 import api_key_pb2, customer_pb2, oidc_pb2
from nodes.core.roles import Role
from nodes.gateway.services.credentials.api_keys import ApiKeyService
from nodes.gateway.services.credentials.oidc import OidcService
from nodes.gateway.services.users.enrolment import CustomerService
from nodes.rpc.context import Caller, Principal, set_caller
from tests.support.fake_provider import CLIENT_ID, FakeProvider
from tests.support.gateway.administered import BANKS, Administered, entry
from tests.support.registry import banks_request, users_request

CONSOLE = Caller(Identity("payments.local", PeerKind.CLIENT, "console"), "thumbprint", None)
CONTEXT = SimpleNamespace(peer=lambda: "ipv4:127.0.0.1:1", time_remaining=lambda: None)
USERS = [entry("alice", accounts={"ICICI": 5}), entry("dave", Role.OPERATOR)]


class Enrolling:
    """HDFC, ICICI and the staff all name the same issuer and client, which is the hardest case to keep apart."""

    def __init__(self, administered: Administered, provider: FakeProvider) -> None:
        self.administered, self.provider = administered, provider

    async def start(self) -> None:
        """Start the gateway, or fail over."""
        gateway = self.administered
        await gateway.start()
        self.customers = CustomerService(gateway.engine, gateway.access)
        self.oidc = OidcService(gateway.audit, gateway.access)
        if not gateway.registry.is_open:
            await gateway.call("ApplyUsers", users_request(USERS))
            await self.declare()

    async def declare(self, banks=BANKS, **changes: dict[str, object] | None) -> dict[str, str]:
        """Apply the providers, each with any changed fields, or not if those are None."""
        usual = {"issuer": self.provider.issuer, "client_id": CLIENT_ID}
        fields = {name: {} for name in (*banks, "staff")} | changes
        providers = [usual | each | {"name": name} for name, each in fields.items() if each is not None]
        response = await self.administered.call("ApplyBanks", banks_request(banks, providers=providers))
        return {each.name: each.description for each in response.changes}

    async def as_bank(self, bank: str, method: str, **fields):
        set_caller(Caller(Identity("payments.local", PeerKind.BANK, bank), "thumbprint", None))
        return await getattr(self.customers, method)(getattr(customer_pb2, f"{method}Request")(**fields), None)

    async def enrol(self, bank: str, **subjects: str) -> list[customer_pb2.Customer]:
        customers = [{"name": name, "subject": subject} for name, subject in subjects.items()]
        return (await self.as_bank(bank, "EnrolCustomers", customers=customers, reason="why")).customers

    async def relink(self, bank: str, **subjects: tuple[str, str]) -> list[customer_pb2.Customer]:
        customers = [{"name": name, "old_subject": old, "subject": new} for name, (old, new) in subjects.items()]
        return (await self.as_bank(bank, "RelinkCustomers", customers=customers, reason="why")).customers

    async def remove(self, bank: str, name: str) -> customer_pb2.Customer:
        return (await self.as_bank(bank, "RemoveCustomer", name=name, reason="why")).customer

    async def begin(self, name: str) -> oidc_pb2.BeginLoginResponse:
        request = oidc_pb2.BeginLoginRequest(
            provider=name, redirect_uri=f"https://pay.example/login/{name}/callback"
        )
        return await self.oidc.BeginLogin(request, CONTEXT)

    async def complete(self, request: oidc_pb2.CompleteLoginRequest) -> str:
        set_caller(CONSOLE)
        return (await self.oidc.CompleteLogin(request, CONTEXT)).login.token

    async def log_in(self, name: str, subject: str, **changes) -> str:
        """Return the access token after a login at the provider, with the options of `FakeProvider.log_in`."""
        return await self.complete(self.provider.log_in(name, await self.begin(name), subject, **changes))

    def authenticate(self, token: str) -> Principal:
        return self.administered.access.authenticator.authenticate(token, CONSOLE.binding)

    async def create_key(self, token: str) -> str:
        """Create an API key with a session, which needs a fresh login, and return its secret."""
        set_caller(CONSOLE._replace(principal=self.authenticate(token)))
        service = ApiKeyService(self.administered.engine, self.administered.access)
        request = api_key_pb2.CreateApiKeyRequest(name="till", scopes=["SCOPE_READ"])
        secret = (await service.CreateApiKey(request, CONTEXT)).secret
        await self.administered.access.api_keys.admit(secret, "")
        return secret
