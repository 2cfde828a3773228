"""The certificates of the customers' console and of the HTTP API give their thief no staff member's access."""

import pytest

from interbank.names import PeerKind
from interbank.v1 import activation_pb2, admin_pb2, operator_pb2, passkey_pb2, payment_pb2
from nodes.core.roles import Role
from nodes.security.tls import FORWARDED_CERTIFICATE_KEY, encode_forwarded_certificate
from tests.integration.security.target import CODE, AttackTarget, bearer
from tests.support.authenticator import Authenticator
from tests.support.registry import declare
from tests.support.running_nodes import RunningNodes

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PUBLIC, STAFF = "customer-console", "console"
ORIGINS = {PUBLIC: "https://pay.example.org", STAFF: "https://staff.pay.example.org"}


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with RunningNodes(tmp_path_factory.mktemp("nodes")) as cluster:
        cluster.users |= {name: declare(name, Role.OPERATOR) for name in ("olga", "priya", "quinn")}
        options = [f"--console-origin={origin}" for origin in ORIGINS.values()]
        cluster.spawn("gateway", *options, f"--customer-origin={ORIGINS[PUBLIC]}")
        cluster.start(*cluster.banks)
        cluster.wait_ready("gateway")
        target = AttackTarget(cluster)
        yield target
        target.close()


def call(target, console, rpc, request, token=""):
    files = target.leaf(PeerKind.CLIENT, console)
    return target.call(rpc, request, files=files, metadata=bearer(token) if token else ())


def ask(target, console, rpc, request, response, token=""):
    result = call(target, console, rpc, request, token)
    assert result.code is CODE.OK, result
    return response.FromString(result.responses[0])


def login(user):
    return payment_pb2.LoginRequest(user=user, password=f"{user}123")


def log_in(target, console, user):
    return ask(target, console, "PaymentService/Login", login(user), payment_pb2.LoginResponse).token


def add_passkey(target, console, user):
    token, device = log_in(target, console, user), Authenticator(ORIGINS[console])
    request = passkey_pb2.BeginPasskeyRegistrationRequest(
        origin=ORIGINS[console], name="Key", password=f"{user}123"
    )
    response = passkey_pb2.BeginPasskeyRegistrationResponse
    options = ask(target, console, "PasskeyService/BeginPasskeyRegistration", request, response, token).options
    added = passkey_pb2.AddPasskeyRequest(credential=device.create(options), name="Key")
    assert call(target, console, "PasskeyService/AddPasskey", added, token).code is CODE.OK
    return device


def log_in_with(target, console, device):
    begin, response = (
        passkey_pb2.BeginPasskeyLoginRequest(origin=ORIGINS[console]),
        passkey_pb2.BeginPasskeyLoginResponse,
    )
    options = ask(target, console, "PasskeyService/BeginPasskeyLogin", begin, response).challenge.options
    request = passkey_pb2.CompletePasskeyLoginRequest(credential=device.sign(options))
    return call(target, console, "PasskeyService/CompletePasskeyLogin", request).code


def test_only_a_customer_logs_in_with_a_password(target):
    assert log_in(target, PUBLIC, "alice")
    assert log_in(target, STAFF, "olga")
    assert call(target, PUBLIC, "PaymentService/Login", login("olga")).code is CODE.UNAUTHENTICATED


def test_an_operators_token_is_refused(target):
    token, request = log_in(target, STAFF, "olga"), admin_pb2.ListUsersRequest()
    assert call(target, STAFF, "AdminService/ListUsers", request, token).code is CODE.OK
    assert call(target, PUBLIC, "AdminService/ListUsers", request, token).code is CODE.UNAUTHENTICATED


@pytest.mark.parametrize(
    ("rpc", "message"),
    [
        ("NodeService/GetStatus", operator_pb2.GetStatusRequest()),
        ("AdminService/MatchUsers", admin_pb2.MatchUsersRequest()),
    ],
)
def test_the_staff_calls_that_need_no_session_are_refused(target, rpc, message):
    assert call(target, STAFF, rpc, message).code is CODE.OK
    assert call(target, PUBLIC, rpc, message).code is CODE.PERMISSION_DENIED


def test_a_passkey_works_only_through_the_console_of_its_origin(target):
    for user, own, other in ("bob", PUBLIC, STAFF), ("priya", STAFF, PUBLIC):
        device = add_passkey(target, own, user)
        assert log_in_with(target, own, device) is CODE.OK
        assert log_in_with(target, other, device) is CODE.PERMISSION_DENIED


def test_an_operators_activation_link_is_refused(target):
    invite = admin_pb2.ChangeUserRequest(name="quinn", invite=True, actor="tester", reason="a new laptop")
    [created] = target.call("AdminService/ChangeUser", invite, files=target.operator).responses
    token = admin_pb2.ChangeUserResponse.FromString(created).link.token
    request = activation_pb2.ActivateRequest(token=token, new_password="correct horse battery staple 7")
    assert call(target, PUBLIC, "ActivationService/Activate", request).code is CODE.PERMISSION_DENIED
    assert call(target, STAFF, "ActivationService/Activate", request).code is CODE.OK


@pytest.mark.parametrize(
    ("client", "rpc", "message"),
    [
        (STAFF, "PaymentService/Login", login("olga")),
        ("shell", "PasskeyService/ListPasskeys", passkey_pb2.ListPasskeysRequest()),
    ],
)
def test_the_api_can_neither_log_in_as_the_console_nor_manage_passkeys(target, client, rpc, message):
    certificate = encode_forwarded_certificate(target.leaf(PeerKind.CLIENT, client).certificate.read_bytes())
    metadata = [(FORWARDED_CERTIFICATE_KEY, certificate), *bearer(log_in(target, client, "olga"))]
    result = target.call(rpc, message, files=target.leaf(PeerKind.API), metadata=metadata)
    assert result.code is CODE.PERMISSION_DENIED
